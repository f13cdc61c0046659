//! RabbitMQ, over AMQP 0-9-1.
//!
//! ```no_run
//! # async fn connect() -> windlass::Result<()> {
//! let broker = windlass::open("amqp://user:password@rabbit-1,rabbit-2/virtual-host").await?;
//! # Ok(())
//! # }
//! ```
//!
//! `amqps://` encrypts the connection. [`Config::from_uri`] lists the parameters of the URL, and [`RabbitMq`] has more
//! options, such as rotated passwords.
//!
//! A retry or a dead letter is a copy, and the original is acked when the broker has confirmed the copy. A message
//! waits for its retry in the queue `<queue>.wait.<milliseconds>`. The first retry creates this queue, so the user
//! needs the permission to configure it.
//!
//! RabbitMQ before 4.3 counts each requeue as a failed delivery, and can delete a message after 20. There, after 5
//! requeues, or 5 calls of [`browse`](Broker::browse), a copy at the end of the queue replaces the message. If the
//! user may not publish to the queue, there is no copy, so browse rarely. A crash just after any copy leaves both
//! messages in the queue.
//!
//! Headers that the broker interprets, such as `CC`, `BCC` and `x-death`, are not published, so copies lack them. If
//! the headers are too large for a frame, some are dropped, and the header `windlass-headers-dropped` is added.
//!
//! Other programs can publish to the queues. They should set `message_id`. Otherwise, the message gets another id with
//! each delivery.
//!
//! # Settings of the broker
//!
//! - RabbitMQ 4 deletes a message of a quorum queue after 20 lost connections. [`create_queue`](Broker::create_queue)
//!   raises this limit for new queues. For an existing queue, set a policy: `rabbitmqctl set_policy no-delivery-limit
//!   '^orders$' '{"delivery-limit": 1000000}' --apply-to queues`.
//! - Policies with `expires` or `message-ttl` must not match the queues `*.wait.*` and `*.dlq`. `expires` deletes these
//!   queues **with their messages**, because they have no consumers. `message-ttl` ends delays early, and deletes dead
//!   letters.
//! - `x-single-active-consumer` does not keep the order here, because each change of the prefetch can make another
//!   consumer active. Use [`amqp10`](crate::guide::brokers) for such queues.
//! - If a queue is full or missing when a retry is due, the broker tries again after 3 minutes. To shorten this, set
//!   `dead_letter_worker_publisher_confirm_timeout` of the application `rabbit` in `advanced.config`, in milliseconds.
//! - If a handler exceeds `consumer_timeout`, the broker delivers all unsettled messages of its source again.

mod acks;
mod config;
mod connection;
mod driver;
mod guard;
mod message;
mod options;
mod publisher;
mod subscription;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use lapin::Channel;
use lapin::options::{BasicGetOptions, BasicNackOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use uuid::Uuid;

pub use config::Config;
pub(crate) use config::DIALECT;
pub use message::Properties;
pub use options::RabbitMq;
pub(crate) use options::connect;

pub use crate::connection::{ConnectionEvent, Tls};

use self::connection::{Connection, classify};
use self::driver::{Access, RabbitDriver};
use self::message::short;
use self::publisher::Publisher;
use crate::broker::{Backend, Broker, QueueStats};
use crate::clock::{SystemClock, within};
use crate::engine::Engine;
use crate::error::{Chain, Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::{dead_letter_queue, missing};
use crate::source::MessageSource;

/// The time limit for one command, including the time to connect.
const COMMAND_LIMIT: Duration = Duration::from_secs(30);

/// A temporary wait queue is deleted after its delay and this time, in milliseconds.
const UNUSED: u64 = 60_000;

/// The longest delay, in milliseconds. RabbitMQ accepts times of up to ten years.
const LONGEST_DELAY: u64 = 315_360_000_000 - UNUSED;

/// The number of unsettled deliveries after which a quorum queue deletes a message. The default of RabbitMQ 4 is 20,
/// and each lost connection counts. This number is never reached.
const DELIVERY_LIMIT: i64 = 1_000_000;

/// The longest name in bytes. It leaves room for the suffix of the dead-letter queue.
const LONGEST_NAME: usize = 251;

/// The longest name in bytes that is not ASCII. RabbitMQ closes the connection if an error with the name has more than
/// 255 bytes, because it counts characters.
const LONGEST_UNICODE: usize = 100;

/// Creates a broker on its two connections.
fn broker(consuming: Connection, publishing: Connection) -> Broker {
    let shared = Shared { consuming, publisher: Publisher::new(publishing) };
    Broker::new(RabbitBackend { shared: Arc::new(shared) })
}

/// The parts that all sources of a broker share.
struct Shared {
    consuming: Connection,
    publisher: Publisher,
}

/// A queue whose messages move to the queue `to` after `delay` milliseconds.
struct Wait<'a> {
    delay: u64,
    to: &'a str,
    /// Identifies the connection if `to` is deleted with it. Then this queue is deleted some time after its last use.
    connection: Option<u64>,
}

impl<'a> Wait<'a> {
    /// Rounds the delay up by at most an eighth.
    ///
    /// Each delay needs a separate queue, because a message expires only at the head of its queue. Rounding keeps the
    /// number of queues small.
    fn new(delay: Duration, to: &'a str, connection: Option<u64>) -> Self {
        let wanted = delay.as_micros().div_ceil(1_000).clamp(1, LONGEST_DELAY.into()) as u64;
        let units = [86_400_000, 3_600_000, 60_000, 1_000, 100, 10, 1];
        let unit = units.into_iter().find(|unit| *unit <= wanted).unwrap_or(1);
        let octave = unit << (wanted / unit).ilog2();
        let steps = (8..=16).map(|eighths| (octave * eighths).div_ceil(8));
        let step = steps.into_iter().find(|step| *step >= wanted).unwrap_or(wanted);
        let next_unit = units.into_iter().rev().find(|next| *next > unit).unwrap_or(u64::MAX);
        Self { delay: step.min(next_unit).min(LONGEST_DELAY), to, connection }
    }

    fn queue(&self) -> String {
        match self.connection {
            Some(connection) => format!("{}.{connection}.wait.{}", self.to, self.delay),
            None => format!("{}.wait.{}", self.to, self.delay),
        }
    }

    fn is_temporary(&self) -> bool {
        self.connection.is_some()
    }
}

impl Shared {
    async fn publish(&self, exchange: &str, key: &str, message: &Message) -> Result<()> {
        self.publisher.publish(exchange, key, message).await
    }

    /// Creates a queue if it is missing. It is a quorum queue, unless it is temporary.
    async fn declare(&self, queue: &str, wait: Option<&Wait<'_>>) -> Result<()> {
        let text = |text: &str| AMQPValue::LongString(text.into());
        let number = |number: u64| AMQPValue::LongLongInt(i64::try_from(number).unwrap_or(i64::MAX));
        let mut arguments = FieldTable::default();
        let mut set = |name: &str, value| {
            arguments.insert(name.into(), value);
        };
        if let Some(wait) = wait {
            set("x-message-ttl", number(wait.delay));
            set("x-dead-letter-exchange", text(""));
            set("x-dead-letter-routing-key", text(wait.to));
        }
        match wait {
            Some(wait) if wait.is_temporary() => {
                // Each retry declares the queue, which starts this time again. A quorum queue would ignore that.
                set("x-queue-type", text("classic"));
                set("x-expires", number(wait.delay + UNUSED));
            }
            // Older processes declare a wait queue with exactly these arguments, and fail if it has others. The queue
            // has no consumers, so it needs no delivery limit.
            Some(_) => {
                set("x-queue-type", text("quorum"));
                set("x-dead-letter-strategy", text("at-least-once"));
                set("x-overflow", text("reject-publish")); // `at-least-once` needs it
            }
            None => {
                set("x-queue-type", text("quorum"));
                set("x-delivery-limit", AMQPValue::LongLongInt(DELIVERY_LIMIT));
            }
        }
        let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        let name = short("the name of the queue", queue)?;
        let declare = async |channel: &Channel| channel.queue_declare(name, options, arguments).await;
        match self.on_channel("create queue", declare).await {
            // A process of another version has just created the wait queue.
            Err(error) if wait.is_some() && Chain(&error).to_string().contains("'x-delivery-limit'") => {
                Ok(())
            }
            declared => declared.map(drop),
        }
    }

    /// Returns the number of messages that wait in a queue.
    async fn look_up(&self, operation: &'static str, queue: &str) -> Result<u32> {
        let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        let look = async |channel: &Channel| {
            channel.queue_declare(queue.into(), options, FieldTable::default()).await
        };
        match self.on_channel(operation, look).await {
            Ok(found) => Ok(found.message_count()),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(missing(operation, queue)),
            Err(error) => Err(error.with_context("queue", queue)),
        }
    }

    /// Runs a command on a new channel, because a refusal closes the channel.
    async fn on_channel<T>(
        &self,
        operation: &'static str,
        command: impl AsyncFnOnce(&Channel) -> lapin::Result<T>,
    ) -> Result<T> {
        let work = async {
            let channel = self.consuming.channel().await?;
            let result = command(&channel).await;
            let _ = channel.close(200, "".into()).await;
            result.map_err(|error| classify(operation, &error))
        };
        let done = within(&SystemClock, COMMAND_LIMIT, work).await;
        done.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, operation)))
    }
}

struct RabbitBackend {
    shared: Arc<Shared>,
}

impl RabbitBackend {
    fn check(&self, operation: &'static str, name: &str) -> Result<()> {
        let longest = if name.is_ascii() { LONGEST_NAME } else { LONGEST_UNICODE };
        if (1..=longest).contains(&name.len()) {
            return Ok(());
        }
        let text = format!(
            "the name has {} bytes; use 1 to {LONGEST_NAME}, or {LONGEST_UNICODE} if it is not ASCII",
            name.len()
        );
        Err(Error::new(ErrorKind::Invalid, operation).with_message(text).with_context("name", name))
    }

    /// Opens a source. Creates an exclusive queue at once, so that the caller gets the error.
    async fn open(&self, queue: String, access: Access) -> Result<Arc<dyn MessageSource>> {
        let exclusive = !matches!(access, Access::Shared);
        let driver = RabbitDriver::new(Arc::clone(&self.shared), queue, access);
        if exclusive {
            driver.subscribe(1).await?;
        }
        Ok(Arc::new(Engine::new(driver, Arc::new(SystemClock))))
    }
}

impl Backend for RabbitBackend {
    fn system(&self) -> &'static str {
        "rabbitmq"
    }

    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            self.check("open", queue)?;
            self.shared.look_up("open", queue).await?;
            self.open(queue.to_owned(), Access::Shared).await
        })
    }

    fn publish<'a>(&'a self, queue: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check("publish", queue)?;
            self.shared.publish("", queue, &message).await
        })
    }

    fn publish_after<'a>(
        &'a self,
        queue: &'a str,
        message: Message,
        delay: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check("publish", queue)?;
            let wait = Wait::new(delay, queue, None);
            let name = wait.queue();
            match self.shared.publish("", &name, &message).await {
                Err(error) if error.kind() == ErrorKind::Unroutable => {
                    match self.shared.look_up("publish", queue).await {
                        // Only the owner of a claimed queue can look it up.
                        Err(error) if error.kind() == ErrorKind::AlreadyClaimed => {}
                        Err(error) if error.kind() == ErrorKind::NotFound => {
                            return Err(Error::new(ErrorKind::Unroutable, "publish"));
                        }
                        found => drop(found?),
                    }
                    self.shared.declare(&name, Some(&wait)).await?;
                    self.shared.publish("", &name, &message).await
                }
                published => published,
            }
        })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check("create queue", queue)?;
            for queue in [queue, &dead_letter_queue(queue)] {
                let Err(error) = self.shared.declare(queue, None).await else { continue };
                // The queue exists with other settings. Most of them make no difference to a consumer.
                let difference = Chain(&error).to_string();
                if error.kind() != ErrorKind::Refused || !difference.contains("inequivalent") {
                    return Err(error.with_context("queue", queue));
                }
                if difference.contains("'stream'") {
                    let text = "the queue is a stream, which cannot retry or dead-letter; use another name";
                    let error = Error::new(ErrorKind::Unsupported, "create queue").with_message(text);
                    return Err(error.with_context("queue", queue));
                }
                if difference.contains("x-delivery-limit") {
                    let open = self.shared.consuming.current();
                    let virtual_host =
                        open.map_or_else(|| "/".into(), |open| open.connection.status().vhost());
                    tracing::warn!(
                        target: "windlass::rabbitmq",
                        queue,
                        "the broker may delete messages of this queue after 20 lost connections; prevent it with: \
                         rabbitmqctl set_policy -p '{virtual_host}' 'no-delivery-limit-{queue}' '^{queue}$' \
                         '{{\"delivery-limit\": {DELIVERY_LIMIT}}}' --apply-to queues"
                    );
                }
            }
            Ok(())
        })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check("delete queue", queue)?;
            let delete =
                async |channel: &Channel| channel.queue_delete(queue.into(), Default::default()).await;
            self.shared.on_channel("delete queue", delete).await.map(drop)
        })
    }

    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            self.check("stats", queue)?;
            let ready = u64::from(self.shared.look_up("stats", queue).await?);
            Ok(QueueStats { ready, ..QueueStats::default() })
        })
    }

    fn browse<'a>(&'a self, queue: &'a str, limit: usize) -> BoxFuture<'a, Result<Vec<Message>>> {
        Box::pin(async move {
            self.check("browse", queue)?;
            self.shared.look_up("browse", queue).await?;
            let consuming = &self.shared.consuming;
            let channel = consuming.channel().await?;
            let mut found = Vec::new();
            while found.len() < limit {
                let got = channel.basic_get(queue.into(), BasicGetOptions::default());
                let Some(got) = consuming.answer("browse", got).await? else { break };
                found.push((got.delivery.delivery_tag, message::received(got.delivery)));
            }
            let refuses = AtomicBool::new(false);
            let replace = async |(tag, message): &(u64, Message)| {
                if !message::is_requeued_as_copy(message) || refuses.load(Ordering::Relaxed) {
                    return;
                }
                match self.shared.publish("", queue, message).await {
                    Ok(()) => drop(channel.basic_ack(*tag, Default::default()).await),
                    Err(_) => refuses.store(true, Ordering::Relaxed),
                }
            };
            stream::iter(&found).map(replace).buffered(100).collect::<()>().await;
            // Tag 0 stands for all that are left.
            let requeue = BasicNackOptions { multiple: true, requeue: true };
            consuming.answer("browse", channel.basic_nack(0, requeue)).await?;
            let _ = consuming.answer("browse", channel.close(200, "".into())).await;
            Ok(found.into_iter().map(|(_, message)| message).collect())
        })
    }

    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check("broadcast", topic)?;
            match self.shared.publish(topic, "", &message).await {
                // The topic has never had a subscriber.
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                published => published,
            }
        })
    }

    fn subscribe<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            self.check("subscribe", topic)?;
            let queue = format!("{topic}.{}", &Uuid::new_v4().simple().to_string()[..12]);
            self.open(queue, Access::Subscribed(topic.to_owned())).await
        })
    }

    fn claim<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            self.check("claim", queue)?;
            self.open(queue.to_owned(), Access::Claimed).await
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Shared { consuming, publisher, .. } = &*self.shared;
            futures::join!(consuming.close(), publisher.close());
        })
    }
}

#[test]
fn delays_are_rounded_up_by_at_most_an_eighth() {
    let round = |millis| Wait::new(Duration::from_millis(millis), "q", None).delay;
    assert_eq!([0, 1, 1_000, 1_001, 30_000, 3_500_000].map(round), [1, 1, 1_000, 1_125, 30_000, 3_600_000]);
    for wanted in (1..200_000).step_by(37) {
        assert!(round(wanted) >= wanted && round(wanted) <= wanted + wanted / 8 + 1, "{wanted}");
    }
    assert_eq!(round(u64::MAX), LONGEST_DELAY);
}
