//! Pauses a limit for all its users.

use std::time::Duration;

use super::{LOG, SharedLimit, check_name};
use crate::broker::Broker;
use crate::broker::backend::shared_limit::{Pause, Reservation};
use crate::error::warnings::limited_warn;
use crate::error::{Escaped, Result};

/// Long enough for a daily quota. After it, the next call asks the service again.
const LONGEST_PAUSE: Duration = Duration::from_secs(24 * 3_600);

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
                self.0.long_pauses, self.0.store.clock().now(), target: LOG, limit = %Escaped(name), requested = ?duration,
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

impl Broker {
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
