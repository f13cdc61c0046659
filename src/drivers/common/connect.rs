use std::time::Duration;

use crate::backoff::Backoff;
use crate::clock::{Clock, SystemClock, within};
use crate::error::{Chain, Error, ErrorKind, Result};

/// The time limit for the first connection. It is long, because services often start together with their broker.
const LIMIT: Duration = Duration::from_secs(30);

const PAUSES: Backoff = Backoff::new(Duration::from_millis(100)).with_max(Duration::from_secs(2));

/// Opens the first connection. Tries again while the broker does not answer, for up to 30 s.
pub(crate) async fn connect<T, F: Future<Output = Result<T>>>(connect: impl Fn() -> F) -> Result<T> {
    let mut last_error = Error::new(ErrorKind::Timeout, "connect");
    let connecting = async {
        let mut attempt = 0;
        loop {
            match connect().await {
                // A missing database or virtual host does not appear by itself.
                Err(error) if error.is_transient() && error.kind() != ErrorKind::NotFound => {
                    last_error = error;
                }
                done => return done,
            }
            attempt += 1;
            if attempt == 1 {
                tracing::warn!(target: "windlass::broker::connect", error = %Chain(&last_error), "cannot connect; trying for 30 s");
            }
            SystemClock.sleep(PAUSES.delay(attempt, 0)).await;
        }
    };
    within(&SystemClock, LIMIT, Box::pin(connecting)).await.unwrap_or_else(|| {
        let details = last_error.message().map(|text| format!("{text}; ")).unwrap_or_default();
        Err(last_error.with_message(format!("{details}check that the broker runs, and the host in the URL")))
    })
}
