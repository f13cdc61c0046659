use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_sdk_sqs::error::BuildError;
use aws_sdk_sqs::types::{
    BatchResultErrorEntry, ChangeMessageVisibilityBatchRequestEntry as Change,
    DeleteMessageBatchRequestEntry as Delete, MessageSystemAttributeName,
};
use futures::future::join_all;
use futures::stream::{self, StreamExt, TryStreamExt};

use super::message;
use super::requests::{LIMIT, Requests, classify, is_fifo, native_name, refused, seconds};
use crate::clock::{Clock, SystemClock, within};
use crate::engine::{Action, Driver};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::{dead_letter_queue, missing};
use crate::source::{Capabilities, DeadLetter};

/// The largest batch that SQS takes.
const BATCH: usize = 10;

/// The number of batches that are settled at once.
const BATCHES: usize = 8;

/// The time for which a request waits for messages, in seconds. Short, because closing a source waits for the request,
/// and the engine allows only 4 s for that.
const WAIT: i32 = 2;

/// The longest time between receiving a message and its next delivery.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(43_200);

/// Fetches and settles the messages of one queue for one source.
pub(super) struct SqsDriver {
    requests: Arc<Requests>,
    queue: String,
    url: String,
}

#[derive(Clone)]
pub(super) struct Token {
    receipt: Arc<str>,
    received_at: Instant,
}

impl SqsDriver {
    pub(super) fn new(requests: Arc<Requests>, queue: &str, url: String) -> Self {
        Self { requests, queue: queue.to_owned(), url }
    }

    /// Receives messages and returns them to the queue. Stops after half of the visibility timeout, so that no message
    /// is received twice.
    pub(super) async fn browse(&self, limit: usize) -> Result<Vec<Message>> {
        let (start, mut found, mut result) = (SystemClock.now(), Vec::new(), Ok(()));
        while found.len() < limit && SystemClock.now() - start < self.requests.visibility_timeout / 2 {
            let fetched = within(&SystemClock, LIMIT, self.fetch(limit - found.len())).await;
            match fetched.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "browse"))) {
                Ok(messages) if messages.is_empty() => break,
                Ok(messages) => found.extend(messages),
                Err(error) => {
                    result = Err(error);
                    break;
                }
            }
        }
        let (messages, tokens): (Vec<_>, Vec<_>) = found.into_iter().unzip();
        let requeues: Vec<_> = tokens.into_iter().map(|token| (token, Action::Requeue)).collect();
        // A stale message has returned by itself.
        let mut errors = self.settle(&requeues).await?.into_iter().filter_map(Result::err);
        let failed = errors.find(|error| error.kind() != ErrorKind::Stale);
        result.and(failed.map_or(Ok(messages), Err))
    }

    /// Settles up to 10 messages, with one request for each kind of change. Does not extend the leases of `settled`.
    async fn settle_batch(
        &self,
        batch: &[(Token, Action)],
        settled: &HashSet<&str>,
    ) -> Result<Vec<Result<()>>> {
        let timeouts = join_all(batch.iter().map(|(token, action)| self.prepare(token, action))).await;
        let (mut deletes, mut changes) = (Vec::new(), Vec::new());
        let incomplete = |error: BuildError| Error::new(ErrorKind::Other, "settle").with_source(error);
        for (index, ((token, action), timeout)) in batch.iter().zip(&timeouts).enumerate() {
            let (id, receipt) = (index.to_string(), &*token.receipt);
            match timeout {
                Ok(None) => {
                    let delete = Delete::builder().id(id).receipt_handle(receipt);
                    deletes.push(delete.build().map_err(incomplete)?);
                }
                Ok(Some(_)) if matches!(action, Action::Extend) && settled.contains(receipt) => {}
                Ok(Some(timeout)) => {
                    let change = Change::builder().id(id).receipt_handle(receipt);
                    changes.push(change.visibility_timeout(seconds(*timeout)).build().map_err(incomplete)?);
                }
                Err(_) => {}
            }
        }
        let (deleted, changed) = futures::join!(self.delete(deletes), self.change(changes));
        let refused = |failed: &BatchResultErrorEntry| {
            refused("settle", &native_name(&self.queue), Some(&failed.code), failed.message.as_deref())
        };
        let result = |(index, timeout): (usize, Result<Option<Duration>>)| {
            let failed = if timeout?.is_none() { &deleted } else { &changed };
            let failed = failed.as_ref().map_err(Error::clone)?;
            let failed = failed.iter().find(|failed| failed.id == index.to_string());
            failed.map_or(Ok(()), |failed| Err(refused(failed)))
        };
        Ok(timeouts.into_iter().enumerate().map(result).collect())
    }

    /// Sends a copy of the message if the action needs one. Returns the time until the next delivery, or `None` to
    /// delete the message.
    async fn prepare(&self, token: &Token, action: &Action) -> Result<Option<Duration>> {
        // The time since the delivery counts towards the limit. One second covers the rounding and the request.
        let held = SystemClock.now() - token.received_at + Duration::from_secs(1);
        let left = LONGEST_TIMEOUT.saturating_sub(held);
        match action {
            Action::Remove => Ok(None),
            Action::Requeue => Ok(Some(Duration::ZERO)),
            Action::Extend if left.is_zero() => Err(Error::new(ErrorKind::Stale, "extend")),
            Action::Extend => Ok(Some(left.min(self.requests.visibility_timeout))),
            Action::DeadLetter(letter) => self.dead_letter(letter).await.map(|()| None),
            Action::Retry { message, delay } => {
                // If the dead-letter queue refused this message, only a copy can carry the cause. A FIFO queue cannot
                // delay a copy. Without one, the handler is called again.
                let needs_copy = DeadLetter::pending(message).is_some() && !is_fifo(&self.queue);
                if needs_copy && self.requests.send(&self.queue, message, *delay).await.is_ok() {
                    return Ok(None);
                }
                Ok(Some(left.min(*delay)))
            }
        }
    }

    /// Sends a dead letter. If it is too long for SQS, leaves out the detail of its cause, then the whole record, and
    /// at last everything but the body.
    async fn dead_letter(&self, letter: &Message) -> Result<()> {
        let queue = dead_letter_queue(&self.queue);
        let mut without_detail = letter.headers().clone();
        without_detail.remove("windlass-cause-detail");
        let mut sent = Ok(());
        for letter in [
            letter.clone(),
            letter.clone().with_headers(without_detail),
            letter.clone().with_headers(DeadLetter::remove_from(letter.headers())),
            Message::identified(String::new(), letter.body().clone()),
        ] {
            sent = self.requests.send(&queue, &letter, Duration::ZERO).await;
            if !sent.as_ref().is_err_and(|error| error.kind() == ErrorKind::Invalid) {
                break;
            }
        }
        sent.map_err(|error| match error.kind() {
            ErrorKind::Unroutable => missing("dead-letter", &queue),
            _ => error,
        })
    }

    async fn delete(&self, entries: Vec<Delete>) -> Result<Vec<BatchResultErrorEntry>> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        let request = self.requests.client.delete_message_batch().queue_url(&self.url);
        let deleted = request.set_entries(Some(entries)).send().await;
        deleted.map(|deleted| deleted.failed).map_err(|error| classify("settle", &self.queue, error))
    }

    async fn change(&self, entries: Vec<Change>) -> Result<Vec<BatchResultErrorEntry>> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        let request = self.requests.client.change_message_visibility_batch().queue_url(&self.url);
        let changed = request.set_entries(Some(entries)).send().await;
        changed.map(|changed| changed.failed).map_err(|error| classify("settle", &self.queue, error))
    }
}

impl Driver for SqsDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.queue
    }

    fn system(&self) -> &'static str {
        "aws_sqs"
    }

    fn capabilities(&self) -> Capabilities {
        let lease = Some(self.requests.visibility_timeout);
        Capabilities::new().with_lease(lease).with_exact_attempts(false).with_retries_overtake(true)
    }

    async fn fetch(&self, max: usize) -> Result<Vec<(Message, Token)>> {
        let max = if is_fifo(&self.queue) { 1 } else { max.min(BATCH) };
        let request = self.requests.receiver.receive_message().queue_url(&self.url);
        let request = request
            .max_number_of_messages(max as i32)
            .wait_time_seconds(WAIT)
            .visibility_timeout(seconds(self.requests.visibility_timeout))
            .message_attribute_names("All")
            .message_system_attribute_names(MessageSystemAttributeName::ApproximateReceiveCount)
            .message_system_attribute_names(MessageSystemAttributeName::MessageGroupId);
        let received = request.send().await;
        // All errors are transient here. SQS refuses new credentials for some seconds, for example.
        let received =
            received.map_err(|error| classify("receive", &self.queue, error).with_transient(true))?;
        let received_at = SystemClock.now();
        let messages = received.messages.unwrap_or_default().into_iter().map(|mut received| {
            let receipt = received.receipt_handle.take().unwrap_or_default().into();
            (message::received(received, &self.queue), Token { receipt, received_at })
        });
        Ok(messages.collect())
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        // SQS could carry out the extension of a lease after the other action on the message.
        let settling = batch.iter().filter(|(_, action)| !matches!(action, Action::Extend));
        let settled = settling.map(|(token, _)| &*token.receipt).collect();
        let mut batches = Vec::new();
        for batch in batch.chunks(BATCH) {
            batches.push(self.settle_batch(batch, &settled));
        }
        let results: Vec<_> = stream::iter(batches).buffered(BATCHES).try_collect().await?;
        let results = results.concat();
        // Deleting a message again does no harm, so the engine can repeat a batch of acks.
        let are_acks = batch.iter().all(|(_, action)| matches!(action, Action::Remove));
        let mut errors = results.iter().filter_map(|result| result.as_ref().err());
        match errors.find(|error| error.kind() == ErrorKind::Disconnected) {
            Some(lost) if are_acks => Err(lost.clone()),
            _ => Ok(results),
        }
    }

    /// Longer than the default, because a request to a distant region takes longer.
    fn prefetch_time(&self) -> Duration {
        Duration::from_millis(500)
    }

    /// Needs no pause, because each fetch waits for messages.
    fn poll_interval(&self) -> Duration {
        Duration::ZERO
    }
}
