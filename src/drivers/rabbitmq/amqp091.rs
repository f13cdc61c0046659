//! RabbitMQ, over AMQP 0-9-1.
//!
//! Connect with [`open`](crate::open) or a [`Connector`](crate::Connector), and a URL that starts with `amqp://`. The
//! [guide](crate::guide::brokers::rabbitmq) introduces this broker, and its reference follows here.
//!
#![cfg_attr(
    all(doc, not(doctest), feature = "json"),
    doc = include_str!("../../testing/guide/links.md"),
    doc = include_str!("../../../docs/reference/rabbitmq.md")
)]

mod options;

pub use super::connect::config::Config;
pub use super::message::Properties;
pub use options::RabbitMq;
pub(crate) use options::connect;

use super::backend::broker;
