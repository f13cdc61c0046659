//! Inspects and changes the messages of a queue in their place, without a delivery.

use std::fmt;
use std::time::Duration;

use super::{Broker, KeyCounts, PrivateMethods, QueueStats};
use crate::error::{Error, ErrorKind, Result};
use crate::source::SourceOptions;

/// The messages that a scan visits.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Part {
    /// The messages of [`Broker::browse`]: the ready ones, and on NATS also those that were delivered and not acked.
    Browsed,
    Ready,
    /// The ready ones, in a search for ids. NATS adds those that were delivered and not acked, and can delete them: a poison
    /// message is never ready again.
    Named,
    Delayed,
}

/// The place of a message that a scan has found.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Key {
    Number(i64),
    Text(Box<[u8]>),
    /// The message cannot be changed, for this reason.
    Fixed(&'static str),
}

impl Key {
    pub(crate) fn number(&self) -> Option<i64> {
        if let Self::Number(number) = self { Some(*number) } else { None }
    }

    #[cfg(any(feature = "bullmq", feature = "redis"))]
    pub(crate) fn text(&self) -> Option<&[u8]> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }
}

impl From<String> for Key {
    fn from(text: String) -> Self {
        Self::Text(text.into_bytes().into())
    }
}

/// A change of a waiting message. A message that is in flight or gone is skipped.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Change {
    Delete,
    /// Ends the delay.
    RunNow,
}

/// A step of the lease on a dead letter that is redriven in its place.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Hold {
    /// Takes it for [`Hold::MILLIS`], unless it is gone or taken.
    Take,
    Release,
    Delete,
}

impl Hold {
    #[cfg(any(feature = "postgres", feature = "redis", feature = "sqlite"))]
    pub(crate) const MILLIS: i64 = 60_000;
}

/// A fact without which the counts of a queue would mislead.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Remark {
    #[cfg_attr(not(feature = "bullmq"), allow(dead_code))]
    Paused,
    /// The group has never read the queue, so its name may be wrong. Has the names of some other groups.
    #[cfg_attr(not(feature = "redis"), allow(dead_code))]
    NewGroup(Vec<String>),
    /// The group has no position, and begins at the end. So its backlog stays 0 until a consumer has run.
    NoStart,
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Paused => f.write_str("the queue is paused, so its workers take no jobs"),
            Self::NewGroup(others) if others.is_empty() => {
                f.write_str("this group has not read the queue yet; if the queue has consumers, choose their group")
            }
            Self::NewGroup(others) => write!(
                f,
                "this group has not read the queue yet; choose the group of its consumers: {}",
                others.join(", ")
            ),
            Self::NoStart => f.write_str(
                "this group has no commit, so with `auto.offset.reset=latest` it skips all records until its first \
                 consumer starts",
            ),
        }
    }
}

/// The counts of a queue, with the signs of its consumers.
pub(crate) struct Survey {
    pub(crate) stats: QueueStats,
    pub(crate) presence: Presence,
    /// The age of the oldest unfinished message that [`age_of_oldest`](super::Backend::age_of_oldest) leaves out.
    pub(crate) oldest_other: Option<Duration>,
    pub(crate) remark: Option<Remark>,
    /// `None` for a plain queue.
    pub(crate) keys: Option<KeyCounts>,
}

impl From<QueueStats> for Survey {
    fn from(stats: QueueStats) -> Self {
        Self { stats, presence: Presence::Unknown, oldest_other: None, remark: None, keys: None }
    }
}

/// The broker's knowledge about the consumers of a queue.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Presence {
    Present,
    Absent,
    /// No consumer is at work. An idle one leaves no trace, so only a message that keeps waiting shows that there is none.
    Silent,
    Unknown,
}

impl Presence {
    pub(crate) fn known(has_consumers: bool) -> Self {
        if has_consumers { Self::Present } else { Self::Absent }
    }

    /// For a broker whose only trace of a consumer is a lease that has not ended.
    #[cfg_attr(not(any(feature = "postgres", feature = "sqlite")), allow(dead_code))]
    pub(crate) fn by_leases(stats: &QueueStats) -> Self {
        if stats.in_flight > Some(0) { Self::Present } else { Self::Silent }
    }
}

/// The things that a kind of broker lets an operator do with the messages of a queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LiveFacts {
    /// The reason why waiting messages cannot be listed.
    pub(crate) no_listing: Option<&'static str>,
    /// The reason why no single message can be changed.
    pub(crate) no_changes: Option<&'static str>,
    pub(crate) emptying: Emptying,
    /// The surprise of deleting a message.
    pub(crate) removal_caveat: Option<&'static str>,
    /// The surprise of deleting a queue.
    pub(crate) deletion_caveat: Option<&'static str>,
    /// True if single dead letters are [held](Hold) and deleted by their keys. Otherwise, a source takes them.
    pub(crate) has_dead_letters_in_place: bool,
}

/// The way to delete all waiting messages.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Emptying {
    ByKeys,
    /// The broker has a command, which takes the ready messages, or all.
    AtOnce {
        takes_all: bool,
        caveat: &'static str,
    },
    /// There is none, for this reason.
    Never(&'static str),
}

impl LiveFacts {
    pub(crate) const ALL: Self = Self {
        no_listing: None,
        no_changes: None,
        emptying: Emptying::ByKeys,
        removal_caveat: None,
        deletion_caveat: None,
        has_dead_letters_in_place: false,
    };

    pub(crate) const NONE: Self = {
        const REASON: &str = "the driver of this broker cannot do that; use the tools of the broker";
        Self {
            no_listing: Some(REASON),
            no_changes: Some(REASON),
            emptying: Emptying::Never(REASON),
            ..Self::ALL
        }
    };
}

impl Broker {
    /// Returns the private methods of the backend. Returns `None` for that of another crate.
    pub(crate) fn builtin(&self, operation: &'static str) -> Result<Option<&dyn PrivateMethods>> {
        Ok(self.backend(operation)?.builtin().map(|builtin| builtin.0))
    }

    /// Like [`builtin`](Self::builtin), for an operation that the backend of another crate cannot have.
    pub(crate) fn only_builtin(&self, operation: &'static str) -> Result<&dyn PrivateMethods> {
        self.builtin(operation)?.ok_or_else(|| Error::new(ErrorKind::Unsupported, operation))
    }

    pub(crate) fn live_facts(&self) -> LiveFacts {
        self.0.backend.builtin().map_or(LiveFacts::NONE, |builtin| builtin.0.live_facts())
    }

    pub(crate) async fn survey(&self, queue: &str, options: &SourceOptions) -> Result<Survey> {
        match self.builtin("stats")? {
            Some(backend) => backend.survey(queue, options).await,
            None => self.stats_with(queue, options).await.map(Survey::from),
        }
    }
}
