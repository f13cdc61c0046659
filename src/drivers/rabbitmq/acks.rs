//! Keeps track of the settlements of a channel.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The number of unanswered commands that a channel sends to a quorum queue. It holds back further settlements, and
/// forgets them if it closes.
const PIPELINED: usize = 32;

/// The time that a quorum queue gets to process settlements, if their effect cannot be seen.
pub(super) const SETTLING_TIME: Duration = Duration::from_secs(1);

/// The settlements that were sent since the last gap of [`SETTLING_TIME`].
#[derive(Debug, Default)]
pub(super) struct Burst {
    frames: usize,
    ends_at: Option<Instant>,
}

impl Burst {
    pub(super) fn add(&mut self, frames: usize, now: Instant) {
        let earlier = if self.ends_at.is_some_and(|end| now < end) { self.frames } else { 0 };
        (self.frames, self.ends_at) = (earlier.saturating_add(frames), now.checked_add(SETTLING_TIME));
    }

    /// Returns the time for which the queue may still process the settlements.
    pub(super) fn time_left(&self, now: Instant) -> Option<Duration> {
        self.ends_at?.checked_duration_since(now)
    }

    /// Returns true if the channel may hold back some of the settlements.
    pub(super) fn is_long(&self) -> bool {
        // A frame becomes one command for each consumer whose messages it settles.
        self.frames >= PIPELINED / 2
    }
}

/// Groups acks, so that one frame settles many deliveries of a channel.
#[derive(Debug, Default)]
pub(super) struct Acks {
    /// The tags of the deliveries that are not settled. The broker closes the channel if one is settled twice.
    pub(super) unsettled: BTreeSet<u64>,
    /// Acked tags whose frame is not sent.
    pub(super) unsent: Vec<u64>,
    /// True while no frames may be sent, because the broker would push further messages.
    pub(super) are_withheld: bool,
}

impl Acks {
    pub(super) fn ack(&mut self, tag: u64) {
        self.unsettled.remove(&tag);
        self.unsent.push(tag);
    }

    /// Returns the number of deliveries after `tag` that are unsettled for the broker.
    pub(super) fn open_after(&self, tag: u64) -> usize {
        self.unsettled.iter().chain(&self.unsent).filter(|other| **other > tag).count()
    }

    /// Returns the frames to send, each as a tag and AMQP's `multiple`.
    pub(super) fn frames(&mut self) -> impl Iterator<Item = (u64, bool)> + use<> {
        let first = self.unsettled.first().copied().unwrap_or(u64::MAX);
        let mut tags = if self.are_withheld { Vec::new() } else { std::mem::take(&mut self.unsent) };
        tags.sort_unstable();
        let singles = tags.split_off(tags.partition_point(|tag| *tag < first));
        tags.pop().map(|last| (last, true)).into_iter().chain(singles.into_iter().map(|tag| (tag, false)))
    }
}

#[test]
fn one_frame_acks_all_tags_below_the_first_gap() {
    let mut acks = Acks { unsettled: (1..=8).collect(), ..Acks::default() };
    let mut ack = |tags: &[u64]| {
        tags.iter().for_each(|tag| acks.ack(*tag));
        acks.frames().collect::<Vec<_>>()
    };
    assert_eq!(ack(&[2, 1, 4]), [(2, true), (4, false)]);
    assert_eq!(ack(&[3]), [(3, true)]);
    assert_eq!(ack(&[6, 7]), [(6, false), (7, false)]);
    assert_eq!(ack(&[5, 8]), [(8, true)]);
}
