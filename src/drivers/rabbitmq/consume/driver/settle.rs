//! Settles deliveries: with an ack, a requeue, or a copy and an ack.
//!
//! RabbitMQ can neither delay nor change a delivery. So a retry or a dead letter is published as a new message, its
//! *copy*, and the original is acked only after the confirm. A crash in between duplicates the message, and never loses
//! it.
//!
//! A quorum queue counts the deliveries of each message, and drops or dead-letters it at its *delivery limit*. Before
//! RabbitMQ 4.3, each requeue counts. A copy starts that count again, but joins the end of the queue.
//!
//! `self.with` runs a closure on the channel of a delivery, and returns `Stale` if that is lost or the delivery is
//! settled. The *profile* is the queue's type and arguments, and the broker's version.

use std::time::Duration;

use futures::future::join_all;

use super::{Access, RabbitDriver};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::connect::count::count_until;
use crate::drivers::rabbitmq::consume::requeues::{LONGEST_REQUEUE, Round};
use crate::drivers::rabbitmq::consume::subscription::{Subscription, Token};
use crate::drivers::rabbitmq::inspect::profile::is_requeued_as_copy;
use crate::drivers::rabbitmq::rules::counted_for;
use crate::engine::{Action, Driver, log};
use crate::error::{Chain, Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{Cause, DeadLetter, Destination};

impl RabbitDriver {
    /// Returns one result for each entry, in their order. `Stale` means that the delivery is settled already, or its
    /// channel is lost.
    pub(super) async fn settle_batch(&self, batch: &[(Token, Action)]) -> Vec<Result<()>> {
        // For the broker's statistics, a retry looks like a success. An empty marker queue tells the CLI if all
        // messages fail.
        if matches!(self.access, Access::Shared) && self.failing.is_due(batch, SystemClock.now()) {
            Box::pin(self.failing.declare(&self.client, &self.queue)).await;
        }
        if batch.iter().all(|(_, action)| matches!(action, Action::Remove)) {
            return self.ack(batch.iter().map(|(token, _)| token));
        }
        let requeues = batch.iter().any(|(_, action)| matches!(action, Action::Requeue));
        // `settle_in_order` waits for the queue to grow, which it does only if no consumer takes the requeued messages
        // again.
        let keeps_order =
            self.lock().open().is_some_and(|open| open.planner.keeps_order() && open.consumers() == 0);
        if requeues && keeps_order { self.settle_in_order(batch).await } else { self.settle_all(batch).await }
    }

    /// Records acks. They are sent a moment later, with others.
    fn ack<'a>(&self, tokens: impl Iterator<Item = &'a Token>) -> Vec<Result<()>> {
        let mut slot = self.lock();
        let has_ended = slot.open().is_some_and(Subscription::has_ended);
        let now = SystemClock.now();
        let results = tokens.map(|token| match slot.open() {
            Some(open) if open.has(token) && !has_ended => {
                open.acks.ack(token.tag, now);
                Ok(())
            }
            _ => Err(Error::new(ErrorKind::Stale, "settle")),
        });
        let results: Vec<_> = results.collect();
        if let Some(open) = slot.open() {
            open.planner.note_acks(results.iter().flatten().count(), now);
            open.send_acks_soon();
        }
        results
    }

    async fn settle_all(&self, batch: &[(Token, Action)]) -> Vec<Result<()>> {
        join_all(batch.iter().map(|(token, action)| self.settle_one(token, action))).await
    }

    /// Settles a batch in [rounds](crate::drivers::rabbitmq::consume::requeues), because a channel reorders requeues to
    /// a quorum queue if it gets too many at once. Requeues have no reply, so each round waits until the queue has
    /// grown by the last one. If that fails or takes too long, the rest is sent at once, with a warning.
    async fn settle_in_order(&self, mut batch: &[(Token, Action)]) -> Vec<Result<()>> {
        let round = Round::of(&self.setup().profile);
        let end = after(SystemClock.now(), LONGEST_REQUEUE);
        let mut results = Vec::new();
        // The current length of the queue.
        let mut length = self.grown_by(0, 0).await;
        while let Some(before) = length.filter(|_| !batch.is_empty() && SystemClock.now() < end) {
            let part;
            (part, batch) = batch.split_at(round.length(batch.iter().map(|(token, _)| token.consumer)));
            results.extend(self.settle_all(part).await);
            let requeued = part.iter().filter(|(_, action)| matches!(action, Action::Requeue)).count();
            length = self.grown_by(before, requeued).await;
        }
        let rest = self.settle_all(batch).await;
        // On a closed channel, nothing was requeued, and the errors name the cause.
        if round != Round::Unlimited && rest.iter().any(Result::is_ok) {
            tracing::warn!(
                target: LOG, queue = self.queue, messages = batch.len(),
                "requeued messages may be redelivered out of order, because the broker is slow or another \
                 consumer is receiving them; use a single consumer with a lower `max_prefetch`"
            );
        }
        results.extend(rest);
        results
    }

    /// Waits until the queue has `added` more messages than `before`, and returns its length.
    ///
    /// Gives up soon, because other consumers may take the messages, and on a closed channel, which the settlements report.
    async fn grown_by(&self, before: usize, added: usize) -> Option<usize> {
        let channel = self.lock().open()?.channel.clone();
        let limit = LONGEST_REQUEUE.min(Duration::from_millis(1_000 + added as u64));
        let has_grown = |found: &lapin::Queue| found.message_count() as usize >= before + added;
        Some(count_until(&channel, &self.queue(), limit, has_grown).await?.message_count() as usize)
    }

    async fn settle_one(&self, token: &Token, action: &Action) -> Result<()> {
        match action {
            Action::Remove => self.ack([token].into_iter()).remove(0),
            Action::Extend => self.with(token, |_| ()),
            Action::Requeue => self.requeue(token).await,
            Action::Retry { message, delay } => self.retry(token, message, *delay).await,
            Action::DeadLetter(message) => self.dead_letter(token, message.clone()).await,
        }
    }

    /// Requeues a delivery with `basic.nack`, unless that would do harm. `token.kept` has the message wherever it
    /// might. The first row that applies decides:
    ///
    /// | case | action |
    /// |---|---|
    /// | the consumer is *fixed*: it must keep the order, as a single active one | `restore` |
    /// | the message has returned too often, and its copy succeeds | the copy replaces it |
    /// | that copy fails, and the queue may have a delivery limit | `restore` |
    /// | otherwise | `basic.nack` |
    ///
    /// `restore` keeps the message in this process, unsettled, for the next fetch.
    async fn requeue(&self, token: &Token) -> Result<()> {
        if let Some(message) = &token.kept {
            let (rules, mode) = self.with(token, |open| (open.rules, open.planner.mode()))?;
            if mode.is_fixed() {
                return self.with(token, |open| open.restore(message, token));
            }
            // On a classic queue, `redelivered` is the only sign of a crash (`crashes.rs`). This message has that flag,
            // and the crash is not counted yet. A copy would arrive without it, so the message gets a nack.
            let keeps_flag = token.is_returned_by_other && self.counts_crashes();
            if is_requeued_as_copy(message, rules.safe_requeues) && !keeps_flag {
                // The copy keeps the counts, for this queue only, and the identity of a message that had no id.
                let copy = counted_for(message, &self.queue).with_id_origin();
                match self.return_copy(token, &copy, Duration::ZERO).await {
                    Ok(()) => return Ok(()),
                    // Without a copy, a nack is safe only if no delivery limit can drop the message.
                    Err(_) if self.setup().profile.is_unlimited() => {}
                    Err(_) => return self.with(token, |open| open.restore(message, token)),
                }
            }
        }
        if self.with(token, |open| open.planner.keeps_order())? && self.setup().profile.requeues_at_end() {
            self.order_warning.call_once(|| {
                tracing::warn!(
                    target: LOG, queue = self.queue,
                    "requeued messages may be redelivered out of order, because this RabbitMQ version moves \
                     them to the back of the queue; to prevent this, set a high `delivery-limit` in the \
                     queue's policy"
                )
            });
        }
        self.with(token, |open| open.requeue_and_expect(token))
    }

    /// Replaces a delivery with a delayed copy. Dead-letters it if no copy can ever be published (`Invalid`). After
    /// `Refused`, the delivery stays unsettled, and the retry waits in this process.
    async fn retry(&self, token: &Token, copy: &Message, delay: Duration) -> Result<()> {
        // The handler has returned, so the message has not crashed the process, and its crash count starts again.
        let copy = copy.clone().with_unsettled_deliveries(0);
        match self.return_copy(token, &counted_for(&copy, &self.queue), delay).await {
            Err(error) if error.kind() == ErrorKind::Invalid => {
                let cause = Cause::new("not_retryable").with_detail(Chain(&error).to_string());
                let (attempts, at) = (copy.attempt().saturating_sub(1), SystemClock.wall());
                let letter = DeadLetter { cause, attempts, queue: self.queue_name().to_owned(), at };
                let destination = if self.options.discard_dead_letters {
                    self.ack_original(token)?;
                    Destination::Discarded
                } else {
                    self.dead_letter(token, letter.write_to(&copy)).await?;
                    self.setup().dead_letters.destination(&copy)
                };
                log::dead_lettered(self.queue_name(), &destination, copy.id(), attempts, &letter.cause);
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::Refused => {
                self.with(token, |open| open.acks.hold(token.tag)).and(Err(error))
            }
            replaced => replaced,
        }
    }
}
