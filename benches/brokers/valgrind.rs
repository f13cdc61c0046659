//! Counts the work of a client with valgrind.

use crate::job::Task;
use crate::side::Side;
use crate::stage::Stage;

pub(crate) const INSTRUCTIONS: Counter = Counter {
    options: &["--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null"],
    label: "refs:",
};
pub(crate) const ALLOCATIONS: Counter = Counter {
    options: &["--tool=memcheck", "--undef-value-errors=no", "--leak-check=no", "--keep-stacktraces=none"],
    label: "total heap usage:",
};
pub(crate) const COPIED_BYTES: Counter = Counter {
    options: &["--tool=dhat", "--mode=copy", "--num-callers=1", "--dhat-out-file=/dev/null"],
    label: "Total:",
};

/// A tool of valgrind, and the text before the total in its summary.
pub(crate) struct Counter {
    options: &'static [&'static str],
    label: &'static str,
}

impl Counter {
    /// Runs a task with two numbers of messages. Their difference leaves out the start of the process.
    pub(crate) async fn per_message(
        &self,
        stage: &Stage<'_>,
        side: &Side,
        [few, many]: [usize; 2],
        task: impl Fn(usize) -> Task,
    ) -> f64 {
        let difference = self.total(stage, side, task(many)).await - self.total(stage, side, task(few)).await;
        difference / (many - few) as f64
    }

    async fn total(&self, stage: &Stage<'_>, side: &Side, task: Task) -> f64 {
        let valgrind = [&["valgrind", "--log-fd=1"], self.options].concat();
        let job = stage.job(side, task);
        let run = async { side.spawn_under(&valgrind, &job, 0).output().await };
        let output = match stage.host {
            None => run.await,
            Some(host) => {
                let broker = host.open(&job.queue).await;
                host.server.create(&broker, &job.queue, task.traffic()).await;
                let output = run.await;
                host.tear_down(broker, &job.queue).await;
                output
            }
        };
        let total = output.iter().find_map(|line| line.split_once(self.label)?.1.split_whitespace().next());
        total.expect("valgrind prints a summary").replace(',', "").parse().unwrap()
    }
}
