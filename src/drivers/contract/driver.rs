//! The contract of a built-in driver, and its adapter to the public [`Driver`].

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;

use crate::clock::SystemClock;
use crate::engine::{Action, Driver, Engine, Findings, Look, Looking, Lookout};
use crate::error::{Error, Result};
use crate::message::Message;
use crate::source::{
    Capabilities, DeadLetter, Destination, KeyFacts, MessageSource, Prefetch, RetryLimits, Settlement,
};

/// The facts about a source. The methods of [`Driver`] with the same names describe them.
#[derive(Clone, Copy)]
pub(crate) struct SourceFacts {
    pub(crate) system: &'static str,
    pub(crate) capabilities: Capabilities,
    pub(crate) largest_fetch: usize,
    pub(crate) concurrent_fetches: usize,
    /// True if concurrent fetches keep the order of each group of messages.
    pub(crate) fetches_keep_order: bool,
    pub(crate) poll_interval: Duration,
    /// The engine reads it again after each look.
    pub(crate) prefetch_time: Duration,
    pub(crate) is_worth_repeating: fn(&Error) -> bool,
    /// True if the driver implements [`look`](BuiltinDriver::look).
    pub(crate) looks: bool,
    /// The number of connections that the broker has lost so far. When it grows, the engine looks again.
    pub(crate) lost_connections: u64,
    /// True if [`queue_name`](BuiltinDriver::queue_name) is that of a topic.
    pub(crate) is_subscriber: bool,
    pub(crate) keys: KeyFacts,
    pub(crate) retry_limits: RetryLimits,
}

impl SourceFacts {
    pub(crate) fn new(system: &'static str, capabilities: Capabilities) -> Self {
        Self {
            system,
            capabilities,
            largest_fetch: usize::MAX,
            concurrent_fetches: 1,
            fetches_keep_order: false,
            poll_interval: Duration::from_millis(100),
            prefetch_time: Duration::from_millis(100),
            is_worth_repeating: |_| false,
            looks: false,
            lost_connections: 0,
            is_subscriber: false,
            keys: KeyFacts::default(),
            retry_limits: RetryLimits::default(),
        }
    }
}

/// The limits of a fetch. It stops after the message with which it reaches about `bytes`.
#[derive(Clone, Copy)]
pub(crate) struct Fetch {
    pub(crate) max: usize,
    pub(crate) bytes: usize,
}

#[cfg(feature = "redis")]
impl Fetch {
    /// Returns the limits that remain after `count` messages with a total size of `bytes`.
    pub(crate) fn minus(self, count: usize, bytes: usize) -> Self {
        Self { max: self.max.saturating_sub(count), bytes: self.bytes.saturating_sub(bytes) }
    }
}

/// The number of unsettled messages that a broker may push, and the limits of the source.
#[derive(Clone, Copy)]
pub(crate) struct Credit {
    #[cfg_attr(
        not(any(
            feature = "amqp10",
            feature = "nats",
            feature = "postgres",
            feature = "rabbitmq",
            feature = "redis",
            feature = "sqlite"
        )),
        allow(dead_code)
    )]
    pub(crate) count: usize,
    #[cfg_attr(
        not(any(feature = "amqp10", feature = "nats", feature = "postgres", feature = "rabbitmq")),
        allow(dead_code)
    )]
    pub(crate) limits: Prefetch,
}

/// Fetches and settles the messages of one queue. The methods of [`Driver`] with the same names describe these.
///
/// `Driver` is released, so each new argument or fact needs a new method there. Here, it is a new field.
pub(crate) trait BuiltinDriver: Sized + Send + Sync + 'static {
    type Token: Clone + Send + Sync + 'static;

    fn queue_name(&self) -> &str;

    /// Must not block, and is called for each fetch.
    fn facts(&self) -> SourceFacts;

    fn dead_letter_destination(&self, message: &Message) -> Destination;

    fn fetch(&self, request: Fetch) -> impl Future<Output = Result<Vec<(Message, Self::Token)>>> + Send;

    fn settle(&self, batch: &[(Self::Token, Action)])
    -> impl Future<Output = Result<Vec<Result<()>>>> + Send;

    fn wait(&self) -> impl Future<Output = ()> + Send;

    fn close(&self) -> impl Future<Output = Result<()>> + Send;

    /// Reads all that can change while a source is open: permissions, settings, and the state of the server. The driver
    /// adapts to it, and returns its warnings, or an error if the source cannot work. Must be cancel safe.
    ///
    /// The first look is a part of [`open`](Self::open). See [`Looking`] for the others.
    fn look(&self, _: Look) -> impl Future<Output = Result<Findings>> + Send {
        async { Ok(Findings::default()) }
    }

    fn note_settlement(&self, _: &Self::Token, _attempt: u32, _: &Settlement) {}

    fn note_drop(&self, _: &Self::Token, _marked: &Message) {}

    fn interrupt_fetch(&self) {}

    fn watch_crashes(&self) {}

    fn has_single_consumer(&self) -> bool {
        false
    }

    fn prolongs_lease(&self, _end: Instant) -> bool {
        false
    }

    fn is_lost(&self, _: &Self::Token) -> bool {
        false
    }

    fn set_in_use(&self, _: &Self::Token, _in_use: bool) -> bool {
        true
    }

    fn prefetch(&self, _: Credit) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    fn flush(&self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Looks for the first time, and returns the source.
    #[cfg_attr(
        not(any(
            feature = "_socket",
            feature = "kafka",
            feature = "postgres",
            feature = "sqs",
            feature = "sqlite"
        )),
        allow(dead_code)
    )]
    fn open(self) -> impl Future<Output = Result<Arc<dyn MessageSource>>> + Send {
        async { Ok(Arc::new(Engine::open(AsDriver(self), Arc::new(SystemClock)).await?) as _) }
    }
}

/// Turns a [`BuiltinDriver`] into a [`Driver`].
pub(crate) struct AsDriver<D>(pub(crate) D);

impl<D: BuiltinDriver> Driver for AsDriver<D> {
    type Token = D::Token;

    fn queue_name(&self) -> &str {
        self.0.queue_name()
    }

    fn system(&self) -> &'static str {
        self.0.facts().system
    }

    fn capabilities(&self) -> Capabilities {
        self.0.facts().capabilities
    }

    fn fetch(&self, max: usize) -> impl Future<Output = Result<Vec<(Message, D::Token)>>> + Send {
        self.fetch_within(max, usize::MAX)
    }

    fn fetch_within(
        &self,
        max: usize,
        bytes: usize,
    ) -> impl Future<Output = Result<Vec<(Message, D::Token)>>> + Send {
        self.0.fetch(Fetch { max, bytes })
    }

    fn largest_fetch(&self) -> usize {
        self.0.facts().largest_fetch
    }

    fn concurrent_fetches(&self, needs_order: bool) -> usize {
        let facts = self.0.facts();
        if needs_order && !facts.fetches_keep_order { 1 } else { facts.concurrent_fetches }
    }

    async fn settle(&self, batch: &[(D::Token, Action)]) -> Result<Vec<Result<()>>> {
        let has_dead_letters = batch.iter().any(|(_, action)| matches!(action, Action::DeadLetter(_)));
        let name_topic = |(token, action): (D::Token, Action)| match action {
            Action::DeadLetter(letter) => {
                (token, Action::DeadLetter(letter.with_header(DeadLetter::TOPIC, self.queue_name())))
            }
            other => (token, other),
        };
        let named = (has_dead_letters && self.0.facts().is_subscriber)
            .then(|| Vec::from_iter(batch.iter().cloned().map(name_topic)));
        self.0.settle(named.as_deref().unwrap_or(batch)).await
    }

    fn note_settlement(&self, token: &D::Token, attempt: u32, settlement: &Settlement) {
        self.0.note_settlement(token, attempt, settlement);
    }

    fn note_drop(&self, token: &D::Token, marked: &Message) {
        self.0.note_drop(token, marked);
    }

    fn has_single_consumer(&self) -> bool {
        self.0.has_single_consumer()
    }

    fn key_facts(&self) -> KeyFacts {
        self.0.facts().keys
    }

    fn retry_limits(&self) -> RetryLimits {
        self.0.facts().retry_limits
    }

    fn dead_letter_destination(&self, message: &Message) -> Destination {
        self.0.dead_letter_destination(message)
    }

    fn prolongs_lease(&self, end: Instant) -> bool {
        self.0.prolongs_lease(end)
    }

    fn is_worth_repeating(&self, error: &Error) -> bool {
        (self.0.facts().is_worth_repeating)(error)
    }

    fn wait(&self) -> impl Future<Output = ()> + Send {
        self.0.wait()
    }

    fn poll_interval(&self) -> Duration {
        self.0.facts().poll_interval
    }

    fn prefetch_time(&self) -> Duration {
        self.0.facts().prefetch_time
    }

    fn is_lost(&self, token: &D::Token) -> bool {
        self.0.is_lost(token)
    }

    fn set_in_use(&self, token: &D::Token, in_use: bool) -> bool {
        self.0.set_in_use(token, in_use)
    }

    fn prefetch_within(&self, count: usize, limits: Prefetch) -> impl Future<Output = Result<()>> + Send {
        self.0.prefetch(Credit { count, limits })
    }

    fn flush(&self) -> impl Future<Output = Result<()>> + Send {
        self.0.flush()
    }

    fn close(&self) -> impl Future<Output = Result<()>> + Send {
        self.0.close()
    }

    fn interrupt_fetch(&self) {
        self.0.interrupt_fetch();
    }

    fn watch_crashes(&self) {
        self.0.watch_crashes();
    }

    fn lost_connections(&self) -> u64 {
        self.0.facts().lost_connections
    }

    fn lookout(&self) -> Option<Lookout<'_>> {
        self.0.facts().looks.then_some(Lookout(self))
    }
}

impl<D: BuiltinDriver> Looking for AsDriver<D> {
    fn look(&self, request: Look) -> BoxFuture<'_, Result<Findings>> {
        Box::pin(self.0.look(request))
    }
}
