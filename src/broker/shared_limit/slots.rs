//! Holds the slots that the store of one limit has granted, on the local clock. Does no I/O, and takes the time as an
//! argument.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::forecast::{Closure, Forecast};
use super::refusal::{LimitObstacle, Refusal};
use super::spacing::Spacing;
use crate::broker::backend::shared_limit::{Grant, Refund, Reservation};
use crate::clock::{after, earliest};

/// The time after its grant at which any slot expires. So no call starts later than this after a pause, and consumers need
/// no notification.
const LIFETIME: Duration = Duration::from_millis(450);

/// The longest refund, in microseconds. It keeps the arithmetic of all stores exact.
const LONGEST_REFUND: i64 = 1 << 50;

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
    pub(super) fn local(&self, time: i64) -> Instant {
        after(self.granted_at, Duration::from_micros((time - self.grant.now).try_into().unwrap_or(0)))
    }

    pub(super) fn calls(&self) -> u32 {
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
    earliest: i64,
}

/// The slots of one consumer, or of the callers of `acquire`.
pub(super) struct Slots {
    limit: Arc<str>,
    pub(super) spacing: Spacing,
    /// Earliest first.
    unused: VecDeque<Slot>,
    /// The slots of the latest starts, which may turn out not to call the handler.
    used: VecDeque<Slot>,
    expired: Option<Expired>,
    refusal: Option<Refusal>,
    pub(super) outlook: Forecast,
}

/// Answers questions.
impl Slots {
    fn expires_at(&self, slot: Slot) -> Instant {
        slot.expires_at(self.spacing.tolerance)
    }

    fn count_expired(&self, now: Instant) -> usize {
        self.unused.partition_point(|slot| self.expires_at(*slot) <= now)
    }

    fn count_begun(&self, now: Instant) -> usize {
        self.unused.partition_point(|slot| slot.start <= now)
    }

    pub(super) fn has_expired(&self, now: Instant) -> bool {
        self.expired.is_some() || self.count_expired(now) > 0
    }

    /// Returns the number of slots that can be used now or later.
    pub(super) fn held(&self, now: Instant) -> usize {
        self.unused.len() - self.count_expired(now)
    }

    /// Returns the number of slots that can be used now.
    pub(super) fn due(&self, now: Instant) -> usize {
        self.count_begun(now).saturating_sub(self.count_expired(now))
    }

    /// Returns the time for the next request, if the last one was refused and that is after `now`.
    pub(super) fn ask_again_at(&self, now: Instant) -> Option<Instant> {
        self.refusal.as_ref().map(|refusal| refusal.ask_again_at).filter(|time| *time > now)
    }

    /// Returns the next time at which a slot begins or expires, or the store can be asked again.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let start = self.unused.get(self.count_begun(now)).map(|slot| slot.start);
        let expiry = self.unused.get(self.count_expired(now)).map(|slot| self.expires_at(*slot));
        let check = self.outlook.closure().map(|closure| closure.check_at).filter(|time| *time > now);
        earliest(earliest(start, expiry), earliest(self.ask_again_at(now), check))
    }

    pub(super) fn obstacle(&self, now: Instant) -> Option<LimitObstacle> {
        match self.outlook.closure() {
            Some(Closure { since, paused_until, .. }) if paused_until > now => {
                Some(LimitObstacle::Pause { limit: Arc::clone(&self.limit), left: paused_until - now, since })
            }
            _ => self.refusal.as_ref()?.obstacle(&self.limit),
        }
    }
}

/// Gets and uses slots.
impl Slots {
    pub(super) fn new(limit: Arc<str>, spacing: Spacing) -> Self {
        Self {
            limit,
            spacing,
            unused: VecDeque::new(),
            used: VecDeque::new(),
            expired: None,
            refusal: None,
            outlook: Forecast::Unknown,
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
        self.outlook = self.outlook.after(reply);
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
    pub(super) fn put_back(&mut self, slot: Slot) {
        let expired = self.expired.get_or_insert(Expired { count: 0, earliest: slot.store_time });
        expired.count += 1;
        expired.earliest = slot.store_time.min(expired.earliest);
    }

    /// Gives up all unused slots. Returns the request that hands them back, if there are any.
    pub(super) fn hand_back(&mut self, now: Instant) -> Option<Reservation> {
        while let Some(slot) = self.unused.pop_front() {
            self.put_back(slot);
        }
        self.expired.is_some().then(|| self.request(0, now))
    }

    /// Uses a slot that is due.
    pub(super) fn start(&mut self, now: Instant) {
        let forgotten = self.used.partition_point(|slot| self.expires_at(*slot) <= now);
        self.used.drain(..forgotten);
        let slot = self.take(now);
        self.used.extend(slot);
    }

    /// Takes back a start that has not called the handler.
    pub(super) fn undo_start(&mut self) {
        if let Some(slot) = self.used.pop_back() {
            self.unused.push_front(slot);
        }
    }

    fn remove_expired(&mut self, now: Instant) {
        for _ in 0..self.count_expired(now) {
            let Some(slot) = self.unused.pop_front() else { return };
            self.put_back(slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::super::store_clock::StoreClock;
    use super::{Reply, Slots, Spacing};
    use crate::broker::backend::shared_limit::Schedule;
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
