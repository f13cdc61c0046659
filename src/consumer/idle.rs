//! Stops a consumer that has had no message to handle for the time of `stop_when_idle`.
//!
//! Being idle does not prove that the queue is empty: messages may wait for their key, a lease, another consumer or a
//! shared limit. So this task then asks the broker for its counts, and [`Situation::quiet_period`] decides. The supervisor
//! runs it.
//!
//! A *standby* is a consumer to which the broker delivers nothing while another one is active, as with RabbitMQ's single
//! active consumer.

use std::future::pending;
use std::time::{Duration, Instant};

use super::control::{Control, LOG};
use super::scheduler::Mode;
use crate::broker::QueueStats;
use crate::clock::{after, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::source::{Capabilities, Health, SourceState, key_facts};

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
            left = until_nothing_can_run(control, timeout) => left,
        };
        let loses_retries = holds_retries(control) && !SourceState::of(&*control.source).stores_retries;
        if stop_if_still_idle(control, since) {
            return log_stop(control, timeout, left, loses_retries);
        }
    }
}

fn log_stop(control: &Control, timeout: Duration, left: Option<QueueStats>, loses_retries: bool) {
    let queue = &*control.queue;
    tracing::info!(
        target: LOG, queue, after = ?timeout, ready = left.map(|left| left.ready),
        delayed = left.and_then(|left| left.delayed), in_flight = left.and_then(|left| left.in_flight),
        "the consumer is stopping because it is idle; the remaining messages stay with the broker"
    );
    if loses_retries {
        tracing::warn!(
            target: LOG, queue, after = ?timeout,
            "retries that were waiting in this consumer return to the queue, and their attempts may start again, so \
             a message that always fails may never be dead-lettered; remove that message, or give `stop_when_idle` \
             a time well above the longest retry delay"
        );
    }
}

/// Counts the messages that a consumer has left in its queue, if it has stopped because it was idle.
pub(super) async fn remaining(control: &Control) -> Option<QueueStats> {
    if !control.read(|state| state.has_stopped_when_idle) {
        return None;
    }
    read_stats(control).await.unwrap_or_else(|error| {
        tracing::info!(
            target: LOG, queue = &*control.queue, error = %Escaped(Chain(&error)),
            "could not count the remaining messages for the shutdown report"
        );
        None
    })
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

/// Waits for `timeout`, and then for as long as a message in the broker may still reach this consumer without a retry delay.
///
/// Returns what is left in the queue, if that is known.
async fn until_nothing_can_run(control: &Control, timeout: Duration) -> Option<QueueStats> {
    until_healthy_for(control, timeout).await;
    let mut last: Option<(Situation, Instant)> = None;
    let mut checks = 0_u64;
    loop {
        checks += 1;
        let mut pause = timeout.max(CHECK_INTERVAL);
        match count(control).await {
            Ok(left) => {
                let (situation, now) = (Situation::of(control, left), control.clock.now());
                let since = last.filter(|(last, _)| *last == situation).map_or(now, |(_, since)| since);
                // After a limit has opened, the first fetch needs time.
                let has_awaited_limit = last.is_some_and(|(last, _)| last.awaits_limit);
                last = Some((situation, since));
                if !has_awaited_limit && let Some(quiet_period) = situation.quiet_period(control.capabilities)
                {
                    pause = pause.min(quiet_period.saturating_sub(now - since));
                }
                if pause.is_zero() {
                    return left;
                }
                if checks.is_power_of_two() {
                    log_wait(control, left);
                }
            }
            Err(error) if checks.is_power_of_two() => tracing::warn!(
                target: LOG, queue = &*control.queue, error = %Escaped(Chain(&error)),
                "the consumer is idle but keeps running, because it could not check that the queue is empty; \
                 `stop_when_idle` will check again later"
            ),
            Err(_) => {}
        }
        until_healthy_for(control, pause).await;
    }
}

fn log_wait(control: &Control, left: Option<QueueStats>) {
    tracing::info!(
        target: LOG, queue = &*control.queue, ready = left.map(|left| left.ready),
        delayed = left.and_then(|left| left.delayed), in_flight = left.and_then(|left| left.in_flight),
        "the consumer is idle but keeps running, because messages may be waiting for their key, for another \
         consumer, for a shared limit, or for the end of a lease"
    );
}

/// The facts that decide whether an idle consumer can still get a message.
#[derive(Clone, Copy, PartialEq)]
struct Situation {
    ready: u64,
    /// The messages in flight that this consumer does not hold, if the broker counts them.
    elsewhere: Option<u64>,
    /// True if the broker holds back messages for their keys, and has a retry that they may be waiting for.
    has_blocked_keys: bool,
    /// True if retries wait in this consumer. It is no standby then, so the ready messages are stuck behind them.
    holds_retries: bool,
    /// True if a shared limit keeps the consumer from fetching, and the queue is not known to be empty.
    awaits_limit: bool,
    receive_errors: u64,
}

impl Situation {
    fn of(control: &Control, left: Option<QueueStats>) -> Self {
        let (held, receive_errors) =
            control.read(|state| (state.scheduler.in_flight() as u64, state.stats.receive_errors));
        let QueueStats { ready, delayed, in_flight } = left.unwrap_or_default();
        Self {
            ready,
            elsewhere: in_flight.map(|in_flight| in_flight.saturating_sub(held)),
            has_blocked_keys: key_facts(&*control.source).has_waiting && delayed > Some(0),
            holds_retries: holds_retries(control),
            awaits_limit: (left.is_none() || ready > 0)
                && control.read(|state| state.scheduler.is_limit_closed()),
            receive_errors,
        }
    }

    /// Returns the time for which these facts must stay the same before the consumer stops. `None` if it must not stop.
    fn quiet_period(self, source: Capabilities) -> Option<Duration> {
        // A fetch whose reply was lost has leased messages to this consumer, as if another one were handling them. Only
        // the end of the lease tells the two apart. The second lease is the time for the source to notice that end.
        let may_be_leased = self.elsewhere.map_or(self.receive_errors > 0, |elsewhere| elsewhere > 0);
        let leases = source.lease.filter(|_| may_be_leased).map(|lease| lease.saturating_mul(2));
        if self.awaits_limit {
            None
        } else if self.ready == 0 || self.holds_retries {
            Some(leases.unwrap_or_default())
        } else if self.has_blocked_keys && self.elsewhere == Some(0) {
            // One count could fall between the ack of a message and the fetch of the next one of its key.
            Some(CHECK_INTERVAL)
        } else if !source.exact_attempts {
            // On such a broker, a retry is a message in flight, and the ready ones of its group wait behind it.
            leases
        } else {
            // A standby gets none of the ready messages, but must stay to take over.
            None
        }
    }
}

/// Returns true if retries wait in an idle consumer: to keep an order, or because the broker has refused them.
fn holds_retries(control: &Control) -> bool {
    control.read(|state| state.scheduler.in_flight() > 0) || SourceState::of(&*control.source).holds_retries
}

/// Like [`read_stats`], but a missing permission makes the counts unknown.
async fn count(control: &Control) -> Result<Option<QueueStats>> {
    match read_stats(control).await {
        Err(error) if is_denied(&error) => {
            tracing::warn!(
                target: LOG, queue = &*control.queue, error = %Escaped(Chain(&error)),
                "`stop_when_idle` is stopping the consumer without checking that the queue is empty, because \
                 the broker user is not allowed to count its messages; grant that permission"
            );
            Ok(None)
        }
        counted => counted,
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

/// Returns true if the source could get messages.
fn is_only_waiting(control: &Control) -> bool {
    control.source.health() == Health::Ready && SourceState::of(&*control.source).blockage.is_none()
}

/// Returns `None` if there is no broker that can count the messages, as for a program's own source.
async fn read_stats(control: &Control) -> Result<Option<QueueStats>> {
    let Some(read) = SourceState::of(&*control.source).read_stats else { return Ok(None) };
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
