//! RabbitMQ, and lapin.

use std::ops::Range;

use futures::StreamExt;
use futures::future::LocalBoxFuture;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use windlass::Broker;

use super::{Driver, Plain, Server};
use crate::support::rabbit::{Node, Options, QueueType, Raw};
use crate::tally::Tally;
use crate::traffic::{Traffic, body};

pub(super) const QUORUM: Driver = Driver {
    name: "rabbitmq",
    start: Some(|_| Box::pin(start("amqp", QueueType::Quorum))),
    connect: Some(|address, queue| Box::pin(connect(address.port, queue))),
    peers: &[],
    max_rate: 50_000,
};

pub(super) const CLASSIC: Driver =
    Driver { name: "classic", start: Some(|_| Box::pin(start("amqp", QueueType::Classic))), ..QUORUM };

struct RabbitMq {
    node: Node,
    scheme: &'static str,
    queue_type: QueueType,
}

pub(super) async fn start(scheme: &'static str, queue_type: QueueType) -> Box<dyn Server> {
    Box::new(RabbitMq { node: Node::start(Options::new()).await, scheme, queue_type })
}

impl Server for RabbitMq {
    fn port(&self) -> u16 {
        self.node.amqp_port()
    }

    fn url(&self, port: u16, _: &str) -> String {
        format!("{}://guest:guest@127.0.0.1:{port}/%2f", self.scheme)
    }

    fn create<'a>(&'a self, broker: &'a Broker, queue: &'a str, traffic: Traffic) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            if self.queue_type == QueueType::Classic {
                let raw = Raw::connect(&self.node.uri()).await;
                raw.declare(queue, self.queue_type, FieldTable::default()).await;
                raw.close().await;
            }
            super::create(broker, queue, traffic).await;
        })
    }
}

struct Queue {
    _connection: Connection,
    channel: Channel,
    name: String,
}

async fn connect(port: u16, name: String) -> Box<dyn Plain> {
    let url = format!("amqp://guest:guest@127.0.0.1:{port}/%2f");
    let connection = Connection::connect(&url, ConnectionProperties::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
    channel.basic_qos(1_000, BasicQosOptions::default()).await.unwrap();
    Box::new(Queue { _connection: connection, channel, name })
}

impl Plain for Queue {
    fn publish(&self, numbers: Range<usize>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
            let (body, properties) = (body(numbers.start), BasicProperties::default().with_delivery_mode(2));
            let sent =
                self.channel.basic_publish("".into(), self.name.as_str().into(), options, &body, properties);
            assert!(sent.await.unwrap().await.unwrap().is_ack());
        })
    }

    /// Sends one `multiple` ack for each 250 messages.
    fn drain(&self, _: Traffic, tally: &'static Tally) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            let (queue, options) = (self.name.as_str().into(), BasicConsumeOptions::default());
            let consumer = self.channel.basic_consume(queue, "".into(), options, FieldTable::default());
            let mut consumer = consumer.await.unwrap();
            while tally.missing() > 0 {
                let delivery = consumer.next().await.unwrap().unwrap();
                tally.add(&delivery.data);
                if tally.missing().is_multiple_of(250) {
                    delivery.ack(BasicAckOptions { multiple: true }).await.unwrap();
                }
            }
        })
    }
}
