//! The settings of RabbitMQ policies that delete messages, dead letters or retries, and the warning about them.
//!
//! The RabbitMQ driver finds them through the management API, and the overview shows the warning.
//! A wait queue is a queue in which windlass keeps the retries and the delayed messages of another one.

use std::fmt;
use std::time::Duration;

use crate::error::text;

/// The settings that threaten the messages of one queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Hazards {
    /// Those that delete its own messages.
    pub(crate) of_queue: Vec<Hazard>,
    /// Those of the queue itself, which matter if it has the dead letters of another one.
    pub(crate) as_dead_letter_queue: Vec<Hazard>,
    /// Those that `<queue>.dlq` will get, if it is missing.
    pub(crate) of_missing_dead_letter_queue: Vec<Hazard>,
    /// Those of its wait queues, including the ones that retries will create.
    pub(crate) of_wait_queues: Vec<Hazard>,
}

/// One limit that a policy sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Hazard {
    pub(crate) policy: String,
    /// True for an operator policy, which only an administrator can change.
    pub(crate) is_operator: bool,
    /// True for a limit that a `Deployment` of windlass 0.1 has set by default.
    pub(crate) is_old_default: bool,
    /// True for a delivery limit on a keyed queue with a dead-letter exchange, which keeps the messages but not their order.
    pub(crate) only_reorders: bool,
    pub(crate) limit: Limit,
    /// In milliseconds for `Expires` and `MessageTtl`, and otherwise a count of messages, bytes or deliveries.
    pub(crate) value: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) enum Limit {
    Expires,
    MessageTtl,
    MaxLength,
    MaxLengthBytes,
    Deliveries,
}

impl Limit {
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Expires => "expires",
            Self::MessageTtl => "message-ttl",
            Self::MaxLength => "max-length",
            Self::MaxLengthBytes => "max-length-bytes",
            Self::Deliveries => "delivery-limit",
        }
    }
}

/// The hazards of a queue, its dead-letter queue and its wait queues. The text does not name the queue, so that a tool can
/// print it once for all queues that a policy matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PolicyWarning {
    queue: Vec<Hazard>,
    dead_letters: Vec<Hazard>,
    waits: Vec<Hazard>,
}

impl PolicyWarning {
    /// Returns `None` without any hazard.
    pub(crate) fn of(queue: &[Hazard], dead_letters: &[Hazard], waits: &[Hazard]) -> Option<Self> {
        let is_safe = queue.is_empty() && dead_letters.is_empty() && waits.is_empty();
        (!is_safe).then(|| Self {
            queue: queue.to_vec(),
            dead_letters: dead_letters.to_vec(),
            waits: waits.to_vec(),
        })
    }

    /// Completes "so RabbitMQ will", by the limit and by whether it hits the dead-letter queue and the wait queues.
    fn consequence(&self, hazard: &Hazard) -> &'static str {
        match (hazard.limit, self.dead_letters.contains(hazard), self.waits.contains(hazard)) {
            (Limit::Deliveries, ..) if hazard.only_reorders => {
                "dead-letter healthy messages after that many deploys or restarts, which breaks the order of their keys"
            }
            (Limit::Deliveries, true, _) if !self.queue.contains(hazard) => {
                "drop dead letters that a client returns, even at once if they have exceeded that limit in their queue"
            }
            (Limit::Deliveries, ..) => {
                "drop messages after that many redeliveries, such as those from consumer \
                 crashes and restarts"
            }
            (Limit::Expires, false, false) => "delete the queue with its messages if it has no consumer",
            (Limit::Expires, true, true) => {
                "delete the dead-letter queue and the wait queues with their messages"
            }
            (Limit::Expires, true, false) => "delete the dead-letter queue with its messages",
            (Limit::Expires, false, true) => {
                "delete the queues that hold retries and delayed messages, together \
                 with those messages"
            }
            (Limit::MessageTtl, true, false) => "delete dead letters after that time",
            (_, true, false) => "delete the oldest dead letters beyond that limit",
            (_, true, true) => "delete dead letters beyond that limit and deliver delayed messages too early",
            (_, false, _) => "deliver retries and delayed messages too early",
        }
    }
}

impl fmt::Display for PolicyWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all = Vec::new();
        for hazard in self.queue.iter().chain(&self.dead_letters).chain(&self.waits) {
            if !all.contains(&hazard) {
                write!(f, "{hazard}, so RabbitMQ will {}; ", self.consequence(hazard))?;
                all.push(hazard);
            }
        }
        if all.iter().all(|hazard| hazard.is_old_default) {
            f.write_str(
                "windlass 0.1 set such limits by default; to remove them, run `windlass create` with \
                 `--admin-url` again, or apply your `Deployment`",
            )?;
            if all.iter().any(|hazard| hazard.limit == Limit::MessageTtl) {
                f.write_str(
                    "; dead letters that are already in the queue will still expire, so then redrive or \
                     export them, or move them to another queue and back",
                )?;
            }
            return Ok(());
        }
        let places = [
            (&self.queue, "the queue itself"),
            (&self.dead_letters, "the dead-letter queue"),
            (&self.waits, "`*.wait.*`"),
        ];
        let names = places.into_iter().filter(|(hazards, _)| !hazards.is_empty()).map(|(_, name)| name);
        let queues = Vec::from_iter(names).join(" and ");
        let is_operator = all.iter().any(|hazard| hazard.is_operator);
        let who = if is_operator { "ask the broker's administrator to " } else { "" };
        write!(f, "{who}exclude {queues} from the policy's pattern")
    }
}

impl fmt::Display for Hazard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { policy, is_operator, limit, value, .. } = self;
        let kind = if *is_operator { "operator policy" } else { "policy" };
        write!(f, "{kind} {policy:?} sets `{}` to ", limit.key())?;
        match limit {
            Limit::MaxLength | Limit::MaxLengthBytes | Limit::Deliveries => write!(f, "{value}"),
            _ => f.write_str(&text::duration(Duration::from_millis(*value))),
        }
    }
}

#[test]
fn the_warning_about_an_old_age_limit_says_that_existing_dead_letters_still_expire() {
    for (limit, expires) in [(Limit::MessageTtl, true), (Limit::MaxLength, false)] {
        let hazard = Hazard {
            policy: "old".into(),
            is_operator: false,
            is_old_default: true,
            only_reorders: false,
            limit,
            value: 1_000,
        };
        let text = PolicyWarning::of(&[], &[hazard], &[]).unwrap().to_string();
        assert_eq!(text.contains("still expire"), expires, "{text}");
    }
}
