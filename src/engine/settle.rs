//! Sends settlements and renewals to the broker in batches, and follows up those that fail.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, ready};
use tokio::sync::oneshot;

use super::batches::Lane;
use super::buffer::{Claim, Held};
use super::driver::{Action, CALL_LIMIT, Driver};
use super::hold::is_forbidden;
use super::recovery::{Call, DEAD_LETTER_DELAY, PAUSES};
use super::shared::{LOG, Locked, Shared};
use super::state::Phase;
use crate::clock::{after, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result, catch_async};
use crate::message::Message;
use crate::queue::is_dead_letter_queue;
use crate::source::{DeadLetter, Nack, Receipt, Settlement};

/// The pause before a message is requeued whose retry was refused. Other messages go on.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);

/// The limits for the calls for one batch. Without a connection, they come in pairs.
const MAX_BUSY_CALLS: u32 = 8;
const MAX_DISCONNECTED_CALLS: u32 = 10;

/// The result of work that has started. Dropping it does not stop the work.
pub(super) type Started = BoxFuture<'static, Result<()>>;

/// Returns the result that a task sends.
pub(super) fn result_of(operation: &'static str, reply: oneshot::Receiver<Result<()>>) -> Started {
    Box::pin(async move { reply.await.unwrap_or_else(|_| Err(Error::new(ErrorKind::Closed, operation))) })
}

impl<D: Driver> Shared<D> {
    pub(super) fn settle(
        self: &Arc<Self>,
        operation: &'static str,
        receipt: &Receipt,
        settlement: Settlement,
    ) -> Started {
        self.with(|state| match state.buffer.remove(receipt).filter(|held| self.owns(&held.claim)) {
            Some(Held { message, claim, .. }) => {
                let attempt = message.attempt().saturating_add(receipt.retries());
                self.driver.note_settlement(&claim.token, attempt, &settlement);
                let action = self.action(state, message.with_attempt(attempt), settlement);
                self.start(state, claim, action)
            }
            None => Box::pin(ready(Err(self.error(ErrorKind::Stale, operation)))),
        })
    }

    fn action(&self, state: &mut Locked<'_, D>, message: Message, settlement: Settlement) -> Action {
        match settlement {
            Settlement::Ack => {
                state.postponements.remove(&message);
                Action::Remove
            }
            Settlement::Nack(Nack::Retry { delay, .. }) => {
                let attempt = message.attempt().saturating_add(1);
                Action::Retry { message: message.with_attempt(attempt), delay: delay.unwrap_or_default() }
            }
            Settlement::Nack(Nack::DeadLetter { cause }) => {
                state.postponements.remove(&message);
                let queue = self.driver.queue_name().to_owned();
                if is_dead_letter_queue(&queue) && DeadLetter::of(&message).is_some() {
                    // It stays in its dead-letter queue, with the first cause.
                    return Action::DeadLetter(message);
                }
                let letter = DeadLetter { cause, attempts: message.attempt(), queue, at: self.clock.wall() };
                Action::DeadLetter(letter.write_to(&message))
            }
            Settlement::Nack(Nack::RequeueNow { .. }) => Action::Requeue,
            Settlement::Nack(Nack::RequeueAfter { delay, .. }) => {
                if !self.capabilities.exact_attempts {
                    state.postponements.update(&message, |count| *count = count.saturating_add(1));
                }
                Action::Retry { message, delay }
            }
        }
    }

    /// Renews the lease that belongs to the number of a receipt.
    pub(super) fn extend(self: &Arc<Self>, state: &mut Locked<'_, D>, number: u64) -> Started {
        let Some(claim) = state.buffer.claim(number).filter(|claim| self.owns(claim)) else {
            return Box::pin(ready(Err(self.error(ErrorKind::Stale, "extend"))));
        };
        if self.capabilities.lease.is_none() {
            return Box::pin(ready(Ok(())));
        }
        let (claim, leased_at) = (claim.clone(), self.clock.now());
        let extending = self.start(state, claim, Action::Extend);
        let (shared, (reply, extended)) = (Arc::clone(self), oneshot::channel());
        state.spawn(async move {
            let result = extending.await;
            if result.is_ok() {
                shared.with(|state| state.buffer.claim(number).map(|claim| claim.leased_at = leased_at));
            }
            shared.reply(reply, result);
        });
        result_of("extend", extended)
    }

    /// Returns messages to the queue.
    pub(super) fn requeue(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        claims: impl IntoIterator<Item = Claim<D::Token>>,
    ) -> Vec<Started> {
        claims.into_iter().map(|claim| self.start(state, claim, Action::Requeue)).collect()
    }

    /// Adds an action to the next batch.
    pub(super) fn start(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        claim: Claim<D::Token>,
        action: Action,
    ) -> Started {
        let (reply, result) = oneshot::channel();
        if matches!(action, Action::Remove) {
            state.pace.count_acked();
        }
        if let Some(lane) = state.batches.push(action, (claim, reply)) {
            state.spawn(Arc::clone(self).run_lane(lane));
        }
        result_of("settle", result)
    }

    /// Runs the task of a lane. If it panics, the waiting actions fail, because their callers would wait forever.
    async fn run_lane(self: Arc<Self>, lane: Lane) {
        if let Err(panic) = catch_async("settle", self.settle_batches(lane)).await {
            self.with(|state| while state.batches.next(lane, Duration::ZERO).is_some() {});
            self.give_up(panic);
        }
    }

    /// Settles the batches of a lane until there are no more actions. New actions wait for the next batch.
    async fn settle_batches(self: &Arc<Self>, lane: Lane) {
        let mut took = Duration::ZERO;
        while let Some(batch) = self.with(|state| {
            let batch = state.batches.next(lane, took);
            if state.is_released() {
                self.progressed.notify_waiters();
            } else if state.receivers.count > 0 {
                self.fetch_if_needed(state);
            }
            batch
        }) {
            let split = |(action, (Claim { token, leased_at }, reply))| ((token, action), (leased_at, reply));
            let (actions, replies): (Vec<_>, Vec<_>) = batch.into_iter().map(split).unzip();
            let started = self.clock.now();
            let mut results = self.carry_out(&actions, after(started, CALL_LIMIT)).await;
            took = self.clock.now().saturating_duration_since(started);

            let join = |((token, action), &(leased_at, _))| (Claim { token, leased_at }, action);
            self.with(|state| {
                self.follow_up(state, actions.into_iter().zip(&replies).map(join), &mut results)
            });
            for ((_, reply), result) in replies.into_iter().zip(results) {
                self.reply(reply, result);
            }
        }
    }

    /// Sends a result. Logs an error for which no caller waits.
    pub(super) fn reply(&self, reply: oneshot::Sender<Result<()>>, result: Result<()>) {
        if let Err(Err(error)) = reply.send(result) {
            let (queue, error) = (self.driver.queue_name(), Chain(&error));
            tracing::debug!(target: LOG, queue, error = %Escaped(&error), "a settlement failed");
        }
    }

    /// Calls the driver, and repeats actions for about 5 s while the connection is lost or the broker is busy. Returns
    /// one result for each action, even if the driver did not.
    async fn carry_out(&self, actions: &[(D::Token, Action)], end: Instant) -> Vec<Result<()>> {
        let mut calls = 0;
        let time_left = || end.saturating_duration_since(self.clock.now());
        let Some(mut results) =
            within(&*self.clock, time_left(), self.settle_connected(actions, &mut calls)).await
        else {
            return vec![Err(self.error(ErrorKind::Timeout, "settle")); actions.len()];
        };
        loop {
            let is_open = |index: &usize| {
                results[*index].as_ref().is_err_and(|error| self.driver.is_worth_repeating(error))
            };
            let open: Vec<_> = (0..actions.len()).filter(is_open).collect();
            if open.is_empty() || calls >= MAX_BUSY_CALLS || time_left() <= PAUSES.delay(calls, 0) {
                return results;
            }
            self.clock.sleep(PAUSES.delay(calls, 0)).await;
            let again: Vec<_> = open.iter().map(|index| actions[*index].clone()).collect();
            let repeated = within(&*self.clock, time_left(), self.settle_connected(&again, &mut calls)).await;
            for (index, result) in open.into_iter().zip(repeated.unwrap_or_default()) {
                results[index] = result;
            }
        }
    }

    /// Calls the driver until it has a connection. `calls` counts all calls for these actions.
    async fn settle_connected(&self, actions: &[(D::Token, Action)], calls: &mut u32) -> Vec<Result<()>> {
        let mut results = loop {
            let results = self.call("settle", || {
                *calls += 1;
                self.driver.settle(actions)
            });
            let error = match results.await {
                Ok(results) => break results,
                Err(error) => error,
            };
            let is_lost = actions.iter().all(|(token, _)| self.driver.is_lost(token));
            if error.kind() != ErrorKind::Disconnected || is_lost || *calls >= MAX_DISCONNECTED_CALLS {
                break vec![Err(error); actions.len()];
            }
            self.clock.sleep(PAUSES.delay(*calls, 0)).await;
        };
        results.resize_with(actions.len(), || Err(self.error(ErrorKind::Other, "settle")));
        for result in &mut results {
            // After a failed call, `Stale` may also mean that the broker carried out that call.
            if *calls > 1 && result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Stale) {
                *result = Err(self.error(ErrorKind::Disconnected, "settle"));
            }
        }
        results
    }

    /// Handles the results of a batch. Messages whose settlement failed are requeued after a pause of the source, or
    /// alone if only their retry was refused. A forbidden retry succeeds in this process instead.
    fn follow_up(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        actions: impl Iterator<Item = (Claim<D::Token>, Action)>,
        results: &mut [Result<()>],
    ) {
        let (mut failed, mut refused, mut last_error) = (Vec::new(), Vec::new(), None);
        for ((claim, action), result) in actions.zip(results) {
            let Some(error) = Self::note(state, &action, result).filter(|_| self.owns(&claim)).cloned()
            else {
                continue;
            };
            match action {
                Action::DeadLetter(letter) => {
                    self.record(state, Call::DeadLetter, &error);
                    let message = DeadLetter::mark_pending(letter);
                    drop(self.start(state, claim, Action::Retry { message, delay: DEAD_LETTER_DELAY }));
                    continue;
                }
                Action::Requeue if state.is_closing() => continue, // closing the driver returns the message
                Action::Retry { message, delay } if is_forbidden(&error) && !state.is_closing() => {
                    self.hold(state, claim, message, delay, &error);
                    *result = Ok(());
                    continue;
                }
                Action::Retry { message, .. } => match DeadLetter::pending(&message) {
                    None if error.kind() != ErrorKind::Refused => failed.push(claim),
                    letter => refused.push((claim, letter)),
                },
                _ => failed.push(claim),
            }
            last_error = Some(error);
        }
        let Some(error) = last_error else { return };
        let until = self.record(state, Call::Settle, &error);
        if !failed.is_empty() {
            self.pause(state, until, failed);
        }
        if !refused.is_empty() {
            state.recovery.refused += refused.len();
            state.spawn(Arc::clone(self).requeue_refused(refused));
        }
    }

    /// Notes the result of an action. Returns its error if the message may still need a settlement.
    fn note<'a>(state: &mut Locked<'_, D>, action: &Action, result: &'a Result<()>) -> Option<&'a Error> {
        match (result, action) {
            (_, Action::Extend) | (Ok(()), Action::Requeue) => {}
            (Ok(()), Action::DeadLetter(_)) => state.recovery.succeed(Call::DeadLetter),
            (Ok(()), _) => state.recovery.succeed(Call::Settle),
            (Err(error), _) if error.kind() == ErrorKind::Stale => {}
            (Err(error), _) => {
                if let Phase::Closing { error: first @ None } = &mut state.phase {
                    *first = Some(error.clone());
                }
                return Some(error);
            }
        }
        None
    }

    /// Requeues messages whose retry was refused, for example because the queue in which retries wait is full.
    /// Dead letters do not return to the handler, but are offered to their queue again.
    async fn requeue_refused(self: Arc<Self>, refused: Vec<(Claim<D::Token>, Option<Message>)>) {
        self.closing.run_until_cancelled(self.clock.sleep(REFUSED_PAUSE)).await;
        self.with(|state| {
            state.recovery.refused -= refused.len();
            // After its lease, the broker delivers a message again.
            for (claim, letter) in refused.into_iter().filter(|(claim, _)| self.owns(claim)) {
                let action =
                    letter.filter(|_| !state.is_closing()).map_or(Action::Requeue, Action::DeadLetter);
                drop(self.start(state, claim, action));
            }
        });
    }
}
