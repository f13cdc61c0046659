//! Receives and settles the messages of one queue.
//!
//! SQS can only delete a message, or change its visibility timeout, which windlass calls its lease. An ack deletes. A
//! requeue, a retry and an extension change the timeout. A dead letter is sent to the other queue first, and deleted
//! only after SQS has confirmed that, so a failure in between duplicates the message instead of losing it. A requeue or
//! a retry does the same with a copy in its own queue if the message must carry new headers, or needs a new receive
//! count.
//!
//! A queue's redrive policy makes SQS itself move a message to a dead-letter queue after `maxReceiveCount` receives,
//! whether or not they were failed attempts. A "refused" dead letter is one that its dead-letter queue did not accept.
//! The engine passes it back as a retry, which `DeadLetter::pending` recognizes.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aws_sdk_sqs::types::{
    BatchResultErrorEntry, ChangeMessageVisibilityBatchRequestEntry as Change,
    DeleteMessageBatchRequestEntry as Delete, Message as SqsMessage, MessageSystemAttributeName,
};
use futures::future::join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use uuid::Uuid;

use super::checks::Checks;
use super::connection::{BATCH, CALL_TIMEOUT, Effect};
use super::envelope;
use super::errors::{is_denial, of_reply};
use super::message::{self, incomplete, receives, with_earlier_deliveries};
use super::origins::{Origins, had_no_room};
use super::publisher::{MAX_BYTES, Publisher, seconds};
use super::queue::{Policy, Queue, Settings};
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::shared::publishing::outcome::is_unknown;
use crate::engine::{Action, log};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{Body, Cause, DeadLetter, SourceOptions};

/// The number of batches that are settled at once.
const BATCHES: usize = 64;

/// The number of batches in the first round of [`Deliveries::settle_all`].
const FIRST_BATCHES: usize = 4;

/// A round that is quicker than this can be twice as large, and still fit the 3 s of a try.
const QUICK_ROUND: Duration = Duration::from_secs(1);

/// The longest time between the request for a message and its next delivery.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(43_200);

/// The time for which a fetch waits for messages. Short, because closing a source waits for the fetch, and the engine
/// allows only 4 s for that.
pub(super) const SHORT_WAIT: Duration = Duration::from_secs(2);

/// The time for which SQS remembers a `ReceiveRequestAttemptId`.
const ATTEMPT_ID_LIFETIME: Duration = Duration::from_secs(300);

pub(super) type Token = Arc<Received>;

/// One delivery.
pub(super) struct Received {
    receipt: String,
    /// The start of the receive, from which SQS counts the 12 hours of [`LONGEST_TIMEOUT`].
    requested_at: Instant,
    /// The count of SQS, which a redrive policy limits.
    receives: u32,
    /// The message, for a copy.
    message: Option<Message>,
    /// True after an ack, or after SQS has confirmed a copy. Then each further settlement only deletes the message.
    is_finished: AtomicBool,
    /// True if that copy is in the dead-letter queue.
    has_dead_letter: AtomicBool,
}

/// The receiving and settling side of one queue. A source and a scan each have one.
pub(super) struct Deliveries {
    pub(super) queue: Queue,
    pub(super) checks: Checks,
    pub(super) receiver: Receiver,
    publisher: Arc<Publisher>,
    /// True for a scan, whose tokens must not keep their messages in memory.
    only_reads: bool,
    /// True after the warning that a delay was too long.
    has_shortened_delay: AtomicBool,
}

impl Deliveries {
    pub(super) fn new(
        queue: Queue,
        settings: Settings,
        publisher: &Arc<Publisher>,
        lease: Duration,
        options: &SourceOptions,
    ) -> Self {
        let (checks, receiver) = (Checks::new(options, settings), Receiver::new(&queue, lease, options));
        let (publisher, has_shortened_delay) = (Arc::clone(publisher), AtomicBool::new(false));
        Self { queue, checks, receiver, publisher, only_reads: false, has_shortened_delay }
    }

    /// Makes the tokens forget their messages, for a scan that only reads and requeues.
    pub(super) fn for_scan(self) -> Self {
        Self { only_reads: true, ..self }
    }

    /// Receives up to `max` messages. SQS waits for the first one for up to `wait`.
    pub(super) async fn receive(&self, max: usize, wait: Duration) -> Result<Vec<(Message, Token)>> {
        let (batch, requested_at) = self.receiver.receive(&self.queue, max.clamp(1, BATCH), wait).await?;
        self.checks.note_receive(&batch);
        let settings = &self.checks.snapshot().settings;
        let max_bytes = settings.max_bytes.unwrap_or(MAX_BYTES);
        let mut messages = Vec::with_capacity(batch.len());
        for mut received in batch {
            let message = self.receiver.read(&self.queue, &mut received, max_bytes).await;
            let message = message.with_retention(settings.retention);
            let token = Received {
                requested_at,
                receives: receives(&received),
                receipt: received.receipt_handle.unwrap_or_default(),
                message: (!self.only_reads).then(|| message.clone()),
                is_finished: false.into(),
                has_dead_letter: false.into(),
            };
            messages.push((message, Arc::new(token)));
        }
        Ok(messages)
    }

    pub(super) async fn requeue(&self, tokens: impl IntoIterator<Item = Token>) -> Result<()> {
        let requeues: Vec<_> = tokens.into_iter().map(|token| (token, Action::Requeue)).collect();
        // A stale message has returned by itself.
        let mut errors = self.settle_all(&requeues).await?.into_iter().filter_map(Result::err);
        errors.find(|error| error.kind() != ErrorKind::Stale).map_or(Ok(()), Err)
    }

    /// Settles any number of messages, in rounds that are as large as the server can handle in time.
    pub(super) async fn settle_all(&self, mut rest: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let (mut results, mut batches) = (Vec::with_capacity(rest.len()), FIRST_BATCHES);
        while !rest.is_empty() {
            let (round, later) = rest.split_at(rest.len().min(batches * BATCH));
            let started_at = SystemClock.now();
            let settled = self.settle(round).await?;
            // In an outage, each further round would wait as long. The other messages return when their leases end.
            if let Some(Err(error)) = settled.first()
                && settled.iter().all(|result| result.as_ref().is_err_and(is_unknown))
            {
                return Err(error.clone());
            }
            results.extend(settled);
            rest = later;
            let is_quick = SystemClock.now() - started_at < QUICK_ROUND;
            batches = if is_quick { batches * 2 } else { batches / 2 }.clamp(FIRST_BATCHES, BATCHES);
        }
        Ok(results)
    }

    /// Carries out the actions in concurrent batches. Returns one result for each, in their order.
    pub(super) async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        // SQS could carry out the extension of a lease after the other action on the message.
        let settling = batch.iter().filter(|(_, action)| !matches!(action, Action::Extend));
        let settled = settling.map(|(token, _)| &*token.receipt).collect();
        let mut batches = Vec::new();
        for batch in batch.chunks(BATCH) {
            batches.push(self.settle_batch(batch, &settled));
        }
        let results: Vec<_> = stream::iter(batches).buffered(BATCHES).try_collect().await?;
        let results = results.concat();
        for ((token, action), _) in batch.iter().zip(&results).filter(|(_, result)| result.is_ok()) {
            self.log_dead_letter(token, action);
        }
        Ok(results)
    }

    /// Logs a message that ends as a dead letter, although its retry or its requeue has succeeded.
    fn log_dead_letter(&self, token: &Token, action: &Action) {
        let (Action::Retry { .. } | Action::Requeue, Some(received)) = (action, &token.message) else {
            return;
        };
        let queue = &self.queue.text;
        if token.is_finished.load(Ordering::Relaxed) {
            // The dead letter was stored, but the first delete failed. The engine took that for a refusal.
            if let Action::Retry { message, .. } = action
                && token.has_dead_letter.load(Ordering::Relaxed)
            {
                log::moved(queue, &self.checks.dead_letter_destination(), message);
            }
        } else if let policy @ Policy::Moves { target, .. } = &self.checks.snapshot().settings.policy
            && policy.moves_after(token.receives)
        {
            let cause = Cause::new("max_receive_count").with_detail(reason_for_return(action));
            tracing::error!(
                target: "windlass::sqs", queue, dead_letter_queue = target, id = received.id(),
                attempt = received.attempt(), cause = %Escaped(cause),
                "a message will be dead-lettered by the redrive policy instead of being retried, because it \
                 has reached `maxReceiveCount`; to allow more attempts, raise that setting"
            );
        }
    }

    /// Settles up to 10 messages, with one request for each kind of change. Does not extend the leases of `settled`.
    async fn settle_batch(
        &self,
        batch: &[(Token, Action)],
        settled: &HashSet<&str>,
    ) -> Result<Vec<Result<()>>> {
        let timeouts = join_all(batch.iter().map(|(token, action)| self.prepare(token, action))).await;
        let (mut deletes, mut changes) = (Vec::new(), Vec::new());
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
        // The entry of a batch has no HTTP status, so this uses the one that a single request would get.
        let refused = |failed: &BatchResultErrorEntry| {
            let status = if failed.sender_fault { 400 } else { 500 };
            of_reply("settle", &self.queue.name().native(), status, Some(&failed.code), failed.message())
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
        // SQS counts from the start of the receive, which may have waited long, until it carries out this request.
        let held = SystemClock.now() - token.requested_at + CALL_TIMEOUT;
        let left = Duration::from_secs(LONGEST_TIMEOUT.saturating_sub(held).as_secs());
        let timeout = match action {
            Action::Remove => None,
            Action::Extend if left.is_zero() => return Err(Error::new(ErrorKind::Stale, "extend")),
            Action::Extend => return Ok(Some(left.min(self.receiver.lease))),
            _ if token.is_finished.load(Ordering::Relaxed) => None,
            Action::DeadLetter(letter) => {
                Box::pin(self.dead_letter(letter)).await?;
                token.has_dead_letter.store(true, Ordering::Relaxed);
                None
            }
            Action::Requeue => self.replace(token, action, Duration::ZERO).await,
            Action::Retry { message, .. } if self.must_stay_in_flight(message) => {
                let text = "the dead-letter queue refused the message, so it stays in flight; check that the \
                            dead-letter queue exists and allows `sqs:SendMessage`";
                return Err(Error::new(ErrorKind::Refused, "settle")
                    .with_message(text)
                    .with_transient(false));
            }
            Action::Retry { delay, .. } => {
                if *delay > left && !self.has_shortened_delay.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        target: "windlass::sqs", queue = self.queue.text,
                        "a message will be retried earlier than requested, because SQS limits the visibility \
                         timeout to 12 hours"
                    );
                }
                self.replace(token, action, left.min(*delay)).await
            }
        };
        token.is_finished.store(timeout.is_none(), Ordering::Relaxed);
        Ok(timeout)
    }

    /// Returns true for a refused dead letter that no copy can replace. The engine then holds it, so that the handler
    /// does not get it again.
    fn must_stay_in_flight(&self, message: &Message) -> bool {
        DeadLetter::pending(message).is_some()
            && (self.queue.name().is_fifo() || message::is_full(message))
            && !self.checks.snapshot().targets.relies_on_policy
    }

    /// Sends the replacement of a message, if it has one. Returns the delay if the message itself must return.
    async fn replace(&self, token: &Token, action: &Action, delay: Duration) -> Option<Duration> {
        let (Some(copy), queue) = (self.replacement(token, action), &self.queue.text) else {
            return Some(delay);
        };
        let error = Box::pin(self.publisher.copy(queue, &copy, Some(delay))).await.err()?;
        let (id, error) = (copy.id(), Chain(&error));
        tracing::warn!(
            target: "windlass::sqs", queue, id, error = %Escaped(&error),
            "failed to republish a message to reset its receive count, so a redrive policy may dead-letter it \
             early; check that the consumer has `sqs:SendMessage` on its own queue"
        );
        Some(delay)
    }

    /// Returns the copy that returns to the queue in place of a message.
    fn replacement(&self, token: &Token, action: &Action) -> Option<Message> {
        let known = self.checks.snapshot();
        // The second value is the message if this was its last delivery before the redrive policy moves it.
        match (action, token.message.as_ref().filter(|_| known.settings.policy.moves_after(token.receives))) {
            // A copy would lose its place in the group.
            _ if self.queue.name().is_fifo() => None,
            // The dead-letter queue has refused this message. Only a copy can carry the cause.
            (Action::Retry { message, .. }, _) if DeadLetter::pending(message).is_some() => {
                (!known.targets.relies_on_policy).then(|| message.clone())
            }
            // SQS would move the message, although not all of its deliveries were failed attempts.
            (Action::Retry { message, .. }, Some(last)) if message.attempt() <= last.attempt() => {
                Some(with_earlier_deliveries(last, last.attempt(), self.queue.name()))
            }
            (Action::Requeue, Some(last)) => {
                Some(with_earlier_deliveries(last, last.attempt() - 1, self.queue.name()))
            }
            _ => None,
        }
    }

    async fn dead_letter(&self, letter: &Message) -> Result<()> {
        let targets = &self.checks.snapshot().targets;
        let sent = self.publisher.dead_letter(&targets.first, letter).await;
        self.checks.note_dead_letter(sent.is_ok());
        match (sent, &targets.second) {
            (Err(error), Some(second)) if is_denial(&error) || error.kind() == ErrorKind::NotFound => {
                let sent = self.publisher.dead_letter(second, letter).await;
                sent.inspect(|()| self.checks.note_second_target()).or(Err(error))
            }
            (sent, _) => sent,
        }
    }

    async fn delete(&self, entries: Vec<Delete>) -> Result<Vec<BatchResultErrorEntry>> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        let Queue { connection, text, url, .. } = &self.queue;
        let deleted = connection.call("settle", text, Effect::Idempotent, |client| {
            client.delete_message_batch().queue_url(url).set_entries(Some(entries.clone())).send()
        });
        Ok(deleted.await?.failed)
    }

    async fn change(&self, entries: Vec<Change>) -> Result<Vec<BatchResultErrorEntry>> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        let Queue { connection, text, url, .. } = &self.queue;
        let changed = connection.call("settle", text, Effect::Idempotent, |client| {
            client.change_message_visibility_batch().queue_url(url).set_entries(Some(entries.clone())).send()
        });
        Ok(changed.await?.failed)
    }
}

/// Returns why a retry or a requeue has returned its message. SQS does not record that when it moves the message.
fn reason_for_return(action: &Action) -> String {
    let Action::Retry { message, .. } = action else {
        return "requeued after reaching the redrive policy's `maxReceiveCount`".to_owned();
    };
    match DeadLetter::pending(message) {
        Some(letter) => DeadLetter::attempts_and_cause(&letter).1.to_string(),
        None => message
            .last_error()
            .unwrap_or("retried after reaching the redrive policy's `maxReceiveCount`")
            .to_owned(),
    }
}

/// Sends the `ReceiveMessage` requests, and converts their messages.
pub(super) struct Receiver {
    /// The visibility timeout that each receive and each extension sets.
    pub(super) lease: Duration,
    body: Body,
    /// True until the warning about envelopes is logged.
    watches_for_envelopes: AtomicBool,
    /// Set for a dead-letter queue.
    origins: Option<Origins>,
    /// The id and the start of each failed request to a FIFO queue. With the same id, SQS repeats its reply.
    failed_requests: Mutex<Vec<(String, Instant)>>,
}

impl Receiver {
    fn new(queue: &Queue, lease: Duration, options: &SourceOptions) -> Self {
        // True if this queue is itself a dead-letter queue.
        let is_dead = options.dead_letters_of(&queue.text) == queue.text;
        Self {
            lease,
            body: options.body.clone(),
            watches_for_envelopes: AtomicBool::new(!is_dead),
            origins: is_dead.then(Origins::default),
            failed_requests: Mutex::default(),
        }
    }

    /// Returns messages, and the time from which SQS counts their delivery.
    async fn receive(&self, queue: &Queue, max: usize, wait: Duration) -> Result<(Vec<SqsMessage>, Instant)> {
        let now = SystemClock.now();
        if !queue.name().is_fifo() {
            return Ok((self.request(queue, max, wait, None).await?, now));
        }
        let failed = || self.failed_requests.lock();
        let earlier =
            failed().pop().filter(|(_, start)| now.saturating_duration_since(*start) < ATTEMPT_ID_LIFETIME);
        let (id, start) = earlier.unwrap_or_else(|| (Uuid::new_v4().to_string(), now));
        let received =
            within(&SystemClock, CALL_TIMEOUT - SHORT_WAIT + wait, self.request(queue, max, wait, Some(&id)))
                .await;
        let received = received.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "receive")));
        if received.as_ref().is_err_and(|error| error.kind() != ErrorKind::Invalid) {
            failed().push((id, start));
        }
        Ok((received?, start))
    }

    async fn request(
        &self,
        queue: &Queue,
        max: usize,
        wait: Duration,
        id: Option<&str>,
    ) -> Result<Vec<SqsMessage>> {
        let received = queue.connection.call("receive", &queue.text, Effect::Receives(wait), |client| {
            client
                .receive_message()
                .queue_url(&queue.url)
                .max_number_of_messages(max as i32)
                .wait_time_seconds(seconds(wait))
                .visibility_timeout(seconds(self.lease))
                .message_attribute_names("All")
                .message_system_attribute_names(MessageSystemAttributeName::All)
                .set_receive_request_attempt_id(id.map(Into::into))
                .send()
        });
        Ok(received.await?.messages.unwrap_or_default())
    }

    /// Converts a message, and takes its body. `max_bytes` is the limit of the queue.
    async fn read(&self, queue: &Queue, received: &mut SqsMessage, max_bytes: usize) -> Message {
        let origins = self.origins.as_ref().map(|origins| (origins, had_no_room(received, max_bytes)));
        let message = message::received(received, &queue.text, &self.body);
        if self.watches_for_envelopes.load(Ordering::Relaxed)
            && let Some(text) = envelope::warning(message.body())
            && self.watches_for_envelopes.swap(false, Ordering::Relaxed)
        {
            tracing::warn!(target: "windlass::sqs", queue = queue.text, "{}", Escaped(&text));
        }
        match origins {
            Some((origins, had_no_room)) => origins.record(queue, received, message, had_no_room).await,
            None => message,
        }
    }
}
