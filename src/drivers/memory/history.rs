//! The bounded record of the settlements of a queue.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::time::Instant;

use crate::engine::Action;
use crate::error::ErrorKind;
use crate::error::text::cut;
use crate::message::Message;
use crate::source::{DeadLetter, Nack, Settlement};

const MAX_ENTRIES: usize = 10_000;

/// With the limits of a [`Cause`](crate::source::Cause), this bounds the size of an entry.
const MAX_ID_BYTES: usize = 256;

/// The acks and nacks of a queue, as [`MemoryQueue::history`](super::MemoryQueue::history) returns them.
///
/// `Display` prints one line per entry, without times, so that a test can compare a whole run with a string.
///
/// A queue keeps its last 10,000 entries. They contain neither bodies nor headers, and need at most 16 MB.
///
/// These events have no entry:
///
/// - The renewal of a lease.
/// - The removal of a message that a [newer one](crate::Message::latest_only) has replaced before its first delivery.
/// - The return of a prefetched message that was never received, because prefetching depends on timing.
/// - An ack or a nack that returns `Stale` because its delivery has ended. That end has an entry, such as
///   [`Ending::LeaseExpired`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct History {
    /// The entries, oldest first.
    pub entries: Vec<HistoryEntry>,
    /// The number of older entries that the queue has dropped. `Display` prints it first, unless it is 0.
    pub dropped: u64,
}

/// The settlement of one delivery, or its end without one.
///
/// `Display` prints one line, such as `m-1 attempt 2: retry in 4s (timeout)`, and escapes control characters.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryEntry {
    /// The id of the message, cut after 256 bytes.
    pub id: String,
    /// The number of the attempt, counted from 1.
    pub attempt: u32,
    /// The settlement with its cause, or the reason for which there is none.
    pub ending: Ending,
    /// The time on the clock of the broker.
    pub at: Instant,
}

/// How the work on a delivery has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ending {
    /// The queue carried out this ack or nack.
    Settled(Settlement),
    /// The queue did not carry out this ack or nack. A later entry shows what the source did with the message.
    #[non_exhaustive]
    Failed {
        /// The ack or nack.
        settlement: Settlement,
        /// The kind of the error.
        kind: ErrorKind,
    },
    /// The source requeued the message without a nack, for example when it closed, or after a failed settlement.
    Returned,
    /// The message returned to the queue at the end of its lease.
    LeaseExpired,
    /// The message returned to the queue, because the connection of its source ended.
    ConnectionLost,
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.dropped > 0 {
            writeln!(f, "older entries dropped: {}", self.dropped)?;
        }
        self.entries.iter().try_for_each(|entry| writeln!(f, "{entry}"))
    }
}

impl fmt::Display for HistoryEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_escaped(f, &self.id)?;
        write!(f, " attempt {}: {}", self.attempt, self.ending)
    }
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Settled(settlement) => write_escaped(f, &settlement.to_string()),
            Self::Failed { settlement, kind } => {
                write_escaped(f, &format!("{settlement}, not settled: {kind}"))
            }
            Self::Returned => f.write_str("returned by its source"),
            Self::LeaseExpired => f.write_str("lease expired"),
            Self::ConnectionLost => f.write_str("connection lost"),
        }
    }
}

/// Ids and causes could contain line breaks, or control a terminal.
fn write_escaped(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    text.chars().try_for_each(|character| match character.is_control() {
        true => write!(f, "{}", character.escape_default()),
        false => f.write_char(character),
    })
}

/// The last [`MAX_ENTRIES`] entries of a queue.
#[derive(Default)]
pub(super) struct HistoryLog {
    entries: VecDeque<HistoryEntry>,
    dropped: u64,
}

impl HistoryLog {
    pub(super) fn add(&mut self, id: &str, attempt: u32, ending: Ending, at: Instant) {
        let oldest = if self.entries.len() == MAX_ENTRIES { self.entries.pop_front() } else { None };
        self.dropped += u64::from(oldest.is_some());
        // A full log allocates nothing.
        let mut copy = oldest.map(|entry| entry.id).unwrap_or_default();
        let id = cut(id, MAX_ID_BYTES);
        copy.clear();
        copy.reserve_exact(id.len());
        copy.push_str(id);
        self.entries.push_back(HistoryEntry { id: copy, attempt, ending, at });
    }

    pub(super) fn read(&self) -> History {
        History { entries: self.entries.iter().cloned().collect(), dropped: self.dropped }
    }
}

/// An ack or a nack as the program has asked for it. Its [`Action`] lacks the cause.
#[derive(Clone)]
pub(super) struct SettlementNote {
    pub(super) attempt: u32,
    pub(super) settlement: Settlement,
}

impl SettlementNote {
    /// Returns false for an action with which the engine follows up a failed settlement.
    pub(super) fn explains(&self, action: &Action) -> bool {
        match &self.settlement {
            Settlement::Ack => matches!(action, Action::Remove),
            Settlement::Nack(Nack::Retry { .. } | Nack::RequeueAfter { .. }) => {
                matches!(action, Action::Retry { .. })
            }
            Settlement::Nack(Nack::DeadLetter { .. }) => {
                matches!(action, Action::DeadLetter(_) | Action::Remove)
            }
            Settlement::Nack(Nack::RequeueNow { .. }) => matches!(action, Action::Requeue),
        }
    }

    /// Describes an action on `message` that has no note. Returns `None` if the action is no settlement by itself.
    pub(super) fn infer(action: &Action, message: &Message) -> Option<Self> {
        let cause = |copy| DeadLetter::of(copy).map_or_else(|| "unknown".into(), |letter| letter.cause);
        let settlement = match action {
            Action::Remove => Settlement::Ack,
            Action::DeadLetter(letter) => Nack::dead_letter(cause(letter)).into(),
            // The engine delays a message that the dead-letter queue has refused.
            Action::Retry { message: copy, delay } if DeadLetter::pending(copy).is_some() => {
                Nack::requeue_after(*delay, cause(copy)).into()
            }
            Action::Retry { message: copy, delay } if copy.attempt() == message.attempt() => {
                Nack::requeue_after(*delay, "unknown").into()
            }
            Action::Retry { delay, .. } => Nack::retry_after(*delay, "unknown").into(),
            Action::Requeue | Action::Extend => return None,
        };
        Some(Self { attempt: message.attempt(), settlement })
    }
}
