//! Sends settlements and lease renewals to the broker in batches, and follows up those that fail.
//!
//! A settlement moves its delivery from the buffer into a lane of `batches.rs`. The task of that lane calls the driver,
//! and passes each result to the caller through `reply.rs`. After a failure, `follow_up` must give the delivery a next
//! action for as long as this source owns it. Otherwise, the message stays hidden until its lease or its connection ends.
//!
//! A dead letter that its queue refuses goes back to the original queue as a retry with a *mark*
//! (`DeadLetter::mark_pending`). The fetch that finds the mark tries the move again, and the program never sees the
//! message.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, ready};

use super::batches::{Batch, Lane};
use super::buffer::{Buffered, Claim};
use super::delayed::Delay;
use super::driver::{Action, CALL_TIMEOUT, Driver};
use super::log;
use super::recovery::{Call, DEAD_LETTER_DELAY, PAUSES, is_unreachable};
use super::reply::{Reply, Results, first_error};
use super::shared::{LOG, Locked, Shared};
use super::state::{Pending, Phase};
use crate::clock::{after, within};
use crate::codec::queue::is_dead_letter_queue;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result, catch_async};
use crate::message::Message;
use crate::source::{DeadLetter, Loss, Nack, Receipt, Settlement};

/// The pause before a dead letter is sent again that could neither be moved nor delayed. Other messages go on.
const DEAD_LETTER_PAUSE: Duration = Duration::from_secs(1);

/// The most calls of the driver for one batch while the broker is busy.
const MAX_BUSY_CALLS: u32 = 8;
/// The same limit without a connection. Those calls come in pairs, because [`Shared::call`] repeats each once.
const MAX_DISCONNECTED_CALLS: u32 = 10;

impl<D: Driver> Shared<D> {
    /// Starts the same settlement for each receipt. Dropping the future of their results does not stop them.
    pub(super) fn settle(
        self: &Arc<Self>,
        operation: &'static str,
        receipts: &[Receipt],
        settlement: &Settlement,
    ) -> impl Future<Output = Results> + Send + use<D> {
        let mut stale = Vec::new();
        let started = self.with(|state| {
            let (owns, mut last) = (self.ownership(), None);
            for (index, receipt) in receipts.iter().enumerate() {
                let Some(Buffered { message, claim, since, .. }) =
                    state.buffer.remove(receipt).filter(|held| owns(&held.claim))
                else {
                    stale.push((index, self.stale(operation)));
                    continue;
                };
                if let Some(read_ahead_cap) = &mut state.read_ahead_cap {
                    read_ahead_cap
                        .note_settlement(self.clock.now() < after(since, self.buffer_timeout() / 2));
                }
                let attempt = message.attempt().saturating_add(receipt.retries());
                // Lets the next delivery show that this one was dropped, so that a second drop postpones the message.
                if let Settlement::Nack(nack) = settlement
                    && nack.cause().code() == Message::DROPPED
                {
                    let marked = message.clone().with_attempt(attempt).marked_as_dropped();
                    self.driver.note_mark(&claim.token, &marked.with_id_origin());
                }
                // After a plain requeue, the same message returns and needs its stored attempt. Any other settlement
                // removes the message, or replaces it with a copy that has the attempt.
                if !matches!(settlement, Settlement::Nack(Nack::RequeueNow { .. }))
                    && state.marker.finish(receipt.number())
                {
                    self.write_marker_soon(state);
                }
                self.driver.note_settlement(&claim.token, attempt, settlement);
                let action = match settlement {
                    Settlement::Ack => {
                        state.postponements.remove(&message);
                        Action::Remove
                    }
                    Settlement::Nack(nack) => self.action(state, message.with_attempt(attempt), nack),
                };
                // Only the last action has the channel, so each waits here until the next one is known.
                if let Some((claim, action)) = last.replace((claim, action)) {
                    self.start_with_reply(state, claim, action, Reply::WithNext);
                }
            }
            let (reply, started) = Reply::for_last_of(receipts.len() - stale.len());
            if let Some((claim, action)) = last {
                self.start_with_reply(state, claim, action, reply);
            }
            started
        });
        started.map(|mut results| {
            for (index, error) in stale {
                results.insert(index, Err(error));
            }
            results
        })
    }

    #[cold]
    fn stale(&self, operation: &'static str) -> Error {
        let error = self.error(ErrorKind::Stale, operation);
        if self.driver.has_timed_out() { Loss::ConsumerTimeout.explain(error) } else { error }
    }

    /// Returns the driver's action for a nack, with the copy of the message that a retry or a dead letter stores.
    fn action(&self, state: &mut Locked<'_, D>, message: Message, nack: &Nack) -> Action {
        match *nack {
            Nack::Retry { delay, ref cause } => {
                let attempt = message.attempt().saturating_add(1);
                let message = message.with_attempt(attempt).with_last_error(cause.to_string());
                Action::Retry { message, delay: delay.unwrap_or_default() }
            }
            Nack::DeadLetter { ref cause } => {
                state.postponements.remove(&message);
                let queue = self.driver.queue_name().to_owned();
                if is_dead_letter_queue(&queue) && DeadLetter::of(&message).is_some() {
                    // It stays in its dead-letter queue, with the first cause.
                    return Action::DeadLetter(message);
                }
                let letter = DeadLetter {
                    cause: cause.clone(),
                    attempts: message.attempt(),
                    queue,
                    at: self.clock.wall(),
                };
                Action::DeadLetter(letter.write_to(&message))
            }
            Nack::RequeueNow { .. } => Action::Requeue,
            Nack::RequeueAfter { delay, ref cause } => {
                if !self.capabilities.exact_attempts {
                    state.postponements.update(&message, |count| *count = count.saturating_add(1));
                }
                Action::Retry { message: message.with_last_error(cause.to_string()), delay }
            }
        }
    }

    pub(super) fn extend(self: &Arc<Self>, receipt: &Receipt) -> BoxFuture<'static, Result<()>> {
        self.with(|state| {
            if !state.buffer.claim(receipt.number()).is_some_and(|claim| self.ownership()(claim)) {
                return ready(Err(self.stale("extend"))).boxed();
            }
            if self.capabilities.lease.is_none() {
                return ready(Ok(())).boxed();
            }
            let (replies, extended) = Reply::for_call(1);
            replies.for_each(|reply| self.renew(state, receipt.number(), reply));
            extended.map(first_error).boxed()
        })
    }

    /// Renews leases in one batch. Returns `None` if one has already ended, because that result must not wait for the broker.
    pub(super) fn extend_batch(
        self: &Arc<Self>,
        receipts: &[&Receipt],
    ) -> Option<impl Future<Output = Results> + Send + use<D>> {
        self.capabilities.lease?;
        self.with(|state| {
            let (owns, mut claims) = (self.ownership(), Vec::with_capacity(receipts.len()));
            for receipt in receipts {
                claims.push(state.buffer.claim(receipt.number()).filter(|claim| owns(claim))?.clone());
            }
            let (replies, extended) = Reply::for_call(receipts.len());
            for ((receipt, Claim { token, leased_at, .. }), reply) in receipts.iter().zip(claims).zip(replies)
            {
                let pending = Pending { leased_at, renews: Some(receipt.number()), reply };
                self.push(state, token, Action::Extend, pending);
            }
            Some(extended)
        })
    }

    /// Renews the lease that belongs to the number of a receipt, if the broker has leases.
    pub(super) fn renew(self: &Arc<Self>, state: &mut Locked<'_, D>, number: u64, reply: Reply) {
        let claim = state.buffer.claim(number).filter(|_| self.capabilities.lease.is_some());
        if let Some(Claim { token, leased_at, .. }) = claim.cloned() {
            self.push(state, token, Action::Extend, Pending { leased_at, renews: Some(number), reply });
        }
    }

    /// Starts an action for whose result no caller waits.
    pub(super) fn start(self: &Arc<Self>, state: &mut Locked<'_, D>, claim: Claim<D::Token>, action: Action) {
        self.start_with_reply(state, claim, action, Reply::Unwanted);
    }

    /// Starts to move a dead letter that has arrived with its mark, so that the program never sees it.
    pub(super) fn start_dead_letter(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        claim: Claim<D::Token>,
        letter: Message,
    ) {
        if self.discards() {
            // Without a note, the driver would take the removal for an ack.
            let (attempt, cause) = DeadLetter::attempts_and_cause(&letter);
            self.driver.note_settlement(&claim.token, attempt, &Nack::dead_letter(cause).into());
        }
        self.start(state, claim, Action::DeadLetter(letter));
    }

    pub(super) fn start_with_reply(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        Claim { token, leased_at, .. }: Claim<D::Token>,
        action: Action,
        reply: Reply,
    ) {
        self.push(state, token, action, Pending { leased_at, renews: None, reply });
    }

    /// Adds an action to the next batch.
    #[inline]
    fn push(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        token: D::Token,
        mut action: Action,
        pending: Pending,
    ) {
        match &mut action {
            Action::Remove => state.rate.count_acked(),
            Action::Retry { message, .. } | Action::DeadLetter(message) => {
                *message = message.clone().with_id_origin()
            }
            Action::Requeue | Action::Extend => {}
        }
        if let Some(lane) = state.batches.push(token, action, pending) {
            state.spawn(Arc::clone(self).run_lane(lane));
        }
    }

    /// Runs the task of a lane. If it panics, the waiting actions fail, because their callers would wait forever.
    async fn run_lane(self: Arc<Self>, lane: Lane) {
        if let Err(panic) = catch_async("settle", self.settle_batches(lane)).await {
            self.with(|state| while state.batches.next(lane, Duration::ZERO, &mut Batch::default()) {});
            self.fail_permanently(panic);
        }
    }

    /// Settles the batches of a lane until there are no more actions. New actions wait for the next batch.
    async fn settle_batches(self: &Arc<Self>, lane: Lane) {
        let (mut took, mut batch, mut gathered) = (Duration::ZERO, Batch::default(), Results::new());
        while self.with(|state| {
            let has_batch = state.batches.next(lane, took, &mut batch);
            if state.is_released() {
                self.progressed.notify_waiters();
            } else if state.receivers.count > 0 {
                self.fetch_if_needed(state);
            }
            has_batch
        }) {
            let (actions, pending) = &mut batch;
            let started = self.clock.now();
            let mut results = self.send_batch(&self.for_driver(actions), started).await;
            took = self.clock.now().saturating_duration_since(started);
            // The usual case: a batch of acks has succeeded, and nothing needs a follow-up.
            if lane != Lane::OTHERS && results.iter().all(Result::is_ok) {
                self.with(|state| state.recovery.succeed(Call::Settle));
                actions.clear();
            } else {
                self.log_own_dead_letters(actions, pending, &results);
                self.with(|state| {
                    self.follow_up(state, actions.drain(..).zip(&*pending), &mut results, started)
                });
            }
            gathered.reserve(results.len());
            for (Pending { reply, .. }, result) in pending.drain(..).zip(results) {
                self.reply(reply, result, &mut gathered);
            }
        }
    }

    /// Returns the actions as the driver gets them: a dead letter to discard is only removed, and that of a subscriber names
    /// its topic. The engine keeps the letter, so that it can log the cause if the removal succeeds only later.
    fn for_driver<'a>(&self, actions: &'a [(D::Token, Action)]) -> Cow<'a, [(D::Token, Action)]> {
        let has_dead_letters = actions.iter().any(|(_, action)| matches!(action, Action::DeadLetter(_)));
        if !has_dead_letters || !(self.discards() || self.driver.facts().is_subscriber) {
            return Cow::Borrowed(actions);
        }
        let convert = |(token, action): (D::Token, Action)| match action {
            Action::DeadLetter(_) if self.discards() => (token, Action::Remove),
            Action::DeadLetter(letter) => {
                (token, Action::DeadLetter(letter.with_header(DeadLetter::TOPIC, self.driver.queue_name())))
            }
            other => (token, other),
        };
        actions.iter().cloned().map(convert).collect()
    }

    /// Logs the dead letters that the engine has moved by itself: unreadable messages, and those whose first move has
    /// failed. A consumer or a stream logs those for which it gets the result.
    fn log_own_dead_letters(
        &self,
        actions: &[(D::Token, Action)],
        pending: &[Pending],
        results: &[Result<()>],
    ) {
        for (((_, action), pending), result) in actions.iter().zip(pending).zip(results) {
            if let (Action::DeadLetter(letter), Reply::Unwanted, Ok(())) = (action, &pending.reply, result) {
                log::moved(self.driver.queue_name(), &self.dead_letter_destination(letter), letter);
            }
        }
    }

    /// Sends a result. Logs an error for which no caller waits.
    pub(super) fn reply(&self, reply: Reply, result: Result<()>, gathered: &mut Results) {
        if let Err(error) = reply.send(result, gathered) {
            let (queue, error) = (self.driver.queue_name(), Chain(&error));
            tracing::debug!(target: LOG, queue, error = %Escaped(&error), "a settlement failed");
        }
    }

    /// Calls the driver, and repeats actions for about 5 s while the connection is lost or the broker is busy. Returns
    /// one result for each action, even if the driver did not.
    async fn send_batch(&self, actions: &[(D::Token, Action)], started: Instant) -> Vec<Result<()>> {
        let mut calls = 0;
        let settled =
            within(&*self.clock, CALL_TIMEOUT, pin!(self.settle_connected(actions, &mut calls))).await;
        let Some(mut results) = settled else {
            return vec![Err(self.error(ErrorKind::Timeout, "settle")); actions.len()];
        };
        if results.iter().any(Result::is_err) {
            // The box keeps the task of each lane small.
            Box::pin(self.repeat(actions, &mut results, calls, after(started, CALL_TIMEOUT))).await;
        }
        results
    }

    /// Repeats the actions for which the broker was busy, until the `end`.
    async fn repeat(
        &self,
        actions: &[(D::Token, Action)],
        results: &mut [Result<()>],
        mut calls: u32,
        end: Instant,
    ) {
        let time_left = || end.saturating_duration_since(self.clock.now());
        let mut open = Vec::from_iter(0..actions.len());
        loop {
            open.retain(|index| self.stays_open(&mut results[*index], calls));
            if open.is_empty() || calls >= MAX_BUSY_CALLS || time_left() <= PAUSES.delay(calls, 0) {
                return;
            }
            self.clock.sleep(PAUSES.delay(calls, 0)).await;
            let again: Vec<_> = open.iter().map(|index| actions[*index].clone()).collect();
            let repeated = within(&*self.clock, time_left(), self.settle_connected(&again, &mut calls)).await;
            for (index, result) in open.iter().zip(repeated.unwrap_or_default()) {
                results[*index] = result;
            }
        }
    }

    /// Returns true if a further call may change this result of the last of `calls`.
    fn stays_open(&self, result: &mut Result<()>, calls: u32) -> bool {
        let Err(error) = result else { return false };
        // After a failed call, `Stale` may also mean that the broker carried out that call.
        if calls > 1 && error.kind() == ErrorKind::Stale {
            *error = self.error(ErrorKind::Disconnected, "settle");
            return false;
        }
        self.is_worth_repeating(error)
    }

    fn is_worth_repeating(&self, error: &Error) -> bool {
        (self.driver.facts().is_worth_repeating)(error)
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
        results
    }

    /// Handles the results of a batch that was sent at the time `started`.
    ///
    /// After a failure, the source pauses, and then requeues the message. A refused retry succeeds in this process instead,
    /// and other messages go on, because they may be what ends an alarm of the broker.
    ///
    /// A lease outlives an outage of the broker. So an ack or a retry that failed in one is repeated while its lease holds,
    /// because a requeue would call the handler again, and without the delay. A discard is followed up like an ack.
    fn follow_up<'a>(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        actions: impl Iterator<Item = ((D::Token, Action), &'a Pending)>,
        results: &mut [Result<()>],
        started: Instant,
    ) {
        let (mut failed, mut last_error) = (Vec::new(), None);
        for (((token, action), pending), result) in actions.zip(results) {
            match (pending.renews.and_then(|number| state.buffer.claim(number)), &*result, &pending.reply) {
                (Some(claim), Ok(()), _) => claim.leased_at = started,
                // The message waits here, and no caller learns that it must not be handled.
                (Some(claim), Err(error), Reply::Unwanted) => {
                    claim.is_stale |= error.kind() == ErrorKind::Stale
                }
                _ => {}
            }
            let claim = Claim::new(token, pending.leased_at);
            let Some(error) =
                self.note_result(state, &action, result).filter(|_| self.ownership()(&claim)).cloned()
            else {
                continue;
            };
            let is_refused = error.kind() == ErrorKind::Refused;
            let may_repeat = self.capabilities.lease.is_some()
                && !state.is_closing()
                && (is_unreachable(&error) || self.is_worth_repeating(&error));
            match action {
                Action::DeadLetter(letter) if !self.discards() => {
                    self.record_failure(state, Call::DeadLetter, &error);
                    let message = DeadLetter::mark_pending(letter);
                    self.start(state, claim, Action::Retry { message, delay: DEAD_LETTER_DELAY });
                    continue;
                }
                Action::Requeue if state.is_closing() => continue, // closing the driver returns the message
                Action::Retry { message, delay } if is_refused && !state.is_closing() => {
                    self.hold_retry(state, claim, (message, delay), &error);
                    *result = Ok(());
                    continue;
                }
                Action::Remove | Action::DeadLetter(_) if may_repeat => failed.push((claim, action)),
                Action::Retry { ref message, .. } => match DeadLetter::pending(message) {
                    None if may_repeat => failed.push((claim, action)),
                    None => failed.push((claim, Action::Requeue)),
                    // A dead letter does not return to the handler, but is offered to its queue again.
                    Some(letter) => {
                        let next = Delay::Action(claim, Action::DeadLetter(letter));
                        self.delay(state, after(self.clock.now(), DEAD_LETTER_PAUSE), next);
                    }
                },
                _ => failed.push((claim, Action::Requeue)),
            }
            last_error = Some(error);
        }
        let Some(error) = last_error else { return };
        let until = self.record_failure(state, Call::Settle, &error);
        for (claim, action) in failed {
            self.pause(state, until);
            self.delay(state, until, Delay::Action(claim, action));
        }
    }

    /// Notes the result of an action. Returns its error if the message may still need a settlement.
    fn note_result<'a>(
        &self,
        state: &mut Locked<'_, D>,
        action: &Action,
        result: &'a Result<()>,
    ) -> Option<&'a Error> {
        match (result, action) {
            (_, Action::Extend) | (Ok(()), Action::Requeue) => {}
            (Ok(()), Action::DeadLetter(_)) if !self.discards() => state.recovery.succeed(Call::DeadLetter),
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
}
