//! The list of brokers. Each module has a private server and the plain client.

#[cfg(all(feature = "amqp10", feature = "rabbitmq"))]
mod amqp10;
#[cfg(feature = "kafka")]
pub(crate) mod kafka;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
#[cfg(any(feature = "bullmq", feature = "redis"))]
mod redis;
mod sqlite;
#[cfg(feature = "sqs")]
mod sqs;

use std::ops::Range;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use windlass::Broker;

use crate::support::until;
use crate::tally::Tally;
use crate::traffic::{Order, Traffic};

/// Starts a server. The argument is the port of its delay line.
type Start = fn(u16) -> LocalBoxFuture<'static, Box<dyn Server>>;
/// Connects to a server, for one queue.
type Connect = fn(Address, String) -> LocalBoxFuture<'static, Box<dyn Plain>>;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Address {
    /// The URL for windlass.
    pub(crate) url: String,
    /// The port in `url`, or 0 if it has none.
    pub(crate) port: u16,
}

impl Address {
    /// Returns the path of the database, if the broker is SQLite.
    pub(crate) fn file(&self) -> Option<&str> {
        self.url.strip_prefix("sqlite://")
    }
}

pub(crate) struct Driver {
    pub(crate) name: &'static str,
    /// `None` for the memory broker.
    pub(crate) start: Option<Start>,
    pub(crate) connect: Option<Connect>,
    /// Other queue libraries for the same server.
    pub(crate) peers: &'static [&'static str],
    /// The largest backlog for each second of a turn. It limits the time for filling a queue.
    pub(crate) max_rate: usize,
}

impl Driver {
    /// Returns true if the broker can be at this round trip from its client.
    pub(crate) fn can_be_at(&self, distance: Duration) -> bool {
        distance.is_zero() || !matches!(self.name, "memory" | "sqlite")
    }
}

/// RabbitMQ comes last, because its drivers share a node that runs until the end.
pub(crate) const DRIVERS: &[Driver] = &[
    Driver { name: "memory", start: None, connect: None, peers: &[], max_rate: 300_000 },
    sqlite::DRIVER,
    #[cfg(feature = "postgres")]
    postgres::DRIVER,
    #[cfg(feature = "redis")]
    redis::STREAMS,
    #[cfg(feature = "bullmq")]
    redis::BULLMQ,
    #[cfg(feature = "nats")]
    nats::DRIVER,
    #[cfg(feature = "sqs")]
    sqs::DRIVER,
    #[cfg(feature = "kafka")]
    kafka::DRIVER,
    #[cfg(feature = "rabbitmq")]
    rabbitmq::QUORUM,
    #[cfg(feature = "rabbitmq")]
    rabbitmq::CLASSIC,
    #[cfg(all(feature = "amqp10", feature = "rabbitmq"))]
    amqp10::DRIVER,
];

/// A running server on the loopback interface, or the folder for the files of SQLite.
pub(crate) trait Server {
    fn port(&self) -> u16;

    fn port_behind_line(&self) -> u16 {
        self.port()
    }

    /// Returns the URL for windlass.
    fn url(&self, port: u16, queue: &str) -> String;

    /// Creates a queue with the backlog of the traffic.
    fn create<'a>(&'a self, broker: &'a Broker, queue: &'a str, traffic: Traffic) -> LocalBoxFuture<'a, ()> {
        Box::pin(create(broker, queue, traffic))
    }

    fn delete<'a>(&'a self, broker: &'a Broker, queue: &'a str) -> LocalBoxFuture<'a, ()> {
        Box::pin(delete(broker, queue))
    }

    /// Frees what a turn has left behind, once all its clients are closed.
    fn clean_up(&self) {}

    /// Returns the number of requests so far and their name, if the server counts them.
    fn requests(&self) -> LocalBoxFuture<'_, Option<(u64, &'static str)>> {
        Box::pin(async { None })
    }

    /// Returns the number of scripts that the server has run so far, if it counts them.
    fn scripts(&self) -> LocalBoxFuture<'_, Option<u64>> {
        Box::pin(async { None })
    }
}

pub(crate) async fn create(broker: &Broker, queue: &str, traffic: Traffic) {
    if traffic.order == Order::KeyedQueue {
        broker.create_keyed_queue(queue, 1).await.unwrap();
    } else {
        broker.create_queue(queue).await.unwrap();
    }
    traffic.publish(broker, queue, traffic.backlog()).await;
}

async fn delete(broker: &Broker, queue: &str) {
    for queue in [&format!("{queue}.dlq"), queue] {
        // The server may not have noticed yet that the client has ended.
        until("the queue is deleted", async || broker.delete_queue(queue).await.is_ok()).await;
    }
}

/// The client library of a broker, on one queue, used as efficiently as a simple loop can.
pub(crate) trait Plain {
    /// Returns the largest number of messages in one request.
    fn max_batch(&self) -> usize {
        1
    }

    /// Publishes at most `max_batch` small messages, and waits until they are confirmed.
    fn publish(&self, numbers: Range<usize>) -> LocalBoxFuture<'_, ()>;

    /// Publishes a message for a client that listens.
    fn publish_and_wake(&self, number: usize) -> LocalBoxFuture<'_, ()> {
        self.publish(number..number + 1)
    }

    /// Receives and acks messages in batches, until the tally is complete.
    fn drain(&self, traffic: Traffic, tally: &'static Tally) -> LocalBoxFuture<'_, ()>;

    /// Receives each message as early as possible.
    fn listen(&self, tally: &'static Tally) -> LocalBoxFuture<'_, ()> {
        self.drain(Traffic::EMPTY, tally)
    }
}
