//! Reserves slots of the shared limits for the calls that wait for one.

use std::future::pending;
use std::time::Duration;

use super::control::Control;
use super::progress::StallReason;
use crate::backoff::Backoff;
use crate::broker::SharedLimit;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::warnings::limited_warn;

/// The pauses while the store fails.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(50)).with_max(Duration::from_secs(1));

/// Runs until it is dropped, or the program closes a store. The limits have the order of the scheduler's permits.
pub(super) async fn run(control: &Control, limits: &[SharedLimit]) {
    if limits.is_empty() {
        return pending().await;
    }
    let mut failures = 0_u32;
    loop {
        control.until(|view| view.lacks_permits).await;
        match reserve(control, limits).await {
            Ok(()) => failures = 0,
            Err(error) if error.kind() == ErrorKind::Closed => return control.fail(error),
            Err(error) => {
                failures = failures.saturating_add(1);
                pause_after(control, &error, failures).await;
            }
        }
    }
}

/// Asks each store whose slots are missing.
async fn reserve(control: &Control, limits: &[SharedLimit]) -> Result<()> {
    for (index, limit) in limits.iter().enumerate() {
        let request = control.update(|state, now| {
            let calls = state.scheduler.calls_to_permit(now);
            state.scheduler.permits.as_mut()?.request(index, calls, now)
        });
        let Some(request) = request else { continue };
        let reply = limit.reserve(request, &*control.clock).await?;
        control.update(|state, _| state.scheduler.permits.as_mut().map(|permits| permits.add(index, &reply)));
    }
    Ok(())
}

async fn pause_after(control: &Control, error: &Error, failures: u32) {
    let cause = Chain(error).to_string();
    if failures == 1 {
        limited_warn!(
            control.warnings.shared_limit_errors, control.clock.now(), target: module_path!(), queue = &*control.queue,
            error = %Escaped(&cause),
            "the store that holds the shared rate limit is failing, so no handler call can start until the \
             store recovers; retrying"
        );
    }
    let pause = PAUSES.delay(failures, 0);
    control.update(|state, now| state.watchdog.note_setback(StallReason::SharedLimit, cause, pause, now));
    control.clock.sleep(pause).await;
}
