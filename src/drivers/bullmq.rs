#![doc = include_str!("../guide/brokers/bullmq.md")]

mod backend;
mod driver;
mod failed;
mod failure;
mod idle;
mod inspection;
mod job;
mod new_job;
mod options;
mod queue;
mod retries;
mod schedule;
mod schedulers;
mod scripts;
mod stored;

pub use job::{Job, NAME, job_name};
pub use new_job::JobOptions;

use crate::broker::Broker;
use crate::drivers::common::endpoint::Endpoint;
use crate::error::Result;

const LOG: &str = "windlass::bullmq";

/// The number of jobs that one script takes or settles. The server does nothing else meanwhile.
const BATCH: usize = 500;

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    let (options, server) = options::read(endpoint)?;
    backend::connect(options, server).await
}
