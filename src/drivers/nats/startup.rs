//! Repeats the first calls of a broker whose server answers before its JetStream is ready.
//!
//! A cluster accepts connections before it has elected its leaders. A check while connecting would need another
//! permission, so the calls wait instead.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use super::LOG;
use super::errors::is_unready;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::shared::connecting::endpoint::{Endpoint, STARTUP_LIMIT};
use crate::error::{Chain, Escaped, Result};

const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Startup {
    /// The end of `startup_timeout_ms`. `None` stands for no limit.
    end: Option<Instant>,
    /// The time of the first call that JetStream has served.
    served_at: OnceLock<Instant>,
}

impl Startup {
    pub(super) fn begin(endpoint: &Endpoint) -> Self {
        let timeout =
            Some(endpoint.startup_timeout.unwrap_or(STARTUP_LIMIT)).filter(|timeout| !timeout.is_zero());
        Self { end: timeout.map(|timeout| after(SystemClock.now(), timeout)), served_at: OnceLock::new() }
    }

    /// Repeats a call only if JetStream has not served any call yet. Afterwards, its own time limit applies.
    pub(super) async fn if_first<T, F: Future<Output = Result<T>>>(&self, call: impl Fn() -> F) -> Result<T> {
        if self.served_at.get().is_some() { call().await } else { Box::pin(self.repeat(call)).await }
    }

    /// Repeats a call while JetStream is not ready, until the startup is over. Each stream has its own election.
    pub(super) async fn repeat<T, F: Future<Output = Result<T>>>(&self, call: impl Fn() -> F) -> Result<T> {
        let mut next_warning = SystemClock.now();
        loop {
            let error = match call().await {
                Err(error) if is_unready(&error) && !self.is_over() => error,
                result => return result.inspect(|_| _ = self.served_at.set(SystemClock.now())),
            };
            if next_warning <= SystemClock.now() {
                next_warning = after(SystemClock.now(), WARNING_INTERVAL);
                tracing::warn!(
                    target: LOG, error = %Escaped(Chain(&error)),
                    "JetStream is not ready; retrying"
                );
            }
            SystemClock.sleep(STARTUP_RETRY_DELAY).await;
        }
    }

    fn is_over(&self) -> bool {
        let end = self.end.or_else(|| self.served_at.get().map(|time| after(*time, STARTUP_LIMIT)));
        end.is_some_and(|end| end <= SystemClock.now())
    }
}
