//! Reserves slots of a shared limit for the calls that wait for one.

use std::future::pending;
use std::time::Duration;

use super::control::Control;
use super::progress::StallReason;
use crate::backoff::Backoff;
use crate::broker::SharedLimit;
use crate::error::{Chain, Error, ErrorKind, Escaped};
use crate::warnings::limited_warn;

/// The pauses while the store fails.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(50)).with_max(Duration::from_secs(1));

/// Runs until it is dropped, or the program closes the store.
pub(super) async fn run(control: &Control, limit: Option<SharedLimit>) {
    let Some(limit) = limit else { return pending().await };
    let mut failures = 0_u32;
    loop {
        control.until(|view| view.lacks_permits).await;
        let missing = control.update(|state, now| state.scheduler.missing_permits(now));
        if missing == 0 {
            continue;
        }
        match limit.reserve(missing.try_into().unwrap_or(u32::MAX), &*control.clock).await {
            Ok(slots) => {
                failures = 0;
                let ask_again_at = slots.ask_again_at;
                control.update(|state, _| state.scheduler.permits.as_mut().map(|permits| permits.add(slots)));
                if let Some(time) = ask_again_at {
                    control.clock.sleep_until(time).await;
                }
            }
            Err(error) if error.kind() == ErrorKind::Closed => return control.fail(error),
            Err(error) => {
                failures = failures.saturating_add(1);
                pause_after(control, &error, failures).await;
            }
        }
    }
}

async fn pause_after(control: &Control, error: &Error, failures: u32) {
    let cause = Chain(error).to_string();
    if failures == 1 {
        limited_warn!(
            control.warnings.shared_limit_errors, control.clock.now(), target: module_path!(), queue = &*control.queue,
            error = %Escaped(&cause), "the store of the shared limit fails, so no call starts until it is back"
        );
    }
    let pause = PAUSES.delay(failures, 0);
    control.update(|state, now| state.watchdog.note_setback(StallReason::SharedLimit, cause, pause, now));
    control.clock.sleep(pause).await;
}
