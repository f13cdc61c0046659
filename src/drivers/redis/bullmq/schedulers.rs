//! Keeps the schedulers of a queue going.

use std::time::SystemTime;

use super::message::Stored;
use super::queue::Queue;
use super::schedule::next_run;
use super::scripts;
use crate::clock::{Clock, SystemClock};
use crate::drivers::shared::escaping::text;
use crate::error::{Error, ErrorKind, Result};

const ADVICE: &str = "replace the scheduler using `upsertJobScheduler` and a cron pattern, or consume this \
                      queue only with Node.js workers";

pub(super) const OLD_FORMAT: &str = "it is a repeatable job in a legacy format that BullMQ 6 has removed";

/// Adds the run after `job`, which was due at `last`. Returns `Unsupported` if only a worker for Node can do that.
pub(super) async fn add_next_run(queue: &Queue, job: &Stored, last: i64) -> Result<()> {
    let scheduler = text(job.scheduler.as_deref().unwrap_or_default());
    let since_epoch = SystemClock.wall().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now = i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX);
    let run = match job.id == format!("repeat:{scheduler}:{last}") {
        true => next_run(&scheduler, &job.options, last, now),
        false => Err(OLD_FORMAT.into()),
    };
    match run {
        Ok(Some(run)) => {
            let mut script = queue.script(&scripts::ADD_NEXT_RUN);
            script
                .arg(&scheduler)
                .arg(last)
                .arg(run.due)
                .arg(run.id)
                .arg(run.options.to_string())
                .arg(&job.id[..]);
            queue.run("schedule", &script).await
        }
        Ok(None) => Ok(()),
        Err(problem) => Err(unsupported("schedule", queue, &scheduler, &problem)),
    }
}

pub(super) fn cannot_continue(scheduler: &str, problem: &str) -> String {
    format!("cannot run the job scheduler {scheduler:?}, because {problem}; {ADVICE}")
}

pub(super) fn unsupported(operation: &'static str, queue: &Queue, scheduler: &str, problem: &str) -> Error {
    let text = cannot_continue(scheduler, problem);
    queue.explain(Error::new(ErrorKind::Unsupported, operation).with_message(text))
}
