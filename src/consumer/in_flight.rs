//! A received message, with all that the consumer knows about it.
//!
//! Each received message is one `InFlight` value. Waiting, running and joining a batch only move that value. Its receipt
//! stays in the keeper meanwhile, where one sweep renews all leases. A worker that is aborted requeues its messages, so it
//! leaves none behind.

use std::mem::MaybeUninit;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use smallvec::SmallVec;
use tracing::Span;

use super::verdict::Verdict;
use crate::handler::{HandlerError, Outcome, Record, Routes};
use crate::message::Message;
use crate::source::crashes::{Losses, Suspicion};
use crate::source::{DeliveryId, FREE_RETRIES, Loss, Nack, Receipt, RetryInPlace, Settlement};

/// The largest number of spare boxes, which take about 150 kB.
const MAX_POOLED_BOXES: usize = 256;

/// A value for each message of a call. A single one needs no allocation.
pub(super) type Batch<T> = SmallVec<T, 1>;

/// A message from its arrival to the report of its settlement. It moves many times, so it stays in one box.
///
/// It has one owner at a time: the scheduler while it waits, then a worker, and then the reporter.
///
/// A *retry in place* waits in the scheduler instead of the broker, so that later messages of its key cannot overtake it.
pub(super) struct InFlight {
    pub(super) message: Message,
    /// The [quick hash](Message::quick_hash) of the message.
    pub(super) hash: u64,
    pub(super) id: DeliveryId,
    /// `Some` only on the way into the keeper, and on the way from there to the settlement.
    pub(super) receipt: Option<Receipt>,
    /// The key of its entry among the running messages.
    pub(super) running_slot: Option<usize>,
    pub(super) place: Place,
    /// The text of the key whose hash is in `place`. A key from the payload has none.
    pub(super) key_text: Option<String>,
    /// The kind of the message, if the router has no route for it.
    pub(super) other_kind: Option<Arc<str>>,
    /// The time at which the message was received, or its retry in place was due.
    pub(super) since: Instant,
    /// The number of immediate requeues that it has waited for in place, which sets their backoff.
    pub(super) requeues: u32,
    /// The loss if the broker has taken the message back while it waited.
    pub(super) loss: Option<Loss>,
    pub(super) notes: Notes,
    /// True once the handler has had the message, or it has waited for the handler of its earlier delivery. From then
    /// on, the message may be the reason for a loss.
    pub(super) has_started: bool,
    /// True once the handler has had this delivery, which may now wait for a retry in place.
    pub(super) has_had_call: bool,
    pub(super) call: Call,
    /// A requeue, until a call or a release gives the message its own verdict.
    pub(super) verdict: Verdict,
}

/// A message's place in the scheduler: the facts that decide when it starts.
pub(super) struct Place {
    /// Grows in the order of arrival.
    pub(super) number: u64,
    pub(super) arrived_at: Instant,
    /// The time that the message has waited in the source.
    pub(super) age: Duration,
    /// The hash of the key. If two keys had the same one, they would only wait for each other.
    pub(super) key: Option<u64>,
    /// The number of its route. 0 without a router.
    pub(super) route: usize,
    pub(super) route_slot: RouteSlot,
    pub(super) size: usize,
    /// The size of its batch, if that must be smaller than usual.
    pub(super) small_batch: Option<usize>,
    /// The reason to run alone. From its start on, only a message that does run alone has one.
    pub(super) suspicion: Option<Suspicion>,
    /// True if the message stays when others are requeued: for a retry in place, or until it can run alone.
    pub(super) is_pinned: bool,
    /// The end of the delay of a retry in place that began in an earlier delivery.
    pub(super) resumes_at: Option<Instant>,
    /// True once the message has waited for a retry in place: its own, or that of an earlier message of its key.
    pub(super) is_held_by_retry: bool,
}

/// Whether a message has a slot of the concurrency limit of its route.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum RouteSlot {
    None,
    Taken,
    /// The limit allows no further message to wait.
    Refused,
}

impl Place {
    /// The key of a message whose payload could not be decoded in time. It may have any key, so it waits for all earlier
    /// messages with a key, and all later ones wait for it.
    pub(super) const ANY_KEY: u64 = 0;

    pub(super) fn is_prime_suspect(&self) -> bool {
        self.suspicion.is_some_and(Suspicion::is_prime)
    }
}

/// The facts from earlier deliveries that the broker does not count. Most messages have the default.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Notes {
    /// The lost deliveries of this attempt.
    pub(super) losses: Losses,
    /// True if the message has run alone as an uncounted suspect, and was nacked. Like any other note, this clears it of
    /// that suspicion: see `lifecycle::suspicion`.
    pub(super) was_isolated: bool,
    /// True if the message was retried after a call that had no other message, on a broker that counts each delivery as an
    /// attempt. Only this tells its retries from crashes.
    pub(super) has_failed_alone: bool,
    pub(super) has_waited_in_place: bool,
    /// The last retry in place, unless the source remembers it.
    pub(super) retry: Option<RetryInPlace>,
    /// The number of times that a stream's loop has returned the message without a delay.
    pub(super) immediate_returns: u32,
}

/// The current call for a message, or its time with the loop of a stream.
pub(super) struct Call {
    /// True if the program gets the message. A payload that cannot be decoded clears it again.
    pub(super) is_made: bool,
    /// True if the message waits until the call for its earlier delivery ends.
    pub(super) must_wait: bool,
    /// True if the consumer already remembers that the call has succeeded too late.
    pub(super) is_remembered: bool,
    /// True if the message needs no call, because that for its earlier delivery has succeeded too late.
    pub(super) is_covered: bool,
    /// True if one line of the log covers its whole batch.
    pub(super) has_summary: bool,
    /// Only for OpenTelemetry.
    pub(super) span: Option<Box<Span>>,
    /// The record of the handler, if it gets the message.
    pub(super) record: Option<Arc<Record>>,
    pub(super) began: Instant,
    pub(super) ended: Instant,
}

impl InFlight {
    /// Creates a message that is about to be admitted to the scheduler, which completes it.
    #[inline(always)] // so that the caller writes it straight into its box
    pub(super) fn new(message: Message, receipt: Receipt, now: Instant) -> Self {
        let place = Place {
            number: 0,
            arrived_at: now,
            age: Duration::ZERO,
            key: None,
            route: Routes::OTHER,
            route_slot: RouteSlot::None,
            size: message.size(),
            small_batch: None,
            suspicion: None,
            is_pinned: false,
            resumes_at: None,
            is_held_by_retry: false,
        };
        Self {
            hash: message.quick_hash(),
            message,
            id: DeliveryId::default(),
            receipt: Some(receipt),
            running_slot: None,
            place,
            key_text: None,
            other_kind: None,
            since: now,
            requeues: 0,
            loss: None,
            notes: Notes::default(),
            has_started: false,
            has_had_call: false,
            call: Call::new(now),
            verdict: Verdict::interrupted(Outcome::NotCalled),
        }
    }

    /// Prepares a message that stays in the process for its next call.
    pub(super) fn reset(&mut self, now: Instant) {
        (self.call, self.verdict) = (Call::new(now), Verdict::interrupted(Outcome::NotCalled));
    }

    pub(super) fn met_open_circuit(&self) -> bool {
        matches!(self.verdict.outcome, Outcome::Failed(HandlerError::CircuitOpen { .. }))
    }

    pub(super) fn kind<'a>(&'a self, routes: Option<&'a Routes>) -> Option<&'a Arc<str>> {
        routes?.kind(self.place.route).or(self.other_kind.as_ref())
    }

    pub(super) fn is_acked(&self) -> bool {
        matches!(self.verdict.settlement, Settlement::Ack)
    }

    /// Returns true for the usual end of a message, about which the log has nothing to say or to forget.
    pub(super) fn is_acked_at_first_attempt(&self) -> bool {
        self.is_acked() && self.message.attempt() == 1
    }

    /// Returns true if the message is acked because its work is done. `on_result` can also ack a failure.
    pub(super) fn has_succeeded(&self) -> bool {
        self.is_acked() && (matches!(self.verdict.outcome, Outcome::Done) || self.call.is_covered)
    }

    /// Returns true if the message returns at once, and nothing limits how often that happens.
    pub(super) fn is_requeue_loop(&self) -> bool {
        match &self.verdict.settlement {
            Settlement::Ack => false,
            Settlement::Nack(Nack::Retry { .. }) if self.message.attempt() <= FREE_RETRIES => false,
            Settlement::Nack(nack) => nack.is_immediate(),
        }
    }
}

impl Call {
    fn new(now: Instant) -> Self {
        Self {
            is_made: false,
            must_wait: false,
            is_remembered: false,
            is_covered: false,
            has_summary: false,
            span: None,
            record: None,
            began: now,
            ended: now,
        }
    }
}

/// Keeps the boxes of settled messages for the next ones.
///
/// Messages arrive and leave in batches that overflow the small caches of an allocator, and often on different threads.
#[derive(Default)]
pub(super) struct BoxPool(Mutex<Vec<Box<MaybeUninit<InFlight>>>>);

impl BoxPool {
    /// Returns empty boxes without end. The iterator holds a lock.
    pub(super) fn take(&self) -> impl Iterator<Item = Box<MaybeUninit<InFlight>>> {
        let mut spare = self.0.lock();
        std::iter::repeat_with(move || spare.pop().unwrap_or_else(Box::new_uninit))
    }

    pub(super) fn recycle(&self, messages: Vec<Box<InFlight>>) {
        // The messages are dropped before the lock is taken, and the vector keeps its memory.
        let emptied: Vec<_> = messages.into_iter().map(|in_flight| Box::take(in_flight).1).collect();
        let mut spare = self.0.lock();
        let room = MAX_POOLED_BOXES - spare.len();
        spare.extend(emptied.into_iter().take(room));
    }
}
