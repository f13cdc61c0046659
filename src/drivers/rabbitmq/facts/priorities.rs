//! Which priorities each type of RabbitMQ queue honours, and the refusals of the others.
//!
//! RabbitMQ accepts any priority from 0 to 255, and silently ignores or lowers one for which the queue has no *level*,
//! that is, no rank of its own in the delivery order. windlass refuses such a publish, so that the program finds out.
//!
//! Only the arguments of a queue and the release of the broker decide, because no policy can change the levels.

use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers, Message, PriorityScale};
use crate::source::DeadLetter;

/// The priority of a message without one, in a quorum queue. Before RabbitMQ 4.3, all above it share the high level.
const QUORUM_DEFAULT: u8 = 4;

/// The highest level of a quorum queue from RabbitMQ 4.3 on.
const QUORUM_MAX: u8 = 31;

/// The priority levels of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Levels {
    /// A classic queue with this `x-max-priority`. It is 0 without that argument.
    Classic(u8),
    /// A quorum queue from RabbitMQ 4.3 on, which has the strict levels 0 to 31.
    Quorum,
    /// A quorum queue of RabbitMQ 4.0 to 4.2, which delivers two high messages for each normal one.
    TwoLevelQuorum,
    /// A quorum queue before RabbitMQ 4.0.
    UnsortedQuorum,
    Stream,
}

impl Levels {
    /// Returns the levels of a queue with these arguments. An unknown release counts as a current one.
    pub(crate) fn of(arguments: &Headers, release: Option<[u32; 3]>) -> Self {
        match arguments.get("x-queue-type").and_then(HeaderValue::as_str) {
            Some("quorum") => Self::of_quorum_queue(release),
            Some("stream") => Self::Stream,
            _ => Self::of_classic_queue(arguments),
        }
    }

    pub(crate) fn of_classic_queue(arguments: &Headers) -> Self {
        let max = arguments.get("x-max-priority").and_then(HeaderValue::as_i64);
        Self::Classic(max.and_then(|max| max.try_into().ok()).unwrap_or(0))
    }

    pub(crate) fn of_quorum_queue(release: Option<[u32; 3]>) -> Self {
        match release {
            Some([..4, _, _]) => Self::UnsortedQuorum,
            Some([4, ..3, _]) => Self::TwoLevelQuorum,
            _ => Self::Quorum,
        }
    }

    /// Returns the level on which the queue puts a message with this priority. A higher level is delivered first.
    pub(crate) fn level_of(self, priority: Option<u8>) -> u8 {
        self.scale().map_or(0, |scale| scale.level_of(priority))
    }

    /// Returns `None` if the queue does not sort.
    pub(crate) fn scale(self) -> Option<PriorityScale> {
        let (lowest, default, highest) = match self {
            Self::Classic(0) | Self::UnsortedQuorum | Self::Stream => return None,
            Self::Classic(max) => (0, 0, max),
            Self::Quorum => (0, QUORUM_DEFAULT, QUORUM_MAX),
            // The two levels: up to 4 is normal, and from 5 on is high.
            Self::TwoLevelQuorum => (QUORUM_DEFAULT, QUORUM_DEFAULT, QUORUM_DEFAULT + 1),
        };
        Some(PriorityScale { lowest, default, highest })
    }

    /// Refuses a message whose [demanded priority](demanded_priority) the queue would ignore or lower.
    pub(crate) fn check(self, queue: &str, message: &Message) -> Result<()> {
        let obstacle = |priority| self.obstacle(priority, message.has_own_priority());
        let Some(obstacle) = demanded_priority(message).and_then(obstacle) else { return Ok(()) };
        Err(Error::new(ErrorKind::Unsupported, "publish").with_message(format!("queue {queue:?} {obstacle}")))
    }

    /// Returns the reason why the queue cannot honour a priority above 0, with the fix.
    ///
    /// `is_own` is true if the program has called `Message::with_priority`, which asks to go before the messages
    /// without a priority. It is false for a raw number from `Properties`, or from a received message.
    fn obstacle(self, priority: u8, is_own: bool) -> Option<String> {
        Some(match self {
            Self::Classic(0) => format!(
                "is a classic queue without `x-max-priority`, so it would ignore priority {priority}; remove the \
                 priority, or declare a new queue with `max_priority`"
            ),
            Self::Classic(max) if priority > max => format!(
                "has an `x-max-priority` of {max}, so it would treat priority {priority} as {max}; use at most \
                 {max}, or declare a new queue with a higher `max_priority`"
            ),
            // This limit also applies before 4.3, so that an upgrade of the broker makes no publish fail.
            Self::Quorum | Self::TwoLevelQuorum if priority > QUORUM_MAX => format!(
                "is a quorum queue, which has no level for priority {priority}; use at most {QUORUM_MAX}, or \
                 declare a classic queue with `max_priority`"
            ),
            // The queue has the levels 1 to 4, so a raw number may use them. But none of them is above the default.
            Self::Quorum if is_own && priority <= QUORUM_DEFAULT => format!(
                "is a quorum queue, in which a message without a priority counts as {QUORUM_DEFAULT}, so priority \
                 {priority} would not go first; give urgent messages 5 or more, or set a low priority on purpose with \
                 `Properties`"
            ),
            Self::TwoLevelQuorum if priority <= QUORUM_DEFAULT => format!(
                "is a quorum queue, which ignores priority {priority} before RabbitMQ 4.3; give urgent messages 5 \
                 or more and the others no priority, or declare a classic queue with `max_priority`"
            ),
            Self::UnsortedQuorum => format!(
                "is a quorum queue, which ignores priority {priority} before RabbitMQ 4.0; upgrade the broker, or \
                 declare a classic queue with `max_priority`"
            ),
            Self::Stream => format!(
                "is a stream, so it would ignore priority {priority}; remove the priority, or use a quorum queue"
            ),
            Self::Classic(_) | Self::Quorum | Self::TwoLevelQuorum => return None,
        })
    }
}

/// Returns the priority that a queue must honour to accept this message. `None` if the message must never be refused
/// for it:
///
/// - The priority is 0, which clients such as Spring set on every message.
/// - The message is stored in an outbox, so its priority is meant for a later queue. `priority_in_queue` is then 0.
/// - It is a dead letter, or a *copy*: a stored message that a redrive, a move or an import publishes again. No program
///   could remove the priority of these, so a refusal would strand them.
pub(crate) fn demanded_priority(message: &Message) -> Option<u8> {
    Some(message.priority_in_queue())
        .filter(|priority| *priority > 0 && !message.is_copy() && DeadLetter::of(message).is_none())
}

#[cfg(test)]
mod tests {
    use super::Levels;
    use crate::broker::topology::QueueSpec;
    use crate::message::Message;

    #[test]
    fn a_queue_accepts_only_the_priorities_for_which_it_has_a_level() {
        let quorum = QueueSpec::quorum("jobs");
        for (queue, release, accepted) in [
            (QueueSpec::new("jobs"), None, None),
            (QueueSpec::classic("jobs").max_priority(5), None, Some(1..=5)),
            (QueueSpec::new("jobs").argument("x-queue-type", "stream"), None, None),
            (quorum.clone(), Some([3, 13, 7]), None),
            (quorum.clone(), Some([4, 0, 0]), Some(5..=31)),
            (quorum.clone(), Some([4, 2, 9]), Some(5..=31)),
            (quorum.clone(), Some([4, 3, 0]), Some(5..=31)),
            (quorum, None, Some(5..=31)),
        ] {
            let levels = Levels::of(&queue.arguments, release);
            for priority in 0..=u8::MAX {
                let message = Message::new("").with_priority(priority);
                let expected =
                    priority == 0 || accepted.as_ref().is_some_and(|range| range.contains(&priority));
                assert_eq!(levels.check("jobs", &message).is_ok(), expected, "{priority} in {levels:?}");
                assert!(levels.check("jobs", &message.into_copy()).is_ok());
            }
        }
    }
}
