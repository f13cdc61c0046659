//! RabbitMQ 4.3 or later, over AMQP 1.0.
//!
//! Connect with [`open`](crate::open) or a [`Connector`](crate::Connector), and a URL that starts with `amqp10://`. The
//! [guide](crate::guide::brokers::amqp10) introduces this broker, and its reference follows here.
//!
#![cfg_attr(
    all(doc, not(doctest), feature = "json"),
    doc = include_str!("../../testing/guide/links.md"),
    doc = include_str!("../../../docs/reference/amqp10.md")
)]

// A driver for RabbitMQ only: it relies on RabbitMQ's addresses, annotations and management node. From the top down:
//
// | modules | job |
// |---|---|
// | `backend`, `browse` | the calls of a `Broker` |
// | `driver`, `subscription`, `link`, `checks`, `retry_marker` | a source: its settlements, its connection and its credit |
// | `publisher`, `wait_queues` | publishing, directly or with a delay |
// | `management`, `request`, `binder`, `declarer`, `exclusive` | queues, exchanges and bindings |
// | `message`, `decode`, `names`, `errors` | conversions |
// | `connection`, `options`, `wire` | connections, each with one session |
mod backend;
mod binder;
mod browse;
mod checks;
mod connection;
mod declarer;
mod decode;
mod driver;
mod errors;
mod exclusive;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod link;
mod management;
mod message;
mod names;
mod options;
mod publisher;
mod request;
mod retry_marker;
mod subscription;
mod wait_queues;
mod wire;

#[cfg(feature = "json")]
pub(crate) use self::message::{export, import};
pub use crate::message::amqp::Properties;

use self::backend::Amqp10Backend;
use self::connection::Server;
use crate::broker::Broker;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    Ok(Broker::new(Amqp10Backend::new(Server::start(endpoint).await?)))
}
