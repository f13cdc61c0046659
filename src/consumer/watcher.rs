//! The task that watches all that changes outside of the consumer's lock: the time, the readiness, the circuit breakers
//! and the source.
//!
//! After each change, it updates the scheduler, which has no timer of its own. It then reports in the log and in metrics
//! when and why the consumer or stream is throttled, paused or stalled. `stall.rs` decides what a stall is.

use std::future::pending;
use std::hash::Hash;
use std::mem::replace;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::select_all;
use rustc_hash::FxHashMap;
use tokio::sync::futures::OwnedNotified;
use tokio::sync::watch;

use super::control::Control;
#[cfg(feature = "metrics")]
use super::exporters::{Gauge, count, register};
use super::progress::{Progress, Stall, StallReason};
use super::status::Status;
use crate::clock::{Clock, earliest};
use crate::error::Escaped;
use crate::error::warnings::{Alarm, WarningLimit, limited_warn};
use crate::handler::CircuitBreaker;
use crate::source::SourceState;
use crate::source::crashes::neighbours::explain_suspect_of;

/// The target of logs about throttling, pauses and stalls.
const LOG: &str = "windlass::consumer::announcer";

/// The time after which a call is logged even if the other workers go on. Its message has waited for that long.
const LONG_CALL: Duration = Duration::from_secs(600);

/// Updates the scheduler and reports the status after each change. Never returns.
pub(super) async fn run(control: &Control) {
    let mut reporter = StatusReporter::new(control);
    let (mut ready, mut source) = (control.readiness.clone(), control.source_state.clone());
    loop {
        let circuits = control.breakers.iter().map(CircuitBreaker::next_change).collect();
        let (is_check_due, now) = control.update(|state, now| (state.stalls.take_check(now), now));
        // Before the check itself, so that the next one is sure to see each change that this one misses.
        if is_check_due {
            control.skip_stall_checks(now);
        }
        let view = control.read(|state| state.view);
        if view.status == Status::Stopping {
            return pending().await;
        }
        reporter.announce(view.status, is_check_due, now);
        tokio::select! {
            biased;
            () = control.until(|later| later != view) => {}
            () = changed(&mut ready) => {}
            () = changed(&mut source) => {}
            () = circuit_changed(circuits) => {}
            () = reached(&*control.clock, earliest(view.deadline, reporter.deadline().filter(|at| *at > now))) => {}
        }
    }
}

/// Waits until the value changes or its sender is dropped.
async fn changed<T>(watched: &mut Option<watch::Receiver<T>>) {
    let Some(receiver) = watched else { return pending().await };
    if receiver.changed().await.is_err() {
        *watched = None;
    }
}

/// Waits until a circuit changes. Another consumer or a request can do that.
async fn circuit_changed(circuits: Vec<OwnedNotified>) {
    if circuits.is_empty() {
        return pending().await;
    }
    select_all(circuits.into_iter().map(Box::pin)).await;
}

async fn reached(clock: &dyn Clock, deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => clock.sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Logs each change of the status once, and sets the gauges.
struct StatusReporter<'a> {
    control: &'a Control,
    /// The subject of the lines.
    name: &'static str,
    /// At the last call of `announce`: the status, whether all circuits were closed, and whether the source was blocked.
    seen: (Status, bool, bool),
    /// The queue of the suspect, if that is another one.
    throttle: Condition<Option<Arc<str>>>,
    /// The reason, and whether the stall is a pause.
    stall: Condition<(StallReason, bool)>,
    /// The reasons that count in the gauges for holding back and for stalls.
    #[cfg(feature = "metrics")]
    counted: [Option<StallReason>; 2],
    /// The start of the newest call that was logged as a long one.
    long_call: Option<Instant>,
    long_calls: WarningLimit,
}

/// A condition with one log line for its beginning and one for its end. Each kind `K` has its own rate limit, so that one
/// which comes and goes hides no other.
struct Condition<K> {
    /// The kind that holds now, and the time at which it began.
    current: Option<(K, Instant)>,
    alarms: FxHashMap<K, Alarm>,
}

impl<K: Clone + Eq + Hash> Condition<K> {
    fn new() -> Self {
        Self { current: None, alarms: FxHashMap::default() }
    }

    /// Ends the current kind unless it is `next`. Returns it with its duration, if the log has its beginning.
    fn end_unless(&mut self, next: Option<&K>, now: Instant) -> Option<(K, Duration)> {
        let (kind, since) = self.current.take_if(|(kind, _)| Some(&*kind) != next)?;
        self.alarms.get_mut(&kind)?.clear().then(|| (kind, now - since))
    }

    /// Returns true if the line about the beginning is due.
    fn raise(&mut self, kind: &K, since: Instant, now: Instant) -> bool {
        self.current.get_or_insert_with(|| (kind.clone(), since));
        self.alarms.entry(kind.clone()).or_default().raise(now)
    }

    /// Returns the time at which a line that waits for its limit may be logged.
    fn deadline(&self) -> Option<Instant> {
        self.alarms.get(&self.current.as_ref()?.0)?.deadline()
    }
}

impl<'a> StatusReporter<'a> {
    pub(super) fn new(control: &'a Control) -> Self {
        Self {
            control,
            name: if control.rules.reader.is_stream { "the delivery stream" } else { "the consumer" },
            seen: (Status::Running, true, false),
            throttle: Condition::new(),
            stall: Condition::new(),
            #[cfg(feature = "metrics")]
            counted: [None; 2],
            long_call: None,
            long_calls: WarningLimit::default(),
        }
    }

    /// Announces what has changed. The progress takes time to find, so it counts only after a change, or if a check `is_due`.
    fn announce(&mut self, status: Status, is_due: bool, now: Instant) {
        let is_blocked = SourceState::of(&*self.control.source).blockage.is_some();
        let seen = (status, self.control.circuit_opens_until().is_none(), is_blocked);
        let has_changed = replace(&mut self.seen, seen) != seen;
        self.announce_throttle(status, now);
        if has_changed || is_due || self.stall.deadline().is_some_and(|deadline| deadline <= now) {
            let progress = self.control.progress_at(now);
            self.announce_stall(&progress, now);
            #[cfg(feature = "metrics")]
            self.set_gauges(status, &progress);
        }
        // A program with a timeout has said how long a call may take.
        if is_due && self.control.rules.call_timeout.is_none() {
            self.announce_long_calls(now);
        }
    }

    /// Returns the time at which [`announce`](Self::announce) must be called, even if nothing changes.
    fn deadline(&self) -> Option<Instant> {
        earliest(self.throttle.deadline(), self.stall.deadline())
    }

    fn announce_throttle(&mut self, status: Status, now: Instant) {
        let (queue, name, reason) = (&*self.control.queue, self.name, StallReason::SuspectMessage);
        let next = matches!(status, Status::Throttled(_))
            .then(|| self.control.read(|state| state.suspect_queue.clone()));
        if let Some((_, lasted)) = self.throttle.end_unless(next.as_ref(), now)
            && status == Status::Running
        {
            tracing::info!(
                target: LOG,
                queue,
                reason = reason.name(),
                ?lasted,
                "{} is no longer throttled, and has stopped isolating suspect messages; a crash from now on may \
                 be caused by any message (see `docs/reference/poison_messages.md`)",
                Escaped(name)
            );
        }
        let Some(other_queue) = next.filter(|next| self.throttle.raise(next, now, now)) else { return };
        let explanation = match &other_queue {
            Some(other) => format!("{}; no action is needed for this queue", explain_suspect_of(other)),
            // A rate limit or other calls can delay the suspect, and with it the line that names it.
            None => format!(
                "{}; throttling ends by itself afterwards; the message's id is logged just before its handler starts",
                reason.explanation()
            ),
        };
        // Where deploys or postponements count like crashes, a healthy service has suspects, too.
        let rules = &self.control.rules;
        let is_fault = rules.fixed_prefetch.is_none() && rules.has_exact_attempts || other_queue.is_some();
        self.log(
            is_fault,
            reason,
            &format!("{name} is throttled: {explanation} (see `docs/reference/poison_messages.md`)"),
        );
    }

    fn announce_stall(&mut self, progress: &Progress, now: Instant) {
        let (status, is_circuit_closed, _) = self.seen;
        let is_pause = |stall: &Stall| {
            matches!(status, Status::Paused(_))
                || stall.reason == StallReason::CircuitOpen && !is_circuit_closed
        };
        let stall = if let Progress::Stalled(stall) = progress { Some(stall) } else { None };
        let next = stall.map(|stall| (stall.reason, is_pause(stall)));
        if let Some(((reason, was_pause), lasted)) = self.stall.end_unless(next.as_ref(), now)
            && stall.is_none()
        {
            let (queue, word) = (&*self.control.queue, if was_pause { "paused" } else { "stalled" });
            tracing::info!(
                target: LOG,
                queue,
                reason = reason.name(),
                ?lasted,
                "{} is no longer {}",
                Escaped(self.name),
                Escaped(word)
            );
        }
        let Some((stall, kind @ (reason, is_pause))) = stall.zip(next) else { return };
        // A stream's loop has no `timeout`, so any time that it takes for a delivery may be healthy.
        if self.control.rules.reader.is_stream && self.control.read(|state| state.scheduler.running()) > 0 {
            return;
        }
        if !self.stall.raise(&kind, now.checked_sub(stall.lasted).unwrap_or(now), now) {
            return;
        }
        let (name, detail) = (self.name, &stall.detail);
        let text = match reason {
            _ if !is_pause => {
                format!("{name} is stalled and has made {stall} (see `docs/reference/outages.md`)")
            }
            StallReason::CircuitOpen => format!(
                "{name} is paused: {detail}; it will resume by itself when a trial call succeeds (see \
                 `docs/reference/outages.md`)"
            ),
            StallReason::NotReady => {
                format!("{name} is paused: {detail}; it will resume by itself when the service is ready")
            }
            _ => format!("{name} is paused: {detail}"),
        };
        // The program has asked for a pause or a rate limit.
        self.log(!matches!(reason, StallReason::Paused | StallReason::RateLimit), reason, &text);
    }

    fn log(&self, is_fault: bool, reason: StallReason, text: &str) {
        let (queue, reason) = (&*self.control.queue, reason.name());
        if is_fault {
            tracing::warn!(target: LOG, queue, reason, "{}", Escaped(text));
        } else {
            tracing::info!(target: LOG, queue, reason, "{}", Escaped(text));
        }
    }

    /// Logs each call once that has run for long.
    fn announce_long_calls(&mut self, now: Instant) {
        let queue = &*self.control.queue;
        let logged = self.long_call;
        let calls = self.control.calls();
        let unlimited = calls.iter().filter(|call| call.timeout.is_none());
        for call in unlimited.filter(|call| Some(call.since) > logged && now - call.since >= LONG_CALL) {
            limited_warn!(
                self.long_calls, now, target: LOG, queue,
                "{}; to cancel handler calls that hang, set a `timeout`", Escaped(call.describe(now))
            );
            self.long_call = Some(call.since);
        }
    }

    /// A stream has no gauges. The alerts would take one at 0 for proof that its loop does not hang.
    #[cfg(feature = "metrics")]
    fn set_gauges(&mut self, status: Status, progress: &Progress) {
        let Control { queue, rules, .. } = self.control;
        if rules.reader.is_stream {
            return;
        }
        // Until its first long job has ended, only this tells the alerts that a consumer exists, and is not stalled.
        if *progress == Progress::Working {
            register(Gauge::Stalled, queue, StallReason::WorkersBusy.name());
        }
        let stall = if let Progress::Stalled(stall) = progress { Some(stall.reason) } else { None };
        let gauges = [(Gauge::HoldingBack, status.reason_to_hold_back()), (Gauge::Stalled, stall)];
        for ((gauge, next), counted) in gauges.into_iter().zip(&mut self.counted) {
            if next != *counted {
                replace(counted, next).iter().for_each(|reason| count(gauge, queue, reason.name(), false));
                next.iter().for_each(|reason| count(gauge, queue, reason.name(), true));
            }
        }
    }
}

#[cfg(feature = "metrics")]
impl Drop for StatusReporter<'_> {
    fn drop(&mut self) {
        self.set_gauges(Status::Stopped, &Progress::Stopped);
    }
}
