#![doc = include_str!("../guide/brokers/nats.md")]

mod api;
mod backend;
mod browse;
mod checks;
mod connection;
mod driver;
mod errors;
mod handshake;
mod login;
mod message;
mod names;
mod options;
mod parts;
mod publisher;
mod pull;
mod queues;
mod subjects;
mod wire;

use self::options::Options;
use crate::broker::Broker;
use crate::drivers::common::endpoint::Endpoint;
use crate::error::Result;

const LOG: &str = "windlass::nats";

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    backend::connect(Options::new(endpoint)?).await
}
