//! The contract of a built-in backend, and its adapter to the public [`Backend`].

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::{BoxFuture, ready};

pub(crate) use super::facts::BrokerFacts;
use super::facts::Routing;
use crate::broker::{
    Backend, Broker, Builtin, Change, Grant, Hold, Key, ListedQueue, LiveFacts, Migration, Once, Pause,
    PrivateMethods, Published, QueueStats, Reservation, Survey, Visitor, browse_by_scan, cannot_deduplicate,
    cannot_list, unsupported,
};
use crate::clock::{Clock, SystemClock};
use crate::error::{Error, Result};
use crate::message::{Message, refuse_expiration};
use crate::source::{MessageSource, SourceOptions};
use crate::topology::{DECLARE, Topology};

static DEFAULT_OPTIONS: LazyLock<SourceOptions> = LazyLock::new(SourceOptions::default);

/// A queue, as a source with these options sees it.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) queue: &'a str,
    pub(crate) options: &'a SourceOptions,
}

/// A new message for a queue.
pub(crate) struct Publish<'a> {
    pub(crate) queue: &'a str,
    pub(crate) message: Message,
    pub(crate) delay: Option<Duration>,
}

/// A new message for a queue, which is dropped if its key is in use.
pub(crate) struct PublishOnce<'a> {
    pub(crate) queue: &'a str,
    pub(crate) message: Message,
    pub(crate) once: &'a Once,
}

/// A new message for an exchange.
pub(crate) struct Routed<'a> {
    pub(crate) exchange: &'a str,
    pub(crate) key: &'a str,
    pub(crate) message: Message,
}

/// The keys for which an exchange passes messages to a queue.
#[derive(Clone, Copy)]
pub(crate) struct Binding<'a> {
    pub(crate) queue: &'a str,
    pub(crate) exchange: &'a str,
    pub(crate) pattern: &'a str,
}

/// The operations of a broker. The methods of [`Backend`] with the same names describe these.
///
/// `Backend` is released, so each new argument or fact needs a new method there. Here, it is a new field.
pub(crate) trait BuiltinBackend: Sized + Send + Sync + 'static {
    const FACTS: BrokerFacts;

    fn source(&self, view: View<'_>) -> impl Future<Output = Result<Arc<dyn MessageSource>>> + Send;
    fn publish(&self, request: Publish<'_>) -> impl Future<Output = Result<()>> + Send;
    fn create_queue(&self, queue: &str) -> impl Future<Output = Result<()>> + Send;
    fn delete_queue(&self, queue: &str) -> impl Future<Output = Result<()>> + Send;
    fn stats(&self, view: View<'_>) -> impl Future<Output = Result<QueueStats>> + Send;
    fn scan(&self, view: View<'_>, visitor: Visitor<'_>) -> impl Future<Output = Result<()>> + Send;
    fn close(&self) -> impl Future<Output = ()> + Send;

    /// See [`Broker::health`], which has the time limit.
    fn ping(&self) -> impl Future<Output = Result<()>> + Send;

    /// Completes the error of any other method.
    fn explain(&self, error: Error) -> Error {
        error
    }

    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(SystemClock)
    }

    fn republish(&self, view: View<'_>, message: Message) -> impl Future<Output = Result<()>> + Send {
        self.publish(Publish { queue: view.queue, message, delay: None })
    }

    fn check_queue_name(&self, _: &str) -> impl Future<Output = Result<()>> + Send {
        ready(Ok(()))
    }

    fn dead_letter_queue(&self, view: View<'_>) -> impl Future<Output = Result<String>> + Send {
        ready(Ok(view.options.dead_letters_of(view.queue)))
    }

    fn list_queues(&self) -> impl Future<Output = Result<Vec<ListedQueue>>> + Send {
        ready(Err(cannot_list()))
    }

    fn age_of_oldest(&self, _: View<'_>) -> impl Future<Output = Result<Option<Duration>>> + Send {
        ready(Ok(None))
    }

    /// Counts like `stats`. A missing permission for anything else must only leave that unknown.
    fn survey(&self, view: View<'_>) -> impl Future<Output = Result<Survey>> + Send {
        self.stats(view).map_ok(Survey::from)
    }

    /// Returns the settings of a queue because of which the broker removes waiting messages, such as a TTL.
    fn find_limits(&self, _: View<'_>) -> impl Future<Output = Result<Vec<&'static str>>> + Send {
        ready(Ok(Vec::new()))
    }

    /// Returns the caveats of a redrive to this queue, if it has fewer than [`BrokerFacts::caveats`] names for any queue.
    fn redrive_caveats(&self, _: View<'_>) -> impl Future<Output = Result<Option<Vec<&'static str>>>> + Send {
        ready(Ok(None))
    }

    /// Changes messages that a scan has found, and returns their number. There are at most 1,000 keys.
    fn change(&self, _: View<'_>, _: Change, _: &[Key]) -> impl Future<Output = Result<u64>> + Send {
        unsupported("change messages")
    }

    /// Returns false if [`Hold::Take`] has not got the dead letter.
    fn hold(&self, _: View<'_>, _: Hold, _: &Key) -> impl Future<Output = Result<bool>> + Send {
        unsupported("redrive")
    }

    /// Empties a queue with a command of the broker.
    fn empty(&self, _: View<'_>) -> impl Future<Output = Result<()>> + Send {
        unsupported("empty queue")
    }

    /// Creates a keyed queue unless the name is in use, and returns the limit that the queue has. The default is for a broker
    /// with its own keys.
    fn create_keyed_queue(
        &self,
        queue: &str,
        _max_per_key: u32,
    ) -> impl Future<Output = Result<Option<u32>>> + Send {
        self.create_queue(queue).map_ok(|()| Some(1))
    }

    /// See [`Broker::convert_queue`].
    fn convert_queue(
        &self,
        _queue: &str,
        _max_per_key: Option<u32>,
    ) -> impl Future<Output = Result<()>> + Send {
        unsupported("convert queue")
    }

    /// Returns the limit of a keyed queue, or `None` for a plain one.
    fn max_per_key(&self, _queue: &str) -> impl Future<Output = Result<Option<u32>>> + Send {
        ready(Ok(None))
    }

    /// [Applies](Reservation::apply) a request to the shared limit with this name, in one atomic step.
    fn reserve(&self, _limit: &str, _: Reservation) -> impl Future<Output = Result<Grant>> + Send {
        unsupported(Reservation::OPERATION)
    }

    /// [Applies](Pause::apply) a request to the pause of the shared limit with this name, in one atomic step.
    fn pause_limit(&self, _limit: &str, _: Pause) -> impl Future<Output = Result<i64>> + Send {
        unsupported(Reservation::OPERATION)
    }

    /// See [`Broker::migrate_with_lock_wait`].
    fn migrate(&self, _lock_wait: Duration) -> impl Future<Output = Result<Option<Migration>>> + Send {
        ready(Ok(None))
    }

    fn publish_once(&self, _: PublishOnce<'_>) -> impl Future<Output = Result<Published>> + Send {
        ready(Err(cannot_deduplicate()))
    }

    fn publish_to(&self, _: Routed<'_>) -> impl Future<Output = Result<()>> + Send {
        unsupported("publish to an exchange")
    }

    /// May return `Unroutable`, which [`Broker::broadcast_to`] accepts.
    fn broadcast_to(&self, request: Routed<'_>) -> impl Future<Output = Result<()>> + Send {
        self.publish_to(request)
    }

    /// See [`Broker::declare`], which has checked the topology.
    fn declare(&self, _: &Topology) -> impl Future<Output = Result<()>> + Send {
        unsupported(DECLARE)
    }

    fn bind(&self, _: Binding<'_>) -> impl Future<Output = Result<()>> + Send {
        unsupported("bind")
    }

    fn unbind(&self, _: Binding<'_>) -> impl Future<Output = Result<()>> + Send {
        unsupported("unbind")
    }

    fn broadcast(&self, _topic: &str, _: Message) -> impl Future<Output = Result<()>> + Send {
        unsupported("broadcast")
    }

    fn subscribe(&self, _topic: &str) -> impl Future<Output = Result<Arc<dyn MessageSource>>> + Send {
        unsupported("subscribe")
    }

    fn claim(&self, _queue: &str) -> impl Future<Output = Result<Arc<dyn MessageSource>>> + Send {
        unsupported("claim")
    }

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
    fn into_broker(self) -> Broker {
        self.into_broker_with(Self::FACTS)
    }

    /// Returns a broker that refuses what `facts` rule out, instead of [`FACTS`](Self::FACTS).
    fn into_broker_with(self, facts: BrokerFacts) -> Broker {
        Broker::new(AsBackend(self, facts)).with_caveats(facts.caveats)
    }
}

/// Turns a [`BuiltinBackend`] into a [`Backend`], and refuses the requests that its facts rule out.
struct AsBackend<B>(B, BrokerFacts);

impl<B: BuiltinBackend> AsBackend<B> {
    fn run<'a, T>(&'a self, call: impl Future<Output = Result<T>> + Send + 'a) -> BoxFuture<'a, Result<T>> {
        Box::pin(call.map_err(|error| self.0.explain(error)))
    }

    /// Runs a call if the broker has all these options.
    fn run_with<'a, T: Send + 'a, F: Future<Output = Result<T>> + Send + 'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        call: impl FnOnce(View<'a>) -> F,
    ) -> BoxFuture<'a, Result<T>> {
        self.run_after(self.1.check_options(queue, options), || call(View { queue, options }))
    }

    /// Runs a call unless its check has failed.
    fn run_after<'a, T: Send + 'a, F: Future<Output = Result<T>> + Send + 'a>(
        &'a self,
        checked: Result<()>,
        call: impl FnOnce() -> F,
    ) -> BoxFuture<'a, Result<T>> {
        match checked {
            Ok(()) => self.run(call()),
            Err(error) => Box::pin(ready(Err(error))),
        }
    }

    /// Checks the size and the expiration of a message. The error names its destination, which is a `kind` such as `queue`.
    fn check_message(&self, message: &Message, kind: &'static str, name: &str) -> Result<()> {
        (self.1.check_size)(message)
            .and_then(|()| self.1.check_expiration(message))
            .map_err(|error| error.with_context(kind, name))
    }
}

/// Refuses the expiration of a delayed message. In a wait queue, it would end the delay early, and then be removed.
fn check_delayed(queue: &str, message: &Message) -> Result<()> {
    refuse_expiration("publish after a delay", message, "a delayed message cannot have an expiration")
        .map_err(|error| error.with_context("queue", queue))
}

impl<B: BuiltinBackend> Backend for AsBackend<B> {
    fn system(&self) -> &'static str {
        self.1.system
    }

    fn clock(&self) -> Arc<dyn Clock> {
        self.0.clock()
    }

    fn needs_serial_publishing(&self, queue: &str) -> bool {
        (self.1.needs_serial_publishing)(queue)
    }

    fn max_unconfirmed(&self, _: &str) -> usize {
        self.1.max_unconfirmed
    }

    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        self.source_with(queue, &DEFAULT_OPTIONS)
    }

    fn source_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        self.run_with(queue, options, |view| self.0.source(view))
    }

    fn publish<'a>(&'a self, queue: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        let checked = self.check_message(&message, "queue", queue);
        self.run_after(checked, || self.0.publish(Publish { queue, message, delay: None }))
    }

    fn publish_after<'a>(
        &'a self,
        queue: &'a str,
        message: Message,
        delay: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        if !self.1.has_delays {
            return unsupported("publish after a delay");
        }
        let checked = (self.1.check_delay)(queue, delay)
            .and_then(|()| self.check_message(&message, "queue", queue))
            .and_then(|()| check_delayed(queue, &message));
        self.run_after(checked, || self.0.publish(Publish { queue, message, delay: Some(delay) }))
    }

    fn publish_once<'a>(
        &'a self,
        queue: &'a str,
        message: Message,
        once: &'a Once,
    ) -> BoxFuture<'a, Result<Published>> {
        let checked = (self.1.check_window)(queue, once.window())
            .and_then(|()| (self.1.check_delay)(queue, once.delay()))
            .and_then(|()| self.check_message(&message, "queue", queue))
            .and_then(|()| if once.delay().is_zero() { Ok(()) } else { check_delayed(queue, &message) });
        self.run_after(checked, || self.0.publish_once(PublishOnce { queue, message, once }))
    }

    fn republish<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        let checked = self.1.check_options(queue, options).and_then(|()| self.1.check_expiration(&message));
        self.run_after(checked, || self.0.republish(View { queue, options }, message))
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        self.run_after((self.1.check_name)("create queue", queue), || self.0.check_queue_name(queue))
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        self.run_after((self.1.check_name)("create queue", queue), || self.0.create_queue(queue))
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        self.run(self.0.delete_queue(queue))
    }

    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        self.stats_with(queue, &DEFAULT_OPTIONS)
    }

    fn stats_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<QueueStats>> {
        self.run_with(queue, options, |view| self.0.stats(view))
    }

    fn browse<'a>(&'a self, queue: &'a str, limit: usize) -> BoxFuture<'a, Result<Vec<Message>>> {
        browse_by_scan(self, queue, limit)
    }

    fn scan<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        visitor: Visitor<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        self.run_with(queue, options, |view| self.0.scan(view, visitor))
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        if !self.1.has_queue_list {
            return Box::pin(ready(Err(cannot_list())));
        }
        self.run(self.0.list_queues())
    }

    fn age_of_oldest<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Option<Duration>>> {
        self.run_with(queue, options, |view| self.0.age_of_oldest(view))
    }

    fn dead_letter_queue<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<String>> {
        self.run_with(queue, options, |view| self.0.dead_letter_queue(view))
    }

    fn publish_to<'a>(
        &'a self,
        exchange: &'a str,
        key: &'a str,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        if self.1.routing == Routing::None {
            return unsupported("publish to an exchange");
        }
        let checked = self.check_message(&message, "exchange", exchange);
        self.run_after(checked, || self.0.publish_to(Routed { exchange, key, message }))
    }

    fn bind<'a>(&'a self, queue: &'a str, exchange: &'a str, pattern: &'a str) -> BoxFuture<'a, Result<()>> {
        if self.1.routing != Routing::Exchanges {
            return unsupported("bind");
        }
        self.run(self.0.bind(Binding { queue, exchange, pattern }))
    }

    fn unbind<'a>(
        &'a self,
        queue: &'a str,
        exchange: &'a str,
        pattern: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        if self.1.routing != Routing::Exchanges {
            return unsupported("unbind");
        }
        self.run(self.0.unbind(Binding { queue, exchange, pattern }))
    }

    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        if !self.1.has_topics {
            return unsupported("broadcast");
        }
        self.run_after(self.check_message(&message, "topic", topic), || self.0.broadcast(topic, message))
    }

    fn subscribe<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        if !self.1.has_topics {
            return unsupported("subscribe");
        }
        self.run(self.0.subscribe(topic))
    }

    fn claim<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        if !self.1.has_topics {
            return unsupported("claim");
        }
        self.run(self.0.claim(queue))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.close())
    }

    fn builtin(&self) -> Option<Builtin<'_>> {
        Some(Builtin(self))
    }
}

impl<B: BuiltinBackend> PrivateMethods for AsBackend<B> {
    fn live_facts(&self) -> LiveFacts {
        self.1.live
    }

    fn serial_size(&self) -> Option<usize> {
        self.1.serial_size
    }

    fn broadcast_to<'a>(
        &'a self,
        exchange: &'a str,
        key: &'a str,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        if self.1.routing == Routing::None {
            return unsupported("publish to an exchange");
        }
        let checked = self.check_message(&message, "exchange", exchange);
        self.run_after(checked, || self.0.broadcast_to(Routed { exchange, key, message }))
    }

    fn declare<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Result<()>> {
        self.run_after(self.1.check_topology(topology), || self.0.declare(topology))
    }

    fn create_keyed_queue<'a>(
        &'a self,
        queue: &'a str,
        max_per_key: u32,
    ) -> BoxFuture<'a, Result<Option<u32>>> {
        const OPERATION: &str = "create keyed queue";
        let checked = self
            .1
            .keying
            .check(OPERATION, queue, max_per_key)
            .and_then(|()| (self.1.check_name)(OPERATION, queue));
        self.run_after(checked, || self.0.create_keyed_queue(queue, max_per_key))
    }

    fn convert_queue<'a>(&'a self, queue: &'a str, max_per_key: Option<u32>) -> BoxFuture<'a, Result<()>> {
        self.run_after(self.1.keying.check_conversion(queue, max_per_key), || {
            self.0.convert_queue(queue, max_per_key)
        })
    }

    fn max_per_key<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Option<u32>>> {
        self.run(self.0.max_per_key(queue))
    }

    fn reserve<'a>(&'a self, limit: &'a str, request: Reservation) -> BoxFuture<'a, Result<Grant>> {
        self.run_after(self.1.keying.check_shared_limit(Reservation::OPERATION), || {
            self.0.reserve(limit, request)
        })
    }

    fn pause_limit<'a>(&'a self, limit: &'a str, request: Pause) -> BoxFuture<'a, Result<i64>> {
        self.run(self.0.pause_limit(limit, request))
    }

    fn migrate(&self, lock_wait: Duration) -> BoxFuture<'_, Result<Option<Migration>>> {
        self.run(self.0.migrate(lock_wait))
    }

    fn ping(&self) -> BoxFuture<'_, Result<()>> {
        self.run(self.0.ping())
    }

    fn survey<'a>(&'a self, queue: &'a str, options: &'a SourceOptions) -> BoxFuture<'a, Result<Survey>> {
        self.run_with(queue, options, |view| self.0.survey(view))
    }

    fn empty<'a>(&'a self, queue: &'a str, options: &'a SourceOptions) -> BoxFuture<'a, Result<()>> {
        self.run_with(queue, options, |view| self.0.empty(view))
    }

    fn find_limits<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Vec<&'static str>>> {
        self.run_with(queue, options, |view| self.0.find_limits(view))
    }

    fn redrive_caveats<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Option<Vec<&'static str>>>> {
        self.run_with(queue, options, |view| self.0.redrive_caveats(view))
    }

    fn change<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        change: Change,
        keys: &'a [Key],
    ) -> BoxFuture<'a, Result<u64>> {
        self.run_with(queue, options, |view| self.0.change(view, change, keys))
    }

    fn hold<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        step: Hold,
        key: &'a Key,
    ) -> BoxFuture<'a, Result<bool>> {
        self.run_with(queue, options, move |view| self.0.hold(view, step, key))
    }
}
