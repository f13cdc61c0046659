//! Keeps the slots that shared limits have granted to this process, and decides when to ask their stores for more. Does no
//! I/O, and takes the time as an argument.
//!
//! A slot permits one call at a certain time, and expires soon after it. Unused slots are refunded with the next request.
//! [`Slots`] has those of one limit, and [`Permits`] combines all limits of a consumer. The owner sends each
//! [`Reservation`] to the store, and passes the [`Reply`] to `add`.
//!
//! The *store* is the broker that keeps the limit. A *refusal* is no error, but a reply with fewer slots than were asked
//! for. A *rival* is a process that uses the same limit at a higher rate, and so can take every slot.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::spacing::Spacing;
use crate::broker::backend::shared_limit::{Grant, Refund, Reservation};
use crate::clock::backoff::Backoff;
use crate::clock::{after, earliest};

/// The time after its grant at which any slot expires. So no call starts later than this after a pause, and consumers need
/// no notification.
const LIFETIME: Duration = Duration::from_millis(450);

/// The longest refund, in microseconds. It keeps the arithmetic of all stores exact.
const LONGEST_REFUND: i64 = 1 << 50;

/// The time before the next free slot at which a process asks again. It varies, so that the nearest one does not always win.
const LEAD: Backoff = Backoff::new(Duration::from_millis(140)).with_jitter(0.6);

/// The longest time between two requests while calls wait. A pause can be ended meanwhile, or the next slot be lost.
const RECHECK: Duration = Duration::from_secs(10);

/// The reply of a store, with the local times.
pub(crate) struct Reply {
    pub(super) request: Reservation,
    pub(super) grant: Grant,
    pub(super) granted_at: Instant,
    /// The seed for the time of the next request, if this one has got fewer slots than it has asked for.
    pub(super) refusal_seed: Option<u64>,
}

impl Reply {
    /// Translates a time of the store. One that has passed becomes the time of the grant.
    fn local(&self, time: i64) -> Instant {
        after(self.granted_at, Duration::from_micros((time - self.grant.now).try_into().unwrap_or(0)))
    }

    fn calls(&self) -> u32 {
        self.grant.at_once + self.grant.spaced
    }
}

/// The permission for one call.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    pub(super) start: Instant,
    granted_at: Instant,
    /// The start on the store's clock.
    store_time: i64,
}

impl Slot {
    /// A slot expires soon after its time, so a process that was frozen causes no burst.
    pub(super) fn expires_at(self, tolerance: Duration) -> Instant {
        after(self.start, tolerance).min(after(self.granted_at, LIFETIME))
    }
}

/// The expired slots that the store has not yet taken back.
#[derive(Clone, Copy)]
struct Expired {
    count: i64,
    /// The start of the first one, on the store's clock.
    earliest: i64,
}

/// The slots of one consumer, or of the callers of `acquire`.
///
/// ```text
/// add -> unused -- start ------> used -- undo_start --> unused
///               -- take -------> a caller of `acquire`, which passes it to `mark_for_refund` if it misses it
///               -- expiry or `refund_unused` --> expired -- request --> back to the store
/// ```
///
/// A slot in `unused` is *held* until it expires, and *due* from its start until then.
pub(super) struct Slots {
    limit: Arc<str>,
    spacing: Spacing,
    /// Earliest first.
    unused: VecDeque<Slot>,
    /// The slots of the latest starts, which may turn out not to call the handler.
    used: VecDeque<Slot>,
    expired: Option<Expired>,
    /// `None` if the last request for calls has got them all.
    refusal: Option<Refusal>,
    forecast: Forecast,
}

impl Slots {
    pub(super) fn new(limit: Arc<str>, spacing: Spacing) -> Self {
        Self {
            limit,
            spacing,
            unused: VecDeque::new(),
            used: VecDeque::new(),
            expired: None,
            refusal: None,
            forecast: Forecast::Unknown,
        }
    }

    /// Returns a request that also hands back the expired slots. If it fails, they are lost, because the store may have
    /// taken them.
    pub(super) fn request(&mut self, calls: usize, now: Instant) -> Reservation {
        self.remove_expired(now);
        let interval = self.spacing.interval_micros();
        let calls = u32::try_from(calls).unwrap_or(u32::MAX);
        let refund = self.expired.take().map(|expired| {
            let length = expired.count.saturating_mul(interval).min(LONGEST_REFUND);
            Refund { length, end: expired.earliest.saturating_add(length) }
        });
        Reservation { calls, interval, extra: self.spacing.extra, refund: refund.unwrap_or_default() }
    }

    /// Adds the slots of a reply: first those of a burst, which are due at once, and then the evenly spaced ones.
    pub(super) fn add(&mut self, reply: &Reply) {
        let Grant { now, first, at_once, .. } = reply.grant;
        for number in 0..i64::from(reply.calls()) {
            let store_time = match number - i64::from(at_once) {
                ..0 => now,
                spaced => now.max(first + spaced * reply.request.interval),
            };
            let start = reply.local(store_time);
            self.unused.push_back(Slot {
                // A better estimate of the store's clock can move a grant ahead of the last one.
                start: self.unused.back().map_or(start, |last| start.max(last.start)),
                granted_at: reply.granted_at,
                store_time,
            });
        }
        self.forecast = self.forecast.after(reply);
        if reply.request.calls > 0 {
            self.refusal = Refusal::of(reply, self.refusal.take());
        }
    }

    /// Removes the next slot that has not expired. It may begin later.
    pub(super) fn take(&mut self, now: Instant) -> Option<Slot> {
        self.remove_expired(now);
        self.unused.pop_front()
    }

    /// Keeps an expired slot for the refund of the next request.
    pub(super) fn mark_for_refund(&mut self, slot: Slot) {
        let expired = self.expired.get_or_insert(Expired { count: 0, earliest: slot.store_time });
        expired.count += 1;
        expired.earliest = slot.store_time.min(expired.earliest);
    }

    /// Gives up all unused slots. Returns the request that hands them back, if there are any.
    fn refund_unused(&mut self, now: Instant) -> Option<Reservation> {
        while let Some(slot) = self.unused.pop_front() {
            self.mark_for_refund(slot);
        }
        self.expired.is_some().then(|| self.request(0, now))
    }

    /// Uses a slot that is due.
    fn start(&mut self, now: Instant) {
        let forgotten = self.used.partition_point(|slot| self.expires_at(*slot) <= now);
        self.used.drain(..forgotten);
        let slot = self.take(now);
        self.used.extend(slot);
    }

    /// Takes back a start that has not called the handler.
    fn undo_start(&mut self) {
        if let Some(slot) = self.used.pop_back() {
            self.unused.push_front(slot);
        }
    }

    fn remove_expired(&mut self, now: Instant) {
        for _ in 0..self.count_expired(now) {
            let Some(slot) = self.unused.pop_front() else { return };
            self.mark_for_refund(slot);
        }
    }

    fn expires_at(&self, slot: Slot) -> Instant {
        slot.expires_at(self.spacing.tolerance)
    }

    fn count_expired(&self, now: Instant) -> usize {
        self.unused.partition_point(|slot| self.expires_at(*slot) <= now)
    }

    fn count_begun(&self, now: Instant) -> usize {
        self.unused.partition_point(|slot| slot.start <= now)
    }

    fn has_expired(&self, now: Instant) -> bool {
        self.expired.is_some() || self.count_expired(now) > 0
    }

    /// Returns the number of slots that can be used now or later.
    fn held(&self, now: Instant) -> usize {
        self.unused.len() - self.count_expired(now)
    }

    /// Returns the number of slots that can be used now.
    fn due(&self, now: Instant) -> usize {
        self.count_begun(now).saturating_sub(self.count_expired(now))
    }

    /// Returns the time for the next request, if the last one was refused and that is after `now`.
    pub(super) fn ask_again_at(&self, now: Instant) -> Option<Instant> {
        self.refusal.as_ref().map(|refusal| refusal.ask_again_at).filter(|time| *time > now)
    }

    /// Returns the next time at which a slot begins or expires, or the store can be asked again.
    fn deadline(&self, now: Instant) -> Option<Instant> {
        let start = self.unused.get(self.count_begun(now)).map(|slot| slot.start);
        let expiry = self.unused.get(self.count_expired(now)).map(|slot| self.expires_at(*slot));
        let check = self.forecast.closed().map(|closed| closed.check_at).filter(|time| *time > now);
        earliest(earliest(start, expiry), earliest(self.ask_again_at(now), check))
    }

    pub(super) fn obstacle(&self, now: Instant) -> Option<LimitObstacle> {
        match self.forecast.closed() {
            Some(ClosedPeriod { since, paused_until, .. }) if paused_until > now => {
                Some(LimitObstacle::Pause { limit: Arc::clone(&self.limit), left: paused_until - now, since })
            }
            _ => self.refusal.as_ref()?.obstacle(&self.limit),
        }
    }
}

/// Whether a limit allows calls soon enough that messages are worth fetching for them, according to the store's last reply.
/// Only another reply changes it, because a pause can be extended.
///
/// The broker counts a crash against each message that the process holds. So a message that waited here for hours could
/// reach its delivery limit without a single call.
#[derive(Clone, Copy)]
enum Forecast {
    /// The store has not replied yet.
    Unknown,
    Closed(ClosedPeriod),
    Open,
}

/// A pause or a used-up quota.
#[derive(Clone, Copy)]
struct ClosedPeriod {
    since: Instant,
    paused_until: Instant,
    /// The time at which to ask the store again.
    check_at: Instant,
}

impl Forecast {
    /// Returns the forecast that follows from a reply.
    ///
    /// A pause always closes the limit. A used-up quota only keeps it closed: a consumer that is under way holds a message
    /// for the next slot, which one crash cannot harm, and which keeps it in line with the other processes.
    fn after(self, reply: &Reply) -> Self {
        let now = reply.granted_at;
        let paused_until = reply.local(reply.grant.paused_until);
        // A process with a higher rate moves the next slot again and again. Only a request for calls can report that.
        let has_rival = (1..reply.request.interval).contains(&reply.grant.last_interval);
        // A quota counts as used up if this reply has granted nothing, and the next slot is more than `RECHECK` away.
        let opens_at = match reply.local(reply.grant.first).checked_sub(RECHECK) {
            Some(before_slot) if !self.is_open() && reply.calls() == 0 && !has_rival => {
                before_slot.max(paused_until)
            }
            _ => paused_until,
        };
        if opens_at <= now {
            return Self::Open;
        }
        let since = self.closed().map_or(now, |earlier| earlier.since);
        Self::Closed(ClosedPeriod { since, paused_until, check_at: opens_at.min(after(now, RECHECK)) })
    }

    fn is_open(self) -> bool {
        matches!(self, Self::Open)
    }

    fn closed(self) -> Option<ClosedPeriod> {
        if let Self::Closed(closed) = self { Some(closed) } else { None }
    }

    /// Returns true if the store must be asked, even if no call waits.
    fn needs_check(self, now: Instant) -> bool {
        match self {
            Self::Unknown => true,
            Self::Closed(closed) => closed.check_at <= now,
            Self::Open => false,
        }
    }
}

/// The last of the replies in a row that have granted too few slots.
struct Refusal {
    ask_again_at: Instant,
    /// The time of the last slot for this process, or of its first request.
    since: Instant,
    /// The next free slot, on the store's clock.
    next_slot: i64,
    /// The interval of a process with a higher rate that has taken a slot for which this one was waiting.
    rival: Option<Duration>,
}

impl Refusal {
    /// Returns `None` if the reply has all slots that were asked for.
    fn of(reply: &Reply, earlier: Option<Self>) -> Option<Self> {
        let Reply { request, grant, granted_at, .. } = *reply;
        let lead = LEAD.delay(1, reply.refusal_seed?);
        let next_slot = grant.first + i64::from(grant.spaced) * request.interval;
        let paused_until = reply.local(grant.paused_until);
        let ask_again_at = reply.local(next_slot).checked_sub(lead).unwrap_or(granted_at).max(paused_until);

        // The earlier refusal continues only if this process has got no slot since, and no pause explains that. It also says
        // nothing if no call has waited since.
        let earlier = earlier.filter(|earlier| {
            reply.calls() == 0
                && paused_until <= granted_at
                && granted_at < after(earlier.ask_again_at, RECHECK)
        });
        // If the next free slot has moved away, another process has taken it. That is a rival if its interval is shorter.
        let rival = earlier.as_ref().and_then(|earlier| {
            if next_slot <= earlier.next_slot {
                return earlier.rival;
            }
            let is_faster = (1..request.interval).contains(&grant.last_interval);
            is_faster.then(|| Duration::from_micros(grant.last_interval.unsigned_abs()))
        });
        Some(Self {
            ask_again_at: ask_again_at.min(after(granted_at, RECHECK)),
            since: earlier.map_or(granted_at, |earlier| earlier.since),
            next_slot,
            rival,
        })
    }

    fn obstacle(&self, limit: &Arc<str>) -> Option<LimitObstacle> {
        self.rival.map(|interval| LimitObstacle::Rival {
            limit: Arc::clone(limit),
            interval,
            since: self.since,
        })
    }
}

/// The reason, other than its rate, why a limit grants no slot.
pub(crate) enum LimitObstacle {
    Pause {
        limit: Arc<str>,
        left: Duration,
        since: Instant,
    },
    /// A process with a higher rate never leaves the gap that this one needs.
    Rival {
        limit: Arc<str>,
        interval: Duration,
        since: Instant,
    },
}

impl fmt::Display for LimitObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pause { limit, left, .. } => {
                write!(
                    f,
                    "the shared limit {limit:?} is paused for another {:.0} s",
                    left.as_secs_f64().ceil()
                )
            }
            Self::Rival { limit, interval, .. } => write!(
                f,
                "another client uses the shared limit {limit:?} at a higher rate (one call every {interval:.1?}), \
                 and is taking all the permits; set the same rate in all clients"
            ),
        }
    }
}

/// The slots of each limit, in the order in which a call waits for them. It needs one of each at the same moment.
///
/// A limit is asked only for calls that the earlier ones allow, so a call that waits for a daily quota takes nothing from
/// the other users of a limit for each second. A slot that expires meanwhile, or is left at a shutdown, is handed back. So
/// each limit holds by itself, also its pause, and a daily quota is not used up by waiting.
///
/// In the methods, `limit` is an index into `limits`, and `calls` is the number of calls that wait for slots.
pub(crate) struct Permits {
    limits: Vec<Slots>,
    capacity: usize,
}

impl Permits {
    pub(super) fn new(limits: Vec<Slots>) -> Self {
        let capacity = limits.iter().map(|slots| slots.spacing.capacity()).fold(usize::MAX, usize::min);
        Self { limits, capacity }
    }

    /// Returns the largest number of calls for which slots are worth holding.
    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns true until each store has shown that its limit allows calls soon.
    pub(crate) fn is_closed(&self) -> bool {
        !self.limits.iter().all(|slots| slots.forecast.is_open())
    }

    pub(crate) fn allows_start(&self, now: Instant) -> bool {
        self.limits.iter().all(|slots| slots.due(now) > 0)
    }

    /// Returns true if a store should be asked now, for this number of waiting calls.
    pub(crate) fn needs_request(&self, calls: usize, now: Instant) -> bool {
        (0..self.limits.len()).any(|limit| self.wanted(limit, calls, now).is_some())
    }

    /// Returns the number of slots to ask a store for. It is 0 if the request only hands back expired ones, or checks
    /// whether the limit is still closed.
    fn wanted(&self, limit: usize, calls: usize, now: Instant) -> Option<usize> {
        let (slots, missing) = (&self.limits[limit], self.missing(limit, calls, now));
        (missing > 0 || slots.has_expired(now) || slots.forecast.needs_check(now)).then_some(missing)
    }

    /// Returns the number of slots that the limit with this index lacks for the waiting calls, or 0 if it must not be asked
    /// yet.
    fn missing(&self, limit: usize, calls: usize, now: Instant) -> usize {
        let (earlier, rest) = self.limits.split_at(limit);
        let Some((slots, later)) = rest.split_first() else { return 0 };
        // While a later limit has no slot and cannot be asked again, slots of this one would only expire.
        let waits_for_later =
            later.iter().any(|slots| slots.held(now) == 0 && slots.ask_again_at(now).is_some());
        if waits_for_later || slots.ask_again_at(now).is_some() {
            return 0;
        }
        let allowed = earlier.iter().map(|slots| slots.due(now)).fold(self.capacity, usize::min);
        calls.min(allowed).saturating_sub(slots.held(now))
    }

    /// Returns the next time at which the result of another method can change without a reply.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        self.limits.iter().filter_map(|slots| slots.deadline(now)).min()
    }

    pub(crate) fn obstacle(&self, now: Instant) -> Option<LimitObstacle> {
        self.limits.iter().find_map(|slots| slots.obstacle(now))
    }

    /// Returns the request for the limit with this index, if one is needed.
    pub(crate) fn request(&mut self, limit: usize, calls: usize, now: Instant) -> Option<Reservation> {
        let wanted = self.wanted(limit, calls, now)?;
        Some(self.limits[limit].request(wanted, now))
    }

    /// Returns the request that hands back the unused slots of the limit with this index, if there are any.
    pub(crate) fn refund_unused(&mut self, limit: usize, now: Instant) -> Option<Reservation> {
        self.limits[limit].refund_unused(now)
    }

    pub(crate) fn add(&mut self, limit: usize, reply: &Reply) {
        self.limits[limit].add(reply);
    }

    /// Uses one slot of each limit. Call it only if `allows_start` is true.
    pub(crate) fn start(&mut self, now: Instant) {
        self.limits.iter_mut().for_each(|slots| slots.start(now));
    }

    /// Takes back a start that has not called the handler.
    pub(crate) fn undo_start(&mut self) {
        self.limits.iter_mut().for_each(Slots::undo_start);
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{Reply, Slots, Spacing};
    use crate::broker::backend::shared_limit::Schedule;
    use crate::broker::shared_limit::StoreClock;
    use crate::clock::{Clock, SystemClock};

    const MILLISECOND: Duration = Duration::from_millis(1);
    const STORE_TIME: i64 = 1_000_000_000_000;

    fn slots_granted_at(granted_at: Instant, calls: usize, spacing: Spacing) -> Slots {
        let mut slots = Slots::new("api".into(), spacing);
        let request = slots.request(calls, granted_at);
        let grant = request.apply(&mut Schedule::default(), STORE_TIME);
        slots.add(&Reply { request, grant, granted_at, refusal_seed: None });
        slots
    }

    #[test]
    fn the_slots_of_a_reply_that_was_held_up_have_expired() {
        let start = SystemClock.now();
        let mut clock = StoreClock::default();
        clock.translate(0, start, start + MILLISECOND);
        let thawed = start + MILLISECOND * 900;
        let granted_at = clock.translate(10_000, start + MILLISECOND * 10, thawed);
        let slots = slots_granted_at(granted_at, 10, Spacing::new(100, MILLISECOND * 1_000));
        assert_eq!(slots.due(start + MILLISECOND * 11), 1);
        assert_eq!(slots.held(thawed), 0);
    }

    #[test]
    fn a_request_hands_back_the_slots_that_have_expired() {
        let start = SystemClock.now();
        for (seconds, refunded) in [(0, 0), (1, 10)] {
            let spacing = Spacing::new(1, Duration::from_secs(99)).with_extra(9);
            let request =
                slots_granted_at(start, 10, spacing).request(0, start + Duration::from_secs(seconds));
            assert_eq!(request.refund.length, refunded * request.interval);
            assert!(request.refund.end <= STORE_TIME + request.refund.length);
        }
    }

    #[test]
    fn no_slot_outlasts_the_half_second_that_a_pause_may_take() {
        let start = SystemClock.now();
        let slots = slots_granted_at(start, 100, Spacing::new(6_000, Duration::from_secs(60)));
        assert_eq!(slots.held(start + MILLISECOND * 400), 25);
        assert_eq!(slots.held(start + MILLISECOND * 500), 0);
    }
}
