//! Gets the next message for a loop, and does the work for it that a consumer leaves to other tasks.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::join4;

use super::state::{Feed, Started};
use crate::clock::within;
use crate::consumer::control::{Control, Reach, State};
use crate::consumer::in_flight::InFlight;
use crate::consumer::intake::{self, Intake};
use crate::consumer::scheduler::Step;
use crate::consumer::{lifecycle, losses, neighbours, release, watcher};
use crate::error::{Error, ErrorKind, Result, catch_async};
use crate::source::{Health, REQUEUE_PAUSES};

/// While the stream may not receive, the time between two checks whether the program has closed its source.
const CLOSE_CHECK: Duration = Duration::from_secs(1);

impl Feed {
    /// Waits for the next message that may start. The stream must not drop this call and make another one.
    ///
    /// `batch` is empty before and after it, and only saves an allocation. The future is moved for each message, so its rare
    /// waits are boxed.
    pub(crate) async fn next(&self, batch: &mut Buffer) -> Result<Started> {
        let (control, Buffer(batch)) = (&*self.control, batch);
        if let circling @ 1.. = self.circling.load(Relaxed) {
            Box::pin(intake::pause(control, REQUEUE_PAUSES.delay(circling, 0))).await;
        }
        let mut last = None;
        loop {
            if batch.is_empty() {
                self.background
                    .keep_running(&*control.clock, || keep_house(Arc::clone(&self.control)).boxed());
            }
            let interrupted = control.receivers.notified();
            // Most calls begin with a receive, for which no other task waits.
            let is_first = last.is_none();
            let ((step, began), _) = control.update_within(
                |state, now| (self.advance(last.take(), batch, state, now), now),
                |(step, _)| {
                    if is_first && matches!(step, Step::Receive(_)) { Reach::Nobody } else { Reach::All }
                },
            );
            match step {
                Step::Start => {}
                Step::Receive(wanted) => {
                    let intake = Intake { control, key_of: self.key_of.as_ref(), batch, began };
                    if let Err(error) = intake.receive(wanted, interrupted, &mut false).await {
                        control.update(|state, now| intake::end(control, wanted, batch, state, now));
                        Box::pin(intake::recover(control, error)).await?;
                        continue;
                    }
                }
                Step::Wait if control.source.health() != Health::Closed => {
                    Box::pin(within(&*control.clock, CLOSE_CHECK, control.idle.notified())).await;
                }
                Step::Wait | Step::Stop => {
                    let closed =
                        || Error::new(ErrorKind::Closed, "receive").with_context("queue", &*control.queue);
                    return Err(control.read(|state| state.failure.clone()).unwrap_or_else(closed));
                }
            }
            if let Some(in_flight) = batch.pop_if(|_| matches!(step, Step::Start)) {
                self.has_dropped.store(false, Relaxed);
                if in_flight.call.is_made {
                    lifecycle::announce(control, &in_flight);
                }
                return Ok(Started(in_flight));
            }
            last = Some(step);
        }
    }

    /// Ends the last step, and returns the next one.
    fn advance(
        &self,
        last: Option<Step>,
        batch: &mut Vec<Box<InFlight>>,
        state: &mut State,
        now: Instant,
    ) -> Step {
        match last {
            Some(Step::Receive(wanted)) => intake::end(&self.control, wanted, batch, state, now),
            Some(Step::Wait) => state.idle -= 1,
            _ => {}
        }
        let step = state.scheduler.next(batch, false, now);
        match step {
            Step::Start => lifecycle::start(&self.control, batch, state, now),
            Step::Wait => state.idle += 1,
            Step::Receive(_) | Step::Stop => {}
        }
        step
    }
}

/// The place of a message on its way through [`Feed::next`].
#[derive(Default)]
pub(crate) struct Buffer(Vec<Box<InFlight>>);

/// Does for a stream what the tasks beside the workers do for a consumer. Returns only after a panic.
async fn keep_house(control: Arc<Control>) {
    // The end of the last runtime may have cut a release short.
    control.update(|state, _| state.scheduler.end_release());
    let tasks = join4(
        neighbours::run(&control),
        watcher::run(&control),
        release::run(Arc::clone(&control)),
        losses::run(Arc::clone(&control)),
    );
    if let Err(panic) = catch_async("receive", tasks).await {
        control.fail(panic);
    }
}
