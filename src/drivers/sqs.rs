//! Amazon SQS.
//!
//! Connect with [`open`](crate::open) or a [`Connector`](crate::Connector), and a URL that starts with `sqs://`. The
//! [guide](crate::guide::brokers::sqs) introduces this broker, and its reference follows here.
//!
#![cfg_attr(
    all(doc, not(doctest), feature = "json"),
    doc = include_str!("../testing/guide/links.md"),
    doc = include_str!("../../docs/reference/sqs.md")
)]

mod backend;
mod browse;
mod checks;
mod connection;
mod deliveries;
mod driver;
mod envelope;
mod errors;
mod fifo_dead_letters;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod http;
mod message;
mod names;
mod options;
mod origins;
mod publisher;
mod queue;
mod targets;

pub use self::message::Properties;
#[cfg(feature = "json")]
pub(crate) use self::message::{export, import};
pub use self::options::Sqs;
pub(crate) use self::options::connect;
