//! The clock of the broker in a run. It notes which calls sleep, so that the scheduler can skip that time.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use super::world::World;
use crate::clock::{Clock, ControlledClock, Sleep};

#[derive(Debug)]
pub(super) struct RunClock(pub(super) ControlledClock);

impl Clock for RunClock {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn wall(&self) -> SystemTime {
        self.0.wall()
    }

    fn sleep_until(&self, deadline: Instant) -> Sleep {
        let sleep = self.0.sleep_until(deadline);
        Box::pin(async move {
            let _sleeping = Sleeping::begin(deadline);
            sleep.await;
        })
    }

    /// The call waits for its work, and skipping the limit would end each real request with a timeout.
    fn time_limit(&self, duration: Duration) -> Sleep {
        self.0.sleep(duration)
    }

    fn next_jitter_seed(&self) -> Option<u32> {
        self.0.next_jitter_seed()
    }
}

/// Counts as a sleep of a call until it is dropped.
struct Sleeping {
    world: Arc<World>,
    call: u64,
    deadline: Instant,
}

impl Sleeping {
    fn begin(deadline: Instant) -> Option<Self> {
        let world = World::current()?;
        let mut state = world.lock();
        let call = state.current_call()?;
        state.calls.get_mut(&call)?.sleeps.push(deadline);
        drop(state);
        Some(Self { world, call, deadline })
    }
}

impl Drop for Sleeping {
    fn drop(&mut self) {
        if let Some(call) = self.world.lock().calls.get_mut(&self.call)
            && let Some(place) = call.sleeps.iter().position(|deadline| *deadline == self.deadline)
        {
            call.sleeps.swap_remove(place);
        }
    }
}
