//! Gives the verdicts on the messages of a loop, and carries them out.

use std::slice;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::task::unconstrained;

use super::state::{Feed, Started};
use crate::clock::backoff::Backoff;
use crate::clock::tracked;
use crate::consumer::control::State;
use crate::consumer::in_flight::{InFlight, Notes};
use crate::consumer::on_result::default_on_result;
use crate::consumer::retry_limits::check_retries_of_stream;
use crate::consumer::scheduler::Scheduler;
use crate::consumer::settle::retry_in_place;
use crate::consumer::status::Status;
use crate::consumer::verdict::Verdict;
use crate::consumer::{lifecycle, report};
use crate::error::{Caught, Result};
use crate::handler::retry_policy::RetryPolicy;
use crate::handler::{HandlerError, Outcome};
use crate::message::Message;
use crate::source::{FREE_RETRIES, Health, Nack, Settlement, SourceState, last_step, settle};

/// The delays for a `Nack::retry` of a loop, after its free ones. They are few, because RabbitMQ needs a queue for each.
const RETRY_DELAYS: Backoff =
    Backoff::new(Duration::from_secs(1)).with_max(Duration::from_secs(60)).with_jitter(0.0);

/// The delay of a message whose result has requeued it before, as backpressure does.
const REQUEUE_DELAY: Duration = Duration::from_secs(1);

impl Feed {
    /// Gives the verdict for the result of the loop's work, as a consumer does.
    pub(crate) fn decide_result(
        &self,
        started: &mut Started,
        result: &Result<(), HandlerError>,
        policy: &RetryPolicy,
    ) {
        let chosen = match default_on_result(result) {
            // The loop has not asked for a requeue at once, which would put this message in front of the others each time.
            Settlement::Nack(Nack::RequeueNow { cause }) if started.0.notes.immediate_returns > 0 => {
                Nack::requeue_after(REQUEUE_DELAY, cause).into()
            }
            chosen => chosen,
        };
        started.0.verdict = self.control.decide(&started.0, Outcome::of(result), chosen, Some(policy), None);
    }

    /// Gives the verdict for a settlement that the loop has chosen. No retry policy applies.
    pub(crate) fn decide_choice(&self, started: &mut Started, chosen: Settlement) {
        let beyond = started.message().attempt().saturating_sub(FREE_RETRIES);
        let chosen = match chosen {
            Settlement::Nack(Nack::Retry { delay: None, cause }) if beyond > 0 => {
                Nack::retry_after(RETRY_DELAYS.delay(beyond, 0), cause).into()
            }
            chosen => chosen,
        };
        started.0.verdict = self.control.decide(&started.0, Outcome::Done, chosen, None, None);
    }

    /// Warns if the first policy of the loop exceeds a limit of the queue.
    pub(crate) fn check_policy(&self, policy: &RetryPolicy) {
        if !self.has_checked_policy.swap(true, Relaxed) {
            check_retries_of_stream(self.source(), policy);
        }
    }

    /// Returns a message that the loop has dropped.
    ///
    /// A concurrent loop that ends at one message drops the others because of it, so only its first drop counts.
    pub(crate) fn drop_delivery(&self, mut started: Started) {
        let counts = !self.has_dropped.swap(true, Relaxed) && self.source().health() != Health::Closed;
        let nack = match counts {
            true => self.drops.nack(started.message(), &SourceState::of(self.source())),
            false => Nack::requeue_now(Message::DROPPED),
        };
        started.0.verdict = Verdict::new(Outcome::Interrupted, nack);
        drop(self.settle(started));
    }

    /// Starts to carry out the verdict. The future reports the result, and may be dropped.
    pub(crate) fn settle(
        &self,
        Started(mut in_flight): Started,
    ) -> impl Future<Output = Result<()>> + Send + use<> {
        let control = Arc::clone(&self.control);
        let settling = if control.rules.stays_in_place(&in_flight) {
            control
                .update(|state, now| lifecycle::end(&control, slice::from_mut(&mut in_flight), state, now));
            retry_in_place(&control, in_flight);
            None
        } else {
            Some((self.start_settlement(&mut in_flight), in_flight))
        };
        async move {
            let Some((settling, in_flight)) = settling else { return Ok(()) };
            let result = settling.await;
            if !(in_flight.is_acked_at_first_attempt()
                && result.is_ok()
                && in_flight.notes == Notes::default())
            {
                report::report(&control, slice::from_ref(&in_flight), slice::from_ref(&result), |_, _| ());
            }
            result
        }
    }

    /// Returns true if the loop may go on before the broker has confirmed this verdict.
    ///
    /// The end of the stream must be able to wait for the confirmation. And a message that returns to an ordered source must
    /// be back before the next one starts.
    pub(crate) fn may_go_on(&self, Started(in_flight): &Started) -> bool {
        (in_flight.is_acked() || !self.control.rules.is_sequential)
            && Handle::try_current().is_ok_and(|runtime| last_step::can_wait_for(&runtime))
    }

    /// Like [`settle`](Self::settle), but leaves the wait for the broker to a task. Returns only an error that is known at once.
    ///
    /// As in a consumer, the message stays in the scheduler meanwhile. So its key, a suspect and the limit on settlements
    /// wait for the broker.
    pub(crate) async fn settle_in_background(&self, started: Started) -> Result<()> {
        // The token comes first, so that an end of the stream either waits for this settlement, or is seen here.
        let token = self.unconfirmed.token();
        let is_possible = !self.unconfirmed.is_closed() && !self.control.rules.stays_in_place(&started.0);
        let Some(runtime) = Handle::try_current().ok().filter(|_| is_possible) else {
            drop(token);
            return self.settle(started).await;
        };
        self.runtime.get_or_init(|| runtime.clone());
        let (control, Started(mut in_flight)) = (Arc::clone(&self.control), started);
        let receipt = control.update(|state, now| {
            lifecycle::end(&control, slice::from_mut(&mut in_flight), state, now);
            self.note_return(&in_flight, state);
            state.keeper.remove(in_flight.id)
        });
        let mut settling = settle(&*control.source, receipt, &in_flight.verdict.settlement);
        let report = move |result: &Result<()>| {
            report::report(&control, &[in_flight], slice::from_ref(result), Scheduler::leave);
            // Before the token, so that the end of `main` finds the source with the program, and can wait for it to close.
            drop(control);
        };
        if let Some(result) = unconstrained(&mut settling).now_or_never() {
            report(&result);
            return result;
        }
        let reporting = async move {
            report(&settling.await);
            drop(token);
        };
        runtime.spawn(tracked(&*self.control.clock, reporting));
        Ok(())
    }

    /// Passes a verdict to the source.
    fn start_settlement(&self, in_flight: &mut Box<InFlight>) -> Caught {
        let control = &*self.control;
        let (receipt, is_waited_for) = control.update(|state, now| {
            lifecycle::end(control, slice::from_mut(in_flight), state, now);
            self.note_return(in_flight, state);
            // Neither the next message of its key nor a suspect may overtake the settlement. Any other message saves a lock.
            let is_waited_for =
                in_flight.place.key.is_some() || state.scheduler.status(now) != Status::Running;
            if !is_waited_for {
                state.scheduler.leave(in_flight);
            }
            (state.keeper.remove(in_flight.id), is_waited_for)
        });
        let settling = settle(&*control.source, receipt, &in_flight.verdict.settlement);
        if is_waited_for {
            control.update(|state, _| state.scheduler.leave(in_flight));
        }
        settling
    }

    /// Counts a message that returns without a delay. If the loop does nothing else, it would run at full speed.
    fn note_return(&self, in_flight: &InFlight, state: &mut State) {
        match in_flight.verdict.returning() {
            Some(nack) if nack.is_immediate() => {
                let count =
                    |notes: &mut Notes| notes.immediate_returns = notes.immediate_returns.saturating_add(1);
                if state.notes.update(&in_flight.message, count).immediate_returns > FREE_RETRIES {
                    self.circling.fetch_add(1, Relaxed);
                }
            }
            Some(_) => self.circling.store(0, Relaxed),
            None => {
                self.circling.store(0, Relaxed);
                state.stalls.note_finished_message();
            }
        }
    }
}
