//! Stops a consumer that has had no message for the time of `stop_when_idle`.

use std::future::pending;
use std::time::{Duration, Instant};

use super::control::{Control, LOG};
use super::scheduler::Mode;
use crate::broker::QueueStats;
use crate::clock::{after, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::source::{Health, innermost};

/// The time between two checks of the source's health, and the shortest one between two requests to the broker.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout for counting the ready messages.
const COUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns when it has begun the shutdown.
pub(super) async fn run(control: &Control) {
    let Some(timeout) = control.rules.idle_timeout else { return pending().await };
    loop {
        control.until(|view| view.idle_since.is_some()).await;
        let Some(since) = control.read(|state| state.view.idle_since) else { continue };
        let left = tokio::select! {
            biased;
            () = control.until(|view| view.idle_since != Some(since)) => continue,
            left = until_queue_is_empty(control, timeout) => left,
        };
        if stop_if_still_idle(control, since) {
            tracing::info!(
                target: LOG, queue = &*control.queue, after = ?timeout,
                delayed = left.and_then(|left| left.delayed), in_flight = left.and_then(|left| left.in_flight),
                "the consumer is stopping because it is idle; messages that are delayed or in flight \
                 elsewhere stay with the broker"
            );
            return;
        }
    }
}

fn stop_if_still_idle(control: &Control, since: Instant) -> bool {
    control.update(|state, _| {
        state.has_stopped_when_idle = state.view.idle_since == Some(since);
        if state.has_stopped_when_idle {
            state.scheduler.set_mode(Mode::Stopping);
        }
        state.has_stopped_when_idle
    })
}

/// Waits for `timeout`, and again for as long as the broker has ready messages. A standby gets none of them, but must stay.
///
/// Returns what is left in the queue, if that is known.
async fn until_queue_is_empty(control: &Control, timeout: Duration) -> Option<QueueStats> {
    let queue = &*control.queue;
    until_healthy_for(control, timeout).await;
    let mut checks = 0_u64;
    loop {
        checks += 1;
        match read_stats(control).await {
            Ok(left @ (None | Some(QueueStats { ready: 0, .. }))) => return left,
            Err(error) if is_denied(&error) => {
                tracing::warn!(
                    target: LOG, queue, error = %Escaped(Chain(&error)),
                    "`stop_when_idle` is stopping the consumer without checking that the queue is empty, because \
                     the broker user is not allowed to count its messages; grant that permission"
                );
                return None;
            }
            _ if !checks.is_power_of_two() => {}
            Ok(Some(QueueStats { ready, delayed, in_flight })) => tracing::info!(
                target: LOG, queue, ready, delayed, in_flight,
                "the consumer is idle but keeps running, because the queue still has ready messages; they \
                 may be waiting for their key or for another consumer"
            ),
            Err(error) => tracing::warn!(
                target: LOG, queue, error = %Escaped(Chain(&error)),
                "the consumer is idle but keeps running, because it could not check that the queue is empty; \
                 `stop_when_idle` will check again later"
            ),
        }
        until_healthy_for(control, timeout.max(CHECK_INTERVAL)).await;
    }
}

/// Waits until the source has worked for `duration` without a break.
async fn until_healthy_for(control: &Control, duration: Duration) {
    let clock = &control.clock;
    let mut errors = control.read(|state| state.stats.receive_errors);
    let mut healthy_since = None;
    loop {
        let now = clock.now();
        let errors_before = errors;
        errors = control.read(|state| state.stats.receive_errors);
        let mut next_check = after(now, CHECK_INTERVAL);
        if errors == errors_before && is_only_waiting(control) {
            let end = after(*healthy_since.get_or_insert(now), duration);
            if end <= now {
                return;
            }
            next_check = next_check.min(end);
        } else {
            healthy_since = None;
        }
        clock.sleep_until(next_check).await;
    }
}

/// Returns true if the source could get messages, and holds no retry that the broker has refused.
fn is_only_waiting(control: &Control) -> bool {
    let engine = innermost(&*control.source).internals();
    control.source.health() == Health::Ready
        && engine.is_none_or(|engine| !engine.state.holds_retries() && engine.blockage.borrow().is_none())
}

/// Returns `None` if there is no broker that can count the messages, as for a program's own source.
async fn read_stats(control: &Control) -> Result<Option<QueueStats>> {
    let read = innermost(&*control.source).internals().and_then(|engine| engine.read_stats.get());
    let Some(read) = read else { return Ok(None) };
    match within(&*control.clock, COUNT_TIMEOUT, read()).await {
        Some(Err(error)) if error.kind() == ErrorKind::Unsupported => Ok(None),
        Some(counted) => counted.map(Some),
        None => Err(Error::new(ErrorKind::Timeout, "stats")),
    }
}

/// Some drivers report a missing permission as transient, because it can be granted. A job must not wait for that.
fn is_denied(error: &Error) -> bool {
    error.is_for_missing_permission() || error.kind() == ErrorKind::Refused && !error.is_transient()
}
