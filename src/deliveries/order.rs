//! Keeps the order of each key for a stream, on a keyed queue whose broker leaves that to the consumer.
//!
//! The loop then sees what it would on any other keyed queue: the next message of a key comes only after the last one is acked
//! or dead-lettered, and other keys pass a message that waits for its retry.

mod lines;

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture, ready};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use self::lines::Lines;
use super::LOG;
use crate::clock::{Clock, after, earliest};
use crate::error::{ErrorKind, Escaped, Result};
use crate::source::crashes::removal_advice;
use crate::source::{
    Delivery, MessageSource, Nack, Prefetch, Receipt, innermost, is_keyed_by_single_consumer, key_facts,
    settle,
};

/// While no further message fits, the time between two checks whether the broker has taken back those that wait.
const LOSS_CHECK: Duration = Duration::from_secs(1);

/// The time without a new message after which a full stream warns, and the time until it warns again.
const STALL_AFTER: Duration = Duration::from_secs(30);
const STALL_REMINDER: Duration = Duration::from_secs(600);

/// Returns a source that keeps the order of the keys, if its broker does not.
pub(super) fn keep_order(source: Arc<dyn MessageSource>) -> Arc<dyn MessageSource> {
    let Some(engine) = innermost(&*source).internals().filter(|_| key_facts(&*source).is_left_to_consumer)
    else {
        return source;
    };
    engine.keys.is_ordered_by_key.store(true, Relaxed);
    Arc::new(InOrder { clock: source.clock(), source, state: Mutex::default(), changed: Notify::new() })
}

/// A source that delivers one message of each key at a time, and retries in place.
///
/// RabbitMQ and Kafka have no leases, so the waiting messages need no renewal.
struct InOrder {
    source: Arc<dyn MessageSource>,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    /// Notified after each settlement, which can free a key or make room.
    changed: Notify,
}

#[derive(Default)]
struct State {
    lines: Lines,
    /// True if the last message was a retry. The source then comes first, or a retry without a delay would starve the others.
    has_retried: bool,
    /// Set while the waiting messages leave no room, and the loop gets only retries.
    warn_at: Option<Instant>,
}

impl InOrder {
    /// Cancel safe.
    async fn next(&self) -> Result<Delivery> {
        loop {
            let (changed, now) = (self.changed.notified(), self.clock.now());
            let (has_room, wake_at) = {
                let mut state = self.lock();
                let is_full = self.is_full(&state.lines);
                if is_full {
                    self.review(&mut state, now);
                }
                if !take(&mut state.has_retried)
                    && let Some(delivery) = self.start_due(&mut state, now)
                {
                    return Ok(delivery);
                }
                let is_full = is_full && self.is_full(&state.lines);
                (!is_full, earliest(state.lines.next_due(), is_full.then(|| after(now, LOSS_CHECK))))
            };
            let woken = OptionFuture::from(wake_at.map(|at| self.clock.sleep_until(at)));
            tokio::select! {
                biased;
                received = async { self.source.receive().await }, if has_room => {
                    if let Some(delivery) = self.admit(received?) {
                        return Ok(delivery);
                    }
                }
                Some(()) = woken => {}
                () = changed => {}
            }
        }
    }

    /// Returns a new message, unless it has to wait.
    fn admit(&self, delivery: Delivery) -> Option<Delivery> {
        let (mut state, receipt) = (self.lock(), delivery.receipt.duplicate());
        let passed = state.lines.arrive(delivery, self.clock.now());
        match passed {
            Some(_) => state.warn_at = None,
            // Its partition may move meanwhile.
            None => _ = innermost(&*self.source).set_in_use(&receipt, false),
        }
        passed
    }

    /// Returns the next waiting message whose turn has come, and that the broker has not taken back.
    fn start_due(&self, state: &mut State, now: Instant) -> Option<Delivery> {
        loop {
            let (delivery, is_retry) = state.lines.pop_due(now)?;
            if innermost(&*self.source).set_in_use(&delivery.receipt, true) {
                state.has_retried = is_retry;
                state.warn_at.take_if(|_| !is_retry);
                return Some(delivery);
            }
            state.lines.lose(&delivery.receipt, now);
            self.abandon(delivery.receipt);
        }
    }

    fn is_full(&self, lines: &Lines) -> bool {
        let Some(engine) = innermost(&*self.source).internals().filter(|_| lines.len() > 0) else {
            return false;
        };
        let Prefetch { messages, bytes, .. } = engine.state.prefetch();
        let messages = if messages == usize::MAX { Prefetch::DEFAULT_MAX } else { messages };
        // A single active consumer holds its whole prefetch in any case.
        lines.len() >= messages || lines.bytes() > bytes && !is_keyed_by_single_consumer(&*self.source)
    }

    /// Frees the room of lost messages, and warns if a failing one holds up the stream.
    fn review(&self, state: &mut State, now: Instant) {
        for receipt in state.lines.take_lost(|receipt| self.is_lost(receipt), now) {
            self.abandon(receipt);
        }
        if now < *state.warn_at.get_or_insert(after(now, STALL_AFTER)) {
            return;
        }
        let Some((message, cause)) = state.lines.longest_blocked() else { return };
        tracing::warn!(
            target: LOG, queue = self.source.queue_name(), id = &*message.stable_id(),
            key = message.key().as_deref(), cause = %Escaped(cause),
            "the delivery stream is stalled, because the messages that wait behind a failing one have filled its \
             prefetch; {}",
            Escaped(removal_advice(message))
        );
        state.warn_at = Some(after(now, STALL_REMINDER));
    }

    /// Returns true if the source already knows that the delivery has ended.
    fn is_lost(&self, receipt: &Receipt) -> bool {
        let extended = innermost(&*self.source).extend(receipt).now_or_never();
        matches!(extended, Some(Err(error)) if matches!(error.kind(), ErrorKind::Stale | ErrorKind::Closed))
    }

    /// Ends a lost delivery. The broker delivers the message again, whether this requeue is in time or stale.
    fn abandon(&self, receipt: Receipt) {
        drop(settle(&*self.source, Some(receipt), &Nack::requeue_now("delivery_lost").into()));
    }

    fn change<R>(&self, change: impl FnOnce(&mut Lines, Instant) -> R) -> R {
        let result = change(&mut self.lock().lines, self.clock.now());
        self.changed.notify_waiters();
        result
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl MessageSource for InOrder {
    fn inner_source(&self) -> Option<&dyn MessageSource> {
        Some(&*self.source)
    }

    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        Box::pin(self.next())
    }

    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        self.change(|lines, now| {
            lines.finish(&receipt, now);
            self.source.ack(receipt)
        })
    }

    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        self.change(|lines, now| {
            if matches!(nack, Nack::DeadLetter { .. }) {
                lines.finish(&receipt, now);
            } else if self.is_lost(&receipt) {
                lines.lose(&receipt, now);
            } else if lines.has_passed(&receipt) {
                innermost(&*self.source).set_in_use(&receipt, false);
                lines.retry(receipt, &nack, now);
                return ready(Ok(())).boxed();
            }
            self.source.nack(receipt, nack)
        })
    }

    fn release(&self) -> BoxFuture<'_, Result<()>> {
        self.release_with(Vec::new())
    }

    fn release_with(&self, receipts: Vec<Receipt>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { self.source.release_with(self.change(|lines, _| lines.drain_with(receipts))).await })
    }
}

impl Drop for InOrder {
    /// Puts the waiting messages ahead of the prefetched ones, for the next stream of this source or for its close.
    fn drop(&mut self) {
        let receipts = self.lock().lines.drain_with(Vec::new());
        if let Some(engine) = innermost(&*self.source).internals() {
            engine.state.restore(receipts);
        }
    }
}
