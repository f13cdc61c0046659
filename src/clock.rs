//! Time. Every wait and every timestamp of this crate comes from a [`Clock`].
//!
//! [`SystemClock`] is the real time. [`ControlledClock`] moves only when a test advances it.

#![allow(clippy::disallowed_methods)]

#[cfg_attr(doc, doc(hidden))] // shown as `windlass::backoff`
pub mod backoff;
mod calls;
mod controlled;
mod real_time;
mod tasks;

use std::fmt;
use std::future::Future;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant, SystemTime};

use futures::future::{self, BoxFuture, Either};
use futures::poll;
use tokio::sync::Notify;

pub use controlled::ControlledClock;

pub(crate) use calls::Asleep;
pub(crate) use real_time::is_tokio_paused;
pub(crate) use tasks::tracked;

use crate::error::{Error, ErrorKind, Result};

/// The future of [`Clock::sleep`].
pub type Sleep = BoxFuture<'static, ()>;

/// A source of time: a monotonic clock for waits, and a wall clock for dates.
pub trait Clock: fmt::Debug + Send + Sync + 'static {
    /// Returns the monotonic time.
    fn now(&self) -> Instant;

    /// Returns the date and time. It may jump in either direction.
    fn wall(&self) -> SystemTime;

    /// Waits until `deadline`. Cancel safe.
    fn sleep_until(&self, deadline: Instant) -> Sleep;

    /// Waits for `duration`, at most [`LONGEST_WAIT`]. Cancel safe.
    fn sleep(&self, duration: Duration) -> Sleep {
        self.sleep_until(after(self.now(), duration))
    }

    /// Waits like [`sleep`](Self::sleep), as the timeout of other work. The caller still waits for that work, so a
    /// controlled clock does not count it as asleep.
    #[doc(hidden)]
    fn timeout(&self, duration: Duration) -> Sleep {
        self.sleep(duration)
    }

    /// Returns a number to use in place of a random one, if this is the clock of a test.
    #[doc(hidden)]
    fn next_jitter_seed(&self) -> Option<u32> {
        None
    }

    /// Returns the controlled clock to which tasks and calls must report.
    #[doc(hidden)]
    fn controlled(&self) -> Option<&ControlledClock> {
        None
    }
}

/// The real time for which a test tool waits.
const TEST_LIMIT: Duration = Duration::from_secs(10);

/// The longest wait: 30 years. Some systems cannot represent a much later [`Instant`].
pub const LONGEST_WAIT: Duration = Duration::from_secs(86_400 * 365 * 30);

/// Adds `duration`, at most [`LONGEST_WAIT`], to `start`. Returns `start` if the sum overflows.
pub fn after(start: Instant, duration: Duration) -> Instant {
    start.checked_add(duration.min(LONGEST_WAIT)).unwrap_or(start)
}

/// Returns the earlier of two deadlines, each of which may be missing.
#[inline]
pub(crate) fn earliest(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        _ => one.or(other),
    }
}

/// The real time, from tokio and the standard library.
///
/// Waits need a tokio runtime with its timer enabled.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn wall(&self) -> SystemTime {
        SystemTime::now()
    }

    fn sleep_until(&self, deadline: Instant) -> Sleep {
        Box::pin(tokio::time::sleep_until(deadline.into()))
    }
}

/// Runs `work` for at most `limit`. Returns `None`, and drops `work`, if it takes longer.
pub async fn within<F: Future>(clock: &dyn Clock, limit: Duration, work: F) -> Option<F::Output> {
    let mut work = pin!(work);
    // Work that is done at once needs no timer.
    if let Poll::Ready(output) = poll!(work.as_mut()) {
        return Some(output);
    }
    match future::select(work, clock.timeout(limit)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(((), _)) => None,
    }
}

/// Waits until `condition` returns true. Checks it after each notification. For tests: after 10 s of real time, returns
/// `Timeout` with the text of `explain`.
pub(crate) async fn until(
    changed: &Notify,
    mut condition: impl FnMut() -> bool,
    explain: impl FnOnce() -> String,
) -> Result<()> {
    let reached = async {
        loop {
            let changed = changed.notified();
            if condition() {
                return;
            }
            changed.await;
        }
    };
    match future::select(pin!(reached), pin!(real_time::sleep(TEST_LIMIT))).await {
        Either::Left(_) => Ok(()),
        Either::Right(_) => Err(Error::new(ErrorKind::Timeout, "until").with_message(explain())),
    }
}
