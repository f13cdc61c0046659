//! Receives messages for a worker or a stream, and finds their keys and routes without the consumer's lock.
//!
//! After the scheduler's `Step::Receive`, call [`Intake::receive`], and then [`end`] under the lock, also after an error.
//! Otherwise, the scheduler waits for that receive forever, and the received messages never start.

use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::future::{Either, select};
use futures::poll;
use tokio::sync::futures::Notified;

use super::control::{Control, State};
use super::erased_handler::each;
use super::in_flight::{InFlight, Place};
use super::keys::{KeyOf, follow_queue};
use super::lifecycle;
use super::progress::StallReason;
use super::scheduler::Order;
use super::status::{PauseReason, Status};
use crate::clock::within;
use crate::error::{Chain, Error, Escaped, Result};
use crate::source::Delivery;

const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The longest wait for the keys of new messages.
const KEY_WAIT: Duration = Duration::from_secs(5);

/// One receive. Its messages go into `batch`, until [`end`] passes them to the scheduler.
pub(super) struct Intake<'a> {
    pub(super) control: &'a Control,
    pub(super) key_of: Option<&'a KeyOf>,
    pub(super) batch: &'a mut Vec<Box<InFlight>>,
    /// The time at which the scheduler has asked for the messages.
    pub(super) began: Instant,
}

impl Intake<'_> {
    /// Waits for messages, until the scheduler no longer wants them. Clears `is_quick` if several were wanted, and none was
    /// there.
    pub(super) async fn receive(
        mut self,
        wanted: usize,
        interrupted: Notified<'_>,
        is_quick: &mut bool,
    ) -> Result<()> {
        // `tokio::select!` may yield first, and the other workers cannot receive these messages meanwhile.
        let receiving = self.receive_from_source(wanted, is_quick);
        if let Either::Left((received, _)) = select(pin!(receiving), pin!(interrupted)).await {
            received?;
        }
        if let Some(key_of) = self.key_of {
            self.find_keys(key_of).await;
        }
        Ok(())
    }

    async fn receive_from_source(&mut self, wanted: usize, is_quick: &mut bool) -> Result<()> {
        let source = &self.control.source;
        if wanted == 1 {
            let delivery = source.receive().await?;
            self.accept([delivery]);
            return Ok(());
        }
        let mut receiving = source.receive_batch(wanted);
        let deliveries = match poll!(&mut receiving) {
            Poll::Ready(deliveries) => deliveries,
            Poll::Pending => {
                *is_quick = false;
                // In a quiet queue, each worker waits for its own message, which then starts without a further wake-up.
                let rules = self.control.read(|state| state.scheduler.rules());
                if rules.order == Order::None && rules.batch_size == 1 {
                    return Ok(());
                }
                receiving.await
            }
        };
        self.accept(deliveries?);
        Ok(())
    }

    /// Does the work for new messages that needs no lock.
    fn accept(&mut self, deliveries: impl IntoIterator<Item = Delivery>) {
        let Control { clock, routes, box_pool, rules, .. } = self.control;
        for (Delivery { message, receipt }, spare) in deliveries.into_iter().zip(box_pool.take()) {
            self.batch.push(Box::write(spare, InFlight::new(message, receipt, self.began)));
        }
        if self.key_of.is_some() {
            let wall = clock.wall();
            for in_flight in self.batch.iter_mut() {
                // Only an ordered engine keeps messages for long. Another source may have another clock.
                if rules.has_engine {
                    in_flight.place.age =
                        wall.duration_since(in_flight.message.received_at()).unwrap_or_default();
                }
                // The key is unknown until `find_keys` sets it, and stays so if that gives up.
                in_flight.place.key = Some(Place::ANY_KEY);
            }
        }
        if let Some(routes) = routes {
            for in_flight in self.batch.iter_mut() {
                (in_flight.place.route, in_flight.other_kind) = routes.find_early(&in_flight.message);
            }
        }
    }

    /// Sets the keys of new messages. Waits for a codec only briefly, because their leases are not renewed yet.
    async fn find_keys(&mut self, key_of: &KeyOf) {
        let control = self.control;
        let mut finding = pin!(each(self.batch.iter_mut(), |in_flight| async {
            // Decoding may be what kills the process, so it has to wait until such a message is alone.
            if !(in_flight.message.is_prime_suspect() && control.rules.limits_deliveries) {
                let key = key_of.key(control, &in_flight.message).await;
                in_flight.place.key = key.as_ref().map(|key| key.hash);
                in_flight.key_text = key.and_then(|key| key.text);
            }
        }));
        if poll!(finding.as_mut()).is_pending() {
            let limit = control.capabilities.lease.map_or(KEY_WAIT, |lease| KEY_WAIT.min(lease / 4));
            within(&*control.clock, limit, select(finding, pin!(until_paused_or_stopping(control)))).await;
        }
    }
}

/// Ends a receive for `wanted` messages, and passes those of `batch` to the scheduler.
pub(super) fn end(
    control: &Control,
    wanted: usize,
    batch: &mut Vec<Box<InFlight>>,
    state: &mut State,
    now: Instant,
) {
    state.scheduler.end_receive(wanted);
    batch.drain(..).for_each(|in_flight| lifecycle::admit(control, in_flight, state, now));
    if control.rules.reader.is_ordered_by_key {
        follow_queue(control, state);
    }
    follow_retries(control, state);
}

/// Gives the source room for the retries in place, which it counts like any other message.
#[inline]
pub(super) fn follow_retries(control: &Control, state: &mut State) {
    if let Some(limits) = state.scheduler.adapt_prefetch() {
        control.source.set_prefetch(limits);
    }
}

/// Counts the error of a receive that has ended. Pauses if it is transient, and returns it otherwise.
pub(super) async fn recover(control: &Control, error: Error) -> Result<()> {
    control.update(|state, now| {
        state.stats.receive_errors += 1;
        state.stalls.note_setback(StallReason::Source, Chain(&error).to_string(), ERROR_PAUSE, now);
    });
    if !error.is_transient() {
        return Err(error);
    }
    tracing::debug!(queue = &*control.queue, error = %Escaped(Chain(&error)), "could not receive a message");
    pause(control, ERROR_PAUSE).await;
    Ok(())
}

/// Sleeps, unless the program pauses or stops the consumer.
pub(super) async fn pause(control: &Control, duration: Duration) {
    within(&*control.clock, duration, until_paused_or_stopping(control)).await;
}

async fn until_paused_or_stopping(control: &Control) {
    control
        .until(|view| matches!(view.status, Status::Stopping | Status::Paused(PauseReason::Requested)))
        .await;
}
