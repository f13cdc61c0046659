//! BullMQ queues, shared with Node.js producers and workers.
//!
//! Connect with [`open`](crate::open) or a [`Connector`](crate::Connector), and a URL that starts with `bullmq://`. The
//! [guide](crate::guide::brokers::bullmq) introduces this broker, and its reference follows here.
//!
#![cfg_attr(
    all(doc, not(doctest), feature = "json"),
    doc = include_str!("../../testing/guide/links.md"),
    doc = include_str!("../../../docs/reference/bullmq.md")
)]

mod backend;
mod browse;
mod checks;
mod driver;
mod failed;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod idle;
mod job;
mod message;
mod options;
mod publisher;
mod queue;
mod retries;
mod schedulers;
mod scripts;
mod settlement;
mod unicode;

pub use job::{Job, NAME, job_name};
pub use publisher::JobOptions;
#[cfg(feature = "json")]
pub(crate) use publisher::{export, import};

use crate::broker::Broker;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::{Error, ErrorKind, Result};
use crate::network::connection::Compression;

const LOG: &str = "windlass::bullmq";

/// The number of jobs that one script takes or settles. The server does nothing else meanwhile.
const BATCH: usize = 500;

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    if endpoint.compression != Compression::None {
        return Err(Error::new(ErrorKind::Unsupported, "open").with_message(
            "BullMQ does not support `payload_compression`, because Node.js workers read job data as JSON; \
             remove the setting",
        ));
    }
    let (options, server) = options::read(endpoint)?;
    backend::connect(options, server).await
}
