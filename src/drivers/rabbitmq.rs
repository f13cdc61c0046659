//! RabbitMQ, over AMQP 0-9-1.
//!
//! Connect with [`open`](crate::open) or a [`Connector`](crate::Connector), and a URL that starts with `amqp://`. The
//! [guide](crate::guide::brokers::rabbitmq) introduces this broker, and its reference follows here.
//!
#![cfg_attr(
    all(doc, not(doctest), feature = "json"),
    doc = include_str!("../guide/links.md"),
    doc = include_str!("../../docs/reference/rabbitmq.md")
)]

mod acks;
mod backend;
mod browse;
mod changes;
mod channel;
mod checks;
mod client;
mod config;
mod connection;
mod consumer_tag;
mod creation;
mod declarer;
mod deletion;
mod difference;
mod driver;
mod errors;
mod failing;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod guard;
mod keyed;
mod lanes;
mod last_deliveries;
mod log_growth;
mod login;
mod marker;
mod message;
mod object;
mod options;
mod outgoing;
mod outlets;
mod peer;
mod pool;
mod prefetch;
mod probes;
mod profile;
mod publisher;
mod renewal;
mod replies;
mod requeues;
mod retry_marker;
mod returns;
mod sorting;
mod subscription;
mod tenure;
mod topic;
mod variants;
mod wait_queues;

pub use config::Config;
pub use message::Properties;
pub use options::RabbitMq;
pub(crate) use options::connect;

use self::backend::broker;

const LOG: &str = "windlass::rabbitmq";
