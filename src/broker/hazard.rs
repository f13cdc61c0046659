//! The settings of RabbitMQ policies that delete dead letters or retries, and the warning about them.

use std::fmt;

/// The settings that threaten the messages of one queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Hazards {
    /// Those of the queue itself, which matter if it has the dead letters of another one.
    pub(crate) as_dead_letter_queue: Vec<Hazard>,
    /// Those that `<queue>.dlq` will get, if it is missing.
    pub(crate) of_missing_dead_letter_queue: Vec<Hazard>,
    /// Those of its wait queues, including the ones that retries will create.
    pub(crate) of_wait_queues: Vec<Hazard>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Hazard {
    pub(crate) policy: String,
    /// True for an operator policy, which only an administrator can change.
    pub(crate) is_operator: bool,
    pub(crate) limit: Limit,
    pub(crate) value: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) enum Limit {
    Expires,
    MessageTtl,
    MaxLength,
    MaxLengthBytes,
}

impl Limit {
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Expires => "expires",
            Self::MessageTtl => "message-ttl",
            Self::MaxLength => "max-length",
            Self::MaxLengthBytes => "max-length-bytes",
        }
    }
}

/// The hazards of a queue's dead-letter queue and of its wait queues. The text does not name the queue, so that a tool can
/// print it once for all queues that a policy matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Threatened {
    dead_letters: Vec<Hazard>,
    waits: Vec<Hazard>,
}

impl Threatened {
    /// Returns `None` without any hazard.
    pub(crate) fn of(dead_letters: &[Hazard], waits: &[Hazard]) -> Option<Self> {
        let is_safe = dead_letters.is_empty() && waits.is_empty();
        (!is_safe).then(|| Self { dead_letters: dead_letters.to_vec(), waits: waits.to_vec() })
    }

    fn consequence(&self, hazard: &Hazard) -> &'static str {
        match (hazard.limit, self.dead_letters.contains(hazard), self.waits.contains(hazard)) {
            (Limit::Expires, true, true) => {
                "delete the dead-letter queue and the wait queues with their messages"
            }
            (Limit::Expires, true, false) => "delete the dead-letter queue with its messages",
            (Limit::Expires, false, _) => "delete the wait queues with their retries and delayed messages",
            (Limit::MessageTtl, true, false) => "delete dead letters after that time",
            (_, true, false) => "delete the oldest dead letters beyond that limit",
            (_, true, true) => "delete dead letters beyond that limit and deliver delayed messages too early",
            (_, false, _) => "deliver retries and delayed messages too early",
        }
    }
}

impl fmt::Display for Threatened {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let only_waits = self.waits.iter().filter(|hazard| !self.dead_letters.contains(hazard));
        for hazard in self.dead_letters.iter().chain(only_waits) {
            write!(f, "{hazard}, so RabbitMQ will {}; ", self.consequence(hazard))?;
        }
        let queues = match (self.dead_letters.is_empty(), self.waits.is_empty()) {
            (true, _) => "`*.wait.*`",
            (_, true) => "the dead-letter queue",
            _ => "the dead-letter queue and `*.wait.*`",
        };
        let is_operator = self.dead_letters.iter().chain(&self.waits).any(|hazard| hazard.is_operator);
        let who = if is_operator { "ask the broker's administrator to " } else { "" };
        write!(f, "{who}exclude {queues} from the policy's pattern")
    }
}

impl fmt::Display for Hazard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { policy, is_operator, limit, value } = self;
        let kind = if *is_operator { "operator policy" } else { "policy" };
        write!(f, "{kind} {policy:?} sets `{}` to ", limit.key())?;
        match (limit, value) {
            (Limit::MaxLength | Limit::MaxLengthBytes, _) => write!(f, "{value}"),
            (_, ..2_000) => write!(f, "{value} ms"),
            (_, ..120_000) => write!(f, "{} s", value / 1_000),
            (_, ..7_200_000) => write!(f, "{} min", value / 60_000),
            (_, ..172_800_000) => write!(f, "{} h", value / 3_600_000),
            _ => write!(f, "{} days", value / 86_400_000),
        }
    }
}
