//! Tracks the unsettled deliveries of a channel, and groups their acks into few frames. Does no I/O.
//!
//! The subscription owns this state, and sends the frames that it returns.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::drivers::rabbitmq::connect::count::SETTLING_TIME;

/// The number of unanswered commands that the broker's side of a channel sends to a quorum queue. It holds back further
/// settlements, and forgets them if it closes, so that acked messages are delivered again. `SMALL_ROUND` in
/// `requeues.rs` must stay below this.
const PIPELINED: usize = 32;

/// The settlements that were sent since the last pause of [`SETTLING_TIME`]. They have no reply, so this is how a
/// source knows whether to wait before it closes its channel.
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

/// The length of the periods in which [`AckRate`] counts.
const PERIOD: Duration = Duration::from_millis(100);

/// The number of acks in the current period and in the one before it.
#[derive(Debug, Default)]
pub(super) struct AckRate {
    current: usize,
    previous: usize,
    started_at: Option<Instant>,
}

impl AckRate {
    pub(super) fn add(&mut self, acks: usize, now: Instant) {
        let age = self.started_at.map_or(Duration::MAX, |start| now.saturating_duration_since(start));
        if age >= PERIOD {
            let previous = if age < PERIOD * 2 { self.current } else { 0 };
            *self = Self { current: 0, previous, started_at: Some(now) };
        }
        self.current += acks;
    }

    /// Returns true if the source settles this many messages within a moment: twice the time of the two periods.
    pub(super) fn soon_settles(&mut self, messages: usize, now: Instant) -> bool {
        self.add(0, now);
        (self.current + self.previous) * 2 >= messages
    }
}

/// Groups acks, so that one frame settles many deliveries of a channel.
///
/// A frame with AMQP's `multiple` acks all tags up to its own, so it cannot pass an unsettled tag. Each ack behind such a
/// gap needs its own frame, unless it waits until the gap has closed.
#[derive(Debug, Default)]
pub(super) struct Acks {
    /// The tags of the deliveries that are not settled, each with the value of `acked` at its arrival. The broker closes the
    /// channel if one is settled twice.
    pub(super) unsettled: BTreeMap<u64, usize>,
    /// The number of acks so far.
    acked: usize,
    /// The unsettled tags whose retry or dead letter waits in this process.
    held: BTreeSet<u64>,
    /// The unsettled tags on which the program works.
    in_use: BTreeSet<u64>,
    /// Acked tags whose frame is not sent, with the time of the ack. Oldest first.
    unsent: Vec<(u64, Instant)>,
    /// True while no acks may be sent, because each would let the broker push a further message. The driver sets it to
    /// stop the deliveries before it cancels a consumer.
    pub(super) are_withheld: bool,
}

impl Acks {
    /// Records a delivery. Tags must arrive in order, or a frame with `multiple` could ack one that is not recorded
    /// yet.
    pub(super) fn deliver(&mut self, tag: u64) {
        self.unsettled.insert(tag, self.acked);
    }

    pub(super) fn ack(&mut self, tag: u64, now: Instant) {
        self.forget(tag);
        self.acked = self.acked.wrapping_add(1);
        self.unsent.push((tag, now));
    }

    /// Removes a tag without an ack, as after a nack.
    pub(super) fn forget(&mut self, tag: u64) {
        self.unsettled.remove(&tag);
        self.held.remove(&tag);
        self.in_use.remove(&tag);
    }

    pub(super) fn set_in_use(&mut self, tag: u64, in_use: bool) {
        if in_use {
            self.in_use.insert(tag);
        } else {
            self.in_use.remove(&tag);
        }
    }

    pub(super) fn in_use(&self) -> usize {
        self.in_use.len()
    }

    /// Returns the number of unsettled deliveries up to `tag` that are not in use.
    pub(super) fn waiting_up_to(&self, tag: u64) -> usize {
        self.unsettled.range(..=tag).filter(|(tag, _)| !self.in_use.contains(tag)).count()
    }

    /// Notes that the retry of a delivery waits in this process.
    pub(super) fn hold(&mut self, tag: u64) {
        self.held.insert(tag);
    }

    pub(super) fn held(&self) -> usize {
        self.held.len()
    }

    /// Returns the number of acks for which the oldest unsettled delivery has waited.
    pub(super) fn acks_since_oldest(&self) -> Option<usize> {
        self.unsettled.first_key_value().map(|(_, before)| self.acked.wrapping_sub(*before))
    }

    pub(super) fn unsent(&self) -> usize {
        self.unsent.len()
    }

    /// Returns the time of the oldest ack that may be sent.
    pub(super) fn waiting_since(&self) -> Option<Instant> {
        self.unsent.first().filter(|_| !self.are_withheld).map(|(_, at)| *at)
    }

    /// Returns the number of deliveries after `tag` that are unsettled for the broker, which includes the unsent acks.
    pub(super) fn open_after(&self, tag: u64) -> usize {
        let unsent = self.unsent.iter().map(|(tag, _)| tag);
        self.unsettled.keys().chain(unsent).filter(|other| **other > tag).count()
    }

    /// Takes the acks before the first gap. Returns their frame, as a tag and AMQP's `multiple`.
    pub(super) fn frame_before_gap(&mut self) -> Option<(u64, bool)> {
        let gap = self.unsettled.keys().next().copied().unwrap_or(u64::MAX);
        if self.are_withheld {
            return None;
        }
        let (last, _) = self.unsent.extract_if(.., |(tag, _)| *tag < gap).max_by_key(|(tag, _)| *tag)?;
        Some((last, true))
    }

    /// Takes all acks, and returns their frames.
    pub(super) fn frames(&mut self) -> impl Iterator<Item = (u64, bool)> + use<> {
        let first = self.frame_before_gap();
        let mut singles = if self.are_withheld { Vec::new() } else { std::mem::take(&mut self.unsent) };
        singles.sort_unstable_by_key(|(tag, _)| *tag);
        first.into_iter().chain(singles.into_iter().map(|(tag, _)| (tag, false)))
    }
}

#[cfg(test)]
mod tests {
    use super::{AckRate, Acks, PERIOD};
    use crate::clock::{Clock, SystemClock};

    #[test]
    fn one_frame_acks_all_tags_below_the_first_gap() {
        let mut acks = Acks { unsettled: (1..=8).map(|tag| (tag, 0)).collect(), ..Acks::default() };
        let mut ack = |tags: &[u64]| {
            tags.iter().for_each(|tag| acks.ack(*tag, SystemClock.now()));
            acks.frames().collect::<Vec<_>>()
        };
        assert_eq!(ack(&[2, 1, 4]), [(2, true), (4, false)]);
        assert_eq!(ack(&[3]), [(3, true)]);
        assert_eq!(ack(&[6, 7]), [(6, false), (7, false)]);
        assert_eq!(ack(&[5, 8]), [(8, true)]);
    }

    #[test]
    fn acks_that_wait_behind_a_gap_share_the_frame_that_closes_it() {
        let (mut acks, start) =
            (Acks { unsettled: (1..=5).map(|tag| (tag, 0)).collect(), ..Acks::default() }, SystemClock.now());
        acks.ack(1, start);
        [4, 3].into_iter().for_each(|tag| acks.ack(tag, start + PERIOD));
        assert_eq!((acks.frame_before_gap(), acks.waiting_since()), (Some((1, true)), Some(start + PERIOD)));
        acks.ack(2, start + PERIOD);
        acks.are_withheld = true;
        assert_eq!((acks.frame_before_gap(), acks.waiting_since()), (None, None));
        acks.are_withheld = false;
        assert_eq!((acks.frame_before_gap(), acks.unsent()), (Some((4, true)), 0));
    }

    #[test]
    fn only_recent_acks_count_towards_the_rate() {
        let (mut ack_rate, start) = (AckRate::default(), SystemClock.now());
        ack_rate.add(50, start);
        assert!(ack_rate.soon_settles(100, start + PERIOD) && !ack_rate.soon_settles(101, start + PERIOD));
        assert!(!ack_rate.soon_settles(1, start + PERIOD * 2));
        ack_rate.add(50, start + PERIOD * 2);
        assert!(!ack_rate.soon_settles(1, start + PERIOD * 4));
    }
}
