//! Turns the panics of users' code, and calls that take too long, into errors.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt;

use super::error::HandlerError;
use crate::clock::{Clock, within};

/// Runs a call of a handler, and turns a panic into an error. After `limit`, calls `cancel` and drops the call, unless
/// `is_lifted` returns true then, as it does if a route has its own timeout.
///
/// `start` creates the future in its final place, because each layer around it would otherwise copy it.
pub(crate) async fn guarded<R, F: Future<Output = Result<R, HandlerError>>>(
    start: impl FnOnce() -> F,
    limit: Option<Duration>,
    clock: &dyn Clock,
    is_lifted: impl FnOnce() -> bool,
    cancel: impl FnOnce(),
) -> Result<R, HandlerError> {
    let limited = pin!(async {
        let mut call = pin!(start());
        let Some(limit) = limit else { return call.await };
        match within(clock, limit, call.as_mut()).await {
            Some(result) => result,
            None if is_lifted() => call.await,
            None => {
                cancel();
                Err(HandlerError::Timeout { after: limit })
            }
        }
    });
    AssertUnwindSafe(limited)
        .catch_unwind()
        .await
        .unwrap_or_else(|panic| Err(HandlerError::from_panic(panic)))
}

pub(crate) fn caught<R>(run: impl FnOnce() -> R) -> Result<R, HandlerError> {
    catch_unwind(AssertUnwindSafe(run)).map_err(HandlerError::from_panic)
}
