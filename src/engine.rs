//! All that you need to add a broker: the contracts for drivers, and the engine that runs them.
//!
//! | implement | to | and pass it to |
//! |---|---|---|
//! | [`Driver`] | fetch and settle the messages of one queue | [`Engine::new`], which turns it into a [`MessageSource`] |
//! | [`Backend`] | create queues, publish, and open sources | [`Broker::new`](crate::Broker::new) |
//! | [`Tools`], if you like | show operators more, and let them change waiting messages | the result of [`Backend::tools`] |
//!
//! The engine prefetches, settles in batches, repeats failed calls and closes, the same way for all brokers. It renews
//! only the leases of messages that wait inside it. The consumer renews the others, and the driver reconnects.
//!
//! The built-in brokers implement the same traits. Test yours with `conformance_tests!`, from the feature `conformance`.
//! [Writing a driver](crate::guide::reference::writing_a_driver) has a complete example.

// `driver.rs`, `facts.rs` and `checks.rs` have the contract. `shared.rs` has the lock, and `state.rs` what it protects.
// `receive.rs`, `fetch.rs`, `settle.rs`, `retries.rs`, `sweep.rs`, `release.rs` and `keys.rs` add the operations to
// `Shared`. The other files are mostly parts of the state, which do no I/O and take the time as an argument.

mod batches;
mod budget;
mod buffer;
mod checks;
mod crashes;
mod delayed;
mod driver;
mod facts;
mod fetch;
mod keys;
pub(crate) mod log;
mod parallel_fetches;
mod priority_probe;
mod read_ahead;
mod receive;
mod recovery;
mod release;
mod reply;
mod retries;
mod retry_marker;
mod settle;
mod shared;
mod state;
mod sweep;

use std::fmt;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;

#[cfg(any(
    feature = "bullmq",
    feature = "json",
    feature = "kafka",
    feature = "nats",
    feature = "postgres",
    feature = "redis",
    feature = "sqlite",
    feature = "sqs"
))]
#[doc(inline)]
pub use crate::source::json;
pub use checks::{Check, Findings};
pub use driver::{Action, Credit, Driver, EditMarker, Fetch};
pub use facts::{RetryStore, SourceFacts, WaitingRetry};
pub use priority_probe::SortedQueue;
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(crate) use retry_marker::RETRY_MARKER_EXPIRY;

pub use crate::broker::backend::{
    Backend, Binding, BrokerFacts, Change, CheckText, Emptying, Estimates, FindCaveats, Grant, Hold,
    KeyCounts, LiveFacts, Part, Pause, Presence, Publish, PublishOnce, Purpose, Reach, RegisterSchedule,
    Registration, Remark, Reservation, Retries, RetryPlace, RetryingKey, Routed, Schedule, StorageKey,
    Survey, Tools, Totals, View, Visitor,
};
pub use crate::message::scheduling::PriorityScale;
pub use crate::source::dead_letter::Destination;
pub use crate::source::retry_limits::RetryLimits;

use self::recovery::Call;
use self::reply::first_error;
use self::shared::Shared;
use crate::clock::Clock;
use crate::error::{Chain, Result};
use crate::source::{
    Capabilities, Delivery, Health, MessageSource, Nack, Prefetch, Reader, Receipt, Settlement, SourceState,
};

/// A [`MessageSource`] on top of a [`Driver`].
///
/// Dropping it closes it in the background. In `main` of a multi-threaded runtime, the drop waits up to 2 s for that. So
/// it does in a task, if a stream has read the source.
///
/// Its tasks run on the tokio runtime of the first `receive`, which must not end before the source is closed.
pub struct Engine<D: Driver>(Arc<Shared<D>>);

impl<D: Driver> Engine<D> {
    /// Creates a source. All waits and timestamps come from `clock`.
    pub fn new(driver: D, clock: Arc<dyn Clock>) -> Self {
        Self(Shared::new(driver, clock))
    }

    /// Creates a source like [`new`](Self::new), and runs the first [check](Driver::check) if the driver [needs
    /// checks](SourceFacts::needs_checks).
    ///
    /// # Errors
    ///
    /// The error of that check.
    pub async fn open(driver: D, clock: Arc<dyn Clock>) -> Result<Self> {
        let engine = Self::new(driver, clock);
        engine.0.check_first().await?;
        Ok(engine)
    }
}

impl<D: Driver> MessageSource for Engine<D> {
    fn queue_name(&self) -> &str {
        self.0.driver.queue_name()
    }

    fn system(&self) -> &'static str {
        self.0.driver.facts().system
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities.with_lease(self.0.lease.get())
    }

    fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.0.clock)
    }

    fn health(&self) -> Health {
        let (now, calls) = (self.0.clock.now(), Call::ALL);
        self.0.with(|state| match calls.into_iter().find_map(|call| state.recovery.recent_error(call, now)) {
            _ if state.is_closing() => Health::Closed,
            Some(error) => Health::NotReady { reason: Chain(error).to_string() },
            None => Health::Ready,
        })
    }

    fn set_prefetch(&self, mut limits: Prefetch) -> bool {
        let known = SourceState::of(self);
        // On a keyed queue with a single active consumer, the program's limit is the whole prefetch.
        if limits.messages != usize::MAX && known.is_keyed_by_single_consumer() {
            limits.of_single_consumer.get_or_insert(limits.messages);
        }
        limits.ordered |= known.keys.is_left_to_consumer;
        if let Some(name) = &known.handler_name {
            self.0.driver.name_consumer(name);
        }
        // Only `tell_engine` passes a reader. Any other call changes the limits, and keeps the reader.
        if limits.reader == Reader::default() {
            limits.reader = known.prefetch.reader;
        } else if limits.reader.counts_crashes {
            self.0.driver.watch_crashes();
        }
        self.0.with(|state| {
            state.budget.limits = limits;
            state.has_served_stream |= limits.reader.is_stream;
            self.0.update_watched(state);
        });
        true
    }

    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        Box::pin(self.0.receive(1, |state| self.0.deliver_one(state)))
    }

    fn receive_batch(&self, max: usize) -> BoxFuture<'_, Result<Vec<Delivery>>> {
        Box::pin(self.0.receive(max, move |state| self.0.deliver_batch(state, max)))
    }

    fn watched_state(&self) -> Option<&watch::Sender<SourceState>> {
        Some(&self.0.watched)
    }

    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        Box::pin(self.0.settle("ack", &[receipt], &Settlement::Ack).map(first_error))
    }

    fn ack_batch(&self, receipts: Vec<Receipt>) -> BoxFuture<'static, Vec<Result<()>>> {
        Box::pin(self.0.settle("ack", &receipts, &Settlement::Ack).map(|results| results.into_vec()))
    }

    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        self.0.warn_of_reordering(&receipt, &nack);
        Box::pin(self.0.settle("nack", &[receipt], &nack.into()).map(first_error))
    }

    fn extend(&self, receipt: &Receipt) -> BoxFuture<'static, Result<()>> {
        self.0.extend(receipt)
    }

    fn extend_batch(&self, receipts: &[&Receipt]) -> Option<BoxFuture<'static, Vec<Result<()>>>> {
        Some(Box::pin(self.0.extend_batch(receipts)?.map(|results| results.into_vec())))
    }

    fn set_in_use(&self, receipt: &Receipt, in_use: bool) -> bool {
        self.0.with(|state| {
            state
                .buffer
                .claim(receipt.number())
                // Work must not begin on a lost delivery, but it may always be interrupted.
                .filter(|claim| !in_use || self.0.ownership()(claim))
                .is_some_and(|claim| self.0.driver.set_in_use(&claim.token, in_use))
        })
    }

    fn release(&self) -> BoxFuture<'_, Result<()>> {
        self.release_with(Vec::new())
    }

    fn release_with(&self, receipts: Vec<Receipt>) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.0.release(receipts))
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.0.close())
    }
}

impl<D: Driver> fmt::Debug for Engine<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").field("queue", &self.queue_name()).finish_non_exhaustive()
    }
}

impl<D: Driver> Drop for Engine<D> {
    fn drop(&mut self) {
        release::close_dropped(&self.0);
    }
}
