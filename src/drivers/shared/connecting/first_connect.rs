//! Repeats the first connect, because a service can start before its broker.

use std::time::Duration;

use super::endpoint::{Endpoint, STARTUP_LIMIT};
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, SystemClock, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const PAUSES: Backoff = Backoff::new(Duration::from_millis(100)).with_max(Duration::from_secs(2));

pub(crate) struct FirstConnect {
    /// Zero means no limit.
    limit: Duration,
}

impl FirstConnect {
    pub(crate) fn new(endpoint: &Endpoint) -> Self {
        Self { limit: endpoint.startup_timeout.unwrap_or(STARTUP_LIMIT) }
    }

    /// Opens the first connection. Tries again after transient errors, until the time for the startup is over.
    pub(crate) async fn run<T, F: Future<Output = Result<T>>>(&self, connect: impl Fn() -> F) -> Result<T> {
        let mut last_error = Error::new(ErrorKind::Timeout, "connect");
        let connecting = Box::pin(async {
            let mut attempt = 0_u32;
            loop {
                match connect().await {
                    // A missing database or virtual host does not appear by itself.
                    Err(error) if error.is_transient() && error.kind() != ErrorKind::NotFound => {
                        last_error = error;
                    }
                    done => return done,
                }
                // About once a minute.
                if attempt.is_multiple_of(30) {
                    let error = Chain(&last_error);
                    tracing::warn!(
                        target: "windlass::broker::connect", error = %Escaped(&error),
                        "cannot connect to the broker at startup; check the URL and that the broker is \
                         running; retrying"
                    );
                }
                attempt = attempt.saturating_add(1);
                SystemClock.sleep(PAUSES.delay(attempt, 0)).await;
            }
        });
        let connected = match self.limit {
            Duration::ZERO => Some(connecting.await),
            limit => within(&SystemClock, limit, connecting).await,
        };
        connected.unwrap_or_else(|| Err(with_advice(last_error)))
    }
}

/// Adds the usual fix, unless the error names another cause, such as a connection limit.
fn with_advice(error: Error) -> Error {
    if !error.is_unreachable() {
        return error;
    }
    let details = error.message().map(|text| format!("{text}; ")).unwrap_or_default();
    error.with_message(format!("{details}check that the broker is running, and that the URL is correct"))
}
