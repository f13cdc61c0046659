//! A rate limit that processes share through a broker.

mod permits;
mod schedule;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

pub(crate) use self::permits::Permits;
pub(crate) use self::schedule::{Grant, Reservation};

use self::permits::{Slots, StoreClock};
use self::schedule::Spacing;
use super::Broker;
use crate::backoff::Backoff;
use crate::clock::{Clock, LONGEST_WAIT, after};
use crate::error::{Error, ErrorKind, Result};

const LONGEST_NAME: usize = 200;

/// The time before the next free slot at which a process asks again. It varies, so that the nearest one does not always win.
const LEAD: Backoff = Backoff::new(Duration::from_millis(140)).with_jitter(0.6);

/// A rate limit for all processes that use its name in one broker. [`Broker::shared_limit`] opens it.
///
/// Pass a clone to [each consumer](crate::QueueConsumer::shared_limit) that calls the limited API, whichever broker has its
/// queue. Other code can wait with [`acquire`](Self::acquire).
#[derive(Clone)]
pub struct SharedLimit(Arc<Limit>);

struct Limit {
    store: Broker,
    name: String,
    spacing: Spacing,
    store_clock: Mutex<StoreClock>,
    /// Lets one call of `acquire` ask at a time, so that many waiting tasks neither flood the store nor starve.
    asking: tokio::sync::Mutex<()>,
}

/// # Shared rate limits
impl Broker {
    /// Opens a [rate limit](crate::guide::limits#share-a-rate-limit) of `calls` in each `period`, which this broker stores.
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
    /// Only the time of the last call is stored, so a deploy can change the rate. While processes disagree, the highest of
    /// their rates holds.
    ///
    /// # Errors
    ///
    /// `Invalid` if `calls` or `period` is 0, or the name does not have 1 to 200 bytes. `Refused` without the permission.
    /// `Unsupported` except on PostgreSQL, SQLite, Redis and in memory, and on PostgreSQL until an old schema is
    /// [migrated](Self::migrate).
    pub async fn shared_limit(&self, name: &str, calls: u32, period: Duration) -> Result<SharedLimit> {
        check(name, calls, period)?;
        let limit = SharedLimit(Arc::new(Limit {
            store: self.clone(),
            name: name.to_owned(),
            spacing: Spacing::new(calls, period.min(LONGEST_WAIT)),
            store_clock: Mutex::default(),
            asking: tokio::sync::Mutex::default(),
        }));
        limit.reserve(0, &*self.clock()).await?;
        Ok(limit)
    }
}

fn check(name: &str, calls: u32, period: Duration) -> Result<()> {
    let text = if !(1..=LONGEST_NAME).contains(&name.len()) || name.contains('\0') {
        format!("the name is empty, too long, or has a NUL; use 1 to {LONGEST_NAME} bytes of text")
    } else if calls == 0 || period.is_zero() {
        format!(
            "limit {name:?} allows {calls} calls in {period:?}; use at least 1 call, and a period such as 1 s"
        )
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::Invalid, Reservation::OPERATION).with_message(text))
}

impl SharedLimit {
    /// Waits until the limit allows one call, as in a loop over a stream. Each call takes a round trip to the store.
    /// Cancel safe.
    ///
    /// # Errors
    ///
    /// The error of the store. No call is allowed then.
    pub async fn acquire(&self) -> Result<()> {
        let clock = &*self.0.store.clock();
        let mut permits = self.permits();
        while !permits.allows_start(clock.now()) {
            match permits.next_start(clock.now()) {
                Some(start) => clock.sleep_until(start).await,
                None => permits.add(self.reserve_one(clock).await?),
            }
        }
        Ok(())
    }

    async fn reserve_one(&self, clock: &dyn Clock) -> Result<Slots> {
        let _turn = self.0.asking.lock().await;
        loop {
            let slots = self.reserve(1, clock).await?;
            let Some(time) = slots.ask_again_at else { return Ok(slots) };
            clock.sleep_until(time).await;
        }
    }

    pub(crate) fn permits(&self) -> Permits {
        Permits::new(self.0.spacing)
    }

    /// Reserves up to `calls` slots, and returns their times on `clock`.
    pub(crate) async fn reserve(&self, calls: u32, clock: &dyn Clock) -> Result<Slots> {
        static REFUSALS: AtomicU64 = AtomicU64::new(0);
        let Limit { store, name, spacing, store_clock, .. } = &*self.0;
        let request = Reservation { calls, interval: spacing.interval_micros() };
        let sent = clock.now();
        let granted = store.only_builtin(Reservation::OPERATION)?.reserve(name, request).await;
        let grant = granted.map_err(|error| error.with_context("limit", name))?;
        let received = clock.now();
        let granted_at =
            store_clock.lock().unwrap_or_else(PoisonError::into_inner).translate(grant.now, sent, received);
        let wait = Duration::from_micros(grant.first.abs_diff(grant.now));
        let ask_again_at = (grant.calls < calls).then(|| {
            let refusal =
                clock.next_jitter_seed().map_or_else(|| REFUSALS.fetch_add(1, Ordering::Relaxed), u64::from);
            let seed = grant.now.unsigned_abs() + refusal;
            after(granted_at, (wait + spacing.interval * grant.calls).saturating_sub(LEAD.delay(1, seed)))
        });
        Ok(Slots { first: after(granted_at, wait), count: grant.calls, ask_again_at })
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
