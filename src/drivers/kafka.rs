//! Apache Kafka.
//!
//! Connect with [`open`](crate::open) or a [`Connector`](crate::Connector), and a URL that starts with `kafka://`. The
//! [guide](crate::guide::brokers::kafka) introduces this broker, and its reference follows here.
//!
#![cfg_attr(
    all(doc, not(doctest), feature = "json"),
    doc = include_str!("../testing/guide/links.md"),
    doc = include_str!("../../docs/reference/kafka.md")
)]

// A source is served by background threads, which share a `Feed` for each consumed topic. Start with `driver` and
// `consumers` for consuming, `publisher` for publishing, and `names` for the topics behind a queue.
//
// In this driver, a "broker" is a Kafka node, `Broker` is windlass's handle to the cluster, and a "client" is an instance
// of librdkafka.
mod activity;
mod admin;
mod backend;
mod browse;
mod cached;
mod checkpoint;
mod checks;
mod clients;
mod connection;
mod consumers;
mod copies;
mod corruption;
mod destinations;
mod driver;
mod errors;
mod feed;
mod fetcher;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod lifecycle;
mod login;
mod member;
mod message;
mod names;
mod native;
mod options;
mod packed;
mod patterns;
mod publisher;
mod signals;
mod threads;
mod timestamps;

pub(crate) use backend::connect;
pub use message::{KEY, Record, TOMBSTONE, record_key};
#[cfg(feature = "json")]
pub(crate) use message::{export, import};

/// The target of all logs of this driver.
const LOG: &str = "windlass::kafka";
