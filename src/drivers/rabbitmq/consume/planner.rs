//! Decides how many messages the broker may push to a channel. Does no I/O, and takes the time as an argument.
//!
//! The prefetch of an AMQP consumer cannot change, so each new one needs a new consumer. `driver/prefetch.rs` passes
//! the engine's demand to `Planner::next`, carries out the [`Step`], and reports back with the `note_` methods. The
//! [`ConsumerMode`] says which steps the queue allows:
//!
//! | mode | queue | to change the prefetch | without demand |
//! |---|---|---|---|
//! | `Free` | an ordinary one | `Replace`, or `Probe` | `Stop` |
//! | `Anchored` | is deleted without consumers | `Replace` | `Stop`, which leaves an anchor |
//! | `Fixed` | has a single active consumer, mostly | `HandOver`, if `may_grow` | `Stay` |
//! | `Keyed` | from `create_keyed_queue` | never | `Stay` |
//! | `FreeOrFixed` | quorum, with hidden arguments | the driver tests the queue first | `Stay` |
//! | `AnchoredOrFixed` | classic, with hidden arguments | `TestClassicQueue`, at the first message | `Stay` |
//!
//! Four facts about RabbitMQ explain most rules:
//!
//! 1. A prefetch counts for one consumer. The messages of a cancelled one stay unsettled on the channel, and their acks
//!    give the new one no credit.
//! 2. A quorum queue delivers returns first, in the order of their return. If a source takes only the first few, and
//!    returns those again, they come last. So an ordered source must take all of them, and the prefetch of a keyed
//!    queue is one setting of the program. A classic queue puts each message back in its place.
//! 3. A quorum queue takes back a message that *crosses* a cancel, that is, one in transit when its consumer ends.
//! 4. The broker takes back the messages that stay unsettled for `consumer_timeout`, even if they only wait for a
//!    worker. That counts towards their delivery limit, as a closed channel does. At that limit, it drops or
//!    dead-letters them.
//!
//! The terms of this file:
//!
//! - The *demand* is the engine's `Credit`. Its `count` is the wanted number of unsettled messages, including those
//!   that the source has, and its `limits` are the program's settings.
//! - *Credit* otherwise is the number of further messages that the broker may push. Each ack that is sent adds one.
//! - A `limit` is the prefetch of one consumer. A `total` also counts the unsettled messages of earlier consumers.
//! - A *return* is a message that the queue delivers again. *Surplus* is pushed messages that the engine does not want
//!   yet.
//! - A message is *in use* while a handler works on it (a *call*), and *held* while its retry waits in this process.
//! - An *anchor* is a consumer with a prefetch of 1 and the lowest priority, which keeps an auto-delete queue alive.
//! - In a *handover*, a *successor* starts before the old consumer ends, so that no other process becomes the active
//!   one.
//! - A *round* is as many requeues as a queue keeps in order if they are sent at once (`requeues.rs`).
//! - The *profile* is the queue's type and arguments, and the broker's version.

#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use super::acks::{AckRate, Acks};
use super::consumer_mode::{ConsumerMode, can_hand_over};
use super::requeues::{Round, SMALL_ROUND};
use crate::clock::after;
use crate::drivers::rabbitmq::facts::LONG_CONSUMER_TIMEOUT;
use crate::drivers::rabbitmq::inspect::profile::{Kind, Profile};
use crate::drivers::rabbitmq::rules::consumer_timeout;
use crate::engine::Credit;
use crate::source::Prefetch;

/// The highest prefetch of a fixed consumer, unless its first fetch needs more. It cannot give surplus back, so all of
/// it stays in memory. `docs/reference/rabbitmq.md` states this number.
const FIXED_PREFETCH: usize = 250;

/// AMQP has 16 bits for a prefetch.
const HIGHEST_PREFETCH: usize = u16::MAX as usize;

/// The time without a fetch after which any surplus is requeued, so that other consumers can take it.
const SURPLUS_TIMEOUT: Duration = Duration::from_secs(8);

/// The time for which a fixed prefetch must be too low before it grows. While an ack is being sent, one more message is
/// wanted for a moment.
const SHORTAGE: Duration = Duration::from_millis(50);

/// The pause after the queue had too few messages for a handover.
const PAUSE: Duration = Duration::from_secs(5);

/// The prefetch of one channel.
///
/// `limit` is 0 exactly while the channel has no consumer, or only an anchor. The mode changes only when a test of the
/// queue has decided it, and when a fixed consumer gives up its place.
pub(super) struct Planner {
    mode: ConsumerMode,
    /// True if the program has asked for an order, or the mode forbids requeues. Set by `follow`.
    keeps_order: bool,
    /// The `x-consumer-timeout` of new consumers.
    own_timeout: Option<i64>,
    /// The prefetch of the newest consumer.
    limit: usize,
    /// The highest tag that was unsettled when that consumer started. Tags up to this one do not count towards `limit`.
    before: u64,
    growth: Growth,
    /// The last exceeded `consumer_timeout` of this source, on any channel. Unrelated to `own_timeout`.
    timeout: Option<LastTimeout>,
    /// The tag of the last redelivered message.
    last_return: u64,
    /// False once the last message was a first delivery. The queue delivers returned messages before those.
    may_have_returns: bool,
    /// The shortest time in which a consumer has started. Like a round of requeues, that takes two requests and a commit.
    round_time: Option<Duration>,
    fetched_at: Instant,
    ack_rate: AckRate,
}

/// The progress of a fixed consumer that can hand over.
///
/// ```text
/// SeekingReturns --> Sufficient <--> Due
/// ```
///
/// Each channel starts with `SeekingReturns`, and never comes back to it. It can also go straight to `Due`.
#[derive(Clone, Copy)]
enum Growth {
    /// It takes the messages that an earlier consumer has returned. A quorum queue delivers them in the order of their
    /// return, so if this consumer ended with only the first of them, those would come last.
    SeekingReturns,
    Sufficient,
    /// Its prefetch is too low, and may grow from this time on.
    Due(Instant),
}

/// The state of a source when it last exceeded `consumer_timeout`. It outlives its channel.
///
/// With the same prefetch, the same messages would time out again and again, until their delivery limit deletes them. But a
/// message that starts at once is in no such danger, so there is always room for one more than those in use.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct LastTimeout {
    /// The number of messages that the source can settle well within the timeout.
    safe_prefetch: usize,
    /// The number of calls that may have outlasted their deliveries. The next deliveries can only wait for them.
    late_calls: usize,
    /// True until a first delivery arrives. The queue delivers returns before those, so all that timed out are back by
    /// then.
    applies: bool,
    /// True until a later channel has ended for another reason. It only explains a lost delivery, and limits nothing.
    pub(super) is_last_loss: bool,
}

/// The facts that a [`Planner`] does not follow by itself.
#[derive(Clone, Copy)]
pub(super) struct Situation<'a> {
    pub(super) profile: &'a Profile,
    pub(super) acks: &'a Acks,
    /// True if messages have arrived, and were not fetched.
    pub(super) has_pushed: bool,
    /// True if some of those exceed the limit in bytes. Only their tags were kept, so they must be requeued.
    pub(super) has_overflow: bool,
    /// The highest number of earlier deliveries without a settlement (crashes, lost channels) that a pushed message can
    /// have. `None` before the first message arrives.
    pub(super) failures: Option<u32>,
    pub(super) now: Instant,
}

/// The next change of the consumers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Step {
    Stay,
    /// Find out whether a classic queue has a single active consumer, and then [decide](Planner::decide) the mode.
    TestClassicQueue,
    /// End the consumer.
    Stop,
    /// End the consumer, and start one with the [next limit](Planner::next_limit).
    Replace(Replacement),
    /// End the consumer, keep its messages, and start one with this limit. A queue that sorts by priority then pushes
    /// its most urgent messages, which the engine lets overtake the prefetched ones.
    Probe(usize),
    /// Let the broker use up the credit, and then ask for the [successor](Planner::successor).
    HandOver(Reason),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Replacement {
    /// True if the messages that were pushed and not fetched return to the queue.
    pub(super) returns_surplus: bool,
    /// The planned number of unsettled messages, with those of earlier consumers. At most `peak`.
    total: usize,
    /// The number that a fast source may have for a moment instead.
    peak: usize,
    /// The number that the limits of the source allow.
    highest: usize,
}

/// The reason for a handover.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Reason {
    /// The queue may have further returned messages. The source may hold up to `most`.
    Returns { most: usize },
    /// The workers need this prefetch.
    Shortage { limit: usize },
}

/// The events that the driver reports.
impl Planner {
    pub(super) fn new(mode: ConsumerMode, timeout: Option<LastTimeout>, now: Instant) -> Self {
        Self {
            mode,
            keeps_order: false,
            own_timeout: None,
            limit: 0,
            before: 0,
            growth: Growth::SeekingReturns,
            timeout,
            last_return: 0,
            may_have_returns: true,
            round_time: None,
            fetched_at: now,
            ack_rate: AckRate::default(),
        }
    }

    /// Changes the mode, after a test of the queue, or when a fixed consumer has given up its place.
    pub(super) fn decide(&mut self, mode: ConsumerMode) {
        self.mode = mode;
    }

    /// Updates `keeps_order` and `own_timeout` from the program's settings. Call this before a consumer starts, because
    /// the timeout is an argument of `basic.consume`.
    pub(super) fn follow(&mut self, limits: Prefetch, profile: &Profile) {
        self.keeps_order = limits.ordered || !self.mode.can_requeue();
        let limits = limits.with_ordered(self.keeps_order);
        self.own_timeout = consumer_timeout::own_timeout(profile.declaration.as_ref(), limits)
            .filter(|_| profile.is_new_quorum_queue());
    }

    /// Records the start of a consumer, which `took` so long.
    ///
    /// The priority `i32::MIN` marks a helper: an anchor, or the consumer that wakes a classic queue after a handover.
    /// Its prefetch never becomes `limit`, so `before` stays.
    pub(super) fn note_consumer(&mut self, priority: i32, took: Duration, acks: &Acks) {
        self.round_time = Some(self.round_time.map_or(took, |shortest| shortest.min(took)));
        if priority > i32::MIN {
            self.before = acks.unsettled.keys().next_back().copied().unwrap_or(0);
        }
    }

    /// Records the limit of the consumer that remains after a change.
    pub(super) fn note_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    pub(super) fn note_delivery(&mut self, tag: u64, is_redelivered: bool) {
        self.may_have_returns = is_redelivered;
        if is_redelivered {
            self.last_return = tag;
        } else if let Some(timeout) = &mut self.timeout {
            timeout.applies = false;
        }
    }

    pub(super) fn note_fetch(&mut self, now: Instant) {
        self.fetched_at = now;
    }

    pub(super) fn note_acks(&mut self, count: usize, now: Instant) {
        self.ack_rate.add(count, now);
    }
}

/// Queries.
impl Planner {
    pub(super) fn mode(&self) -> ConsumerMode {
        self.mode
    }

    /// Returns the timeout for the planner of the next channel, when this one ends. That is a new one if the broker has
    /// ended this channel with a timeout, and otherwise the one that this channel has inherited.
    pub(super) fn last_timeout(&self, has_timed_out: bool, acks: &Acks) -> Option<LastTimeout> {
        let Some(acked) = acks.acks_since_oldest().filter(|_| has_timed_out) else {
            return self.timeout.map(|earlier| LastTimeout { is_last_loss: false, ..earlier });
        };
        // A call from before the last timeout may still hang. Its message has then waited here, without being in use.
        let earlier = self.timeout.map_or(0, |timeout| timeout.late_calls);
        let late_calls = acks.in_use() + earlier.min(acks.waiting_up_to(self.last_return));
        // The source has acked `acked` messages while the oldest one waited, so half as many fit well within the timeout.
        Some(LastTimeout { safe_prefetch: (acked / 2).max(1), late_calls, applies: true, is_last_loss: true })
    }

    /// Returns true if the channel before this one has ended with a timeout.
    pub(super) fn follows_timeout(&self) -> bool {
        self.timeout.is_some_and(|timeout| timeout.is_last_loss)
    }

    pub(super) fn keeps_order(&self) -> bool {
        self.keeps_order
    }

    pub(super) fn may_have_returns(&self) -> bool {
        self.may_have_returns
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    pub(super) fn is_consuming(&self) -> bool {
        self.limit > 0
    }

    /// Returns the number of further messages that the broker may push.
    pub(super) fn credit(&self, acks: &Acks) -> usize {
        if self.is_consuming() { self.limit.saturating_sub(acks.open_after(self.before)) } else { 0 }
    }

    /// Returns the highest possible number of unsettled messages.
    fn total_limit(&self, acks: &Acks) -> usize {
        match self.is_consuming() {
            true => self.limit + acks.unsettled.range(..=self.before).count(),
            false => acks.unsettled.len(),
        }
    }

    /// Returns true if no message may be in transit when the consumer is replaced.
    ///
    /// A quorum queue takes back the messages that cross a cancel. That does harm if the queue delays requeued messages
    /// (`x-delayed-retry-type`). It also breaks an order in two cases: they line up behind other returns that are still
    /// in the queue, and before RabbitMQ 4.3 (`Round::Small`), the queue may shuffle them, or put them at its end.
    pub(super) fn must_avoid_crossing(&self, profile: &Profile) -> bool {
        let may_reorder = self.may_have_returns || Round::of(profile) == Round::Small;
        profile.delays_requeues() || self.keeps_order && may_reorder
    }

    pub(super) fn own_timeout(&self) -> Option<i64> {
        self.own_timeout
    }

    /// Returns true if new consumers ask for a timeout of ten years, so that the broker takes no message back from
    /// them.
    pub(super) fn turns_timeout_off(&self) -> bool {
        self.own_timeout == Some(LONG_CONSUMER_TIMEOUT)
    }

    /// Returns true if a source that closes must end its consumer with the channel, instead of a cancel and requeues.
    ///
    /// After a cancel, the next active consumer gets later messages at once, and overtakes the pushed ones. Closing
    /// returns them first, but counts as a failed delivery for each. A keyed queue has a delivery limit that is out of
    /// reach. Any other fixed consumer closes only while that count is low, and not if the queue delays failed
    /// deliveries, which would let later messages overtake them as well.
    pub(super) fn leaves_by_closing(&self, Situation { profile, failures, .. }: Situation<'_>) -> bool {
        let is_affordable = failures.is_some_and(|failures| failures < profile.spare_deliveries());
        match self.mode {
            ConsumerMode::Keyed => true,
            ConsumerMode::Fixed => is_affordable && !profile.delays_only_failures(),
            _ => false,
        }
    }
}

/// The choice of the next step.
impl Planner {
    /// Returns the prefetch of the first consumer in the modes `Fixed` and `Keyed`.
    ///
    /// Such a consumer cannot requeue its surplus, which can then run into `consumer_timeout`. So if it can grow later,
    /// it starts with the messages that are needed at once. Otherwise, it takes the largest prefetch from the start.
    pub(super) fn first_fixed_limit(&mut self, demand: Credit, situation: Situation<'_>) -> usize {
        self.follow(demand.limits, situation.profile);
        if self.mode == ConsumerMode::Keyed {
            return Prefetch::for_single_consumer(
                demand.limits.of_single_consumer.unwrap_or(Prefetch::DEFAULT_MAX),
            );
        }
        let Credit { count, limits, .. } = self.allow(demand, situation);
        let limit = if may_grow(situation.profile, limits) { count } else { largest(limits).max(count) };
        limit.min(HIGHEST_PREFETCH)
    }

    /// Returns the next step, and the limits for the pushed messages.
    pub(super) fn next(&mut self, demand: Credit, situation: Situation<'_>) -> (Step, Prefetch) {
        self.follow(demand.limits, situation.profile);
        let allowed = self.allow(demand, situation);
        let step = match self.mode {
            ConsumerMode::Free | ConsumerMode::Anchored if allowed.count == 0 => Step::Stop,
            ConsumerMode::Free if let Some(further) = allowed.further => {
                // The last probe still has all its credit, so another one would find nothing either.
                let is_waiting = self.limit == further && self.credit(situation.acks) == further;
                if is_waiting { Step::Stay } else { Step::Probe(further.min(HIGHEST_PREFETCH)) }
            }
            ConsumerMode::Free | ConsumerMode::Anchored => self.plan_replacement(allowed, situation),
            _ if allowed.count == 0 => Step::Stay,
            ConsumerMode::Fixed => self.plan_handover(allowed, situation),
            ConsumerMode::AnchoredOrFixed if situation.has_pushed => Step::TestClassicQueue,
            ConsumerMode::Keyed | ConsumerMode::AnchoredOrFixed | ConsumerMode::FreeOrFixed => Step::Stay,
        };
        (step, allowed.limits.with_ordered(self.keeps_order))
    }

    /// Lowers a demand to the messages that the source can settle, or requeue in order, in time.
    ///
    /// Held retries come on top of both caps, because they occupy no worker, and could otherwise fill the whole
    /// prefetch. In the result, `limits.messages` is at least `count`.
    fn allow(&self, Credit { mut count, mut limits, further }: Credit, situation: Situation<'_>) -> Credit {
        let Situation { profile, acks, .. } = situation;
        // After a `consumer_timeout`: the safe prefetch, or else one more message than those that occupy a worker.
        if let Some(timeout) = self.timeout.filter(|timeout| timeout.applies && !self.turns_timeout_off()) {
            // If all messages wait for a key or a retry, only a further one can start.
            let is_blocked = acks.in_use() == 0 && !situation.has_pushed;
            let occupied = if is_blocked { acks.unsettled.len() - acks.held() } else { acks.in_use() };
            // The late calls count from the start, because some consumers cannot raise their prefetch.
            let on_demand = occupied.max(timeout.late_calls) + 1;
            count = count.min(on_demand.max(timeout.safe_prefetch) + acks.held());
            limits.messages = limits.messages.min(timeout.safe_prefetch);
        }
        // An ordered source requeues in rounds when it closes, and has only a few seconds for that. Before RabbitMQ
        // 4.3, a round has a fixed size, so the distance to the broker limits how many messages it may hold.
        if limits.ordered
            && self.mode == ConsumerMode::Free
            && let Some(returnable) =
                self.round_time.and_then(|time| Round::of(profile).highest_prefetch(time))
        {
            count = count.min(returnable.saturating_add(acks.held()));
            limits.messages = limits.messages.min(returnable);
        }
        limits.messages = limits.messages.max(count);
        Credit { count, limits, further }
    }

    /// Decides whether to replace the consumer. Each change stops the deliveries for a moment, so changes are kept
    /// rare.
    ///
    /// | `wanted`, against the current total | new total |
    /// |---|---|
    /// | higher | grows by twice the missing number |
    /// | higher, from 0, or on a queue that delays requeues | `wanted` |
    /// | at most a quarter, or lower and no fetch for `SURPLUS_TIMEOUT` | `wanted`, and the surplus returns |
    /// | otherwise | no change, or `wanted` if an overflow must be requeued |
    ///
    /// The surplus stays if a requeue would break an order, or delay the messages.
    fn plan_replacement(
        &self,
        Credit { count: wanted, limits, .. }: Credit,
        situation: Situation<'_>,
    ) -> Step {
        // Despite its name, this is a total.
        let limit = self.total_limit(situation.acks);
        let is_slow = after(self.fetched_at, SURPLUS_TIMEOUT) <= situation.now;
        let shrinks = wanted < limit && (wanted <= limit / 4 || is_slow);
        if wanted <= limit && !shrinks && !situation.has_overflow {
            return Step::Stay;
        }
        // If the queue delays requeued messages, the source takes no more than it needs, and keeps those that it has.
        let avoids_requeues = situation.profile.delays_requeues();
        let grows = (1..wanted).contains(&limit) && !avoids_requeues;
        let mut total = if grows { wanted * 2 - limit } else { wanted };
        if grows && limits.ordered && limit >= SMALL_ROUND {
            // Beyond its first few messages, a round keeps the order only for those of one consumer. So each consumer
            // can add a round when the source closes. Doubling keeps them few.
            total = total.max(limits.messages.min(limit * 2));
        }
        Step::Replace(Replacement {
            returns_surplus: shrinks && !limits.ordered && !avoids_requeues,
            total,
            peak: if grows { limits.messages.min(wanted * 2).max(total) } else { total },
            highest: limits.messages,
        })
    }

    /// Returns the limit of the new consumer, after the old one has ended: the planned total, less the messages that
    /// are still unsettled. With 0, no consumer is needed. The sum can exceed the total until those messages are
    /// settled.
    pub(super) fn next_limit(&mut self, replacement: Replacement, acks: &Acks, now: Instant) -> usize {
        let Replacement { total, peak, highest, .. } = replacement;
        let earlier = acks.unsettled.len();
        // The ack of an earlier message gives the new consumer no credit, so a fast source would need yet another one
        // at once.
        let peak = if self.ack_rate.soon_settles(earlier, now) { peak } else { total };
        let limit = match peak.saturating_sub(earlier).min(total) {
            // The total cannot grow further. Without the whole limit, each earlier message would need a new consumer.
            1.. if total >= highest => highest,
            missing => missing,
        };
        limit.min(HIGHEST_PREFETCH)
    }

    /// Decides whether a fixed consumer hands over. It does so at first to collect the returns that an earlier process
    /// has left in the queue, and later if its prefetch has been too low for `SHORTAGE`.
    fn plan_handover(
        &mut self,
        Credit { count: wanted, limits, .. }: Credit,
        situation: Situation<'_>,
    ) -> Step {
        let Situation { profile, acks, failures, now, .. } = situation;
        // `failures` is `None` until a message has arrived. Until then, this consumer may be a standby, whose successor
        // could take the queue from the active one.
        if !may_grow(profile, limits) || failures.is_none() {
            return Step::Stay;
        }
        let most = largest(limits);
        if matches!(self.growth, Growth::SeekingReturns) && self.room_for_returns(most, situation) > 0 {
            return Step::HandOver(Reason::Returns { most });
        }
        // Held retries stay with the old consumer, so they need no room in the prefetch of the successor.
        let limit = wanted.saturating_sub(acks.held()).min(most);
        if limit + acks.held() <= self.total_limit(acks) {
            self.growth = Growth::Sufficient;
            return Step::Stay;
        }
        let due = if let Growth::Due(due) = self.growth { due } else { after(now, SHORTAGE) };
        self.growth = Growth::Due(due);
        // A handover withholds acks until the credit is used up, which needs a queue with enough messages. So it is
        // tried only if at least a quarter of the prefetch is taken.
        let is_busy = self.credit(acks) * 4 <= self.limit * 3;
        if due <= now && is_busy { Step::HandOver(Reason::Shortage { limit }) } else { Step::Stay }
    }

    /// Returns the limit of the successor, or `None` if the consumer stays.
    ///
    /// Only without credit can no message be in transit. A quorum queue takes back those that cross a cancel, and later ones
    /// would overtake them.
    pub(super) fn successor(&mut self, reason: Reason, situation: Situation<'_>) -> Option<usize> {
        let is_full = self.credit(situation.acks) == 0;
        match reason {
            Reason::Returns { most } => {
                let limit = Some(self.room_for_returns(most, situation)).filter(|room| is_full && *room > 0);
                if limit.is_none() {
                    self.growth = Growth::Sufficient;
                }
                limit
            }
            Reason::Shortage { limit } => {
                self.growth =
                    if is_full { Growth::Sufficient } else { Growth::Due(after(situation.now, PAUSE)) };
                is_full.then_some(limit)
            }
        }
    }

    /// Returns the number of further returns to take with a successor, so that the total doubles, up to `most`.
    ///
    /// Returns 0 if none are left, or the queue is classic, and so keeps their order by itself. It also does once they
    /// have failed several times, because the next closed channel would count against each one that the source has
    /// taken.
    fn room_for_returns(&self, most: usize, situation: Situation<'_>) -> usize {
        let Situation { profile, acks, failures, .. } = situation;
        let is_safe = failures.is_some_and(|failures| failures < profile.spare_deliveries());
        if profile.kind == Kind::Classic || !self.may_have_returns || !is_safe {
            return 0;
        }
        let total = self.total_limit(acks);
        total.min(most.saturating_sub(total))
    }
}

/// Returns false if a fixed source must keep its first consumer: if this release cannot hand over safely, or the
/// program needs an order on a quorum queue. After a crash, such a queue returns the messages of each consumer in
/// order, but takes the consumers in any order.
fn may_grow(profile: &Profile, limits: Prefetch) -> bool {
    can_hand_over(profile) && (profile.kind == Kind::Classic || !limits.ordered)
}

fn largest(limits: Prefetch) -> usize {
    limits.messages.min(FIXED_PREFETCH)
}
