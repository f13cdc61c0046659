//! The arguments of the methods of a [`Backend`](super::Backend).

use std::time::{Duration, SystemTime};

use crate::broker::Once;
use crate::message::Message;
use crate::source::SourceOptions;

/// A queue, as a source with these options sees it.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct View<'a> {
    /// The name of the queue.
    pub queue: &'a str,
    /// Only options that the [facts](super::BrokerFacts) allow.
    pub options: &'a SourceOptions,
}

/// A new message for a queue.
#[derive(Debug)]
#[non_exhaustive]
pub struct Publish<'a> {
    /// The name of the queue.
    pub queue: &'a str,
    /// The message, as its first attempt.
    pub message: Message,
    /// The time until the message is delivered. Always `None` unless the broker [has delays](super::BrokerFacts::has_delays).
    pub delay: Option<Duration>,
}

/// A new message for a queue, which is dropped if its deduplication key is in use.
#[derive(Debug)]
#[non_exhaustive]
pub struct PublishOnce<'a> {
    /// The name of the queue.
    pub queue: &'a str,
    /// The message, as its first attempt.
    pub message: Message,
    /// A valid key and window. It has a delay only if the broker [has delays](super::BrokerFacts::has_delays).
    pub once: &'a Once,
}

/// The start of a schedule in one process.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct RegisterSchedule<'a> {
    /// The name of the queue to which the schedule publishes.
    pub queue: &'a str,
    /// A hash of the name of the schedule, to store it under. It has only ASCII letters, digits and dashes.
    pub key: &'a str,
    /// A checksum of the schedule's expression and time zone, from 0 to 999. Another value means that they have changed.
    pub checksum: u16,
    /// The time of this start.
    pub now: SystemTime,
}

/// The reply to a [`RegisterSchedule`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Registration {
    /// The time of the first start with this checksum, in any process. Only later ticks count as missed.
    pub since: SystemTime,
    /// The only deduplication window that the queue accepts. Default: `None`, so that it accepts any.
    pub fixed_window: Option<Duration>,
}

impl Registration {
    /// Creates the reply for a schedule that was first started at this time.
    pub fn new(since: SystemTime) -> Self {
        Self { since, fixed_window: None }
    }
}

/// A new message for an exchange.
#[derive(Debug)]
#[non_exhaustive]
pub struct Routed<'a> {
    /// The name of the exchange.
    pub exchange: &'a str,
    /// The routing key.
    pub key: &'a str,
    /// The message. It has this exchange and this key as its [route](Message::route).
    pub message: Message,
    /// False if the caller accepts `Unroutable`, so that the backend need not find out whether a queue is bound.
    pub is_mandatory: bool,
}

/// The routing keys for which an exchange passes messages to a queue.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Binding<'a> {
    /// The name of the queue.
    pub queue: &'a str,
    /// The name of the exchange.
    pub exchange: &'a str,
    /// The pattern that the keys match.
    pub pattern: &'a str,
}
