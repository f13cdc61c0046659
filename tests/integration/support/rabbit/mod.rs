//! Private nodes of RabbitMQ, their management API, and lapin.
//!
//! `RABBITMQ_BIN` names the folder of the commands of RabbitMQ. Running brokers are not touched.

mod cluster;
pub mod copies;
pub mod counts;
pub mod creation;
pub mod limits;
mod management;
mod node;
mod options;
mod pika;
pub mod priorities;
mod raw;
mod shared;
pub mod stored;

use super::{certificates, ports, processes, supervisor, wait};

pub use cluster::Cluster;
pub use management::{Management, segment};
pub use node::{Node, Series};
pub use options::{Options, Tls};
pub use pika::pika;
pub use raw::{QueueType, Raw, RawMessage};
