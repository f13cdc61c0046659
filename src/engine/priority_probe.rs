//! Lets urgent messages overtake the prefetched ones, on a broker that cannot take those back in order. Does no I/O.
//!
//! If quick messages are followed by slow ones, a source has prefetched far too many: it has an *excess*. A RabbitMQ
//! quorum queue delivers requeued messages before any priority, so requeuing them helps no urgent message. Every quorum
//! queue sorts by priority, without a setting, so the source must expect an urgent message on any of them.
//!
//! So the source keeps the excess in its buffer, until that is used up or the [sweep](super::sweep) requeues it.
//! Meanwhile, it *probes* the queue: it takes one further message, which is the most urgent one, and sorts the buffer.
//! `State::plan` decides when this begins and ends.
//!
//! After the sweep's requeue, an urgent message waits for all that was requeued. So a source that has seen different
//! priorities keeps its prefetch small.

use std::time::Duration;

use crate::message::{Message, PriorityScale};

/// Up to this number, waiting messages are never an excess.
pub(super) const MIN_EXCESS: usize = 32;

/// The number of messages that start between two probes. It bounds the wait of an urgent message, and the excess still shrinks.
const PROBE_INTERVAL: usize = 8;

/// The time without a fetch after which a source checks whether it has an excess. While messages start, it also checks
/// after each [`PROBE_INTERVAL`] of them.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(150);

/// The largest number of messages to buffer from a queue whose publishers use priorities.
const MAX_AHEAD_OF_PRIORITIES: usize = 64;

/// The facts about a queue that sorts by priority, for [`SourceFacts::sorted`](super::SourceFacts::sorted).
///
/// If the handlers become slow, the engine keeps the messages that it has prefetched, and sorts them by priority. It then
/// asks for only a few more at a time, through [`Credit::further`](super::Credit::further), so that urgent ones overtake
/// them.
#[derive(Debug, Clone, Copy)]
pub struct SortedQueue {
    /// The priorities that the queue tells apart.
    pub scale: PriorityScale,
    /// The number of messages that the broker has pushed to the driver, and that no fetch has taken yet. 0 if it does not
    /// push.
    pub pushed: usize,
}

/// The state of the prefetched messages that a source cannot start soon.
///
/// Each `State::plan` sets `Held` or `None`. Only the sweep sets `Overdue`, and only from `None`.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Excess {
    /// There are none.
    #[default]
    None,
    /// They wait in the buffer, and the source only probes.
    Held,
    /// They were never fetched into the buffer, and have waited in the driver for so long that the next plan lets it
    /// requeue them.
    Overdue,
}

/// The priorities that a source has seen, and the schedule of its probes.
///
/// Each fetch calls `begin_fetch`, which uses and clears what the last one has found. `note_fetched` follows for each of its
/// messages, and `note_urgent_message` if sorting the buffer has moved one forward.
#[derive(Default)]
pub(super) struct PriorityProbe {
    /// `None` while no message may overtake another.
    pub(super) scale: Option<PriorityScale>,
    pub(super) excess: Excess,
    /// The number of messages that have started since the last fetch.
    started: usize,
    /// The value of `started` at the last check.
    checked: usize,
    /// True if the last probe suggests that the queue has further messages for the front.
    has_found_urgent: bool,
    /// The priority level of the first message, and whether any later one has had another.
    first_level: Option<u8>,
    has_priorities: bool,
}

impl PriorityProbe {
    #[inline]
    pub(super) fn count_start(&mut self) {
        self.started += 1;
    }

    /// Returns true once for each [`PROBE_INTERVAL`] of started messages. The caller then checks for an excess.
    #[inline]
    pub(super) fn take_check(&mut self) -> bool {
        let is_due = self.scale.is_some() && self.started >= self.checked + PROBE_INTERVAL;
        if is_due {
            self.checked = self.started;
        }
        is_due
    }

    /// Returns true if enough messages have started since the last fetch. Unlike `take_check`, it stays true until the next one.
    pub(super) fn is_probe_due(&self) -> bool {
        self.started >= PROBE_INTERVAL
    }

    /// Begins a fetch. Returns the number of further messages for a probe: while it finds urgent ones, they get all workers.
    pub(super) fn begin_fetch(&mut self) -> usize {
        let further = if self.has_found_urgent { self.started.max(1) } else { 1 };
        (self.started, self.checked, self.has_found_urgent) = (0, 0, false);
        further
    }

    #[inline]
    pub(super) fn note_fetched(&mut self, message: &Message) {
        let Some(scale) = self.scale else { return };
        if !self.has_priorities {
            // Some clients set 0 on every message.
            let level = scale.level_of(Some(message.priority_in_queue()).filter(|priority| *priority > 0));
            self.has_priorities = *self.first_level.get_or_insert(level) != level;
        }
        // The queue delivers requeued messages first, so urgent ones may wait behind this one, and the next probe must take
        // more. A retry also counts as redelivered, but the queue has sorted it like a new message.
        self.has_found_urgent |=
            self.excess == Excess::Held && message.attempt() == 1 && message.redelivered();
    }

    pub(super) fn note_urgent_message(&mut self) {
        self.has_found_urgent = true;
    }

    /// Returns the largest number of messages to buffer.
    pub(super) fn max_ahead(&self) -> usize {
        if self.has_priorities && self.scale.is_some() { MAX_AHEAD_OF_PRIORITIES } else { usize::MAX }
    }
}
