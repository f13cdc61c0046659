//! The task that reserves time slots of the shared rate limits, and finds out when a pause of such a limit has ended.
//!
//! A shared limit lives in a store, such as a database, and each call needs one of its slots. *Permit* is another word
//! for a slot, used in the scheduler and in the log. `Permits`, in `broker/shared_limit/slots.rs`, holds the slots of all
//! limits, and decides what to ask for.
//!
//! The scheduler does no I/O, so it only sets `lacks_permits` in the view. This task asks the store without the
//! consumer's lock, and adds the reply.

use std::sync::Arc;
use std::time::Duration;

use super::control::{Control, View};
use super::progress::StallReason;
use super::status::Status;
use crate::broker::SharedLimit;
use crate::clock::backoff::Backoff;
use crate::clock::within;
use crate::error::warnings::limited_warn;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The target of logs about shared limits.
const LOG: &str = "windlass::consumer::reserver";

/// The pauses while the store fails.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(50)).with_max(Duration::from_secs(1));

/// Runs until the consumer stops, and then hands back the unused slots.
///
/// `limits` must be in the order in which `SharedLimit::permits` has left them, because `Permits` knows a limit only by
/// its index. A shutdown does not interrupt a request, because the slots in its reply would be lost.
pub(super) async fn run(control: Arc<Control>, limits: Vec<SharedLimit>) {
    let mut failures = 0_u32;
    loop {
        control.until(|view| view.lacks_permits || is_stopping(view)).await;
        if control.read(|state| is_stopping(state.view)) {
            return refund_unused(&control, &limits).await;
        }
        match reserve(&control, &limits).await {
            Ok(()) => failures = 0,
            Err(error) if error.kind() == ErrorKind::Closed => control.fail(error),
            Err(error) => {
                failures = failures.saturating_add(1);
                pause_after(&control, &error, failures).await;
            }
        }
    }
}

fn is_stopping(view: View) -> bool {
    matches!(view.status, Status::Stopping | Status::Stopped)
}

/// Hands back the slots of calls that have not started, such as those of a daily quota that wait for a faster limit.
async fn refund_unused(control: &Control, limits: &[SharedLimit]) {
    for (index, limit) in limits.iter().enumerate() {
        let request =
            control.update(|state, now| state.scheduler.rates.shared.as_mut()?.refund_unused(index, now));
        let Some(request) = request else { continue };
        // A store has no separate operation for a refund. This request asks for 0 slots, and carries the unused ones.
        if let Err(error) = limit.reserve(request, &*control.clock).await {
            tracing::info!(
                target: LOG,
                queue = &*control.queue, error = %Escaped(Chain(&error)),
                "could not return unused permits to the shared limit, so they count as calls"
            );
        }
    }
}

/// Sends a request to each store that needs one: for missing slots, to hand back expired ones, or to check a pause.
///
/// Each reply is added before the next request is made, because a limit is asked only for calls that the earlier ones
/// allow.
async fn reserve(control: &Control, limits: &[SharedLimit]) -> Result<()> {
    for (index, limit) in limits.iter().enumerate() {
        let request = control.update(|state, now| {
            let calls = state.scheduler.calls_to_permit(now);
            state.scheduler.rates.shared.as_mut()?.request(index, calls, now)
        });
        let Some(request) = request else { continue };
        let reply = limit.reserve(request, &*control.clock).await?;
        control.update(|state, _| {
            state.scheduler.rates.shared.as_mut().map(|permits| permits.add(index, &reply))
        });
    }
    Ok(())
}

/// Backs off after this number of `failures` in a row, and tells the stall detector why no call starts.
async fn pause_after(control: &Control, error: &Error, failures: u32) {
    let cause = Chain(error).to_string();
    if failures == 1 {
        limited_warn!(
            control.warnings.shared_limit_errors, control.clock.now(), target: LOG, queue = &*control.queue,
            error = %Escaped(&cause),
            "the store that holds the shared rate limit is failing, so no handler call can start until the \
             store recovers; retrying"
        );
    }
    let pause = PAUSES.delay(failures, 0);
    control.update(|state, now| state.stalls.note_setback(StallReason::SharedLimit, cause, pause, now));
    within(&*control.clock, pause, control.until(is_stopping)).await;
}
