//! A rate limit that processes share through a broker, which is called its *store*.
//!
//! The store grants *slots*: evenly spaced times, at each of which one call may start. `backend/shared_limit.rs` has that
//! rule, `spacing.rs` derives the distance from the rate, and `slots.rs` keeps the granted slots in this process. This file
//! does the I/O: it asks the store, pauses the limit, and lets tasks outside of a consumer wait for it.

mod slots;
mod spacing;

use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use self::slots::{Reply, Slot, Slots};
use self::spacing::Spacing;
use super::Broker;
use super::backend::{Pause, Reservation};
use crate::clock::{Clock, LONGEST_WAIT, after};
use crate::error::warnings::{WarningLimit, limited_warn};
use crate::error::{Error, ErrorKind, Escaped, Result};

pub(crate) use self::slots::{LimitObstacle, Permits};

const LOG: &str = "windlass::shared_limit";

const LONGEST_NAME: usize = 200;

/// Long enough for a daily quota. After it, the next call asks the service again.
const LONGEST_PAUSE: Duration = Duration::from_secs(24 * 3_600);

/// The time without a slot after which `acquire` warns that a process with a higher rate takes them all. A consumer reports
/// that as a stall.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// A rate limit for all processes that use its name in one broker. [`Broker::shared_limit`] opens it.
///
/// Pass a clone to [each consumer](crate::QueueConsumer::shared_limit) that calls the limited API, whichever broker has its
/// queue. Other code can wait with [`acquire`](Self::acquire). A handler can [`pause`](Self::pause) it.
#[derive(Clone)]
pub struct SharedLimit(Arc<Limit>);

struct Limit {
    store: Broker,
    name: Arc<str>,
    spacing: Spacing,
    store_clock: Mutex<StoreClock>,
    callers: Callers,
    long_pause_warnings: WarningLimit,
}

/// # Shared rate limits
impl Broker {
    /// Opens a [rate limit](crate::guide::reference::limits#share-a-rate-limit) of `calls` in each `period`, which this broker stores.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// # let broker = windlass::open("memory:").await?;
    /// let limit = broker.shared_limit("payments-api", 100, std::time::Duration::from_secs(1)).await?;
    /// limit.acquire().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A deploy can change the rate. While processes disagree, the highest of their rates holds, and the others may get no
    /// calls.
    ///
    /// # Errors
    ///
    /// `Invalid` if `calls` or `period` is 0, or the name does not have 1 to 200 bytes. `Refused` without the permission.
    /// `Unsupported` except on PostgreSQL, SQLite, Redis and in memory.
    pub async fn shared_limit(&self, name: &str, calls: u32, period: Duration) -> Result<SharedLimit> {
        check_name(name)?;
        check_rate(name, calls, period)?;
        let spacing = Spacing::new(calls, period.min(LONGEST_WAIT));
        let limit = SharedLimit::new(self.clone(), name.into(), spacing, StoreClock::default());
        let clock = self.clock();
        limit.reserve(limit.slots(spacing).request(0, clock.now()), &*clock).await?;
        Ok(limit)
    }

    /// Applies a request to the pause of a limit, and returns the time until that ends. Public only for the CLI, which does
    /// not know the rate of the limit.
    #[doc(hidden)]
    pub async fn change_pause(&self, limit: &str, request: Pause) -> Result<Duration> {
        check_name(limit)?;
        let left = self.call(Reservation::OPERATION, |backend| backend.pause_limit(limit, request)).await;
        let left = left.map_err(|error| error.with_context("limit", limit))?;
        Ok(Duration::from_micros(left.try_into().unwrap_or(0)))
    }
}

fn check_name(name: &str) -> Result<()> {
    if (1..=LONGEST_NAME).contains(&name.len()) && !name.contains('\0') {
        return Ok(());
    }
    Err(invalid(format!(
        "the limit's name is empty, too long, or contains a NUL character; use 1 to {LONGEST_NAME} bytes of \
         text"
    )))
}

fn check_rate(name: &str, calls: u32, period: Duration) -> Result<()> {
    if calls > 0 && !period.is_zero() {
        return Ok(());
    }
    Err(invalid(format!(
        "limit {name:?} has an invalid rate of {calls} calls in {period:?}; use at least 1 call, and a period \
         greater than 0"
    )))
}

fn invalid(text: String) -> Error {
    Error::new(ErrorKind::Invalid, Reservation::OPERATION).with_message(text)
}

impl SharedLimit {
    fn new(store: Broker, name: Arc<str>, spacing: Spacing, store_clock: StoreClock) -> Self {
        Self(Arc::new(Limit {
            callers: Callers::new(Slots::new(Arc::clone(&name), spacing)),
            store,
            name,
            spacing,
            store_clock: Mutex::new(store_clock),
            long_pause_warnings: WarningLimit::default(),
        }))
    }

    /// Allows a [burst](crate::guide::reference::limits#allow-a-burst) of this many calls at once, after the limit was unused for long
    /// enough. Default: 1, so all calls are evenly spaced. 0 counts as 1.
    ///
    /// The burst refills at the rate of the limit. One period can therefore have up to `calls + burst - 1` calls.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// # let broker = windlass::open("memory:").await?;
    /// let day = std::time::Duration::from_hours(24);
    /// let limit = broker.shared_limit("geocoder", 900, day).await?.with_burst(100);
    /// for _ in 0..100 {
    ///     limit.acquire().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_burst(self, burst: u32) -> Self {
        let spacing = self.0.spacing.with_extra(burst.saturating_sub(1));
        let store_clock = *self.0.store_clock.lock();
        Self::new(self.0.store.clone(), Arc::clone(&self.0.name), spacing, store_clock)
    }

    pub(crate) fn name(&self) -> &str {
        &self.0.name
    }

    /// Sorts the limits of a consumer, and returns the holder of their slots if there is any limit.
    ///
    /// The slowest comes first. Those with a short period come last, because their slots cannot wait for another limit.
    pub(crate) fn permits(limits: &mut [Self]) -> Option<Permits> {
        limits.sort_by_key(|limit| (limit.0.spacing.has_short_period(), Reverse(limit.0.spacing.interval)));
        let (last, earlier) = limits.split_last()?;
        let earlier = earlier.iter().map(|limit| limit.slots(limit.0.spacing.before_other_limit()));
        Some(Permits::new(earlier.chain([last.slots(last.0.spacing)]).collect()))
    }

    fn slots(&self, spacing: Spacing) -> Slots {
        Slots::new(Arc::clone(&self.0.name), spacing)
    }

    /// Asks the store, and translates its reply to `clock`.
    pub(crate) async fn reserve(&self, request: Reservation, clock: &dyn Clock) -> Result<Reply> {
        static REFUSALS: AtomicU64 = AtomicU64::new(0);
        let Limit { store, name, store_clock, .. } = &*self.0;
        let sent = clock.now();
        let granted = store.call(Reservation::OPERATION, |backend| backend.reserve(name, request)).await;
        let grant = granted.map_err(|error| error.with_context("limit", &**name))?;
        let received = clock.now();
        let granted_at = store_clock.lock().translate(grant.now, sent, received);
        // A request that has got too few slots is repeated after a time with jitter. This seed varies between requests, and
        // comes from the clock in a test, so that each run is the same.
        let refusal_seed = (grant.at_once + grant.spaced < request.calls).then(|| {
            let refusal =
                clock.next_jitter_seed().map_or_else(|| REFUSALS.fetch_add(1, Ordering::Relaxed), u64::from);
            grant.now.unsigned_abs() + refusal
        });
        Ok(Reply { request, grant, granted_at, refusal_seed })
    }

    /// Waits until the limit allows one call, as in a loop over a stream.
    ///
    /// This takes a round trip to the store, which all tasks share that wait for this limit or a clone of it. Cancel safe,
    /// but the quota that this round trip has reserved may then go unused.
    ///
    /// # Errors
    ///
    /// The error of the store. No call is allowed then.
    pub async fn acquire(&self) -> Result<()> {
        let clock = &*self.0.store.clock();
        let mut expired = None;
        loop {
            let slot = self.next_slot(expired, clock).await?;
            if slot.start > clock.now() {
                clock.sleep_until(slot.start).await;
            }
            if clock.now() < slot.expires_at(self.0.spacing.tolerance) {
                return Ok(());
            }
            expired = Some(slot);
        }
    }

    /// Returns a slot before it begins, so that the next request overlaps with the wait for it. `expired` is the slot that
    /// the caller has just missed, which the next request hands back.
    async fn next_slot(&self, expired: Option<Slot>, clock: &dyn Clock) -> Result<Slot> {
        let callers = &self.0.callers;
        let waiting = Waiting::new(&callers.waiting);
        let mut slots = callers.slots.lock().await;
        if let Some(slot) = expired {
            slots.mark_for_refund(slot);
        }
        loop {
            let now = clock.now();
            if let Some(slot) = slots.take(now) {
                // The next task must not ask for this one.
                drop(waiting);
                return Ok(slot);
            }
            if let Some(time) = slots.ask_again_at(now) {
                self.warn_about_rival(&slots, now);
                clock.sleep_until(time).await;
            }
            let calls = callers.waiting.load(Ordering::Relaxed).min(self.0.spacing.capacity());
            let request = slots.request(calls, clock.now());
            slots.add(&self.reserve(request, clock).await?);
        }
    }

    /// Warns if a process with a higher rate has taken all slots for `WARN_AFTER`.
    fn warn_about_rival(&self, slots: &Slots, now: Instant) {
        if let Some(obstacle @ LimitObstacle::Rival { since, .. }) = slots.obstacle(now)
            && now.saturating_duration_since(since) >= WARN_AFTER
        {
            limited_warn!(self.0.callers.rival_warnings, now, target: LOG, "`acquire` is stalled: {}", Escaped(&obstacle));
        }
    }
}

/// # Pauses
impl SharedLimit {
    /// [Pauses](crate::guide::reference::limits#obey-retry-after) the limit in all processes, for example for the `Retry-After` of a
    /// service. Returns the time until the pause ends.
    ///
    /// The pause takes effect within 500 ms, and outlasts a restart. It never shortens an earlier one. A `duration` of more
    /// than 24 hours counts as 24 hours.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use std::time::Duration;
    ///
    /// # let broker = windlass::open("memory:").await?;
    /// let limit = broker.shared_limit("payments-api", 100, Duration::from_secs(1)).await?;
    /// limit.pause(Duration::from_secs(30)).await?;
    /// assert!(limit.paused_for().await?.is_some());
    /// limit.resume().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The error of the store. The limit may not be paused then.
    pub async fn pause(&self, duration: Duration) -> Result<Duration> {
        let name = &self.0.name;
        if duration > LONGEST_PAUSE {
            limited_warn!(
                self.0.long_pause_warnings, self.0.store.clock().now(), target: LOG, limit = %Escaped(name), requested = ?duration,
                "the requested pause exceeds the maximum, so the shared limit is paused for 24 hours; use \
                 `resume` to end the pause sooner"
            );
        }
        let length = duration.min(LONGEST_PAUSE).as_micros().try_into().unwrap_or(i64::MAX);
        let left = self.change_pause(Pause::Extend(length)).await?;
        tracing::info!(target: LOG, limit = %Escaped(name), ?left, "the shared limit is paused");
        Ok(left)
    }

    /// Returns the time until the current pause ends, or `None` if there is none. Takes a round trip to the store.
    ///
    /// # Errors
    ///
    /// The error of the store.
    pub async fn paused_for(&self) -> Result<Option<Duration>> {
        let left = self.change_pause(Pause::Read).await?;
        Ok(Some(left).filter(|left| !left.is_zero()))
    }

    /// Ends the current pause, if there is one. Calls that wait for it start within 10 s.
    ///
    /// # Errors
    ///
    /// The error of the store.
    pub async fn resume(&self) -> Result<()> {
        self.change_pause(Pause::End).await.map(drop)
    }

    async fn change_pause(&self, request: Pause) -> Result<Duration> {
        self.0.store.change_pause(&self.0.name, request).await
    }
}

impl fmt::Debug for SharedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedLimit")
            .field("name", &self.0.name)
            .field("store", &self.0.store)
            .finish_non_exhaustive()
    }
}

/// The tasks that wait in `acquire`. They get their slots in the order of their arrival, and the first one asks for all.
struct Callers {
    /// The number of those without a slot.
    waiting: AtomicUsize,
    /// Held while its task waits for the store. The lock is fair, which keeps the order of arrival.
    slots: tokio::sync::Mutex<Slots>,
    rival_warnings: WarningLimit,
}

impl Callers {
    fn new(slots: Slots) -> Self {
        Self {
            waiting: AtomicUsize::new(0),
            slots: tokio::sync::Mutex::new(slots),
            rival_warnings: WarningLimit::default(),
        }
    }
}

/// Counts a task until it has its slot, or is cancelled.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Translates the times of a store to the local clock. Has the last time of the store, in microseconds, and the local time
/// at that moment.
#[derive(Clone, Copy, Default)]
struct StoreClock(Option<(i64, Instant)>);

impl StoreClock {
    /// Returns the local time at which the store has read `time` from its clock.
    ///
    /// Earlier replies predict it, so that a slow reply does not shift its slots onto those of other processes. The request
    /// and the reply bound it, which corrects any drift or jump.
    fn translate(&mut self, time: i64, sent: Instant, received: Instant) -> Instant {
        let predicted = self.0.and_then(|(earlier, local)| {
            Some(after(local, Duration::from_micros(u64::try_from(time - earlier).ok()?)))
        });
        let local = predicted.filter(|predicted| (sent..=received).contains(predicted)).unwrap_or(received);
        self.0 = Some((time, local));
        local
    }
}
