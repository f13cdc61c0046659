//! Implements [`Backend`] and [`Tools`] over AMQP 0-9-1. Each method validates its names, and passes the call to the
//! [`Client`], or creates a [`RabbitDriver`]. Names must be checked first: one that is too long can end the connection.
//!
//! - The *restorer* (`restore.rs`) has a *record* of what the program has declared, its *topology*, and declares that
//!   again after a lost connection. Its `prepare_` methods wait until one queue or exchange is back.
//! - `inspect` finds the *profile* of a queue: its type, and its arguments if this user may see them.
//! - A *delay path* (`delay.rs`) is the chain of *wait queues*, each with a TTL, in which a delayed message waits.
//! - A *copy* is a received message that is published again, as by a redrive.
//! - A *keyed* queue keeps the messages of each key in order. On RabbitMQ, its `max_per_key` is always 1.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::browse::scan;
use super::client::Client;
use super::connect::channel::Channel;
use super::consume::driver::{Access, Keys, RabbitDriver, Topic};
use super::delay::DelayPath;
use super::inspect::checks::{declaration_of, inspect};
use super::inspect::profile::Profile;
use super::publish::publisher::Target;
use super::rules::declaration::Declaration;
use super::rules::declaration::purpose_of;
use super::rules::refuse_reserved_name;
use super::wait_queues::run_now;
use crate::broker::backend::refusals::unsupported;
use crate::broker::backend::{
    Backend, Binding, BrokerFacts, Change, Presence, Publish, Purpose, Routed, StorageKey, Survey, Tools,
    View, Visitor,
};
use crate::broker::topology::delayed::asks_for_delay;
use crate::broker::topology::routing::follow;
use crate::broker::topology::{DECLARE, ExchangeSpec, QueueSpec, Topology, subscriber_stem};
use crate::broker::{Broker, QueueStats};
use crate::clock::{Clock, SystemClock, within};
use crate::codec::queue::missing_exchange;
use crate::drivers::shared::facts::BrokerKind;
use crate::drivers::shared::open_source;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{MessageSource, SourceOptions};

/// The longest name in bytes: the 255 of AMQP, less the `.dlq` of the dead-letter queue.
const LONGEST_NAME: usize = 251;

/// The longest name in bytes that is not ASCII. RabbitMQ closes the connection if an error with the name has more than
/// 255 bytes, because it counts characters.
const LONGEST_UNICODE: usize = 100;

/// The time within which a source replaces its consumer, when its prefetch changes.
const CONSUMER_GAP: Duration = Duration::from_millis(250);

/// Creates a broker on its connections.
pub(super) fn broker(client: Arc<Client>) -> Broker {
    Broker::new(RabbitBackend { client })
}

struct RabbitBackend {
    client: Arc<Client>,
}

impl RabbitBackend {
    /// Opens a source on an exclusive queue. Creates the queue at once, so that the caller gets the error.
    async fn open_exclusive(&self, queue: String, access: Access) -> Result<Arc<dyn MessageSource>> {
        let (client, options) = (Arc::clone(&self.client), SourceOptions::default());
        let profile = Profile::exclusive(Declaration::default(), client.consuming().version());
        let driver = RabbitDriver::new(client, queue, access, options, profile, Keys::new(false))?;
        driver.create_and_consume().await?;
        open_source(driver).await
    }

    async fn count(&self, View { queue, options }: View<'_>) -> Result<Survey> {
        check_source("stats", queue, options)?;
        self.client.count("stats", queue).await.map(Survey::from)
    }

    /// Publishes to a queue. Even without a delay, a copy with a routing key of its own takes the delay path, because
    /// the default exchange would replace that key with the name of the queue.
    async fn send(&self, queue: &str, message: Message, delay: Option<Duration>) -> Result<()> {
        if delay.is_some() || message.is_copy() && DelayPath::is_needed(queue, &message) {
            return Box::pin(self.client.publish_on_path(queue, &message, delay.unwrap_or_default())).await;
        }
        self.client.publish(queue, &message).await
    }

    /// Runs `publish`. Declares an auto-delete exchange again if it has gone with its last binding.
    async fn on_exchange<T, F: Future<Output = Result<T>>>(
        &self,
        exchange: &str,
        publish: impl Fn() -> F,
    ) -> Result<T> {
        check("publish", exchange)?;
        let (consuming, restorer) = (self.client.consuming(), self.client.restorer());
        let mut published = publish().await;
        if published.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound)
            && restorer.may_be_unused(exchange)
        {
            let prepared = within(
                &SystemClock,
                consuming.publish_timeout(),
                Box::pin(restorer.prepare_exchange(exchange)),
            );
            prepared.await.ok_or_else(|| missing_exchange("publish", exchange))??;
            published = publish().await;
        }
        published.map_err(|error| match error.kind() {
            ErrorKind::NotFound => missing_exchange("publish", exchange),
            _ => error,
        })
    }

    /// Returns true if the topology shows that an exchange of the delayed message plugin takes this message. The plugin
    /// returns each mandatory message that it delays, although it delivers it later, so such a message must not be
    /// mandatory.
    fn is_kept_by_plugin(&self, exchange: &str, key: &str, message: &Message) -> bool {
        asks_for_delay(message.headers())
            && self.client.restorer().with_record(|record| {
                let passed = follow(record, exchange, key, message.headers()).exchanges;
                passed.iter().filter_map(|name| record.exchange(name)).any(ExchangeSpec::is_delayed)
            })
    }

    /// Returns the settings of an exclusive queue from a topology.
    fn exclusive_queue(&self, queue: &str) -> Option<QueueSpec> {
        self.client
            .restorer()
            .with_record(|record| record.queue(queue).filter(|found| found.exclusive).cloned())
    }
}

impl Backend for RabbitBackend {
    fn facts(&self) -> BrokerFacts {
        BrokerFacts {
            caveats: super::rules::caveats,
            // Further messages would only wait for the window.
            max_unconfirmed: super::publish::lanes::PLACES as usize,
            // The broker keeps no order between channels.
            serial_size: Some(super::publish::publisher::LARGE),
            ..BrokerKind::RABBITMQ.facts
        }
    }

    fn source<'a>(
        &'a self,
        View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            check_source("open", queue, options)?;
            self.client.restorer().prepare_queue(queue).await?;
            let (profile, access) = match self.exclusive_queue(queue) {
                Some(spec) => (
                    Profile::exclusive(declaration_of(&spec), self.client.consuming().version()),
                    Access::Declared(spec),
                ),
                None => (inspect(&self.client, "open", queue).await?, Access::Shared),
            };
            let client = Arc::clone(&self.client);
            let keys =
                Keys::new(client.has_created_keyed(queue) || client.is_keyed("open", queue, &profile).await?);
            let driver = RabbitDriver::new(client, queue.to_owned(), access, options.clone(), profile, keys)?;
            open_source(driver).await
        })
    }

    fn publish<'a>(&'a self, Publish { queue, message, delay }: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            check("publish", queue)?;
            self.client.with_priority_check(queue, message, |message| self.send(queue, message, delay)).await
        })
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { check("create queue", queue).and_then(|()| refuse_reserved_name(queue)) })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            check("create queue", queue)?;
            self.client.create_queue(queue).await
        })
    }

    fn create_keyed_queue<'a>(
        &'a self,
        queue: &'a str,
        max_per_key: u32,
    ) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(async move {
            BrokerKind::RABBITMQ.keying.check_creation(queue, max_per_key)?;
            check("create keyed queue", queue)?;
            self.client.create_keyed_queue(queue).await?;
            Ok(Some(1))
        })
    }

    fn convert_queue<'a>(&'a self, queue: &'a str, max_per_key: Option<u32>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { BrokerKind::RABBITMQ.keying.check_conversion(queue, max_per_key) })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            check("delete queue", queue)?;
            self.client.delete_queue(queue).await
        })
    }

    fn stats<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move { Ok(self.count(view).await?.stats) })
    }

    fn ping(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.client.publisher().ping())
    }

    fn scan<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        visitor: Visitor<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            check_source("browse", queue, options)?;
            scan(&self.client, queue, options.dead_letters_of(queue) == queue, visitor).await
        })
    }

    fn publish_to<'a>(
        &'a self,
        Routed { exchange, key, message, is_mandatory }: Routed<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let target = if is_mandatory && !self.is_kept_by_plugin(exchange, key, &message) {
                Target::Exchange { exchange, key }
            } else {
                Target::Listeners { exchange, key }
            };
            self.on_exchange(exchange, || self.client.publisher().publish(target, &message)).await
        })
    }

    fn request<'a>(
        &'a self,
        Routed { exchange, key, message, .. }: Routed<'a>,
    ) -> BoxFuture<'a, Result<Message>> {
        Box::pin(async move {
            let publisher = self.client.publisher();
            if !exchange.is_empty() {
                let target = Target::Exchange { exchange, key };
                return self.on_exchange(exchange, || publisher.request(target, &message)).await;
            }
            check("request", key)?;
            let send =
                |message: Message| async move { publisher.request(Target::Queue(key), &message).await };
            self.client.with_priority_check(key, message, send).await
        })
    }

    fn declare<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            topology.names().try_for_each(|name| (BrokerKind::RABBITMQ.facts.check_name)(DECLARE, name))?;
            self.client.declare_topology(topology).await
        })
    }

    fn bind<'a>(&'a self, binding: Binding<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            check_binding("bind", binding)?;
            self.client.bind(binding).await
        })
    }

    fn unbind<'a>(&'a self, binding: Binding<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            check_binding("unbind", binding)?;
            self.client.unbind(binding).await
        })
    }

    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            check("broadcast", topic)?;
            match self.client.publisher().publish(Target::Topic(topic), &message).await {
                // The first subscriber creates the exchange, so without one, nobody listens.
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                published => published,
            }
        })
    }

    fn subscribe<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            check("subscribe", topic)?;
            let queue = QueueSpec::temporary(subscriber_stem(topic)).name;
            let opened = self.open_exclusive(queue.clone(), Access::Subscribed(Topic::new(topic))).await;
            if opened.is_ok() {
                self.client.restorer().add_subscriber(&queue, topic);
            }
            // `Unsupported` means an exchange whose type has no key for all messages. The driver makes that transient,
            // so that an open source waits for the exchange to be replaced. A new subscriber fails for good.
            opened.map_err(|error| match error.kind() {
                ErrorKind::Unsupported => error.with_transient(false),
                _ => error,
            })
        })
    }

    fn claim<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            check("claim", queue)?;
            if self.exclusive_queue(queue).is_some() {
                let text = format!(
                    "queue {queue:?} was declared by a topology; open it with `source` instead of `claim`"
                );
                return Err(Error::new(ErrorKind::AlreadyClaimed, "claim").with_message(text));
            }
            let source = self.open_exclusive(queue.to_owned(), Access::Claimed).await?;
            self.client.restorer().add_claim(queue);
            Ok(source)
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.client.close())
    }

    fn tools(&self) -> &dyn Tools {
        self
    }
}

impl Tools for RabbitBackend {
    fn max_per_key<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(async move {
            check("find queue", queue)?;
            let profile = inspect(&self.client, "find queue", queue).await?;
            Ok(self.client.is_keyed("find queue", queue, &profile).await?.then_some(1))
        })
    }

    fn survey<'a>(
        &'a self,
        view @ View { queue, options }: View<'a>,
    ) -> Option<BoxFuture<'a, Result<Survey>>> {
        Some(Box::pin(async move {
            let survey = self.count(view).await?;
            // A source has no consumer for a moment whenever it changes its prefetch. So if messages wait without a
            // consumer, a second count must confirm that. For a dead-letter queue, it is the normal state.
            if survey.presence == Presence::Present
                || survey.stats.ready == 0
                || options.dead_letters_of(queue) == queue
            {
                return Ok(survey);
            }
            SystemClock.sleep(CONSUMER_GAP).await;
            self.count(view).await
        }))
    }

    fn find_limits<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<Vec<&'static str>>> {
        Box::pin(async move {
            check("find queue", queue)?;
            let profile = inspect(&self.client, "find queue", queue).await?;
            let Some(declaration) = profile.declaration else {
                let text = match profile.is_other_product {
                    true => {
                        "this broker does not expose queue arguments over AMQP; look them up in its management UI"
                    }
                    false => {
                        "cannot read the queue's arguments; grant the user the configure permission on the queue"
                    }
                };
                return Err(Error::new(ErrorKind::Refused, "find queue").with_message(text));
            };
            Ok(declaration.removing_arguments().collect())
        })
    }

    fn find_purpose<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<Option<Purpose>>> {
        Box::pin(async move { purpose_of(self.find_limits(view).await).map(Some) })
    }

    fn wait_queues<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(async move { Ok(self.client.find_wait_queues("find queue", queue).await?.queues) })
    }

    fn change<'a>(
        &'a self,
        View { queue, .. }: View<'a>,
        change: Change,
        keys: &'a [StorageKey],
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            match change {
                Change::RunNow => run_now(&self.client, queue, keys).await,
                Change::Delete => Err(unsupported("delete messages")),
            }
        })
    }

    fn empty<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            check("empty queue", queue)?;
            let purge = async |channel: &Channel| channel.queue_purge(queue.into(), Default::default()).await;
            self.client
                .on_channel("empty queue", purge)
                .await
                .map(u64::from)
                .map_err(|error| error.with_context("queue", queue))
        })
    }

    fn dead_letter_queue<'a>(&'a self, View { queue, options }: View<'a>) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            check_source("find queue", queue, options)?;
            self.client.find_dead_letters(queue, options).await
        })
    }
}

/// Refuses the name of a queue or an exchange that is empty or too long.
fn check(operation: &'static str, name: &str) -> Result<()> {
    let longest = if name.is_ascii() { LONGEST_NAME } else { LONGEST_UNICODE };
    if (1..=longest).contains(&name.len()) {
        return Ok(());
    }
    let text = format!(
        "the name is {} bytes long; use 1 to {LONGEST_NAME} bytes, or at most {LONGEST_UNICODE} if it \
         contains non-ASCII characters",
        name.len()
    );
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text).with_context("name", name))
}

fn check_source(operation: &'static str, queue: &str, options: &SourceOptions) -> Result<()> {
    check(operation, queue)?;
    options.dead_letter_queue.iter().try_for_each(|name| check(operation, name))
}

fn check_binding(operation: &'static str, Binding { queue, exchange, pattern }: Binding<'_>) -> Result<()> {
    if pattern.len() > 255 || pattern.contains('\0') {
        let text = "the binding pattern must be at most 255 bytes long, without NUL characters";
        return Err(Error::new(ErrorKind::Invalid, operation).with_message(text));
    }
    check(operation, queue).and(check(operation, exchange))
}
