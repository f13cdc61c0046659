//! Groups settlements and renewals into batches for the driver, and limits the size of calls that take too long.
//!
//! Does no I/O. `settle.rs` adds the actions, and runs one task for each [`Lane`] that has some.

use std::mem::swap;
use std::time::Duration;

use super::driver::{Action, CALL_TIMEOUT};

/// The most retries and dead letters in one batch. They are called *copies*, because each stores a changed copy of its
/// message.
///
/// Each may need a publish, and a timeout fails the whole batch, including the copies that the broker has stored.
const MAX_COPIES: usize = 256;

/// The largest number of messages in one call of the driver.
#[derive(Clone, Copy)]
pub(super) enum BatchSize {
    Unlimited,
    /// A larger call took too long.
    AtMost(usize),
}

impl BatchSize {
    pub(super) fn limit(self, wanted: usize) -> usize {
        match self {
            Self::Unlimited => wanted,
            Self::AtMost(max) => wanted.min(max),
        }
    }

    pub(super) fn was_slow(&mut self, size: usize) {
        *self = Self::AtMost((size / 2).max(1));
    }

    /// Doubles the limit, if a call of its full size was quick.
    pub(super) fn was_fast(&mut self, size: usize) {
        if let Self::AtMost(max) = self
            && size >= *max
        {
            *max = max.saturating_mul(2);
        }
    }
}

/// The number of lanes for acks. With 8, about seven in eight acks leave at once.
const ACK_LANES: usize = 8;

/// The shortest call that shows a distant broker. A near one gains more from larger batches than from overlapping ones.
const DISTANT: Duration = Duration::from_millis(2);

/// A queue of actions that sends one batch at a time. Acks have their own lanes, so that they never wait for a slow retry.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Lane(usize);

impl Lane {
    /// The one lane for all actions but acks, so that a renewal never overtakes the retry of its message.
    pub(super) const OTHERS: Self = Self(ACK_LANES);
}

/// The times of the calls for acks.
#[derive(Default)]
struct RoundTrips {
    shortest: Option<Duration>,
    last: Duration,
}

impl RoundTrips {
    fn add(&mut self, took: Duration) {
        self.shortest = Some(self.shortest.map_or(took, |shortest| shortest.min(took)));
        self.last = took;
    }

    /// Returns true if the calls spend their time in the network. If the broker is busy instead, they slow each other
    /// down.
    fn are_distant(&self) -> bool {
        self.shortest.is_some_and(|shortest| shortest >= DISTANT && self.last < shortest * 3 / 2)
    }
}

/// Actions with their tokens `T`, as the driver takes them, and a value `P` of the caller for each.
pub(super) type Batch<T, P> = (Vec<(T, Action)>, Vec<P>);

/// The actions that have started and not ended.
///
/// A lane sends one batch at a time, in the order of its actions. It is `Idle` only while it has no actions.
///
/// An ack that just misses a batch takes two round trips. If the next message of its key waits for it, that halves the
/// throughput on a distant broker. So the lanes for acks then take turns, and their batches overlap.
pub(super) struct Batches<T, P> {
    lanes: [LaneState<T, P>; ACK_LANES + 1],
    /// The lane for the next ack. It changes only in [`next`](Self::next), so the acks of one call share a lane.
    acks: Lane,
    round_trips: RoundTrips,
    /// True if messages wait for the ack of the last one with their key, and further requests cost only time.
    pub(super) may_overlap: bool,
    settling: usize,
}

struct LaneState<T, P> {
    waiting: Batch<T, P>,
    progress: Progress,
    size: BatchSize,
}

#[derive(PartialEq)]
enum Progress {
    Idle,
    /// A task is about to take the next batch.
    Due,
    Sent {
        actions: usize,
        settlements: usize,
    },
}

fn is_settlement(action: &Action) -> bool {
    !matches!(action, Action::Extend)
}

/// Returns the number of leading actions that need at most [`MAX_COPIES`].
fn within_copy_limit<T>(actions: &[(T, Action)]) -> usize {
    let is_copy = |index: &usize| matches!(actions[*index].1, Action::Retry { .. } | Action::DeadLetter(_));
    (0..actions.len()).filter(is_copy).nth(MAX_COPIES).unwrap_or(actions.len())
}

impl<T, P> Batches<T, P> {
    pub(super) fn new() -> Self {
        let idle_lane =
            |_| LaneState { waiting: Batch::default(), progress: Progress::Idle, size: BatchSize::Unlimited };
        Self {
            lanes: std::array::from_fn(idle_lane),
            acks: Lane(0),
            round_trips: RoundTrips::default(),
            may_overlap: false,
            settling: 0,
        }
    }

    /// Returns the number of deliveries whose settlement has started but not ended.
    pub(super) fn settling(&self) -> usize {
        self.settling
    }

    pub(super) fn is_idle(&self) -> bool {
        self.lanes.iter().all(|state| state.progress == Progress::Idle)
    }

    /// Adds an action. Returns its lane if the lane was idle, and needs a task.
    #[inline]
    pub(super) fn push(&mut self, token: T, action: Action, value: P) -> Option<Lane> {
        let lane = if matches!(action, Action::Remove) { self.acks } else { Lane::OTHERS };
        self.settling += usize::from(is_settlement(&action));
        let state = &mut self.lanes[lane.0];
        state.waiting.0.push((token, action));
        state.waiting.1.push(value);
        (state.progress == Progress::Idle).then(|| {
            state.progress = Progress::Due;
            lane
        })
    }

    /// Ends the last batch of a lane, which `took` this long. Moves the next one into the empty `batch`, or returns false.
    pub(super) fn next(&mut self, lane: Lane, took: Duration, batch: &mut Batch<T, P>) -> bool {
        let state = &mut self.lanes[lane.0];
        if let Progress::Sent { actions, settlements } = state.progress {
            self.settling -= settlements;
            if self.may_overlap && lane != Lane::OTHERS {
                self.round_trips.add(took);
            }
            // Some drivers give up after half of the limit.
            if took >= CALL_TIMEOUT / 2 {
                state.size.was_slow(actions);
            } else if took < CALL_TIMEOUT / 4 {
                state.size.was_fast(actions);
            }
        }
        // The lane gets the memory of its last batch back, so a single ack allocates none.
        swap(&mut state.waiting, batch);
        let (actions, values) = batch;
        if actions.is_empty() {
            state.progress = Progress::Idle;
            return false;
        }
        let mut size = state.size.limit(actions.len());
        let mut settlements = size;
        if lane == Lane::OTHERS {
            size = within_copy_limit(&actions[..size]);
            settlements = actions[..size].iter().filter(|(_, action)| is_settlement(action)).count();
        }
        state.progress = Progress::Sent { actions: size, settlements };
        if size < actions.len() {
            state.waiting.0.extend(actions.drain(size..));
            state.waiting.1.extend(values.drain(size..));
        }
        if lane == self.acks && self.may_overlap && self.round_trips.are_distant() {
            self.acks = Lane((lane.0 + 1) % ACK_LANES);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Action, Batch, Batches, Lane};
    use crate::message::Message;

    fn next_size(batches: &mut Batches<(), ()>, lane: Lane, took: Duration) -> Option<usize> {
        let mut batch = Batch::default();
        batches.next(lane, took, &mut batch).then_some(batch.0.len())
    }

    #[test]
    fn a_burst_of_copies_is_split_and_a_burst_of_requeues_is_not() {
        let sizes = |action: Action| {
            let mut batches = Batches::new();
            for _ in 0..600 {
                batches.push((), action.clone(), ());
            }
            Vec::from_iter(std::iter::from_fn(|| next_size(&mut batches, Lane::OTHERS, Duration::ZERO)))
        };
        assert_eq!(sizes(Action::Retry { message: Message::new(""), delay: Duration::ZERO }), [256, 256, 88]);
        assert_eq!(sizes(Action::DeadLetter(Message::new(""))), [256, 256, 88]);
        assert_eq!(sizes(Action::Requeue), [600]);
    }

    #[test]
    fn each_lane_needs_one_task_and_renewals_are_no_settlements() {
        let mut batches = Batches::new();
        let actions = [Action::Remove, Action::Remove, Action::Extend, Action::Requeue];
        let tasks = actions.map(|action| batches.push((), action, ()));
        assert_eq!(tasks, [Some(Lane(0)), None, Some(Lane::OTHERS), None]);
        for (lane, settling) in [(Lane(0), 3), (Lane::OTHERS, 1)] {
            assert_eq!(next_size(&mut batches, lane, Duration::ZERO), Some(2));
            assert_eq!((batches.settling(), batches.is_idle()), (settling, false));
            assert_eq!(next_size(&mut batches, lane, Duration::ZERO), None);
        }
        assert_eq!((batches.settling(), batches.is_idle()), (0, true));
    }

    /// Returns the lanes that 10 single acks start, after calls that took this many milliseconds.
    fn started_lanes(may_overlap: bool, calls: &[u64]) -> usize {
        let mut batches = Batches { may_overlap, ..Batches::new() };
        for millis in calls {
            let lane = batches.push((), Action::Remove, ()).unwrap();
            next_size(&mut batches, lane, Duration::ZERO);
            next_size(&mut batches, lane, Duration::from_millis(*millis));
        }
        let start = |_: &u8| {
            let lane = batches.push((), Action::Remove, ());
            lane.is_some_and(|lane| next_size(&mut batches, lane, Duration::ZERO).is_some())
        };
        (0..10).filter(start).count()
    }

    #[test]
    fn batches_of_acks_overlap_only_if_keys_wait_for_a_distant_broker_that_keeps_up() {
        assert_eq!(started_lanes(true, &[20, 25]), 8);
        assert_eq!(started_lanes(false, &[20, 25]), 1);
        for calls in [&[][..], &[1, 1], &[20, 40]] {
            assert_eq!(started_lanes(true, calls), 1, "{calls:?}");
        }
    }

    #[test]
    fn batches_shrink_after_a_slow_call_and_grow_after_a_fast_one() {
        let mut batches = Batches::new();
        let sizes = [0, 5, 5, 3, 0, 0].map(|seconds| {
            for _ in 0..8 {
                batches.push((), Action::Remove, ());
            }
            next_size(&mut batches, Lane(0), Duration::from_secs(seconds)).unwrap()
        });
        assert_eq!(sizes, [8, 4, 2, 2, 4, 8]);
    }
}
