//! RabbitMQ 4.3 or later, over AMQP 1.0, with quorum queues.
//!
//! ```no_run
//! # async fn connect() -> windlass::Result<()> {
//! let broker = windlass::open("amqp10://user:password@rabbit-1/virtual-host").await?;
//! # Ok(())
//! # }
//! ```
//!
//! To retry or dead-letter a message, a consumer sends one frame, and the broker delays or moves the message itself. So
//! a crash does not duplicate it. The clocks of both must agree, because the consumer sends the time of the next
//! attempt. In queues that were not created over `amqp10://`, dead letters are copies, which a crash can duplicate.
//!
//! The queues can be shared with programs that use `amqp://`. That driver also works on older releases and on classic
//! queues, and only it has `publish_after`, `broadcast`, `subscribe` and `claim`. Messages that were published over
//! `amqp://` arrive without headers that are lists or tables. RabbitMQ 4.3 cannot deliver a message with a decimal
//! header over AMQP 1.0. `rabbitmq::Properties`, such as the priority, are available only over `amqp://`.
//!
//! Each source has its own connection. `amqps10://` encrypts all of them. The parameter `?cacertfile=/ca.pem` adds
//! certificate authorities to those of the system.

mod driver;
mod management;
mod message;
mod publisher;
mod server;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use fe2o3_amqp::types::messaging::Address;
use fe2o3_amqp::types::primitives::{OrderedMap, Value};
use futures::future::BoxFuture;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use self::driver::Amqp10Driver;
use self::management::Management;
use self::publisher::Publisher;
use self::server::Server;
use self::wire::Session;
use crate::broker::{Backend, Broker, QueueStats};
use crate::clock::{SystemClock, within};
use crate::engine::{Driver, Engine};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::{dead_letter_queue, missing};
use crate::source::{MessageSource, Prefetch};

/// By default, a quorum queue drops a message after 20 lost connections. This limit is out of reach.
const DELIVERY_LIMIT: i64 = 1_000_000;

/// The time limit for one answer of the broker.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// `browse` ends if no message arrives for this time, because another consumer took the rest.
const BROWSE_LIMIT: Duration = Duration::from_secs(1);

/// Connects to the broker of a URL.
pub(crate) async fn connect(url: &str) -> Result<Broker> {
    let shared = Arc::new(Shared { server: Server::from_url(url)?, publisher: Publisher::default() });
    let check = async || {
        let opened = async { Session::open(&shared.server).await?.close().await };
        shared.answer("connect", opened).await.map_err(|error| {
            let is_wrong = matches!(error.kind(), ErrorKind::Unauthorized | ErrorKind::NotFound);
            let is_transient = error.is_transient() && !is_wrong;
            error.with_transient(is_transient)
        })
    };
    crate::drivers::common::connect::connect(check).await?;
    Ok(Broker::new(Amqp10Backend(shared)))
}

fn address(queue: &str) -> Address {
    format!("/queues/{}", utf8_percent_encode(queue, NON_ALPHANUMERIC))
}

/// Returns the arguments of a queue with which the broker itself dead-letters messages, and loses none.
fn dead_letter_arguments(queue: &str) -> [(&'static str, Value); 4] {
    [
        ("x-dead-letter-exchange", "".into()),
        ("x-dead-letter-routing-key", dead_letter_queue(queue).into()),
        ("x-dead-letter-strategy", "at-least-once".into()),
        ("x-overflow", "reject-publish".into()),
    ]
}

/// The parts that all sources of a broker share.
struct Shared {
    server: Server,
    publisher: Publisher,
}

/// A queue, as the broker describes it.
struct Description {
    arguments: OrderedMap<Value, Value>,
    messages: u64,
}

impl Shared {
    async fn publish(&self, queue: &str, message: &Message) -> Result<()> {
        self.publisher.publish(&self.server, queue, message).await
    }

    /// Waits for the broker, for at most 5 s.
    async fn answer<T>(&self, operation: &'static str, answer: impl Future<Output = Result<T>>) -> Result<T> {
        let answer = within(&SystemClock, ANSWER_LIMIT, answer).await;
        answer.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, operation)))
    }

    /// Runs requests on a connection to the management node.
    async fn manage<T>(
        &self,
        operation: &'static str,
        work: impl AsyncFnOnce(&mut Management) -> Result<T>,
    ) -> Result<T> {
        let done = self.answer(operation, async {
            let mut node = Box::pin(Management::open(&self.server)).await?;
            let done = work(&mut node).await;
            let _ = node.close().await;
            done
        });
        done.await
    }

    /// Returns true if the broker itself moves dead letters of this queue.
    async fn moves_dead_letters(&self, operation: &'static str, queue: &str) -> Result<bool> {
        match self.describe(operation, queue).await {
            Ok(found) => Ok(dead_letter_arguments(queue)
                .iter()
                .all(|(name, value)| found.arguments.get(&Value::from(*name)) == Some(value))),
            // A broker that is short of memory refuses requests. Consumers must still start, to empty its queues.
            Err(error) if error.kind() == ErrorKind::Refused => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn describe(&self, operation: &'static str, queue: &str) -> Result<Description> {
        self.manage(operation, async |node| describe(node, queue).await).await
    }
}

/// Returns the description of a quorum queue, and an error for other types.
async fn describe(node: &mut Management, queue: &str) -> Result<Description> {
    let found = match node.request("GET", queue, Value::Null).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(missing("find queue", queue)),
        found => found?,
    };
    let Value::Map(mut found) = found else { return Err(Error::new(ErrorKind::Other, "find queue")) };
    let mut take = |name: &str| found.swap_remove(&Value::from(name)).unwrap_or(Value::Null);
    if let Value::String(kind) = take("type")
        && kind != "quorum"
    {
        let text = format!(
            "queue \"{queue}\" is a {kind} queue, and only quorum queues can delay messages; use `amqp://` with the \
             feature `rabbitmq`"
        );
        return Err(Error::new(ErrorKind::Unsupported, "find queue").with_message(text));
    }
    let arguments = if let Value::Map(arguments) = take("arguments") { arguments } else { OrderedMap::new() };
    let messages = if let Value::Ulong(count) = take("message_count") { count } else { 0 };
    Ok(Description { arguments, messages })
}

/// Creates a quorum queue. Succeeds if it exists with other settings.
async fn declare(node: &mut Management, queue: &str) -> Result<()> {
    let map = |entries: Vec<(&str, Value)>| {
        Value::Map(entries.into_iter().map(|(name, value)| (Value::from(name), value)).collect())
    };
    let mut arguments =
        vec![("x-queue-type", "quorum".into()), ("x-delivery-limit", Value::Long(DELIVERY_LIMIT))];
    // The dead letters of a dead-letter queue stay in it.
    if dead_letter_queue(queue) != queue {
        arguments.extend(dead_letter_arguments(queue));
    }
    let body = map(vec![("durable", true.into()), ("arguments", map(arguments))]);
    let refused = match node.request("PUT", queue, body).await {
        Err(error) if error.kind() == ErrorKind::Refused => error,
        done => return done.map(drop),
    };
    let found = match describe(node, queue).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(refused),
        found => found?,
    };
    if !found.arguments.contains_key(&Value::from("x-delivery-limit")) {
        tracing::warn!(
            target: "windlass::amqp10",
            queue,
            "the queue may drop messages after 20 lost connections; prevent it with: rabbitmqctl set_policy \
             -p VIRTUAL_HOST 'no-delivery-limit-{queue}' '^{queue}$' '{{\"delivery-limit\": {DELIVERY_LIMIT}}}' \
             --apply-to queues"
        );
    }
    Ok(())
}

struct Amqp10Backend(Arc<Shared>);

impl Backend for Amqp10Backend {
    fn system(&self) -> &'static str {
        "rabbitmq"
    }

    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            self.0.moves_dead_letters("open", queue).await?;
            let driver = Amqp10Driver::new(Arc::clone(&self.0), queue.to_owned());
            Ok(Arc::new(Engine::new(driver, Arc::new(SystemClock))) as Arc<dyn MessageSource>)
        })
    }

    fn publish<'a>(&'a self, queue: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.0.publish(queue, &message).await })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let create = async |node: &mut Management| {
                declare(node, &dead_letter_queue(queue)).await?;
                declare(node, queue).await
            };
            self.0.manage("create queue", create).await
        })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let delete = async |node: &mut Management| node.request("DELETE", queue, Value::Null).await;
            self.0.manage("delete queue", delete).await.map(drop)
        })
    }

    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            let ready = self.0.describe("stats", queue).await?.messages;
            Ok(QueueStats { ready, ..QueueStats::default() })
        })
    }

    fn browse<'a>(&'a self, queue: &'a str, limit: usize) -> BoxFuture<'a, Result<Vec<Message>>> {
        Box::pin(async move {
            let count = self.0.describe("browse", queue).await?.messages;
            let count = usize::try_from(count).unwrap_or(usize::MAX).min(limit);
            let driver = Amqp10Driver::new(Arc::clone(&self.0), queue.to_owned());
            let mut found = Vec::new();
            while found.len() < count {
                driver.prefetch_within(count, Prefetch::default().with_ordered(true)).await?;
                // After a lost connection, the broker delivers the same messages again.
                if found.first().is_some_and(|(_, token)| driver.is_lost(token)) {
                    return Err(Error::new(ErrorKind::Disconnected, "browse").with_context("queue", queue));
                }
                let fetched = driver.fetch(count - found.len()).await?;
                if fetched.is_empty() && within(&SystemClock, BROWSE_LIMIT, driver.wait()).await.is_none() {
                    break;
                }
                found.extend(fetched);
            }
            driver.close().await.map(|()| found.into_iter().map(|(message, _)| message).collect())
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.publisher.close())
    }
}
