//! The facts that a backend reports about its broker, and the requests that they rule out.

use std::time::Duration;

use super::refusals::cannot_prioritize;
use super::tools::LiveFacts;
use crate::broker::Copying;
use crate::codec::queue::dead_letter_queue;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Message, cannot_expire, refuse_expiration};
use crate::source::{Body, DeadLetter, SourceOptions};

/// A check of a text, such as a queue name. Takes the operation to name in its error, and the text.
pub type CheckText = fn(&'static str, &str) -> Result<()>;

/// Takes a command and a queue, and returns a sentence for each thing that a copy of a message loses, with its cause. See
/// [`Broker::caveats`](crate::Broker::caveats).
pub type FindCaveats = fn(Copying, &str) -> Vec<&'static str>;

/// The facts about a broker, as [`Backend::facts`](super::Backend::facts) returns them.
///
/// [`Broker`](crate::broker::Broker) refuses each request that they rule out. So a backend never gets a delay, a priority, an
/// expiration or an option that it has not declared here. Start with [`new`](Self::new), and set the fields that differ:
///
/// ```
/// use windlass::engine::BrokerFacts;
///
/// let mut facts = BrokerFacts::new("jobs");
/// facts.has_delays = true;
/// ```
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct BrokerFacts {
    /// The OpenTelemetry name of the broker, such as `rabbitmq`.
    pub system: &'static str,
    /// True if the backend obeys [`Publish::delay`](super::Publish::delay). Default: false.
    pub has_delays: bool,
    /// True if the backend obeys [`Message::priority`], or refuses it for a queue that would not. Default: false.
    ///
    /// A backend without priorities still gets the header on a moved message or a dead letter, which must not get stuck.
    pub has_priorities: bool,
    /// The longest [expiration](Message::with_expiration) of a message. Default: `None`, so that no message can have one.
    pub max_expiration: Option<Duration>,
    /// What operators can do with waiting messages, such as list or delete them. Default: [`LiveFacts::NONE`].
    pub live: LiveFacts,
    /// True if the backend obeys [`SourceOptions::dead_letter_queue`]. Default: false.
    pub has_dead_letter_queues: bool,
    /// True if the backend obeys [`SourceOptions::native_dead_letters`]. Default: false.
    pub has_native_dead_letters: bool,
    /// True if the backend obeys [`SourceOptions::group`]. Default: false.
    pub has_groups: bool,
    /// Returns true if the backend obeys this [`SourceOptions::body`]. Default: only for [`Body::Standard`].
    pub has_body: fn(&Body) -> bool,
    /// Returns true if the queue with this name promises an order that concurrent publishes would lose.
    /// [`publish_all`](crate::broker::Broker::publish_all) and a redrive then await each publish. Default: false for all queues.
    pub needs_serial_publishing: fn(&str) -> bool,
    /// The number of messages that [`publish_all`](crate::broker::Broker::publish_all) publishes at once to any other queue.
    /// Default: 4,096.
    pub max_unconfirmed: usize,
    /// True if `publish` keeps the order of concurrent calls until one fails. `publish_all` then ignores
    /// [`needs_serial_publishing`](Self::needs_serial_publishing), and only a redrive or a forward obeys it. Default: false.
    pub orders_publishes: bool,
    /// The size in bytes from which a message keeps its order only if no other one is unconfirmed, so that `publish_all`
    /// sends it alone. Default: `None`.
    pub serial_size: Option<usize>,
    /// True if the broker stores a priority in a property, so that a copy needs no header for it. Default: false.
    pub has_priority_property: bool,
    /// Returns the bytes that the broker needs for a compressed body of this size, which decide whether compression pays.
    /// Default: that size.
    pub stored_size: fn(usize) -> usize,
    /// True if a source can send its dead letters to a queue of another broker. Default: false.
    pub has_dead_letter_brokers: bool,
    /// True if the backend implements [`request`](super::Backend::request), and takes [`Message::reply_to`] as the name of a
    /// queue. Default: false.
    pub has_requests: bool,
    /// True if the backend obeys [`SourceOptions::consumer_tag`]. Default: false.
    pub has_consumer_tags: bool,
    /// Returns an error for a name that no new queue can have on this broker. Default: accepts all names.
    pub check_name: CheckText,
    /// Takes a queue and a delay, and returns an error if a publish cannot have that delay. Default: accepts all.
    pub check_delay: fn(&str, Duration) -> Result<()>,
    /// Takes a queue and a deduplication window, and returns an error if `publish_once` cannot use them: `Unsupported` if
    /// the queue has no deduplication at all. Default: accepts all.
    pub check_window: fn(&str, Duration) -> Result<()>,
    /// Returns an error for a message that is too large in any stored form. The backend must still check the exact size when
    /// it publishes. Default: accepts all.
    pub check_size: fn(&Message) -> Result<()>,
    /// Returns what a copy cannot keep, for [`Broker::caveats`](crate::Broker::caveats). Default: nothing.
    pub caveats: FindCaveats,
}

impl BrokerFacts {
    /// Returns the facts of a broker with plain queues, and without options.
    pub const fn new(system: &'static str) -> Self {
        Self {
            system,
            has_delays: false,
            has_priorities: false,
            max_expiration: None,
            live: LiveFacts::NONE,
            has_dead_letter_queues: false,
            has_native_dead_letters: false,
            has_groups: false,
            has_body: |body| *body == Body::Standard,
            needs_serial_publishing: |_| false,
            max_unconfirmed: 4_096,
            orders_publishes: false,
            serial_size: None,
            has_priority_property: false,
            stored_size: |bytes| bytes,
            has_dead_letter_brokers: false,
            has_requests: false,
            has_consumer_tags: false,
            check_name: |_, _| Ok(()),
            check_delay: |_, _| Ok(()),
            check_window: |_, _| Ok(()),
            check_size: |_| Ok(()),
            caveats: |_, _| Vec::new(),
        }
    }

    /// Checks the size and the properties of a message. The error names its destination, which is a `kind` such as `queue`.
    pub(in crate::broker) fn check_message(
        &self,
        message: &Message,
        kind: &'static str,
        name: &str,
    ) -> Result<()> {
        (self.check_size)(message)
            .and_then(|()| self.check_priority(message))
            .and_then(|()| self.check_expiration(message))
            .map_err(|error| error.with_context(kind, name))
    }

    /// Checks a message and its delay. In a wait queue, an expiration would end the delay early, and then be removed.
    pub(in crate::broker) fn check_delayed(
        &self,
        message: &Message,
        queue: &str,
        delay: Duration,
    ) -> Result<()> {
        const OPERATION: &str = "publish after a delay";
        if !self.has_delays {
            let fix =
                "publish without a delay, or choose a broker that supports delays (see `docs/brokers.md`)";
            return Err(Error::new(ErrorKind::Unsupported, OPERATION).with_message(fix));
        }
        (self.check_delay)(queue, delay)?;
        self.check_message(message, "queue", queue)?;
        refuse_expiration(OPERATION, message, "a delayed message cannot have an expiration")
            .map_err(|error| error.with_context("queue", queue))
    }

    /// Refuses a priority that the broker would ignore. A copy or a dead letter passes, because nobody could
    /// remove its priority.
    fn check_priority(&self, message: &Message) -> Result<()> {
        if message.is_copy() || DeadLetter::of(message).is_some() {
            return Ok(());
        }
        message.check_priority_header()?;
        if self.has_priorities || message.priority_in_queue() == 0 {
            Ok(())
        } else {
            Err(cannot_prioritize())
        }
    }

    /// Refuses an expiration that the broker would ignore or reject.
    pub(in crate::broker) fn check_expiration(&self, message: &Message) -> Result<()> {
        let Some(expiration) = message.expiration() else { return Ok(()) };
        let max = self.max_expiration.ok_or_else(cannot_expire)?;
        if expiration <= max {
            return Ok(());
        }
        let days = max.as_secs() / 86_400;
        let text =
            format!("the expiration of {expiration:?} is too long for the broker; use at most {days} days");
        Err(Error::new(ErrorKind::Invalid, "publish").with_message(text))
    }

    /// Returns `Unsupported` for an option of a source that the broker does not have.
    pub(in crate::broker) fn check_options(&self, queue: &str, options: &SourceOptions) -> Result<()> {
        let SourceOptions {
            dead_letter_queue: chosen,
            dead_letter_broker,
            native_dead_letters,
            discard_dead_letters,
            group,
            body,
            consumer_tag,
            accepted_risks,
        } = options.clone();
        // The argument keeps only the options that this broker supports. Any broker accepts the default dead-letter queue.
        options.refuse_beyond(&SourceOptions {
            dead_letter_queue: chosen
                .filter(|chosen| self.has_dead_letter_queues || *chosen == dead_letter_queue(queue)),
            dead_letter_broker: dead_letter_broker.filter(|_| self.has_dead_letter_brokers),
            native_dead_letters: native_dead_letters && self.has_native_dead_letters,
            discard_dead_letters,
            group: group.filter(|_| self.has_groups),
            body: if (self.has_body)(&body) { body } else { Body::Standard },
            consumer_tag: consumer_tag.filter(|_| self.has_consumer_tags),
            accepted_risks,
        })
    }
}
