//! Private nodes of RabbitMQ, their management API, and lapin.
//!
//! `RABBITMQ_BIN` names the folder of the commands of RabbitMQ. Running brokers are not touched.

mod cluster;
#[cfg(feature = "json")]
pub(crate) mod copies;
pub(crate) mod counts;
mod management;
mod node;
mod options;
mod pika;
mod raw;
pub(crate) mod stored;

use super::{certificates, ports, processes, supervisor, wait};

pub(crate) use cluster::Cluster;
pub(crate) use management::{Management, segment};
pub(crate) use node::{Node, Series};
pub(crate) use options::{Options, Tls};
pub(crate) use pika::pika;
pub(crate) use raw::{QueueType, Raw};
