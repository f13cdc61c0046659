//! Remembers the messages that a loop does not finish, so that they do not circle at full speed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::LOG;
use super::exit::Exit;
use crate::backoff::Backoff;
use crate::consumer::log::ResultLog;
use crate::message::{Message, RecentMessages};
use crate::source::crashes::{Losses, MAX_SET_ASIDE, Suspicion, end_if_named};
use crate::source::{
    BackgroundKeeper, BeforeClose, EngineState, FREE_RETRIES, MessageSource, Nack, REQUEUE_PAUSES, Receipt,
    innermost, is_keyed_by_single_consumer,
};

/// The delays of a message that returns again and again. They are few, because RabbitMQ needs a queue for each.
const DELAYS: Backoff =
    Backoff::new(Duration::from_secs(1)).with_max(Duration::from_secs(60)).with_jitter(0.0);

/// The state that a stream shares with its deliveries.
pub(super) struct Tracker {
    pub(super) source: Arc<dyn MessageSource>,
    pub(super) keeper: BackgroundKeeper,
    pub(super) exit: Arc<Exit>,
    counts: Mutex<RecentMessages<Counts>>,
    /// The number of deliveries that the loop or the stream holds.
    held: AtomicUsize,
    /// Notified when `held` falls to a number that the stream itself can hold.
    few_held: Notify,
    /// The number of settlements in a row that have returned a circling message at once.
    circling: AtomicU32,
    /// The number of messages that have begun to circle.
    circlers: AtomicU32,
    /// True after the checks of the first `settle`.
    pub(super) has_settled: AtomicBool,
    pub(super) log: ResultLog,
    /// True if a message is dead-lettered after too many deliveries without a settlement.
    pub(super) limits_deliveries: bool,
}

#[derive(Clone, Copy, Default, PartialEq)]
struct Counts {
    /// The number of times that the message has returned to the queue without a delay from the program.
    returns: u32,
    losses: Losses,
    /// True if the loop has had the message alone, or has retried it.
    was_survived: bool,
}

impl Tracker {
    pub(super) fn new(source: Arc<dyn MessageSource>) -> Arc<Self> {
        let tracker = Arc::new(Self {
            keeper: BackgroundKeeper::new(Arc::clone(&source)),
            exit: Exit::new(Arc::clone(&source)),
            log: ResultLog::new(&*source),
            limits_deliveries: !is_keyed_by_single_consumer(&*source),
            source,
            counts: Mutex::default(),
            held: AtomicUsize::new(0),
            few_held: Notify::new(),
            circling: AtomicU32::new(0),
            circlers: AtomicU32::new(0),
            has_settled: AtomicBool::new(false),
        });
        if let Some(engine) = innermost(&*tracker.source).internals() {
            engine.streams.add(Arc::downgrade(&tracker) as _);
            engine.state.watch_crashes();
        }
        tracker
    }

    pub(super) fn losses(&self, message: &Message) -> Losses {
        self.lock().get(message).losses
    }

    pub(super) fn note_survival(&self, message: &Message) {
        self.lock().update(message, |counts| counts.was_survived = true);
    }

    /// Returns true if the suspicion rests only on deliveries, of which this process has survived one.
    pub(super) fn refutes(&self, suspicion: Suspicion, message: &Message) -> bool {
        suspicion == Suspicion::Uncounted && self.lock().get(message) != Counts::default()
    }

    pub(super) fn count_loss(&self, message: &Message) {
        self.lock().update(message, |counts| counts.losses.count_call());
    }

    pub(super) fn forget(&self, message: &Message) {
        self.lock().remove(message);
        self.circling.store(0, Ordering::Relaxed);
    }

    /// Returns the requeue for a message whose return the program has not timed. Only the first one is immediate.
    pub(super) fn pace_requeue(&self, message: &Message, nack: Nack) -> Nack {
        let (returns, cause) = (self.count_return(message), nack.cause());
        if returns == 2 && self.is_worth_a_warning() {
            tracing::warn!(
                target: LOG, queue = self.source.queue_name(), id = message.id(), cause = cause.code(),
                "a message keeps being requeued without a retry limit, and is postponed for longer each time; \
                 pass processing errors to `StreamDelivery::settle` instead of requeuing or dropping the \
                 delivery"
            );
        }
        if returns == 1 { nack } else { Nack::requeue_after(DELAYS.delay(returns - 1, 0), cause.clone()) }
    }

    /// Returns the nack to send for one that the program has chosen. Only a retry that leaves its delay open can change, and
    /// that of a message which an operator has named.
    pub(super) fn pace_nack(&self, message: &Message, nack: Nack) -> Nack {
        let nack = end_if_named(nack, message);
        if !nack.is_immediate() {
            self.circling.store(0, Ordering::Relaxed);
            return nack;
        }
        let beyond = self.count_return(message).saturating_sub(FREE_RETRIES);
        if beyond == 1 && self.is_worth_a_warning() {
            tracing::warn!(
                target: LOG, queue = self.source.queue_name(), id = message.id(), cause = nack.cause().code(),
                "a message has been redelivered {FREE_RETRIES} times without a delay, and may be looping; to \
                 limit its retries, pass processing errors to `StreamDelivery::settle`"
            );
        }
        match nack {
            _ if beyond == 0 => nack,
            Nack::Retry { delay: None, cause } => Nack::retry_after(DELAYS.delay(beyond, 0), cause),
            _ => {
                self.circling.fetch_add(1, Ordering::Relaxed);
                nack
            }
        }
    }

    /// Returns the pause before the next receive, if the program does nothing but return messages at once.
    pub(super) fn pause(&self) -> Option<Duration> {
        let circling = self.circling.load(Ordering::Relaxed);
        (circling > 0).then(|| REQUEUE_PAUSES.delay(circling, 0))
    }

    /// Returns true for the 1st, 2nd, 4th message that circles, and so on. In an outage, all messages do.
    fn is_worth_a_warning(&self) -> bool {
        self.circlers.fetch_add(1, Ordering::Relaxed).wrapping_add(1).is_power_of_two()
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
        if self.held.fetch_sub(1, Ordering::SeqCst) <= MAX_SET_ASIDE + 2 {
            self.few_held.notify_waiters();
        }
    }

    /// Waits until the loop has settled or dropped all its deliveries. The stream itself holds `own`.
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
        self.counts.lock()
    }
}

impl BeforeClose for Tracker {
    fn before_close(&self, engine: &dyn EngineState) {
        self.exit.note_end();
        // If the loop holds several messages, nothing shows which of them has failed.
        let held = self.keeper.lock().only_receipt().map(Receipt::duplicate);
        if let Some(receipt) = held
            && let Some(message) = engine.in_flight(&receipt)
        {
            self.exit.end_at(&message, receipt);
        }
    }
}
