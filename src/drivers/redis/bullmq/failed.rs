//! Reads the set `failed` of a queue as its dead-letter queue.
//!
//! The set is ordered by the time of the failure, which dashboards and `removeOnFail` rely on. So no job moves within it.
//! Instead, a source walks through the set, and starts over when it reaches the end.
//!
//! A delivered job stays in the set, and `reserve_failed.lua` reserves it with a key that expires with the lease. An
//! ack deletes the job. One pass through the set is a *round*.

use std::collections::VecDeque;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use uuid::Uuid;

use super::job::Job;
use super::message::{Failure, Stored};
use super::queue::Queue;
use super::{BATCH, checks, idle, publisher, scripts};
use crate::clock::LONGEST_WAIT;
use crate::drivers::redis::client::listener::Listener;
use crate::drivers::redis::client::lua::milliseconds;
use crate::drivers::redis::client::startup::RiskWatch;
use crate::engine::{Action, Check, Driver, Fetch, Findings, SourceFacts};
use crate::error::Result;
use crate::message::Message;
use crate::source::Destination;

pub(super) struct FailedDriver {
    queue: Arc<Queue>,
    listener: Listener,
    risks: RiskWatch,
    /// The name of the dead-letter queue.
    name: String,
    cursor: Mutex<Cursor>,
}

/// The position of a source in the set.
#[derive(Default)]
struct Cursor {
    /// The ids to try next.
    ahead: VecDeque<Bytes>,
    /// The highest score that was added to `ahead`. `None` at the start of a round.
    score: Option<String>,
}

/// The arguments of `settle_failed.lua` for one job.
struct Step<'a> {
    job: &'a Job,
    action: &'static str,
    /// For `retry`: the next attempt at handling the dead letter, and the time for which no source can reserve it.
    /// Both are 0 for the other actions.
    attempt: u32,
    delay: Duration,
}

impl<'a> Step<'a> {
    fn new(job: &'a Job, action: &'static str) -> Self {
        Self { job, action, attempt: 0, delay: Duration::ZERO }
    }

    fn of((job, action): &'a (Job, Action)) -> Self {
        match action {
            Action::Remove => Self::new(job, "remove"),
            Action::Extend => Self::new(job, "extend"),
            Action::Requeue | Action::DeadLetter(_) => Self::new(job, "release"),
            Action::Retry { message, delay } => {
                Self { attempt: message.attempt(), delay: *delay, ..Self::new(job, "retry") }
            }
        }
    }
}

/// Runs `settle_failed.lua`, and returns a result for each step.
async fn run_steps(queue: &Queue, operation: &'static str, steps: &[Step<'_>]) -> Result<Vec<Result<()>>> {
    let mut script = queue.script(&scripts::SETTLE_FAILED);
    script.arg(milliseconds(queue.lease));
    for Step { job, action, attempt, delay } in steps {
        script
            .arg(action)
            .arg(&job.0.id[..])
            .arg(&*job.0.token)
            .arg(attempt)
            .arg(milliseconds(LONGEST_WAIT.min(*delay)));
    }
    let replies: Vec<String> = queue.run(operation, &script).await?;
    let result = |(step, reply): (&Step<'_>, String)| match step.job.notes().is_settled {
        true => Ok(()),
        false => queue.outcome(operation, &reply),
    };
    Ok(steps.iter().zip(replies).map(result).collect())
}

/// Moves a received dead letter back to its queue, in one step. An edit of its `message` is stored before that.
pub(super) async fn redrive(job: &Job, message: &Message) -> Result<()> {
    if message.is_edited() {
        let (queue, mut edit) = (&job.0.queue, job.0.queue.script(&scripts::EDIT));
        publisher::write(edit.arg(&job.0.id[..]).arg(&*job.0.token), message, Duration::ZERO)?;
        queue.outcome("redrive", &queue.run::<String>("redrive", &edit).await?)?;
    }
    republish(Step::new(job, "redrive")).await
}

/// Leaves a received dead letter for the next round.
pub(super) async fn skip(job: &Job) -> Result<()> {
    republish(Step::new(job, "release")).await
}

/// Runs a `redrive` or a `release` step for `Backend::republish`. Both end the reservation, so the ack that follows
/// deletes nothing. `is_settled` keeps that ack from failing as stale.
async fn republish(step: Step<'_>) -> Result<()> {
    run_steps(&step.job.0.queue, "redrive", slice::from_ref(&step))
        .await?
        .into_iter()
        .collect::<Result<()>>()?;
    step.job.notes().is_settled = true;
    Ok(())
}

impl FailedDriver {
    pub(super) fn new(queue: Arc<Queue>, listener: Listener, name: &str, risks: RiskWatch) -> Self {
        Self { queue, listener, risks, name: name.to_owned(), cursor: Mutex::default() }
    }

    fn cursor(&self) -> MutexGuard<'_, Cursor> {
        self.cursor.lock()
    }

    /// Takes up to `max` ids. Returns none at the end of a round.
    async fn next_ids(&self, max: usize) -> Result<Vec<Bytes>> {
        if self.cursor().ahead.is_empty() {
            let score = self.cursor().score.clone();
            let (ids, score) = self.queue.failed_after("receive", score).await?;
            let mut cursor = self.cursor();
            cursor.ahead.extend(ids);
            cursor.score = score;
        }
        let ahead = &mut self.cursor().ahead;
        Ok(ahead.drain(..max.min(ahead.len())).collect())
    }

    /// Returns ids to the front of the cursor, in their order, so that the next fetch tries them first.
    fn push_front<'a>(&self, ids: impl DoubleEndedIterator<Item = &'a Bytes>) {
        let mut cursor = self.cursor();
        ids.rev().for_each(|id| cursor.ahead.push_front(id.clone()));
    }
}

impl Driver for FailedDriver {
    type Token = Job;

    fn queue_name(&self) -> &str {
        &self.name
    }

    fn dead_letter_destination(&self, _: &Message) -> Destination {
        self.queue.dead_letter_destination()
    }

    fn facts(&self) -> SourceFacts {
        self.queue.facts()
    }

    async fn check(&self, request: Check) -> Result<Findings> {
        checks::check(&self.queue, &self.risks, request).await
    }

    async fn fetch(&self, Fetch { max, bytes }: Fetch) -> Result<Vec<(Message, Job)>> {
        let (queue, token) = (&self.queue, Arc::<str>::from(Uuid::new_v4().to_string()));
        loop {
            let ids = self.next_ids(max.min(BATCH)).await?;
            if ids.is_empty() {
                return Ok(Vec::new());
            }
            let mut reserve = queue.script(&scripts::RESERVE_FAILED);
            reserve.arg(bytes).arg(milliseconds(queue.lease)).arg(&*token);
            ids.iter().for_each(|id| _ = reserve.arg(&id[..]));
            let (jobs, seen): (Vec<(Stored, Failure)>, usize) = queue.run("receive", &reserve).await?;
            // The script stops at the limit in bytes, and skips the jobs that are reserved or gone.
            self.push_front(ids.iter().skip(seen));
            if !jobs.is_empty() {
                let letter =
                    |(job, failure): (Stored, _)| job.into_dead_letter(&failure, queue, Arc::clone(&token));
                return Ok(jobs.into_iter().map(letter).collect());
            }
        }
    }

    async fn settle(&self, batch: &[(Job, Action)]) -> Result<Vec<Result<()>>> {
        let mut results = Vec::with_capacity(batch.len());
        for part in batch.chunks(BATCH) {
            results.extend(
                run_steps(&self.queue, "settle", &part.iter().map(Step::of).collect::<Vec<_>>()).await?,
            );
        }
        let requeued = batch.iter().filter(|(_, action)| matches!(action, Action::Requeue));
        self.push_front(requeued.map(|(job, _)| &job.0.id));
        Ok(results)
    }

    async fn wait(&self) {
        idle::wait_for_failure(&self.queue, &self.listener).await;
    }

    async fn close(&self) -> Result<()> {
        self.listener.close();
        self.queue.connection.close();
        Ok(())
    }
}
