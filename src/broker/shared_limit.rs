//! A rate limit that processes share through a broker.

mod acquire;
mod forecast;
mod pause;
mod permits;
mod refusal;
mod slots;
mod spacing;
mod store_clock;

use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use self::acquire::Callers;
use self::slots::{Reply, Slots};
use self::spacing::Spacing;
use self::store_clock::StoreClock;
use super::Broker;
use super::backend::Reservation;
use crate::clock::{Clock, LONGEST_WAIT};
use crate::error::warnings::WarningLimit;
use crate::error::{Error, ErrorKind, Result};

pub(crate) use self::permits::Permits;
pub(crate) use self::refusal::LimitObstacle;

const LOG: &str = "windlass::shared_limit";

const LONGEST_NAME: usize = 200;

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
    long_pauses: WarningLimit,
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
            long_pauses: WarningLimit::default(),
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
        let refusal_seed = (grant.at_once + grant.spaced < request.calls).then(|| {
            let refusal =
                clock.next_jitter_seed().map_or_else(|| REFUSALS.fetch_add(1, Ordering::Relaxed), u64::from);
            grant.now.unsigned_abs() + refusal
        });
        Ok(Reply { request, grant, granted_at, refusal_seed })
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
