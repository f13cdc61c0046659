//! Settles deliveries: with an ack, a requeue, or a copy and an ack.

use std::time::Duration;

use futures::future::join_all;
use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;

use super::{Access, RabbitDriver};
use crate::clock::{Clock, SystemClock, after, within};
use crate::engine::{Action, Driver};
use crate::error::{Chain, Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::dead_letter_queue;
use crate::rabbitmq::Wait;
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
        let keeps_order = self.lock().as_ref().is_some_and(|open| open.is_ordered && !open.is_consuming());
        if requeues && keeps_order { self.settle_in_order(batch).await } else { self.settle_all(batch).await }
    }

    /// Records acks. They are sent a moment later, with others.
    fn ack<'a>(&self, tokens: impl Iterator<Item = &'a Token>) -> Vec<Result<()>> {
        let mut subscription = self.lock();
        let has_ended = subscription.as_mut().is_some_and(Subscription::has_ended);
        let results = tokens.map(|token| match &mut *subscription {
            Some(open) if open.has(token) && !has_ended => {
                open.acks.ack(token.tag);
                Ok(())
            }
            _ => Err(Error::new(ErrorKind::Stale, "settle")),
        });
        let results = results.collect();
        if let Some(open) = &mut *subscription {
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
        let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        let grown = async {
            loop {
                let found =
                    channel.queue_declare((&*queue).into(), options, FieldTable::default()).await.ok()?;
                if found.message_count() as usize >= length {
                    return Some(found.message_count() as usize);
                }
                SystemClock.sleep(Duration::from_millis(1)).await;
            }
        };
        within(&SystemClock, Duration::from_secs(1), grown).await?
    }

    async fn settle_one(&self, token: &Token, action: &Action) -> Result<()> {
        match action {
            Action::Remove => self.ack([token].into_iter()).remove(0),
            Action::Extend => self.with(token, |_| ()),
            Action::Requeue => {
                if let Some(copy) = &token.requeue_as
                    && self.replace(token, &self.queue(), None, copy).await.is_ok()
                {
                    return Ok(());
                }
                self.with(token, |subscription| subscription.requeue(token.tag))
            }
            Action::Retry { message, delay } => self.retry(token, message, *delay).await,
            Action::DeadLetter(message) => self.dead_letter(token, message.clone()).await,
        }
    }

    /// Publishes a copy to another queue, and acks the original once the broker has confirmed the copy.
    async fn replace(
        &self,
        token: &Token,
        queue: &str,
        wait: Option<&Wait<'_>>,
        copy: &Message,
    ) -> Result<()> {
        self.with(token, |_| ())?;
        if self.shared.publisher.is_blocked() {
            let text = "the broker is short of memory or disk space";
            return Err(Error::new(ErrorKind::Refused, "settle").with_message(text));
        }
        if wait.is_some_and(Wait::is_temporary) {
            self.shared.declare(queue, wait).await?;
        }
        let publish = || self.shared.publish("", queue, copy);
        let mut published = publish().await;
        let missing = published.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unroutable);
        if missing && queue != self.queue() {
            self.shared.declare(queue, wait).await?;
            published = publish().await;
        }
        published?;
        // Without a delay, because a crash before the ack duplicates the message.
        self.with(token, |open| {
            open.acks.ack(token.tag);
            open.send_acks();
        })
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
            replaced => replaced,
        }
    }

    /// Moves the message to the dead-letter queue. Drops its largest headers until it fits into a frame.
    async fn dead_letter(&self, token: &Token, copy: Message) -> Result<()> {
        let queue = dead_letter_queue(self.queue_name());
        let mut copy = copy.with_attempt(1).with_unsettled_deliveries(0);
        loop {
            let moved = self.replace(token, &queue, None, &copy).await;
            if moved.as_ref().err().is_none_or(|error| error.kind() != ErrorKind::Invalid) {
                return moved;
            }
            let mut headers = copy.headers().clone();
            let others = headers.iter().filter(|(name, _)| !name.starts_with("windlass-"));
            let largest = others.max_by_key(|(_, value)| format!("{value:?}").len());
            let Some(largest) = largest.map(|(name, _)| name.to_owned()) else { return moved };
            headers.remove(&largest);
            headers.insert("windlass-headers-dropped", true);
            copy = copy.with_headers(headers);
        }
    }
}
