//! The state of one pass through a dead-letter queue with a source. `run.rs` receives each dead letter here, and then
//! calls `take`, `keep` or `skip`.
//!
//! # Dead letters that stay
//!
//! A requeued dead letter would arrive again at once. So those that stay are held unacked until the end. If too many are
//! held, or for too long, the oldest move to the end of the queue. At last, the others follow them, so that a limit still
//! deletes the oldest first. Those of other queues are pinned instead: held for as long as possible without moving,
//! because they have other readers.
//!
//! # The end of a pass
//!
//! A pass ends when it has seen as many dead letters as were counted at its start. It must not follow newcomers, which
//! are the dead letters that arrive after the start, because a redriven message can fail again at once. Two kinds of
//! queue need more than the count: see [`LaggingCount`] and [`Overtaking`].
//!
//! So a pass has up to three phases:
//!
//! 1. Within the count, `unseen` is above 0. Each dead letter lowers it, except a newcomer or the copy of a moved one.
//! 2. Beyond the count, `unseen` is 0, but earlier dead letters may still come. This lasts while `lagging` is set, or while
//!    `overtaking` has uncertain dead letters and `has_checked_beyond_count` is false.
//! 3. Then the pass is complete.
//!
//! In the first two, `is_stuck` ends the pass early, because `receive` then returns `None`.
//!
//! # Priorities
//!
//! If the queue is sorted by priority, a copy only goes to the end of its own priority. That leaves a queue without mixed
//! priorities as it was. A copy or a newcomer that arrives ahead of unseen dead letters blocks them. When it must move,
//! it is demoted: it goes behind all priorities.

#[cfg(test)]
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
mod tests;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures::future::{join_all, try_join_all};

use super::location::Depth;
use crate::broker::backend::LiveFacts;
use crate::clock::{Clock, after, within};
use crate::error::Result;
use crate::message::Message;
use crate::message::amqp::{Mark, Overtakers};
use crate::source::{DeadLetter, Delivery, Health, MessageSource, Nack};
use crate::tools::conditions::{fingerprint, time_of_death};

/// The limits for held dead letters.
const MAX_HELD: usize = 1_000;
const MAX_HELD_BYTES: usize = 32 << 20;
const MAX_HELD_TIME: Duration = Duration::from_secs(600);
/// The limit for pinned dead letters, which also have `MAX_HELD_BYTES` of their own.
const MAX_PINNED: usize = 10_000;

/// The number of newcomers without a priority after which a pass expects no overtaken dead letter beyond its count,
/// unless it has seen priorities. Most queues have none, and each newcomer must be requeued.
const MAX_PLAIN_NEWCOMERS: usize = 100;

/// A pass ends early if no dead letter arrives for this time, because another consumer took the rest.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The same if only newcomers arrive. Many of them can be ahead of the rest, so it is longer.
const NEWCOMERS_TIMEOUT: Duration = Duration::from_secs(60);

/// Beyond a count that lags, a pass ends if no dead letter from before its start arrives for this time.
const LAG_TIMEOUT: Duration = Duration::from_secs(3);

/// The time to wait for an overtaken dead letter beyond the count. The queue has it ready, so it is usually prefetched.
const OVERTAKEN_TIMEOUT: Duration = Duration::from_millis(250);

/// The causes of messages that the broker has dead-lettered. A copy would lack the origin that the broker has recorded.
const CAUSES_OF_BROKERS: [&str; 6] =
    ["rejected", "expired", "maxlen", "delivery_limit", "max_receive_count", "unknown"];

/// The margin for the time in a dead letter, which has whole seconds, and comes from the clock of another machine.
const SKEW: Duration = Duration::from_secs(60);

/// A dead letter that stays, and may have to move to the end of the queue.
struct Held {
    delivery: Delivery,
    fingerprint: u64,
    since: Instant,
    /// True if it has arrived ahead of dead letters that were in the queue before it.
    blocks_unseen: bool,
}

/// Owns the unsettled deliveries of the dead letters that stay. Call [`renew`](Self::renew) and
/// [`take_overdue`](Self::take_overdue) between two receives, or their leases expire and they arrive again. End with
/// [`finish`](Self::finish), which requeues them.
pub(super) struct Pass<'a> {
    source: &'a dyn MessageSource,
    clock: &'a dyn Clock,
    /// The count at the start, and how much of it is yet to be seen. At 0, the pass is beyond its count.
    total: u64,
    unseen: u64,
    /// The dead letters that stay, oldest first, and their total size.
    held: VecDeque<Held>,
    held_bytes: usize,
    /// The dead letters that never move, and their total size: those of other queues, and newcomers beyond the count.
    pinned: Vec<Delivery>,
    pinned_bytes: usize,
    /// The last renewal of the leases of the pinned dead letters.
    renewed_at: Instant,
    /// For each fingerprint, the number of copies that the pass has moved to the end of the queue, and not received
    /// again.
    moved: HashMap<u64, u64>,
    /// The number of such copies that have arrived since the last unseen dead letter.
    repeats: u64,
    /// The arrival of the first newcomer since the pass last made progress.
    only_newcomers_since: Option<Instant>,
    /// True if the unseen dead letters cannot be reached.
    is_stuck: bool,
    /// Set while the pass must go on beyond a count that lags.
    lagging: Option<LaggingCount>,
    /// Set if the queue is sorted by priority.
    overtaking: Option<Overtaking>,
    /// True once no overtaken dead letter is to be expected beyond the count.
    has_checked_beyond_count: bool,
}

impl<'a> Pass<'a> {
    /// `planned` has the fingerprints of the dead letters that a plan has found.
    pub(super) fn new(
        source: &'a dyn MessageSource,
        clock: &'a dyn Clock,
        depth: Depth,
        facts: LiveFacts,
        planned: Option<Arc<HashSet<u64>>>,
    ) -> Self {
        Self {
            source,
            clock,
            total: depth.known,
            unseen: depth.known,
            held: VecDeque::new(),
            held_bytes: 0,
            pinned: Vec::new(),
            pinned_bytes: 0,
            renewed_at: clock.now(),
            moved: HashMap::new(),
            repeats: 0,
            only_newcomers_since: None,
            is_stuck: false,
            lagging: depth.lags.then(|| LaggingCount::new(clock.wall())),
            overtaking: facts.sorts_by_priority.then(|| Overtaking::new(clock.wall(), planned)),
            has_checked_beyond_count: false,
        }
    }

    /// Returns true once no dead letter from before the start is to be expected.
    pub(super) fn is_complete(&self) -> bool {
        let has_uncertain =
            self.overtaking.as_ref().is_some_and(Overtaking::has_uncertain) && !self.has_checked_beyond_count;
        self.unseen == 0 && self.lagging.is_none() && !has_uncertain
    }

    /// Returns true for a dead letter that has arrived since the start.
    pub(super) fn is_newcomer(&self, message: &Message) -> bool {
        let overtaking = self.overtaking.as_ref();
        // Within the count, only a priority can bring a newcomer ahead. Beyond it, the pass's own copies arrive, too.
        if self.unseen > 0 {
            return !self.replaces_duplicate(message)
                && overtaking.is_some_and(|overtaking| overtaking.has_overtaken(message, self.clock.wall()));
        }
        self.moved.contains_key(&fingerprint(message))
            || self.lagging.as_ref().is_some_and(|lagging| lagging.is_newcomer(message))
            || overtaking.is_some_and(|overtaking| !overtaking.was_overtaken(message))
    }

    /// Returns true for a demoted copy that must be counted. An identical dead letter was mistaken for this copy, and so
    /// was not counted itself.
    fn replaces_duplicate(&self, message: &Message) -> bool {
        self.is_demoted(message) && !self.moved.contains_key(&fingerprint(message))
    }

    fn is_demoted(&self, message: &Message) -> bool {
        self.overtaking.as_ref().is_some_and(|pass| pass.demoted.is_on(message))
    }

    fn is_redriven(&self, message: &Message) -> bool {
        self.overtaking.as_ref().is_some_and(|pass| pass.redriven.is_on(message))
    }

    /// Keeps a newcomer in the queue, without counting it.
    pub(super) fn skip(&mut self, delivery: Delivery, is_from_other_queue: bool) {
        if self.unseen == 0 {
            return self.skip_beyond_count(delivery);
        }
        let fingerprint = fingerprint(&delivery.message);
        // Redriven and moved copies are limited in number, so they count as progress. Other newcomers can keep arriving.
        if self.is_redriven(&delivery.message) || self.note_repeat(fingerprint) {
            self.only_newcomers_since = None;
        } else {
            self.is_stuck = self.time_among_newcomers() >= NEWCOMERS_TIMEOUT;
        }
        if is_from_other_queue && !self.may_move_for_other_queue(&delivery.message) {
            self.pin(delivery);
        } else {
            self.hold(delivery, fingerprint, true);
        }
    }

    /// Pins a newcomer that arrives beyond the count. It does not move, because there may be no unseen dead letter behind
    /// it. If priorities can hide some, reaching a limit ends the pass early.
    fn skip_beyond_count(&mut self, delivery: Delivery) {
        let message = &delivery.message;
        let has_priorities = self.overtaking.as_ref().is_some_and(Overtaking::has_priorities);
        let has_enough_plain = message.priority().is_none() && self.pinned.len() >= MAX_PLAIN_NEWCOMERS;
        // A demoted copy is behind all priorities, so no earlier dead letter can follow it.
        self.has_checked_beyond_count |= self.is_demoted(message);
        // The pass's own copies are limited in number, so they count as progress.
        if has_priorities && (self.is_redriven(message) || self.moved.contains_key(&fingerprint(message))) {
            self.only_newcomers_since = None;
        }
        self.pinned_bytes += message.size();
        self.pinned.push(delivery);
        let has_waited = self.time_among_newcomers() >= LAG_TIMEOUT;
        if has_waited {
            self.lagging = None;
        }
        // Without a sign of priorities, giving up completes the pass. With one, some may be hidden, so the pass is stuck.
        let gives_up = has_waited || self.is_pinning_full();
        self.has_checked_beyond_count |= !has_priorities && (gives_up || has_enough_plain);
        self.is_stuck = has_priorities && gives_up || self.pinned.len() >= MAX_PINNED;
    }

    /// Notes a newcomer, and returns the time for which nothing else has arrived.
    fn time_among_newcomers(&mut self) -> Duration {
        let now = self.clock.now();
        now - *self.only_newcomers_since.get_or_insert(now)
    }

    /// Notes that `receive` has returned `None`. Returns true if the pass is complete. A source that is not ready proves
    /// nothing.
    pub(super) fn note_idle(&mut self) -> bool {
        if !self.is_stuck && self.source.health() == Health::Ready {
            self.lagging = None;
            self.has_checked_beyond_count = true;
        }
        self.is_complete()
    }

    /// Returns the next delivery, or `None` if the pass cannot get any further. Cancel safe.
    pub(super) async fn receive(&self) -> Result<Option<Delivery>> {
        if self.is_stuck {
            return Ok(None);
        }
        // Dead letters that stay must return before their leases end.
        let lease = self.source.capabilities().lease.filter(|_| self.held.len() + self.pinned.len() > 0);
        let limit = match self.unseen {
            0 if self.lagging.is_some() => LAG_TIMEOUT,
            0 => OVERTAKEN_TIMEOUT,
            _ => IDLE_TIMEOUT,
        };
        let limit = lease.map_or(limit, |lease| limit.min(lease / 4));
        within(self.clock, limit, self.source.receive()).await.transpose()
    }

    /// Counts a dead letter that leaves the queue. Returns it in a form that the pass recognizes if it fails again.
    pub(super) fn take(&mut self, mut delivery: Delivery) -> Delivery {
        self.count_seen(&delivery.message);
        if let Some(lagging) = &mut self.lagging {
            lagging.note_taken(&delivery.message);
        }
        if let Some(overtaking) = &self.overtaking {
            delivery.message = overtaking.redriven.put_on(delivery.message);
        }
        delivery
    }

    fn count_seen(&mut self, message: &Message) {
        match &mut self.overtaking {
            Some(overtaking) if self.unseen > 0 => overtaking.note_within_count(message),
            Some(overtaking) => overtaking.note_beyond_count(),
            None => {}
        }
        self.unseen = self.unseen.saturating_sub(1);
        self.repeats = 0;
        self.only_newcomers_since = None;
    }

    /// Returns true if the pass has moved a dead letter with this fingerprint, whose copy has now arrived.
    fn note_repeat(&mut self, fingerprint: u64) -> bool {
        let Some(copies) = self.moved.remove(&fingerprint) else { return false };
        if copies > 1 {
            self.moved.insert(fingerprint, copies - 1);
        }
        // A dead letter arrives at most once more before it is behind all priorities.
        self.repeats += 1;
        self.is_stuck = self.repeats > self.total;
        self.only_newcomers_since = None;
        true
    }

    /// Keeps a dead letter in the queue. Returns false if the pass has seen it before.
    pub(super) fn keep(&mut self, delivery: Delivery) -> bool {
        let fingerprint = fingerprint(&delivery.message);
        let is_repeat = self.note_repeat(fingerprint);
        if !is_repeat {
            self.count_seen(&delivery.message);
        }
        self.hold(delivery, fingerprint, is_repeat);
        !is_repeat
    }

    /// Like [`keep`](Self::keep), for a dead letter of another queue.
    pub(super) fn keep_for_other_queue(&mut self, delivery: Delivery) -> bool {
        if self.may_move_for_other_queue(&delivery.message) {
            return self.keep(delivery);
        }
        self.count_seen(&delivery.message);
        self.pin(delivery);
        true
    }

    fn is_pinning_full(&self) -> bool {
        self.pinned.len() >= MAX_PINNED || self.pinned_bytes >= MAX_HELD_BYTES
    }

    /// Returns true if no more can be pinned, and a copy of this dead letter would still name its origin.
    fn may_move_for_other_queue(&self, message: &Message) -> bool {
        let is_copyable = |letter: DeadLetter| {
            !letter.queue.is_empty() && !CAUSES_OF_BROKERS.contains(&letter.cause.code())
        };
        self.is_pinning_full() && DeadLetter::of(message).is_some_and(is_copyable)
    }

    fn hold(&mut self, delivery: Delivery, fingerprint: u64, blocks_unseen: bool) {
        self.held_bytes += delivery.message.size();
        self.held.push_back(Held { delivery, fingerprint, since: self.clock.now(), blocks_unseen });
    }

    fn pin(&mut self, delivery: Delivery) {
        self.is_stuck |= self.pinned.len() >= MAX_PINNED;
        self.pinned_bytes += delivery.message.size();
        self.pinned.push(delivery);
    }

    /// Returns a held dead letter that must move to the end of the queue now. The caller republishes it, and then acks
    /// it.
    pub(super) fn take_overdue(&mut self) -> Option<Delivery> {
        let is_late = after(self.held.front()?.since, self.max_held_time()) <= self.clock.now();
        // Once some have moved, the rest must follow at the end, or the requeue would put them ahead of those older ones.
        let follows_older = self.is_complete() && !self.moved.is_empty();
        if !is_late && !follows_older && self.held.len() <= MAX_HELD && self.held_bytes <= MAX_HELD_BYTES {
            return None;
        }
        let Held { mut delivery, fingerprint: mut moved, blocks_unseen, .. } = self.held.pop_front()?;
        self.held_bytes -= delivery.message.size();
        // Equal dead letters without an id would be taken for the copy, so it gets a new id.
        if delivery.message.is_unnamed() && self.held.iter().any(|other| other.fingerprint == moved) {
            delivery.message = delivery.message.into_copy();
            moved = fingerprint(&delivery.message);
        }
        if let Some(overtaking) = self.overtaking.as_ref().filter(|_| blocks_unseen && self.unseen > 0) {
            delivery.message = overtaking.demoted.put_on(delivery.message).behind_all();
        }
        *self.moved.entry(moved).or_default() += 1;
        Some(delivery)
    }

    /// Renews the leases of the pinned dead letters, if that is due. Held ones move before their leases end.
    pub(super) async fn renew(&mut self) -> Result<()> {
        if self.clock.now() < after(self.renewed_at, self.max_held_time() / 2) {
            return Ok(());
        }
        self.renewed_at = self.clock.now();
        try_join_all(self.pinned.iter().map(|delivery| self.source.extend(&delivery.receipt))).await.map(drop)
    }

    fn max_held_time(&self) -> Duration {
        self.source.capabilities().lease.map_or(MAX_HELD_TIME, |lease| MAX_HELD_TIME.min(lease / 2))
    }

    /// Requeues the held dead letters. Fails if the connection was lost. Then they have arrived again, and others never
    /// did.
    pub(super) async fn finish(self) -> Result<()> {
        let held = self.held.into_iter().map(|held| held.delivery).chain(self.pinned);
        let requeued = held.map(|delivery| self.source.nack(delivery.receipt, Nack::requeue_now("kept")));
        join_all(requeued).await.into_iter().collect()
    }
}

/// Distinguishes newcomers from earlier dead letters if the count lags, as on SQS. Does no I/O.
///
/// Such a pass goes beyond its count, and takes all dead letters from before its start. A newcomer has a later time, or a
/// recent time and the id of a dead letter that the pass has taken.
struct LaggingCount {
    start: SystemTime,
    /// The ids of the dead letters that have left the queue.
    taken: HashSet<Box<str>>,
}

impl LaggingCount {
    fn new(start: SystemTime) -> Self {
        Self { start, taken: HashSet::new() }
    }

    fn note_taken(&mut self, message: &Message) {
        self.taken.insert(message.id().into());
    }

    fn is_newcomer(&self, message: &Message) -> bool {
        let Some(at) = DeadLetter::of(message).map(|letter| letter.at).or(message.ready_at()) else {
            return false;
        };
        match self.start.duration_since(at) {
            Ok(age) => age < SKEW && self.taken.contains(message.id()),
            Err(_) => true,
        }
    }
}

/// Distinguishes newcomers from earlier dead letters in a queue that is sorted by priority. Does no I/O.
///
/// A newcomer can arrive ahead of earlier dead letters there, and must not use up the count. A redriven message that has
/// failed again is known by its mark. Any other has only its time, which has whole seconds and comes from another clock.
/// So each recent dead letter is uncertain, and lets the pass take one more beyond its count, if that one can have been
/// overtaken.
struct Overtaking {
    /// The marks of the copies that are redriven, and of those that move behind all others.
    redriven: Mark,
    demoted: Mark,
    start: SystemTime,
    /// The fingerprints of the dead letters that a plan has found before the start.
    planned: Option<Arc<HashSet<u64>>>,
    /// The priorities of the dead letters within the count.
    counted: Overtakers,
    /// The number and the priorities of the counted dead letters that may have been newcomers.
    uncertain_count: u64,
    uncertain: Overtakers,
}

impl Overtaking {
    fn new(start: SystemTime, planned: Option<Arc<HashSet<u64>>>) -> Self {
        Self {
            redriven: Mark::random(),
            demoted: Mark::random(),
            start,
            planned,
            counted: Overtakers::default(),
            uncertain_count: 0,
            uncertain: Overtakers::default(),
        }
    }

    fn has_uncertain(&self) -> bool {
        self.uncertain_count > 0
    }

    fn is_own_copy(&self, message: &Message) -> bool {
        self.redriven.is_on(message) || self.demoted.is_on(message)
    }

    fn has_priorities(&self) -> bool {
        self.counted.has_priorities()
    }

    fn is_planned(&self, message: &Message) -> bool {
        self.planned.as_ref().is_some_and(|planned| planned.contains(&fingerprint(message)))
    }

    /// Returns true if a dead letter within the count is a newcomer. A time in the future only shows that a clock is
    /// wrong. One soon after the start may, too, unless the dead letter has a higher priority than one that has arrived
    /// before it.
    fn has_overtaken(&self, message: &Message, now: SystemTime) -> bool {
        let margin = if self.counted.may_be_passed_by(message) { Duration::ZERO } else { SKEW };
        let since_start =
            time_of_death(message).filter(|at| *at <= now).and_then(|at| at.duration_since(self.start).ok());
        self.is_own_copy(message)
            || since_start.is_some_and(|time| time > margin) && !self.is_planned(message)
    }

    /// Returns true if a dead letter beyond the count is from before the start, so that a newcomer must have overtaken
    /// it.
    fn was_overtaken(&self, message: &Message) -> bool {
        let is_old = time_of_death(message).is_none_or(|at| at <= self.start);
        !self.is_own_copy(message)
            && (is_old && self.uncertain.may_have_passed(message) || self.is_planned(message))
    }

    fn note_within_count(&mut self, message: &Message) {
        self.counted.note(message);
        let age = time_of_death(message).and_then(|at| self.start.duration_since(at).ok());
        if age.is_none_or(|age| age < SKEW) {
            self.uncertain_count += 1;
            self.uncertain.note(message);
        }
    }

    fn note_beyond_count(&mut self) {
        self.uncertain_count = self.uncertain_count.saturating_sub(1);
    }
}
