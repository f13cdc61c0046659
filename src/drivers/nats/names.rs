//! Maps the name of a queue or a topic to the names of its streams, consumers and subjects.
//!
//! These names are stored on the server, so changing one makes existing queues unreachable. The escaping of stream
//! names is in `shared::facts::nats`.

use percent_encoding::percent_decode_str;

use crate::codec::queue::{check_name, dead_letter_queue};
use crate::drivers::shared::exclusive::Ownership;
use crate::drivers::shared::facts::nats::check_group;
use crate::error::{Error, ErrorKind, Result};
use crate::source::{Destination, SourceOptions};

pub(super) use crate::drivers::shared::facts::nats::{
    DEFAULT_GROUP, check_length, check_subject, check_window, is_literal_subject, stream, subject,
};

/// The end of the name of a topic's stream.
const TOPIC: &str = "=topic";

/// The consumer of a claim. It is not the default one, so the sources of an earlier queue with that name get nothing.
pub(super) const CLAIM_CONSUMER: &str = "windlass-claim";

/// The end of the name of a consumer that is the lease of another.
const LEASE: &str = "-lease";

/// Returns the queue that has this [`stream`]. `None` if no name leads to it.
pub(super) fn queue_of(name: &str) -> Option<String> {
    let encoded = name.replace('~', ".").replace('=', "%");
    let queue = percent_decode_str(&encoded).decode_utf8().ok()?;
    (stream(&queue) == name).then(|| queue.into_owned())
}

/// Returns the subjects of a queue: that of its messages, and those of delayed messages and parts.
pub(super) fn subjects(stream: &str) -> [String; 2] {
    [subject(stream), format!("{}.>", subject(stream))]
}

/// Returns the subject of the parts of large copies.
pub(super) fn parts(stream: &str) -> String {
    format!("windlass.{stream}.parts")
}

/// Returns the subject of one delayed message.
pub(super) fn delayed(stream: &str, id: &str) -> String {
    format!("windlass.{stream}.delayed.{id}")
}

/// Returns the stream of a topic. No queue has it, because `=` is otherwise followed by two hexadecimal digits.
pub(super) fn topic(topic: &str) -> String {
    stream(topic) + TOPIC
}

/// Returns an error if the stream of a topic, or that of its dead letters, would have too long a name.
pub(super) fn check_topic(operation: &'static str, name: &str) -> Result<()> {
    // The end of a topic's stream has two bytes more than that of a dead-letter queue.
    check_length(operation, &format!("{name}__"))
}

/// Returns the subject that marks the stream of a claim, so that one request finds all of them.
pub(super) fn claim_subject(stream: &str) -> String {
    format!("windlass-claim.{stream}")
}

/// Returns the name of the lease consumer, which exists as long as the owner of `consumer` is alive.
pub(super) fn lease(consumer: &str) -> String {
    format!("{consumer}{LEASE}")
}

pub(super) fn is_lease(consumer: &str) -> bool {
    consumer.ends_with(LEASE)
}

/// The consumer from which a claim or a subscriber receives.
pub(super) struct Address {
    pub(super) stream: String,
    pub(super) consumer: String,
}

impl Address {
    pub(super) fn of(ownership: &Ownership) -> Self {
        let subscriber = ownership.topic.as_ref().and_then(|_| Self::of_subscriber(&ownership.queue));
        subscriber
            .unwrap_or_else(|| Self { stream: stream(&ownership.queue), consumer: CLAIM_CONSUMER.into() })
    }

    /// Reads the name of a subscriber's queue: its topic, a dot, and 12 hexadecimal digits.
    pub(super) fn of_subscriber(queue: &str) -> Option<Self> {
        let (name, id) = queue.rsplit_once('.')?;
        let is_id = id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id.then(|| Self { stream: topic(name), consumer: format!("{DEFAULT_GROUP}-{id}") })
    }
}

/// Returns the topic that has this stream.
pub(super) fn topic_of(stream: &str) -> Option<String> {
    queue_of(stream.strip_suffix(TOPIC)?)
}

/// Returns the name of the queue of the subscriber that has this consumer.
pub(super) fn subscriber(topic: &str, consumer: &str) -> Option<String> {
    Some(format!("{topic}.{}", consumer.strip_prefix(DEFAULT_GROUP)?.strip_prefix('-')?))
}

/// The names that a source with certain options uses.
pub(super) struct Names {
    pub(super) queue: String,
    /// The durable consumer.
    pub(super) group: String,
    pub(super) dead_letters: String,
    /// True if the source discards its dead letters, so that neither their queue nor one for redrives need exist.
    pub(super) discards: bool,
    /// The consumer of a claim or of a subscriber. Its dead letters have the default `group`.
    pub(super) exclusive: Option<Address>,
}

impl Names {
    pub(super) fn new(operation: &'static str, queue: &str, options: &SourceOptions) -> Result<Self> {
        check_name(operation, queue)?;
        // Each dead-letter queue has the default consumer.
        let group = options.group.as_deref().filter(|_| options.dead_letters_of(queue) != queue);
        let group = group.unwrap_or(DEFAULT_GROUP);
        check_name(operation, group)?;
        check_group(operation, group)?;
        let dead_letters =
            options.dead_letter_queue.clone().unwrap_or_else(|| default_dead_letters(queue, group));
        if dead_letters == redrive_queue(queue, group) {
            let text = "`dead_letter_queue` names the queue for redriven messages, so dead letters would be \
                redelivered to the handler; choose another queue";
            return Err(Error::new(ErrorKind::Invalid, operation).with_message(text));
        }
        let discards = options.discard_dead_letters;
        Ok(Self { queue: queue.into(), group: group.into(), dead_letters, discards, exclusive: None })
    }

    pub(super) fn exclusive(ownership: &Ownership) -> Self {
        let (queue, dead_letters) = (ownership.name().into(), ownership.dead_letter_queue());
        Self {
            queue,
            group: DEFAULT_GROUP.into(),
            dead_letters,
            discards: false,
            exclusive: Some(Address::of(ownership)),
        }
    }

    pub(super) fn is_dead_letter_queue(&self) -> bool {
        self.dead_letters == self.queue
    }

    /// Returns true if the source copies dead letters to another queue.
    pub(super) fn needs_dead_letter_queue(&self) -> bool {
        !self.is_dead_letter_queue() && !self.discards
    }

    pub(super) fn dead_letter_destination(&self) -> Destination {
        if self.discards { Destination::Discarded } else { Destination::Queue(self.dead_letters.clone()) }
    }

    pub(super) fn has_default_dead_letters(&self) -> bool {
        self.dead_letters == default_dead_letters(&self.queue, &self.group)
    }
}

/// Returns the queue for one consumer's redriven messages. In a shared stream, they would also reach the other readers.
pub(super) fn redrive_queue(queue: &str, group: &str) -> String {
    format!("{queue}@{group}")
}

fn default_dead_letters(queue: &str, group: &str) -> String {
    match group {
        DEFAULT_GROUP => dead_letter_queue(queue),
        _ => dead_letter_queue(&redrive_queue(queue, group)),
    }
}
