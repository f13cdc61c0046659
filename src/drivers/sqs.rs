#![doc = include_str!("../guide/brokers/sqs.md")]

mod backend;
mod browse;
mod checks;
mod connection;
mod deliveries;
mod driver;
mod errors;
mod http;
mod long_poll;
mod message;
mod names;
mod options;
mod origins;
mod publisher;
mod queue;
mod receiver;
mod sender;
mod sns;
mod targets;

pub use self::options::Sqs;
pub(crate) use self::options::connect;
