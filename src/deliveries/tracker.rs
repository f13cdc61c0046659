//! Remembers the messages that a loop does not finish, so that they do not circle at full speed.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::backoff::Backoff;
use crate::message::{Message, RecentMessages};
use crate::source::{MessageSource, Nack};

/// The target of the logs of streams.
pub(super) const LOG: &str = "windlass::deliveries";

/// The delays of a message that returns again and again. They are few, because RabbitMQ needs a queue for each.
const DELAYS: Backoff =
    Backoff::new(Duration::from_secs(1)).with_max(Duration::from_secs(60)).with_jitter(0.0);

/// The number of times that a nack without a delay returns a message before the stream takes it for a circle.
const FREE_NACKS: u32 = 10;

/// The state that a stream shares with its deliveries.
pub(super) struct Tracker {
    pub(super) source: Arc<dyn MessageSource>,
    counts: Mutex<RecentMessages<Counts>>,
    /// The number of deliveries that the loop or the stream holds.
    held: AtomicUsize,
    /// Notified when `held` falls to 1 or 0.
    few_held: Notify,
    pub(super) has_checked_output: AtomicBool,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    /// The number of times that the message has returned to the queue without a delay from the program.
    returns: u32,
    /// The number of its deliveries that the broker took back while the loop held them.
    losses: u32,
}

impl Tracker {
    pub(super) fn new(source: Arc<dyn MessageSource>) -> Self {
        Self {
            source,
            counts: Mutex::default(),
            held: AtomicUsize::new(0),
            few_held: Notify::new(),
            has_checked_output: AtomicBool::new(false),
        }
    }

    pub(super) fn losses(&self, message: &Message) -> u32 {
        self.lock().get(message).losses
    }

    pub(super) fn count_loss(&self, message: &Message) {
        self.lock().update(message, |counts| counts.losses = counts.losses.saturating_add(1));
    }

    pub(super) fn forget(&self, message: &Message) {
        self.lock().remove(message);
    }

    /// Returns the requeue for a message whose return the program has not timed. Only the first one is immediate.
    pub(super) fn pace_requeue(&self, message: &Message, nack: Nack) -> Nack {
        let (returns, cause) = (self.count_return(message), nack.cause());
        if returns == 2 {
            tracing::warn!(
                target: LOG, queue = self.source.queue_name(), id = message.id(), cause = cause.code(),
                "a message returns to the queue again, so it waits longer each time; \
                 to retry and then dead-letter it, pass the result to `settle`"
            );
        }
        if returns == 1 { nack } else { Nack::requeue_after(DELAYS.delay(returns - 1, 0), cause.clone()) }
    }

    /// Returns the nack to send for one that the program has chosen. Only a retry without a delay can change.
    pub(super) fn pace_nack(&self, message: &Message, nack: Nack) -> Nack {
        if !matches!(nack, Nack::Retry { delay: None, .. } | Nack::RequeueNow { .. }) {
            return nack;
        }
        let beyond = self.count_return(message).saturating_sub(FREE_NACKS);
        if beyond == 1 {
            tracing::warn!(
                target: LOG, queue = self.source.queue_name(), id = message.id(), cause = nack.cause().code(),
                "a message has returned {FREE_NACKS} times without a delay; \
                 to retry and then dead-letter it, pass the result to `settle`"
            );
        }
        match nack {
            Nack::Retry { cause, .. } if beyond > 0 => Nack::retry_after(DELAYS.delay(beyond, 0), cause),
            other => other,
        }
    }

    fn count_return(&self, message: &Message) -> u32 {
        let mut recent = self.lock();
        let counts = recent.update(message, |counts| counts.returns = counts.returns.saturating_add(1));
        if !message.has_stored_id() {
            // If a copy replaces the message, it has the id of this delivery.
            recent.update(&message.as_sent(), |of_copy| *of_copy = counts);
        }
        counts.returns
    }

    pub(super) fn held(&self) -> usize {
        self.held.load(Ordering::SeqCst)
    }

    pub(super) fn begin_holding(&self) {
        self.held.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn end_holding(&self) {
        if self.held.fetch_sub(1, Ordering::SeqCst) <= 2 {
            self.few_held.notify_waiters();
        }
    }

    /// Waits until the loop has settled or dropped all its deliveries. The stream itself holds `own`, which is 0 or 1.
    pub(super) async fn until_loop_holds_none(&self, own: usize) {
        loop {
            let few_held = self.few_held.notified();
            if self.held() <= own {
                return;
            }
            few_held.await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, RecentMessages<Counts>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
