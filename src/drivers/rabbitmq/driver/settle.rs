//! Settles deliveries: with an ack, a requeue, or a copy and an ack.

use std::time::Duration;

use futures::future::join_all;

use super::{Access, RabbitDriver};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::common::amqp::Wait;
use crate::drivers::common::driver::BuiltinDriver;
use crate::engine::Action;
use crate::error::{Chain, Error, ErrorKind, Result};
use crate::message::Message;
use crate::rabbitmq::LOG;
use crate::rabbitmq::client::count_until;
use crate::rabbitmq::profile::{Tenure, is_requeued_as_copy};
use crate::rabbitmq::subscription::{Subscription, Token};
use crate::source::{Cause, DeadLetter};

/// The number of requeues that a quorum queue takes at once and in order. From 32 on, its channel regroups them.
const ORDERED_REQUEUES: usize = 24;

/// The time after which the remaining requeues of a batch are sent at once.
const LONGEST_REQUEUE: Duration = Duration::from_secs(4);

impl RabbitDriver {
    pub(super) async fn settle_batch(&self, batch: &[(Token, Action)]) -> Vec<Result<()>> {
        if batch.iter().all(|(_, action)| matches!(action, Action::Remove)) {
            return self.ack(batch.iter().map(|(token, _)| token));
        }
        let requeues = batch.iter().any(|(_, action)| matches!(action, Action::Requeue));
        let keeps_order = self.lock().as_ref().is_some_and(|open| open.is_ordered && open.consumers() == 0);
        if requeues && keeps_order { self.settle_in_order(batch).await } else { self.settle_all(batch).await }
    }

    /// Records acks. They are sent a moment later, with others.
    fn ack<'a>(&self, tokens: impl Iterator<Item = &'a Token>) -> Vec<Result<()>> {
        let mut subscription = self.lock();
        let (has_ended, now) =
            (subscription.as_mut().is_some_and(Subscription::has_ended), SystemClock.now());
        let results = tokens.map(|token| match &mut *subscription {
            Some(open) if open.has(token) && !has_ended => {
                open.acks.ack(token.tag, now);
                Ok(())
            }
            _ => Err(Error::new(ErrorKind::Stale, "settle")),
        });
        let results: Vec<_> = results.collect();
        if let Some(open) = &mut *subscription {
            open.turnover.add(results.iter().flatten().count(), now);
            open.send_acks_soon();
        }
        results
    }

    async fn settle_all(&self, batch: &[(Token, Action)]) -> Vec<Result<()>> {
        join_all(batch.iter().map(|(token, action)| self.settle_one(token, action))).await
    }

    /// Settles a batch in parts. Requeues have no reply, so each part waits until the queue has grown by the last one.
    ///
    /// If the queue does not grow, other consumers take the messages, and there is no order to keep.
    async fn settle_in_order(&self, mut batch: &[(Token, Action)]) -> Vec<Result<()>> {
        let (mut results, end) = (Vec::new(), after(SystemClock.now(), LONGEST_REQUEUE));
        let mut length = self.grown_to(0).await;
        while let Some(before) = length.filter(|_| !batch.is_empty() && SystemClock.now() < end) {
            let part;
            (part, batch) = batch.split_at(batch.len().min(ORDERED_REQUEUES));
            results.extend(self.settle_all(part).await);
            let requeued = part.iter().filter(|(_, action)| matches!(action, Action::Requeue)).count();
            length = self.grown_to(before + requeued).await;
        }
        results.extend(self.settle_all(batch).await);
        results
    }

    /// Waits until the queue has at least `length` messages, and returns their number. Gives up after 1 s, and on a
    /// closed channel, which the settlements report.
    async fn grown_to(&self, length: usize) -> Option<usize> {
        let (channel, queue) = (self.lock().as_ref()?.channel.clone(), self.queue());
        let has_grown = |found: &lapin::Queue| found.message_count() as usize >= length;
        Some(count_until(&channel, &queue, Duration::from_secs(1), has_grown).await?.message_count() as usize)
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

    async fn requeue(&self, token: &Token) -> Result<()> {
        if let Some(message) = &token.kept {
            let reading = self.with(token, |open| open.reading)?;
            if reading.tenure == Tenure::Fixed {
                return self.with(token, |open| open.restore(message, token));
            }
            if is_requeued_as_copy(message, reading.safe_requeues) {
                match self.replace(token, &self.queue(), None, &message.clone().with_id_origin()).await {
                    Ok(()) => return Ok(()),
                    Err(_) if self.setup().profile.is_unlimited() => {}
                    Err(_) => return self.with(token, |open| open.restore(message, token)),
                }
            }
        }
        if self.with(token, |open| open.is_ordered)? && self.setup().profile.requeues_at_end() {
            self.order_warning.call_once(|| tracing::warn!(
                target: LOG, queue = self.queue,
                "returned messages lose their order if this quorum queue has no delivery limit; set a high `delivery-limit` in a policy"
            ));
        }
        self.with(token, |open| open.requeue(token.tag))
    }

    async fn retry(&self, token: &Token, copy: &Message, delay: Duration) -> Result<()> {
        let copy = copy.clone().with_unsettled_deliveries(0);
        let replaced = if delay.is_zero() {
            self.replace(token, &self.queue(), None, &copy).await
        } else {
            let (queue, is_subscribed) = (self.queue(), matches!(self.access, Access::Subscribed(_)));
            // If a node is down, the wait queues of an earlier connection may be, too.
            let connection = is_subscribed.then_some(token.generation);
            let wait = Wait::new(delay, &queue, connection);
            self.replace(token, &wait.queue(), Some(&wait), &copy).await
        };
        match replaced {
            Err(error) if error.kind() == ErrorKind::Invalid => {
                let cause = Cause::new("not_retryable").with_detail(Chain(&error).to_string());
                let (attempts, at) = (copy.attempt().saturating_sub(1), SystemClock.wall());
                let letter = DeadLetter { cause, attempts, queue: self.queue_name().to_owned(), at };
                self.dead_letter(token, letter.write_to(&copy)).await
            }
            Err(error) if error.kind() == ErrorKind::Refused => {
                self.with(token, |open| open.acks.hold(token.tag)).and(Err(error))
            }
            replaced => replaced,
        }
    }
}
