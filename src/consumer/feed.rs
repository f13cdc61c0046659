//! Passes the messages of the scheduler to the loop of a stream, which takes the place of the workers.
//!
//! So a stream keeps keys in order, isolates suspects and notices a stall by the same rules as a consumer. A loop counts as one
//! worker that is free whenever it polls its stream, however many deliveries it holds.

mod settling;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::join4;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use super::control::{Control, Reach, State};
use super::in_flight::InFlight;
use super::intake::{self, Intake};
use super::keys::KeyOf;
use super::lifecycle;
use super::losses;
use super::neighbours;
use super::release;
use super::scheduler::{Mode, Step};
use super::settings::Settings;
use super::watcher;
use crate::clock::within;
use crate::error::{Caught, Error, ErrorKind, Result, catch_async};
use crate::message::Message;
use crate::source::{
    Background, Drops, Health, MessageSource, Nack, REQUEUE_PAUSES, Reader, Settlement, innermost, key_facts,
    last_step, settle, tell_engine,
};

/// While the stream may not receive, the time between two checks whether the program has closed its source.
const CLOSE_CHECK: Duration = Duration::from_secs(1);

/// The longest time for which dropping a stream waits for its settlements. An engine repeats them for about as long.
const LAST_SETTLEMENTS: Duration = Duration::from_secs(5);

/// The state that a stream shares with its deliveries.
pub(crate) struct Feed {
    control: Arc<Control>,
    key_of: Option<KeyOf>,
    background: Background,
    /// Has a task for each settlement that the loop does not wait for. The scheduler limits their number.
    unconfirmed: TaskTracker,
    /// The runtime of those tasks.
    runtime: OnceLock<Handle>,
    drops: Drops,
    /// True if the loop has dropped a delivery since it got the last one.
    has_dropped: AtomicBool,
    /// The number of settlements in a row that have returned a circling message at once.
    circling: AtomicU32,
    has_checked_policy: AtomicBool,
}

/// A message that has left the scheduler. If it is dropped, it stays in flight until the feed is.
pub(crate) struct Started(Box<InFlight>);

impl Started {
    pub(crate) fn message(&self) -> &Message {
        &self.0.message
    }

    /// Returns true if the loop must not get the message, which already has its verdict.
    pub(crate) fn is_refused(&self) -> bool {
        !self.0.call.is_made
    }

    pub(crate) fn settlement(&self) -> &Settlement {
        &self.0.verdict.settlement
    }
}

impl Feed {
    pub(crate) fn new(source: Arc<dyn MessageSource>) -> Arc<Self> {
        let (control, key_of) = Settings::for_loop(source).connect();
        Arc::new(Self {
            drops: Drops::new(&control.queue, Arc::clone(&control.clock)),
            control,
            key_of,
            background: Background::default(),
            unconfirmed: TaskTracker::new(),
            runtime: OnceLock::new(),
            has_dropped: AtomicBool::new(false),
            circling: AtomicU32::new(0),
            has_checked_policy: AtomicBool::new(false),
        })
    }

    pub(crate) fn source(&self) -> &dyn MessageSource {
        &*self.control.source
    }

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

    /// Notes that the stream is gone, and waits for its unconfirmed settlements. Its deliveries can still be settled.
    pub(crate) fn end(&self) {
        self.control.set_mode(Mode::Stopping);
        self.unconfirmed.close();
        if let Some(runtime) = self.runtime.get().filter(|_| !self.unconfirmed.is_empty()) {
            let unconfirmed = self.unconfirmed.clone();
            last_step::run_and_wait(runtime, LAST_SETTLEMENTS, async move { unconfirmed.wait().await });
        }
    }

    pub(crate) fn extend(&self, started: &Started) -> Caught {
        self.control.read(|state| state.keeper.extend(started.0.id))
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

impl Drop for Feed {
    /// Returns the messages that wait for their key, or that are set aside.
    fn drop(&mut self) {
        self.background.stop();
        tell_engine(self.source(), Reader { is_loop: false, ..self.control.rules.reader });
        let receipts = self.control.update(|state, _| state.keeper.remove_all());
        if key_facts(self.source()).is_left_to_consumer && !receipts.is_empty() {
            // Only a release keeps their order. An engine starts it at once, and finishes it in a task of its own.
            drop(innermost(self.source()).release_with(receipts));
        } else {
            let requeue = Nack::requeue_now("released").into();
            receipts.into_iter().for_each(|receipt| drop(settle(self.source(), Some(receipt), &requeue)));
        }
    }
}
