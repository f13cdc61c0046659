#![doc = include_str!("../guide/brokers/sqs.md")]

mod backend;
mod connection;
mod deliveries;
mod driver;
mod errors;
mod http;
mod inspection;
mod long_poll;
mod message;
mod name;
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
