//! Connects the scheduler to the other consumers of the process, which wait while one of them runs a prime suspect.

use std::sync::Arc;

use super::control::Control;
use super::scheduler::Standing;
use crate::source::crashes::neighbours::Neighbours;

/// Never returns.
pub(super) async fn run(control: &Control) {
    let neighbours = Neighbours::join(Arc::clone(&control.queue), control.clock.clone());
    loop {
        if let Some(queue) = neighbours.excluded_by() {
            control.update(|state, _| {
                state.suspect_queue = Some(queue);
                state.scheduler.set_standing(Standing::Excluded);
            });
            neighbours.stand_by(control.until(|view| view.stands_by)).await;
            continue;
        }
        set_standing(control, Standing::Shared);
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
    set_standing(control, Standing::Exclusive);
    control.until(|view| view.prime_suspect != Some(suspicion)).await;
    set_standing(control, Standing::Shared);
}

fn set_standing(control: &Control, standing: Standing) {
    control.update(|state, _| {
        state.suspect_queue = None;
        state.scheduler.set_standing(standing);
    });
}
