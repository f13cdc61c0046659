//! Turns the panics of users' code, and calls that take too long, into errors.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::time::Duration;

use futures::FutureExt;
use tokio_util::sync::CancellationToken;

use super::error::HandlerError;
use crate::clock::{Clock, within};

/// Runs a call of a handler. After `limit`, gives it up and cancels its `token`.
///
/// The call is pinned, because each layer of a future would otherwise copy it.
pub(crate) async fn guarded<R>(
    call: Pin<&mut impl Future<Output = Result<R, HandlerError>>>,
    limit: Option<Duration>,
    clock: &dyn Clock,
    token: &CancellationToken,
) -> Result<R, HandlerError> {
    let limited = async {
        let Some(limit) = limit else { return call.await };
        within(clock, limit, call).await.unwrap_or_else(|| {
            token.cancel();
            Err(HandlerError::Timeout { after: limit })
        })
    };
    AssertUnwindSafe(limited)
        .catch_unwind()
        .await
        .unwrap_or_else(|panic| Err(HandlerError::from_panic(panic)))
}

pub(crate) fn caught<R>(run: impl FnOnce() -> R) -> Result<R, HandlerError> {
    catch_unwind(AssertUnwindSafe(run)).map_err(HandlerError::from_panic)
}
