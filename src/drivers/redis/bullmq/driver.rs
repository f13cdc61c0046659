//! Implements [`Driver`] for the waiting jobs of one queue, as a BullMQ worker.
//!
//! `take.lua` moves jobs to the `active` list and locks them. A job's lock is its lease. Settling is in [`settlement`],
//! waiting in [`idle`](super::idle), and the driver for failed jobs in [`failed`](super::failed).
//!
//! A *run* is a job that a job scheduler has added. The worker that takes one must add its successor (see `schedulers`).

use std::collections::HashMap;
use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use redis::cmd;
use uuid::Uuid;

use super::idle::Forecast;
use super::job::{Job, PendingRetry};
use super::message::Stored;
use super::queue::Queue;
use super::{BATCH, LOG, checks, schedulers, scripts, settlement};
use crate::drivers::redis::client::connection::Link;
use crate::drivers::redis::client::errors::optional;
use crate::drivers::redis::client::listener::Listener;
use crate::drivers::redis::client::lua::milliseconds;
use crate::drivers::redis::client::startup::RiskWatch;
use crate::engine::{Action, Check, Driver, Fetch, Findings, RetryStore, SourceFacts};
use crate::error::{Chain, Error, Escaped, Result};
use crate::message::Message;
use crate::source::{Destination, Nack, Settlement};

/// The delay of a scheduled run whose successor cannot be added.
const SCHEDULER_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The reply of `take.lua`: the jobs, the id and due time of each scheduled run among them, and the `time`, `event` and
/// `is_paused` of a [`Forecast`].
type Taken = (Vec<Stored>, Vec<(Bytes, i64)>, Option<u64>, Option<String>, bool);

pub(super) struct BullDriver {
    queue: Arc<Queue>,
    listener: Listener,
    risks: RiskWatch,
    /// The default for `removeOnComplete`.
    keep_completed: Option<u32>,
    /// True if the queue had a global rate limit or concurrency at the last check. That turns prefetching off.
    is_limited: AtomicBool,
    /// True once the warning about a custom backoff has been logged.
    has_reported_strategy: AtomicBool,
    /// What the last fetch has found out for the next wait.
    forecast: Mutex<Forecast>,
    /// The connection on which `CLIENT SETNAME` was last sent.
    named: Mutex<Weak<Link>>,
}

impl BullDriver {
    pub(super) fn new(
        queue: Arc<Queue>,
        listener: Listener,
        keep_completed: Option<u32>,
        risks: RiskWatch,
    ) -> Self {
        Self {
            queue,
            listener,
            risks,
            keep_completed,
            is_limited: AtomicBool::new(false),
            has_reported_strategy: AtomicBool::new(false),
            forecast: Mutex::default(),
            named: Mutex::default(),
        }
    }

    /// Names each new connection, because `getWorkers` and dashboards find workers in the list of clients.
    async fn set_client_name(&self) -> Result<()> {
        let Queue { connection, meta, .. } = &*self.queue;
        let link = connection.link(meta).await.map_err(|error| self.queue.explain(error))?;
        if self.named.lock().as_ptr() != Arc::as_ptr(&link) {
            let name = self.queue.worker_name();
            optional(self.queue.run::<()>("receive", cmd("CLIENT").arg("SETNAME").arg(name)).await)?;
            *self.named.lock() = Arc::downgrade(&link);
        }
        Ok(())
    }

    /// Adds the successors of scheduled runs before any handler can end them. Returns the errors by the ids of the jobs.
    async fn add_next_runs(&self, jobs: &[Stored], runs: &[(Bytes, i64)]) -> HashMap<Bytes, Error> {
        let additions =
            runs.iter().filter_map(|(id, due)| {
                let job = jobs.iter().find(|job| job.id == id)?;
                Some(async move {
                    Some((id.clone(), schedulers::add_next_run(&self.queue, job, *due).await.err()?))
                })
            });
        join_all(additions).await.into_iter().flatten().collect()
    }

    /// Delays a run without a successor. Handling it would end its schedule.
    async fn postpone(&self, message: Message, job: Job, error: &Error) {
        let id = job.id().to_owned();
        tracing::error!(
            target: LOG, id, error = %Escaped(Chain(error)),
            "a scheduled job is postponed, because windlass failed to create the job for the following run; \
             retrying in 10 s"
        );
        let settled = self.settle(&[(job, Action::Retry { message, delay: SCHEDULER_RETRY_DELAY })]).await;
        if let Err(error) = settled.and_then(|results| results.into_iter().collect::<Result<()>>()) {
            tracing::debug!(target: LOG, id, error = %Escaped(Chain(&error)), "the run returns when its lock ends");
        }
    }

    /// Warns once if a job asks for a backoff that is a function of a Node.js worker.
    fn report_strategy(&self, job: &Job) {
        if let Some(strategy) = &job.0.strategy
            && !self.has_reported_strategy.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                target: LOG, queue = self.queue.name, strategy = %Escaped(strategy),
                "jobs with a custom backoff strategy are retried with the consumer's retry delays, because \
                 windlass cannot run that strategy; to set delays per job, use a `fixed` or `exponential` \
                 backoff"
            );
        }
    }
}

impl Driver for BullDriver {
    type Token = Job;

    fn queue_name(&self) -> &str {
        &self.queue.name
    }

    fn dead_letter_destination(&self, _: &Message) -> Destination {
        self.queue.dead_letter_destination()
    }

    fn facts(&self) -> SourceFacts {
        let usual = self.queue.facts();
        // The limits count a job when it is taken, so it must start at once.
        let is_limited = self.is_limited.load(Ordering::Relaxed);
        let prefetch_time = if is_limited { Duration::ZERO } else { usual.prefetch_time };
        SourceFacts { prefetch_time, retry_store: RetryStore::Message, ..usual }
    }

    async fn check(&self, request: Check) -> Result<Findings> {
        let findings = checks::check(&self.queue, &self.risks, request).await?;
        self.is_limited.store(checks::is_limited(&self.queue, request.operation).await?, Ordering::Relaxed);
        Ok(findings)
    }

    async fn fetch(&self, Fetch { max, bytes }: Fetch) -> Result<Vec<(Message, Job)>> {
        self.set_client_name().await?;
        let (queue, token) = (&self.queue, Arc::<str>::from(Uuid::new_v4().to_string()));
        let mut take = queue.script(&scripts::TAKE);
        take.arg(max.min(BATCH)).arg(bytes.max(1)).arg(milliseconds(queue.lease)).arg(&*token);
        let (jobs, runs, time, event, is_paused): Taken = queue.run_or_missing("receive", &take).await?;
        let (time, lost_connections) = (time.map(Duration::from_millis), queue.connection.lost_connections());
        *self.forecast.lock() = Forecast { time, event, is_paused, lost_connections };

        let (scheduler_errors, mut deliveries, mut waiting) =
            (self.add_next_runs(&jobs, &runs).await, Vec::new(), Vec::new());
        for (message, job) in jobs.into_iter().map(|job| job.into_message(queue, Arc::clone(&token))) {
            match scheduler_errors.get(&job.0.id) {
                Some(error) => waiting.push(self.postpone(message, job, error)),
                None => deliveries.push((message, job)),
            }
        }
        join_all(waiting).await;
        Ok(deliveries)
    }

    fn note_settlement(&self, job: &Job, attempt: u32, settlement: &Settlement) {
        match settlement {
            Settlement::Nack(Nack::Retry { cause, .. }) => {
                job.notes().failure = Some(cause.clone());
                self.report_strategy(job);
            }
            Settlement::Nack(Nack::DeadLetter { cause }) => {
                job.notes().dead_letter = Some((attempt, cause.clone()))
            }
            _ => {}
        }
    }

    fn note_mark(&self, job: &Job, marked: &Message) {
        // BullMQ counts the returns of a dropped job by itself.
        if let Some(due) = marked.retry_at() {
            job.notes().pending_retry = Some(PendingRetry { attempts: marked.attempt() - 1, due });
        }
    }

    async fn settle(&self, batch: &[(Job, Action)]) -> Result<Vec<Result<()>>> {
        settlement::settle(&self.queue, self.keep_completed, batch).await
    }

    async fn wait(&self) {
        let forecast = take(&mut *self.forecast.lock());
        forecast.wait(&self.queue, &self.listener).await;
    }

    async fn close(&self) -> Result<()> {
        self.listener.close();
        self.queue.connection.close();
        Ok(())
    }
}
