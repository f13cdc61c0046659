//! Sets up queues and exchanges as another program would.

use fe2o3_amqp::Connection;
use fe2o3_amqp::connection::ConnectionHandle;
use lapin::options::ExchangeDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, ExchangeKind};
use tokio::net::TcpStream;
use windlass::dead_letters::DeadLetters;
use windlass::error::Chain;
use windlass::source::{Nack, SourceOptions};
use windlass::{Broker, Error, ErrorKind, Message, Result};

use crate::support::rabbit::{Node, QueueType, Raw};
use crate::support::{Logs, receive, until, until_some};
use crate::url;

/// A plain client of the shared node.
pub(crate) struct Foreign {
    pub(crate) node: &'static Node,
    pub(crate) raw: Raw,
}

impl Foreign {
    /// Also returns a broker with all permissions.
    pub(crate) async fn connect() -> (Self, Broker) {
        let node = Node::shared().await;
        (
            Self { node, raw: Raw::connect(&node.uri()).await },
            windlass::open(&url(&node.uri())).await.unwrap(),
        )
    }

    /// Connects as a new user with patterns for configure, write and read.
    pub(crate) async fn user(&self, name: &str, permissions: [&str; 3]) -> Broker {
        windlass::open(&url(&self.node.uri_of(name, permissions).await)).await.unwrap()
    }

    pub(crate) async fn quorum(&self, queue: &str, arguments: &[(&str, AMQPValue)]) {
        self.raw.declare(queue, QueueType::Quorum, table(arguments)).await;
    }

    pub(crate) async fn classic(&self, queue: &str) {
        self.raw.declare(queue, QueueType::Classic, table(&[])).await;
    }

    /// Creates a fanout exchange for these queues.
    pub(crate) async fn fanout(&self, exchange: &str, queues: &[&str]) {
        let channel = self.raw.channel().await;
        let options = ExchangeDeclareOptions { durable: true, ..Default::default() };
        channel.exchange_declare(exchange.into(), ExchangeKind::Fanout, options, table(&[])).await.unwrap();
        for &queue in queues {
            let bound =
                channel.queue_bind(queue.into(), exchange.into(), "".into(), Default::default(), table(&[]));
            bound.await.unwrap();
        }
    }

    /// Creates an exchange that is not durable, as the RabbitMQ tutorials do.
    pub(crate) async fn transient_exchange(&self, exchange: &str, kind: ExchangeKind) {
        let channel = self.raw.channel().await;
        channel.exchange_declare(exchange.into(), kind, Default::default(), table(&[])).await.unwrap();
    }

    pub(crate) async fn publish_to(&self, exchange: &str, key: &str, properties: BasicProperties) {
        let channel = self.raw.channel().await;
        channel.confirm_select(Default::default()).await.unwrap();
        let sent = channel.basic_publish(exchange.into(), key.into(), Default::default(), b"{}", properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
    }

    /// Publishes messages whose ids count from 0.
    pub(crate) async fn fill(&self, queue: &str, count: u32) {
        let channel = self.raw.channel().await;
        for id in 0..count {
            let properties = BasicProperties::default().with_message_id(id.to_string().into());
            channel
                .basic_publish("".into(), queue.into(), Default::default(), b"{}", properties)
                .await
                .unwrap();
        }
        self.until_ready(queue, count).await;
    }

    pub(crate) async fn until_ready(&self, queue: &str, count: u32) {
        let has_count = async || self.raw.count(queue).await.is_some_and(|found| found.0 == count);
        until(&format!("{queue} has {count} messages"), has_count).await;
    }
}

pub(crate) fn table(entries: &[(&str, AMQPValue)]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in entries {
        table.insert((*name).into(), value.clone());
    }
    table
}

pub(crate) fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

/// Dead-letters the next message with the cause `terminal`, and returns it.
pub(crate) async fn reject_next(broker: &Broker, queue: &str, options: &SourceOptions) -> Message {
    let source = broker.source_with(queue, options).await.unwrap();
    let delivery = receive(&source).await;
    source.nack(delivery.receipt, Nack::dead_letter("terminal")).await.unwrap();
    source.close().await.unwrap();
    delivery.message
}

/// Waits for one dead letter, redrives it, and returns it as it was listed.
pub(crate) async fn redrive_one(broker: &Broker, queue: &str, options: &SourceOptions) -> Message {
    let letters = DeadLetters::new(broker, queue).options(options.clone()).include_expired();
    let letter = until_some("a dead letter is listed", async || letters.list().await.unwrap().pop()).await;
    until("it is redriven", async || letters.redrive().await.unwrap().done == 1).await;
    letter
}

#[track_caller]
pub(crate) fn assert_fails<T>(result: Result<T>, kind: ErrorKind, part: &str) -> Error {
    let error = result.err().expect("the call fails");
    assert!(error.kind() == kind && Chain(&error).to_string().contains(part), "{error:?}");
    error
}

/// Returns the only warning of the driver that contains `part`.
#[track_caller]
pub(crate) fn one_warning(logs: &Logs, part: &str) -> String {
    let logs = logs.text();
    let found: Vec<_> = logs.lines().filter(|line| line.starts_with("WARN") && line.contains(part)).collect();
    assert_eq!(found.len(), 1, "{logs}");
    found[0].to_owned()
}

/// Connects to the virtual host of the test, without windlass.
pub(crate) async fn connect_plain(node: &Node) -> ConnectionHandle<()> {
    // With a URL, the client would replace the host name, from which RabbitMQ reads the virtual host.
    let socket = TcpStream::connect(("127.0.0.1", node.amqp_port())).await.unwrap();
    let hostname = format!("vhost:{}", node.vhost());
    let builder =
        Connection::builder().container_id("test").hostname(&*hostname).sasl_profile(("guest", "guest"));
    builder.open_with_stream(socket).await.unwrap()
}
