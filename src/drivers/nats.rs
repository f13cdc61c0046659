//! NATS JetStream.
//!
//! Connect with [`open`](crate::open) or a [`Connector`](crate::Connector), and a URL that starts with `nats://`. The
//! [guide](crate::guide::brokers::nats) introduces this broker, and its reference follows here.
//!
#![cfg_attr(
    all(doc, not(doctest), feature = "json"),
    doc = include_str!("../testing/guide/links.md"),
    doc = include_str!("../../docs/reference/nats.md")
)]

mod activity;
mod api;
mod backend;
mod browse;
mod changes;
mod checks;
mod claims;
mod connection;
mod delivery;
mod driver;
mod durable;
mod errors;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod handshake;
mod login;
mod message;
mod names;
mod options;
mod output;
mod parts;
mod pool;
mod publisher;
mod pull;
mod queues;
mod receiver;
mod recheck;
mod recipients;
mod registry;
mod replicas;
mod retention;
mod schedules;
mod servers;
mod settle;
mod startup;
mod subjects;
mod twins;
mod unacked;
mod wire;

#[cfg(feature = "json")]
pub(crate) use self::message::{export, import};
use self::options::Options;
pub(crate) use self::options::join_urls;
use crate::broker::Broker;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;

const LOG: &str = "windlass::nats";

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    backend::connect(Options::new(endpoint)?).await
}
