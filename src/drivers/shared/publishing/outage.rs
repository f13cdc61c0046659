//! Decides which connection errors a publish waits out, and remembers the last one for its timeout.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::outcome::not_sent;
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result};

/// The pauses between the attempts to connect. They are short, because a caller is waiting.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(25)).with_max(Duration::from_millis(500));

/// Returns true if the broker is away or starting, so that waiting can cure this error of an unsent message.
pub(super) fn is_outage(error: &Error) -> bool {
    let is_about_connection = match error.kind() {
        ErrorKind::Disconnected | ErrorKind::Timeout => true,
        ErrorKind::Refused | ErrorKind::Other => is_from_connecting(error),
        _ => false,
    };
    // A wrong password or certificate can count as transient, but it lasts until an operator repairs it.
    is_about_connection && error.is_transient() && !error.needs_repair()
}

fn is_from_connecting(error: &Error) -> bool {
    error.operation() == "connect"
}

/// The last failed attempt to connect, with its time.
#[derive(Default)]
pub(super) struct Outage(Mutex<Option<(Error, Instant)>>);

impl Outage {
    /// Calls `connect` until it succeeds, or fails for another reason than an outage. The caller limits the time.
    pub(super) async fn wait_out<T, F: Future<Output = Result<T>>>(
        &self,
        connect: impl Fn() -> F,
    ) -> Result<T> {
        let mut failures = 0;
        loop {
            match connect().await {
                Ok(connected) => return Ok(connected),
                Err(error) => self.pause_after(error, &mut failures).await?,
            }
        }
    }

    /// Counts a failed attempt, and waits for the next one. Returns the error at once if waiting cannot cure it.
    pub(super) async fn pause_after(&self, error: Error, failures: &mut u32) -> Result<()> {
        if is_outage(&error) || is_from_connecting(&error) {
            *self.0.lock() = Some((error.clone(), SystemClock.now()));
        }
        if !is_outage(&error) {
            return Err(error);
        }
        *failures = failures.saturating_add(1);
        SystemClock.sleep(PAUSES.delay(*failures, 0)).await;
        Ok(())
    }

    /// Returns the error of the last attempt, if that has failed after `time`.
    pub(super) fn error_since(&self, time: Instant) -> Option<Error> {
        let last = self.0.lock();
        last.as_ref().filter(|(_, failed_at)| time <= *failed_at).map(|(error, _)| error.clone())
    }

    /// Returns the error for a publish that has started at `time`, and has timed out before it was sent.
    pub(super) fn timed_out(&self, time: Instant) -> Error {
        not_sent(self.error_since(time))
    }
}
