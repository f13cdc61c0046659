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

// `connection` speaks the protocol of `wire`, and `api` makes JetStream requests over it. A queue is a stream with a
// durable pull consumer, which `names` names and `queues` creates. A source is a `driver`, which sends the pull requests
// of `pull` on a connection from `pool`.
mod api;
mod backend;
mod browse;
mod checks;
mod claims;
mod connection;
mod domains;
mod driver;
mod durable;
mod errors;
mod exclusive;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod message;
mod multipart;
mod names;
mod options;
mod pool;
mod publisher;
mod pull;
mod queues;
mod replicas;
mod schedules;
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
