//! Connects the scheduler to its *neighbours*: the other consumers and streams of the same tokio runtime.
//!
//! They wait while one of them runs a [prime suspect](crate::source::crashes), which is a message that has probably
//! crashed the process many times. Otherwise, its next crash would count against their messages, too. This task translates
//! between the shared [`Neighbours`] and the scheduler's [`Exclusivity`].

use std::sync::Arc;

use super::control::Control;
use super::scheduler::Exclusivity;
use crate::source::crashes::neighbours::Neighbours;

/// Never returns.
pub(super) async fn run(control: &Control) {
    let neighbours = Neighbours::join(Arc::clone(&control.queue), control.clock.clone());
    loop {
        if let Some(queue) = neighbours.excluded_by() {
            control.update(|state, _| {
                state.suspect_queue = Some(queue);
                state.scheduler.set_exclusivity(Exclusivity::Excluded);
            });
            neighbours.stand_by(control.until(|view| view.stands_by)).await;
            continue;
        }
        set_exclusivity(control, Exclusivity::Shared);
        tokio::select! {
            biased;
            () = neighbours.until_excluded() => {}
            () = control.until(|view| view.prime_suspect.is_some()) => exclude(control, &neighbours).await,
        }
    }
}

/// Keeps the neighbours waiting for as long as the scheduler isolates its prime suspect.
async fn exclude(control: &Control, neighbours: &Neighbours) {
    let Some(suspicion) = control.read(|state| state.view.prime_suspect) else { return };
    let Some(_exclusion) = neighbours.exclude(suspicion).await else { return };
    set_exclusivity(control, Exclusivity::Exclusive);
    control.until(|view| view.prime_suspect != Some(suspicion)).await;
    set_exclusivity(control, Exclusivity::Shared);
}

fn set_exclusivity(control: &Control, exclusivity: Exclusivity) {
    control.update(|state, _| {
        state.suspect_queue = None;
        state.scheduler.set_exclusivity(exclusivity);
    });
}
