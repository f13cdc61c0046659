//! The settings of an existing queue, and their consequences for its messages. Over AMQP 0-9-1, `inspect/checks.rs`
//! finds them out, and the AMQP 1.0 driver asks the broker.
//!
//! AMQP shows the arguments of a queue, but never its policies, with which an operator can set most of the same things.
//! So each answer here holds only as far as the arguments go.

use crate::broker::backend::Purpose;
use crate::broker::topology::QueueSpec;
use crate::broker::topology::standard::{DELIVERY_LIMIT, plain_queue, standard_queue};
use crate::drivers::rabbitmq::facts::keyed::{keyed_queue, with_single_consumer};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers};
use crate::source::Destination;

/// The release of RabbitMQ: major, minor and patch.
pub(crate) type Version = [u32; 3];

/// The settings with which a queue was created.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Declaration {
    pub(crate) durable: bool,
    pub(crate) auto_delete: bool,
    /// Includes `x-queue-type`, also if the broker has chosen it.
    pub(crate) arguments: Headers,
}

/// The place to which the broker moves the dead letters of a queue.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum DeadLetterTarget<'a> {
    Queue(&'a str),
    Exchange(&'a str),
}

impl From<DeadLetterTarget<'_>> for Destination {
    fn from(target: DeadLetterTarget<'_>) -> Self {
        match target {
            DeadLetterTarget::Queue(name) => Self::Queue(name.to_owned()),
            DeadLetterTarget::Exchange(name) => Self::Exchange(name.to_owned()),
        }
    }
}

/// The names and the broker of a queue.
#[derive(Clone, Copy)]
pub(crate) struct QueueAddress<'a> {
    pub(crate) virtual_host: &'a str,
    pub(crate) queue: &'a str,
    /// `None` counts as a current release.
    pub(crate) version: Option<Version>,
}

impl Declaration {
    pub(crate) fn text(&self, argument: &str) -> Option<&str> {
        self.arguments.get(argument)?.as_str()
    }

    pub(crate) fn number(&self, argument: &str) -> Option<i64> {
        self.arguments.get(argument)?.as_i64()
    }

    /// Returns the settings of the queue if its arguments are exactly those with which windlass creates one. Only such
    /// a queue is created again if the broker loses it. With our settings, the next declaration of another owner would
    /// fail.
    pub(crate) fn own_settings(&self, queue: &str) -> Option<QueueSpec> {
        own_queues(queue).into_iter().find(|own| {
            own.arguments.len() == self.arguments.len()
                && own.arguments.iter().all(|(name, value)| self.arguments.get(name) == Some(value))
        })
    }

    pub(crate) fn is_quorum(&self) -> bool {
        self.text("x-queue-type") == Some("quorum")
    }

    pub(crate) fn has_single_consumer(&self) -> bool {
        self.arguments.get("x-single-active-consumer") == Some(&HeaderValue::Bool(true))
    }

    /// Returns true if the broker deletes the queue when it has no consumers.
    pub(crate) fn needs_consumer(&self) -> bool {
        self.auto_delete || self.arguments.get("x-expires").is_some()
    }

    /// Returns true if the broker delays each message that returns to the queue, even if no handler has seen it.
    pub(crate) fn delays_requeues(&self) -> bool {
        matches!(self.text("x-delayed-retry-type"), Some("all" | "returned"))
    }

    /// Returns the argument `x-delivery-limit`: the number of redeliveries after which a quorum queue removes a
    /// message. RabbitMQ takes a negative one for no limit. That becomes `DELIVERY_LIMIT`, which callers treat as out
    /// of reach.
    pub(crate) fn delivery_limit(&self) -> Option<i64> {
        self.number("x-delivery-limit").map(|limit| if limit < 0 { DELIVERY_LIMIT } else { limit })
    }

    /// Returns the place to which the broker moves the messages that it removes from `queue`. `None` if it would drop
    /// them, for lack of a dead-letter exchange, or may return them to `queue`.
    pub(crate) fn dead_letter_target(&self, queue: &str) -> Option<DeadLetterTarget<'_>> {
        match self.text("x-dead-letter-exchange")? {
            // The default exchange delivers to the queue that the key names. Without this argument, a message keeps its
            // own key, which is the name of `queue` if it was published straight there.
            "" => self
                .text("x-dead-letter-routing-key")
                .filter(|key| *key != queue)
                .map(DeadLetterTarget::Queue),
            exchange => Some(DeadLetterTarget::Exchange(exchange)),
        }
    }

    /// Returns the arguments because of which the broker removes messages that were never delivered: a TTL, and a
    /// length limit at which the queue drops its oldest message (`drop-head`, the default) instead of refusing a new
    /// one.
    pub(crate) fn removing_arguments(&self) -> impl Iterator<Item = &'static str> {
        let drops_head = match self.text("x-overflow") {
            None | Some("drop-head") => true,
            // A quorum queue accepts this value, but does not implement it.
            Some("reject-publish-dlx") => self.is_quorum(),
            Some(_) => false,
        };
        let lengths = ["x-max-length", "x-max-length-bytes"].into_iter().filter(move |_| drops_head);
        lengths.chain(["x-message-ttl"]).filter(|argument| self.number(argument).is_some())
    }
}

/// Returns the settings that a queue from `create_queue` or `create_keyed_queue` can have. RabbitMQ cannot change the
/// arguments of a queue, so those of earlier windlass versions (`plain_queue`) must stay in this list.
pub(crate) fn own_queues(name: &str) -> [QueueSpec; 4] {
    [standard_queue(name), plain_queue(name), keyed_queue(name), with_single_consumer(plain_queue(name))]
}

/// Returns the warning for a missing queue to which the broker would move dead letters.
pub(crate) fn missing_target_warning(dead_letters: &str) -> String {
    format!(
        "dead-letter queue {dead_letters:?} does not exist, so the broker will hold the messages that expire or \
         reach a limit where you cannot list them, or drop them if a policy sets `overflow`; create it with \
         `create_queue`"
    )
}

pub(crate) fn stream_refused(operation: &'static str, queue: &str) -> Error {
    let text = format!(
        "queue \"{queue}\" is a stream, and streams do not support retries or dead-lettering; use a quorum \
         queue"
    );
    Error::new(ErrorKind::Unsupported, operation).with_message(text)
}

/// Returns the error for a queue that [delays requeues](Declaration::delays_requeues).
pub(crate) fn browsing_refused(queue: &str) -> Error {
    let text = format!(
        "the `x-delayed-retry-type` of queue \"{queue}\" would delay every browsed message; to allow \
         browsing, recreate the queue with that argument set to `failed`"
    );
    Error::new(ErrorKind::Unsupported, "browse").with_message(text)
}

/// Returns the error of a listing that has failed to replace an [over-limit](super::delivery_limit) letter with a copy.
pub(crate) fn over_limit_letter_not_copied(queue: &str) -> Error {
    let text = "stopped at a dead letter that has exceeded a delivery limit and could not be replaced with a copy; \
        the broker drops each such letter that is read if this queue has the same limit; grant `write` on \
        `amq.default`, wait for the end of any alarm, and keep `delivery-limit` policies away from this queue";
    Error::new(ErrorKind::Refused, "browse")
        .with_message(text)
        .with_context("queue", queue)
        .with_transient(false)
}

/// Guesses what a queue is for, from the result of [`find_limits`](crate::broker::backend::Tools::find_limits), which
/// names its `removing_arguments`. A queue with a TTL counts as a timer, which only delays messages. That call refuses
/// a stream with `Unsupported`.
pub(crate) fn purpose_of(limits: Result<Vec<&'static str>>) -> Result<Purpose> {
    match limits {
        Ok(limits) if limits.contains(&"x-message-ttl") => Ok(Purpose::Timer),
        Ok(_) => Ok(Purpose::Work),
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(Purpose::Log),
        Err(error) => Err(error),
    }
}

#[test]
fn a_full_quorum_queue_drops_its_head_despite_reject_publish_dlx() {
    let drops = |kind: &str, overflow: &str| {
        let mut queue = Declaration::default();
        queue.arguments.insert("x-queue-type", kind);
        queue.arguments.insert("x-overflow", overflow);
        queue.arguments.insert("x-max-length", 10);
        queue.removing_arguments().eq(["x-max-length"])
    };
    assert!(drops("quorum", "reject-publish-dlx"));
    assert!(!drops("classic", "reject-publish-dlx"));
    assert!(!drops("quorum", "reject-publish"));
}
