//! Watches all that changes outside of the lock: the time, the readiness, the circuit breakers and the source.

use std::future::pending;
use std::time::Instant;

use futures::future::select_all;
use tokio::sync::futures::OwnedNotified;
use tokio::sync::watch;

use super::announcer::Announcer;
use super::control::Control;
use super::status::Status;
use crate::clock::{Clock, earliest};
use crate::handler::CircuitBreaker;

/// Lets the scheduler and the announcer follow each change. Never returns.
pub(super) async fn run(control: &Control) {
    let mut announcer = Announcer::new(control);
    let (mut ready, mut source) = (control.readiness.clone(), control.source_state.clone());
    loop {
        let circuits = control.breakers.iter().map(CircuitBreaker::next_change).collect();
        let (is_check_due, now) = control.update(|state, now| (state.stalls.take_check(now), now));
        // Before the check itself, so that the next one is sure to see each change that this one misses.
        if is_check_due {
            control.rest_checks(now);
        }
        let view = control.read(|state| state.view);
        if view.status == Status::Stopping {
            return pending().await;
        }
        announcer.announce(view.status, is_check_due, now);
        tokio::select! {
            biased;
            () = control.until(|later| later != view) => {}
            () = changed(&mut ready) => {}
            () = changed(&mut source) => {}
            () = circuit_changed(circuits) => {}
            () = reached(&*control.clock, earliest(view.deadline, announcer.deadline().filter(|at| *at > now))) => {}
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
