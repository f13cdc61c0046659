//! Logs retries, dead letters, failed settlements and messages that keep failing. Consumers and streams share these lines.
//!
//! An outage can fail every message, so most lines have a rate limit. Call these methods without the consumer's lock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::verdict::CallFailure;
use crate::clock::{Clock, after};
use crate::error::warnings::{WarningLimit, limited_event, limited_warn};
use crate::error::{Chain, ErrorKind, Escaped, Result};
use crate::message::{Message, RecentMessages};
use crate::source::{MessageSource, Nack, Settlement, SourceState, log_dead_letter};

/// The target of these lines.
pub(super) const LOG: &str = "windlass::consumer::reporter";

/// The attempt whose failure is the first with a warning, however short the delays are. It also covers a message whose
/// earlier attempts have failed in other processes.
const WARN_AT_ATTEMPT: u32 = 5;

/// The time of failures that is worth a warning in an earlier attempt, and the shortest one between two warnings.
const WARN_AFTER: Duration = Duration::from_secs(60);

/// Logs a retry at `INFO`. Only a first failure is sure to get its line. The others share a limit, whose next line has their
/// number, because a long outage fails each message dozens of times.
macro_rules! log_retry {
    ($log:expr, $is_first_failure:expr, $($line:tt)+) => {
        if $is_first_failure {
            tracing::info!(target: LOG, $($line)+)
        } else {
            limited_event!(info, $log.later_retries, $log.clock.now(), target: LOG, $($line)+)
        }
    };
}

/// The log of one consumer or stream.
pub(super) struct ResultLog {
    queue: Arc<str>,
    clock: Arc<dyn Clock>,
    failing: Mutex<FailingMessages>,
    failing_messages: WarningLimit,
    failed_settlements: WarningLimit,
    later_retries: WarningLimit,
}

impl ResultLog {
    pub(super) fn new(source: &dyn MessageSource) -> Self {
        Self {
            queue: source.queue_name().into(),
            clock: source.clock(),
            failing: Mutex::new(FailingMessages::new(source.capabilities().exact_attempts)),
            failing_messages: WarningLimit::default(),
            failed_settlements: WarningLimit::default(),
            later_retries: WarningLimit::default(),
        }
    }

    /// Logs a settlement that has ended. A retry needs no line of its own if its batch `has_summary`.
    pub(super) fn settled(
        &self,
        source: &dyn MessageSource,
        message: &Message,
        settlement: &Settlement,
        result: &Result<()>,
        has_summary: bool,
    ) {
        let queue = &*self.queue;
        let id = message.id();
        let attempt = message.attempt();
        if matches!(settlement, Settlement::Ack | Settlement::Nack(Nack::DeadLetter { .. })) {
            self.forget(message);
        }
        match (result, settlement) {
            // The message is back in its queue, as intended. A lost connection does this to thousands, and has its own line.
            (Err(error), Settlement::Nack(Nack::RequeueNow { .. })) if error.kind() == ErrorKind::Stale => {
                tracing::debug!(target: LOG, queue, id, attempt, "the broker has already taken a message back");
            }
            (Err(error), _) => {
                limited_warn!(
                    self.failed_settlements, self.clock.now(), target: LOG, queue, id,
                    settlement = %Escaped(settlement), error = %Escaped(Chain(error)),
                    "a settlement (ack or nack) failed, so the message may be redelivered and handled again"
                );
            }
            (Ok(()), Settlement::Ack) => {}
            (Ok(()), Settlement::Nack(Nack::Retry { delay, cause })) if !has_summary => log_retry!(
                self, attempt == 1, queue, id, attempt, delay = ?delay.unwrap_or_default(), cause = %Escaped(cause),
                "a message will be retried"
            ),
            (Ok(()), Settlement::Nack(Nack::DeadLetter { cause })) => {
                let destination = (SourceState::of(source).dead_letter_destination)(message);
                log_dead_letter!(target: LOG, queue, &destination, id, attempt, cause);
            }
            (Ok(()), Settlement::Nack(nack)) => {
                tracing::debug!(target: LOG, queue, id, attempt, settlement = %Escaped(nack), "a message was settled");
            }
        }
    }

    /// Logs one line for the retries of a call, if it has several. Returns true if it has done that.
    pub(super) fn summarize<'a>(
        &self,
        batch: impl Iterator<Item = (&'a Message, &'a Settlement)> + Clone,
    ) -> bool {
        let retries = batch
            .clone()
            .filter(|(_, settlement)| matches!(settlement, Settlement::Nack(Nack::Retry { .. })));
        let retried = retries.clone().count();
        let Some((first, settlement)) =
            retries.min_by_key(|(message, _)| message.attempt()).filter(|_| retried > 1)
        else {
            return false;
        };
        let (queue, messages, first_id, attempt) = (&*self.queue, batch.count(), first.id(), first.attempt());
        log_retry!(
            self, attempt == 1, queue, messages, retried, first_id, attempt, settlement = %Escaped(settlement),
            "a batch failed, and some or all of its messages will be retried"
        );
        true
    }

    /// Records a failure after which the message returns in `delay`. Warns if it keeps failing.
    pub(super) fn failed(&self, message: &Message, failure: &CallFailure, delay: Duration) {
        let now = self.clock.now();
        if !self.failing().note_failure(message, failure.began(now), delay, now) {
            return;
        }
        // If the limit omits this line, the next failure of the message tries again.
        if self.failing_messages.closed_until(now).is_none() {
            self.failing().note_warning(message, now);
        }
        limited_warn!(
            self.failing_messages, now, target: LOG, queue = &*self.queue, id = message.id(),
            attempt = message.attempt(), cause = %Escaped(&failure.cause), "a message keeps failing, and will be retried"
        );
    }

    /// Forgets the failures of a message that has left the queue.
    #[inline]
    fn forget(&self, message: &Message) {
        if message.attempt() > 1 {
            self.failing().forget(message);
        }
    }

    fn failing(&self) -> MutexGuard<'_, FailingMessages> {
        self.failing.lock()
    }
}

/// The messages that have failed in this process, and may fail again. Decides when one is worth a warning.
///
/// A few quick retries are normal. After that, the warnings about a message come at growing intervals, which leaves room
/// in the rate limit of its consumer for other messages.
struct FailingMessages {
    recent: RecentMessages<History>,
    has_exact_attempts: bool,
}

#[derive(Clone, Copy, Default)]
struct History {
    failing_since: Option<Instant>,
    failures: u32,
    /// The time of the retries' delays and of the calls that have timed out. A wait in a backlog is no sign of trouble.
    lost: Duration,
    /// `None` before the first warning.
    next_warning: Option<Instant>,
}

impl FailingMessages {
    fn new(has_exact_attempts: bool) -> Self {
        Self { recent: RecentMessages::default(), has_exact_attempts }
    }

    /// Records a failure that began at `since`, after which the message returns in `delay`. Returns true if a warning is due.
    fn note_failure(&mut self, message: &Message, since: Instant, delay: Duration, now: Instant) -> bool {
        let mut lost = now.saturating_duration_since(since);
        let history = self.recent.update(&message.as_retried(), |history| {
            history.failing_since.get_or_insert(since);
            history.failures = history.failures.saturating_add(1);
            lost = lost.saturating_add(history.lost);
            history.lost = lost.saturating_add(delay);
        });
        if let Some(due) = history.next_warning {
            return due <= now;
        }
        // If each delivery counts, postponements can explain any high attempt.
        let is_late_attempt =
            message.attempt() > WARN_AT_ATTEMPT && (self.has_exact_attempts || history.failures > 1);
        let has_failed_often =
            message.attempt() == WARN_AT_ATTEMPT || is_late_attempt || history.failures >= WARN_AT_ATTEMPT;
        // Other replicas may have had some of the attempts.
        has_failed_often || history.age(now) >= WARN_AFTER && lost >= WARN_AFTER / 2
    }

    fn note_warning(&mut self, message: &Message, now: Instant) {
        self.recent.update(&message.as_retried(), |history| {
            history.next_warning = Some(after(now, history.age(now).max(WARN_AFTER)));
        });
    }

    fn forget(&mut self, message: &Message) {
        self.recent.remove(&message.as_retried());
    }
}

impl History {
    fn age(&self, now: Instant) -> Duration {
        self.failing_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }
}
