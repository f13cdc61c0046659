//! Sets up queues as another program does, with the plain client.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::join_all;
use lapin::options::{ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, ExchangeKind};
use serde_json::{Value, json};
use windlass::codec::Raw as RawCodec;
use windlass::{Broker, ConsumerHandle, Context, HandlerError, MessageSource, QueueConsumer};

use crate::support::rabbit::{Node, Raw};
use crate::support::until;

/// Permissions: configure, write and read.
pub(crate) const ALL: [&str; 3] = [".*"; 3];
pub(crate) const NO_CONFIGURE: [&str; 3] = ["", ".*", ".*"];
pub(crate) const READ_ONLY: [&str; 3] = ["", "", ".*"];

/// A durable queue of another program, by default on the shared node.
pub(crate) struct Foreign<'a> {
    pub(crate) node: &'a Node,
    pub(crate) raw: Raw,
    pub(crate) name: String,
}

impl Foreign<'static> {
    pub(crate) async fn auto_delete(name: &str) -> Self {
        Self::declare(Node::shared().await, name, json!({}), true).await
    }

    pub(crate) async fn new(name: &str, arguments: Value) -> Self {
        Self::on(Node::shared().await, name, arguments).await
    }
}

impl<'a> Foreign<'a> {
    pub(crate) async fn on(node: &'a Node, name: &str, arguments: Value) -> Self {
        Self::declare(node, name, arguments, false).await
    }

    pub(crate) async fn declare(node: &'a Node, name: &str, arguments: Value, auto_delete: bool) -> Self {
        let (raw, mut table) = (Raw::connect(&node.uri()).await, FieldTable::default());
        for (name, value) in arguments.as_object().unwrap() {
            let value = match value {
                Value::Bool(value) => AMQPValue::Boolean(*value),
                Value::String(text) => AMQPValue::LongString(text.as_str().into()),
                number => AMQPValue::LongInt(number.as_i64().unwrap().try_into().unwrap()),
            };
            table.insert(name.as_str().into(), value);
        }
        let options = QueueDeclareOptions { durable: true, auto_delete, ..Default::default() };
        raw.channel().await.queue_declare(name.into(), options, table).await.unwrap();
        Self { node, raw, name: name.to_owned() }
    }

    /// Binds the queue to a direct exchange, which it creates.
    pub(crate) async fn bind(&self, exchange: &str, key: &str) {
        let (channel, none) = (self.raw.channel().await, FieldTable::default);
        let options = ExchangeDeclareOptions { durable: true, ..Default::default() };
        channel.exchange_declare(exchange.into(), ExchangeKind::Direct, options, none()).await.unwrap();
        let queue = self.name.as_str().into();
        channel.queue_bind(queue, exchange.into(), key.into(), Default::default(), none()).await.unwrap();
    }

    /// Sets a policy, and waits until the queue has it.
    pub(crate) async fn set_policy(&self, definition: Value) {
        let (management, name) = (self.node.management(), &self.name);
        let policy = json!({"pattern": format!("^{name}$"), "definition": definition, "apply-to": "queues"});
        management.request("PUT", &self.node.api_path("policies", name), Some(&policy)).await;
        let path = self.node.api_path("queues", name);
        let applies = async || management.try_get(&path).await.is_some_and(|queue| queue["policy"] == **name);
        until("the policy applies", applies).await;
    }

    /// Connects as the user of this queue, and sets its permissions.
    pub(crate) async fn connect(&self, permissions: [&str; 3]) -> Broker {
        windlass::open(&self.node.uri_of(&format!("user-of-{}", self.name), permissions).await).await.unwrap()
    }

    /// Publishes messages in the order of their ids.
    pub(crate) async fn fill(&self, ids: Range<usize>, size: usize) {
        let body = vec![b'x'; size];
        let publish = async |id: usize| self.raw.publish(&self.name, &id.to_string(), &body).await;
        assert!(!join_all(ids.map(publish)).await.contains(&false));
    }

    pub(crate) async fn publish_to(&self, exchange: &str, key: &str, properties: BasicProperties) {
        let channel = self.raw.channel().await;
        let published =
            channel.basic_publish(exchange.into(), key.into(), Default::default(), b"{}", properties);
        published.await.unwrap().await.unwrap();
    }

    /// Waits for these numbers of ready messages and of consumers.
    pub(crate) async fn until_counts(&self, ready: u32, consumers: u32) {
        let what = format!("{} has {ready} messages and {consumers} consumers", self.name);
        let count = async || self.raw.count(&self.name).await.expect("the queue exists");
        until(&what, async || count().await == (ready, consumers)).await;
    }
}

/// The ids of the messages that a consumer has handled.
#[derive(Clone, Default)]
pub(crate) struct Handled(Arc<Mutex<Vec<usize>>>);

impl Handled {
    /// Starts a consumer with one worker and room for 100 kB. It fails each message whose id is no number.
    pub(crate) fn consume(&self, source: Arc<dyn MessageSource>) -> ConsumerHandle {
        let ids = Arc::clone(&self.0);
        let handle = move |_: Bytes, context: Context| {
            let id = context.message().id().parse().map_err(|_| HandlerError::failed("no number"));
            std::future::ready(id.map(|id| ids.lock().unwrap().push(id)))
        };
        let consumer = QueueConsumer::with_codec(source, RawCodec, handle);
        consumer.max_concurrent(1).max_prefetch_bytes(100_000).start().unwrap()
    }

    pub(crate) fn ids(&self) -> Vec<usize> {
        self.0.lock().unwrap().clone()
    }

    pub(crate) async fn until(&self, count: usize) {
        until(&format!("{count} messages are handled"), async || self.ids().len() >= count).await;
    }
}
