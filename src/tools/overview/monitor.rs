//! Counts the queues while a dashboard page or a scrape asks for them.
//!
//! All callers share one count, which bounds the load on the broker. It runs as a task, so it goes on when a caller stops
//! waiting. Nothing is counted while nobody asks.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::history::{self, Histories, History};
use super::{Counts, Overview, QueueStatus};
use crate::broker::Broker;
use crate::clock::{Clock, after, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::source::Health;

/// The shortest pause between two counts.
const PAUSE: Duration = Duration::from_secs(1);

/// The shortest time without a result after which the broker counts as unresponsive. It is also the wait for the first
/// count.
const SILENCE: Duration = Duration::from_secs(5);

/// How recent a caller needs the counts to be.
#[derive(Clone, Copy)]
pub(crate) struct Freshness {
    /// The time for which a count is fresh enough.
    pub(crate) max_age: Duration,
    /// The time for which the caller waits for a new count. After that, it gets the last one.
    pub(crate) timeout: Duration,
}

/// The counts of one overview, which all its callers share. Only `read` starts a count.
pub(crate) struct Monitor {
    pub(super) overview: Overview,
    pub(crate) clock: Arc<dyn Clock>,
    /// The shared state. [`Snapshot::begin`] runs under its lock, so only one count runs at a time.
    snapshot: watch::Sender<Snapshot>,
    /// The task of the last count. Dropping the monitor aborts it.
    counting: Mutex<Option<AbortOnDropHandle<()>>>,
}

/// The latest knowledge about the queues. It keeps the queues of the last successful count.
#[derive(Default)]
pub(crate) struct Snapshot {
    pub(crate) queues: Vec<QueueStatus>,
    /// The reason why the last count has failed as a whole.
    failure: Option<Error>,
    /// The result of the last ping. Only a broker with a management API gets one, because either can fail alone.
    broker_responds: Option<bool>,
    /// The end of the last successful count.
    pub(crate) counted_at: Option<Instant>,
    /// The time that it took, smoothed so that one slow count does not cause a long pause.
    took: Duration,
    /// The start of the count that runs.
    started_at: Option<Instant>,
    /// The end of the last count, and the shortest pause after it.
    ended: Option<(Instant, Duration)>,
    /// The history of the sums of all queues.
    pub(crate) totals: History,
    histories: Histories,
}

impl Monitor {
    pub(crate) fn new(overview: Overview) -> Self {
        Self {
            clock: overview.broker.clock(),
            overview,
            snapshot: watch::Sender::default(),
            counting: Mutex::default(),
        }
    }

    /// Starts a count if one is due, waits for it, and passes the snapshot and the time to `read`.
    ///
    /// `read` runs under the lock of the snapshot, so it must not block.
    pub(crate) async fn read<T>(
        &self,
        freshness: Freshness,
        read: impl FnOnce(&Snapshot, Instant) -> T,
    ) -> T {
        let now = self.clock.now();
        if self.snapshot.send_if_modified(|snapshot| snapshot.begin(now, freshness.max_age)) {
            let (overview, snapshot, clock) =
                (self.overview.clone(), self.snapshot.clone(), Arc::clone(&self.clock));
            let count = tokio::spawn(async move {
                let (queues, ()) = tokio::join!(overview.read(), ping(&overview.broker, &snapshot));
                snapshot.send_modify(|snapshot| snapshot.end(queues, clock.now()));
            });
            *self.counting.lock() = Some(AbortOnDropHandle::new(count));
        }
        let (mut snapshot, is_first) = (self.snapshot.subscribe(), self.snapshot.borrow().ended.is_none());
        let counted = async { snapshot.wait_for(|snapshot| snapshot.started_at.is_none()).await.is_ok() };
        within(&*self.clock, if is_first { SILENCE } else { freshness.timeout }, counted).await;
        read(&self.snapshot.borrow(), self.clock.now())
    }
}

async fn ping(broker: &Broker, snapshot: &watch::Sender<Snapshot>) {
    if broker.has_catalog() {
        let responds = broker.health().await == Health::Ready;
        snapshot.send_modify(|snapshot| snapshot.broker_responds = Some(responds));
    }
}

impl Snapshot {
    /// Returns true if the caller must count now, and then call `end`. A count is due if none runs, and the last one is
    /// older than both its pause and `wanted`, the age that the caller accepts.
    fn begin(&mut self, now: Instant, wanted: Duration) -> bool {
        let is_due = self.started_at.is_none()
            && self.ended.is_none_or(|(end, pause)| after(end, pause.max(wanted)) <= now);
        self.started_at = self.started_at.or(is_due.then_some(now));
        is_due
    }

    /// Records the result of a count, and logs the errors and remarks that are new.
    fn end(&mut self, queues: Result<Vec<QueueStatus>>, now: Instant) {
        let (took, known) =
            (self.started_at.take().map(|start| now - start).unwrap_or_default(), self.errors());
        match queues {
            Ok(mut queues) => {
                self.histories.record(&mut queues, now);
                // A server that hangs lets each queue wait in vain.
                let is_silent = |status: &QueueStatus| status.counts.as_ref().is_err_and(is_no_reply);
                self.failure = queues
                    .first()
                    .filter(|_| queues.iter().all(is_silent))
                    .and_then(|first| first.counts.clone().err());
                let known: HashSet<_> = self.queues.iter().filter_map(remark).collect();
                for (queue, remark) in queues.iter().filter_map(remark).filter(|new| !known.contains(new)) {
                    tracing::warn!(
                        target: "windlass::overview", queue = %Escaped(queue), remark = %Escaped(remark),
                        "the queue may need attention; the reason is in the `remark` field"
                    );
                }
                self.queues = queues;
            }
            Err(error) => {
                self.histories.record_outage(now);
                self.failure = Some(error);
            }
        }
        // A count that spans an outage says nothing about the load that counting causes. One that has timed out does.
        // A pause of four times the count keeps the broker busy for at most a fifth of the time.
        let pause = match &self.failure {
            Some(error) if error.kind() != ErrorKind::Timeout => PAUSE,
            // The `min` is the smoothing: the time counts as at most twice the last one, plus `PAUSE`.
            _ => took.min(self.took * 2 + PAUSE) * 4,
        };
        self.ended = Some((now, pause.max(PAUSE)));
        if self.failure.is_none() {
            (self.counted_at, self.took) = (Some(now), pause / 4);
        }
        for error in self.errors().difference(&known) {
            tracing::warn!(
                target: "windlass::overview", error = %Escaped(error), broker_responds = self.broker_responds,
                "failed to read the queue counts; retrying at the next scrape or page view"
            );
        }
        let total = self.total();
        history::add(&mut self.totals, total, now);
    }

    fn errors(&self) -> HashSet<String> {
        let of_queues = self.queues.iter().filter_map(|status| status.counts.as_ref().err());
        self.failure
            .iter()
            .chain(of_queues.filter(|_| self.failure.is_none()))
            .map(|error| Chain(error).to_string())
            .collect()
    }

    fn total(&self) -> Option<Counts> {
        let mut dead_letter_queues = HashSet::new();
        let own = self.queues.iter().filter(|_| self.failure.is_none()).filter_map(|status| {
            let counts = *status.counts.as_ref().ok()?;
            let is_dead_letter_queue = status.dead_letter_queue.as_ref() == Some(&status.queue);
            let counts = if is_dead_letter_queue { counts.only_dead_letters() } else { counts };
            // Queues can share their dead-letter queue.
            let is_repeated = counts.dead_letters.value().is_some()
                && !dead_letter_queues.insert(&status.dead_letter_queue);
            let dead_letters =
                if is_repeated { counts.dead_letters.with_value(0) } else { counts.dead_letters };
            Some(Counts { dead_letters, ..counts })
        });
        own.reduce(Counts::plus)
    }

    /// Returns the time for which the running count has had no reply, if that is too long.
    fn silence(&self, now: Instant) -> Option<Duration> {
        self.started_at.map(|start| now - start).filter(|silence| *silence >= SILENCE.max(self.took * 3))
    }

    pub(super) fn is_up(&self, now: Instant) -> bool {
        self.counted_at.is_some() && self.failure.is_none() && self.silence(now).is_none()
    }
}

/// The reason why a page has no counts.
#[cfg(feature = "dashboard")]
pub(crate) struct Fault {
    pub(crate) title: &'static str,
    pub(crate) text: String,
}

#[cfg(feature = "dashboard")]
impl Snapshot {
    /// Returns a description of the outage, if the broker itself is unreachable.
    pub(crate) fn outage(&self, now: Instant) -> Option<String> {
        let is_unreachable = |error: &&Error| {
            matches!(
                error.kind(),
                ErrorKind::Disconnected | ErrorKind::Timeout | ErrorKind::Closed | ErrorKind::Other
            )
        };
        let failure = self.failure.as_ref().filter(is_unreachable).map(|error| Chain(error).to_string());
        let silence = self.silence(now).map(|time| format!("It has not responded for {} s.", time.as_secs()));
        failure.or(silence).filter(|_| self.broker_responds != Some(true))
    }

    /// Returns the reason why no counts are known now.
    pub(crate) fn fault(&self, now: Instant) -> Option<Fault> {
        const UNCOUNTED: &str = "The queues cannot be counted";
        let counts = || self.queues.iter().map(|status| status.counts.as_ref());
        let of_all = counts().find_map(Result::err).filter(|_| counts().all(|counts| counts.is_err()));
        let (title, text) = match (self.outage(now), self.failure.as_ref().or(of_all)) {
            (Some(text), _) => ("The broker is unreachable", text),
            (None, Some(error))
                if self.broker_responds == Some(true) && error.operation() == "list queues" =>
            {
                (
                    "The management API is unavailable",
                    format!("The broker responds, but its queues cannot be counted: {}", Chain(error)),
                )
            }
            (None, Some(error)) => (UNCOUNTED, Chain(error).to_string()),
            (None, None) => {
                let seconds = self.silence(now)?.as_secs();
                (
                    UNCOUNTED,
                    format!(
                        "The broker responds, but its management API or a queue has not for {seconds} s."
                    ),
                )
            }
        };
        Some(Fault { title, text })
    }

    pub(crate) fn find(&self, queue: &str, group: Option<&str>) -> Option<&QueueStatus> {
        self.queues.iter().find(|status| status.queue == queue && status.group.as_deref() == group)
    }

    pub(crate) fn history(&self, status: &QueueStatus) -> &History {
        static EMPTY: History = History::new();
        self.histories.of(status).unwrap_or(&EMPTY)
    }
}

fn remark(status: &QueueStatus) -> Option<(&str, String)> {
    Some((&status.queue, status.remark()?))
}

fn is_no_reply(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Timeout | ErrorKind::Unauthorized | ErrorKind::Closed | ErrorKind::Other
    )
}
