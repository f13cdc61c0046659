//! Takes and settles the jobs of one queue.

use std::collections::HashMap;
use std::mem::{replace, take};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use redis::{Cmd, cmd};
use serde_json::json;
use uuid::Uuid;

use super::failure::reason;
use super::idle::Outlook;
use super::job::{Job, Lease};
use super::message::Stored;
use super::queue::Queue;
use super::{BATCH, LOG, schedulers, scripts};
use crate::clock::LONGEST_WAIT;
use crate::drivers::common::driver::{BuiltinDriver, Fetch, SourceFacts};
use crate::drivers::common::redis::connection::Link;
use crate::drivers::common::redis::errors::{is_worth_repeating, optional};
use crate::drivers::common::redis::listener::{Listener, SAFETY_INTERVAL};
use crate::drivers::common::redis::lua::milliseconds;
use crate::engine::Action;
use crate::error::{Chain, Error, Escaped, Result};
use crate::message::Message;
use crate::source::{Capabilities, DeadLetter, Nack, Settlement};

/// The delay of a scheduled run whose successor cannot be planned.
const UNPLANNED_DELAY: Duration = Duration::from_secs(10);

/// The reply of `take.lua`.
type Taken = (Vec<Stored>, Vec<(Bytes, i64)>, Option<u64>, Option<String>, bool);

pub(super) struct BullDriver {
    queue: Arc<Queue>,
    listener: Listener,
    keep_completed: Option<u32>,
    /// True if the queue had a global rate limit or concurrency when it was opened.
    is_limited: bool,
    outlook: Mutex<Outlook>,
    /// The connection that has the name of a worker.
    named: Mutex<Weak<Link>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl BullDriver {
    pub(super) async fn new(
        queue: Arc<Queue>,
        listener: Listener,
        keep_completed: Option<u32>,
    ) -> Result<Self> {
        schedulers::check(&queue).await?;
        let limits: [Option<Bytes>; 2] =
            queue.run("open", cmd("HMGET").arg(&queue.meta).arg(&["max", "concurrency"])).await?;
        let is_limited = limits.iter().any(Option::is_some);
        Ok(Self {
            queue,
            listener,
            keep_completed,
            is_limited,
            outlook: Mutex::default(),
            named: Mutex::default(),
        })
    }

    /// Names each new connection, because `getWorkers` and dashboards find workers in the list of clients.
    async fn introduce(&self) -> Result<()> {
        let Queue { connection, meta, prefix, name, .. } = &*self.queue;
        let link = connection.link(meta).await.map_err(|error| self.queue.explain(error))?;
        if lock(&self.named).as_ptr() != Arc::as_ptr(&link) {
            let name = format!("{prefix}:{}", STANDARD.encode(name));
            optional(self.queue.run::<()>("receive", cmd("CLIENT").arg("SETNAME").arg(name)).await)?;
            *lock(&self.named) = Arc::downgrade(&link);
        }
        Ok(())
    }

    /// Plans the successors of scheduled runs before any handler can end them. Returns the errors by the ids of the jobs.
    async fn plan(&self, jobs: &[Stored], runs: &[(Bytes, i64)]) -> HashMap<Bytes, Error> {
        let plans = runs.iter().filter_map(|(id, due)| {
            let job = jobs.iter().find(|job| job.id == id)?;
            Some(async move { Some((id.clone(), schedulers::plan(&self.queue, job, *due).await.err()?)) })
        });
        join_all(plans).await.into_iter().flatten().collect()
    }

    /// Delays a run without a successor. Handling it would end its schedule.
    async fn put_off(&self, message: Message, job: Job, error: &Error) {
        let id = job.id().to_owned();
        tracing::error!(target: LOG, id, error = %Escaped(Chain(error)), "cannot plan the next run, so this one waits");
        let settled = self.settle(&[(job, Action::Retry { message, delay: UNPLANNED_DELAY })]).await;
        if let Err(error) = settled.and_then(|results| results.into_iter().collect::<Result<()>>()) {
            tracing::debug!(target: LOG, id, error = %Escaped(Chain(&error)), "the run returns when its lock ends");
        }
    }

    /// Settles in one script.
    async fn settle_together(&self, steps: &[(Job, Action)]) -> Result<Vec<String>> {
        let (mut script, mut last_token) = (self.queue.script(&scripts::SETTLE), "");
        script.arg(milliseconds(self.queue.lease));
        script.arg(self.keep_completed.map(|count| count.to_string()).unwrap_or_default());
        for (job, action) in steps {
            // The jobs of one fetch share their token, which is as long as all other arguments of an ack.
            let token = &*job.0.token;
            script.arg(&job.0.id[..]).arg(if replace(&mut last_token, token) == token { "" } else { token });
            Self::write(&mut script, job, action);
        }
        self.queue.run("settle", &script).await
    }

    /// Adds the name and the fields of one action for `settle.lua`.
    fn write(script: &mut Cmd, job: &Job, action: &Action) {
        let (Lease { attempt, stack, .. }, notes) = (&*job.0, job.notes());
        // After a failed dead-lettering, the engine asks for a retry with the dead letter. Both take the same script.
        let letter = match action {
            Action::DeadLetter(letter) => DeadLetter::of(letter),
            Action::Retry { message, .. } => DeadLetter::pending(message).as_ref().and_then(DeadLetter::of),
            _ => None,
        };
        match (action, letter) {
            (_, Some(DeadLetter { cause, attempts, .. })) => {
                let record = json!({ "code": cause.code(), "detail": cause.detail() }).to_string();
                script.arg("fail").arg(attempts).arg(reason(&cause)).arg(stack.with(&cause)).arg(record)
            }
            (Action::Retry { message, delay }, _) => {
                let (reason, stack) = notes
                    .failure
                    .as_ref()
                    .map(|cause| (reason(cause), stack.with(cause)))
                    .unwrap_or_default();
                let delay = milliseconds(LONGEST_WAIT.min(*delay));
                script.arg("retry").arg(message.attempt() - 1).arg(delay).arg(reason).arg(stack)
            }
            (Action::Remove, _) => {
                script.arg("complete").arg(attempt).arg(notes.result.as_deref().unwrap_or("null"))
            }
            (Action::Extend, _) => script.arg("extend"),
            (Action::Requeue | Action::DeadLetter(_), _) => script.arg("requeue"),
        };
    }

    fn outcome(&self, job: &Job, reply: &str) -> Result<()> {
        if reply != "blocked" {
            return self.queue.outcome("settle", reply);
        }
        let (queue, id) = (&self.queue.name, job.id());
        tracing::warn!(target: LOG, queue, id, "an acked job has failed, because a child is unfinished or has failed");
        Ok(())
    }
}

impl BuiltinDriver for BullDriver {
    type Token = Job;

    fn queue_name(&self) -> &str {
        &self.queue.name
    }

    fn facts(&self) -> SourceFacts {
        let usual = SourceFacts::new("bullmq", Capabilities::new().with_lease(Some(self.queue.lease)));
        SourceFacts {
            is_worth_repeating,
            poll_interval: SAFETY_INTERVAL,
            // The limits count a job when it is taken, so it must start at once.
            prefetch_time: if self.is_limited { Duration::ZERO } else { usual.prefetch_time },
            ..usual
        }
    }

    async fn fetch(&self, Fetch { max, bytes }: Fetch) -> Result<Vec<(Message, Job)>> {
        self.introduce().await?;
        let (queue, token) = (&self.queue, Arc::<str>::from(Uuid::new_v4().to_string()));
        let mut take = queue.script(&scripts::TAKE);
        take.arg(max.min(BATCH)).arg(bytes.max(1)).arg(milliseconds(queue.lease)).arg(&*token);
        let (jobs, runs, time, event, is_paused): Taken = queue.ask("receive", &take).await?;
        *lock(&self.outlook) = Outlook { time: time.map(Duration::from_millis), event, is_paused };

        let (unplanned, mut deliveries, mut waiting) =
            (self.plan(&jobs, &runs).await, Vec::new(), Vec::new());
        for (message, job) in jobs.into_iter().map(|job| job.into_message(queue, Arc::clone(&token))) {
            match unplanned.get(&job.0.id) {
                Some(error) => waiting.push(self.put_off(message, job, error)),
                None => deliveries.push((message, job)),
            }
        }
        join_all(waiting).await;
        Ok(deliveries)
    }

    fn note_settlement(&self, job: &Job, _: u32, settlement: &Settlement) {
        if let Settlement::Nack(Nack::Retry { cause, .. }) = settlement {
            job.notes().failure = Some(cause.clone());
        }
    }

    async fn settle(&self, batch: &[(Job, Action)]) -> Result<Vec<Result<()>>> {
        // Requeued jobs go to the front, so they keep their order if the last ones start.
        let parts = try_join_all(batch.chunks(BATCH).rev().map(|part| self.settle_together(part))).await?;
        let replies =
            batch.chunks(BATCH).zip(parts.iter().rev()).flat_map(|(part, replies)| part.iter().zip(replies));
        Ok(replies.map(|((job, _), reply)| self.outcome(job, reply)).collect())
    }

    async fn wait(&self) {
        let outlook = take(&mut *lock(&self.outlook));
        outlook.wait(&self.queue, &self.listener).await;
    }

    async fn close(&self) -> Result<()> {
        self.listener.close();
        self.queue.connection.close();
        Ok(())
    }
}
