//! Converts the fields of a job's hash to a [`Message`] and its [`Job`].
//!
//! The fields arrive by position, so the order here must match `read.lua`. The opposite conversion is in `publisher`.
//!
//! In the hash, BullMQ abbreviates `attempts_made` as `atm`, `starts` as `ats`, `stalls` as `stc`, and `scheduler` as `rjk`.

use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use redis::{FromRedisValue, ParsingError};
use serde_json::Value;

use super::job::{Delivery, Job, NAME, StackTrace};
use super::queue::Queue;
use super::retries::{custom_strategy, number, rule};
use super::unicode;
use crate::clock::{Clock, SystemClock};
use crate::drivers::shared::escaping::text;
use crate::message::{HeaderValue, Message};
use crate::source::{Cause, DeadLetter, json};

type Field = Option<Bytes>;

/// The fields that `read.lua` returns, in its order. Other programs write them, so each can be missing or invalid.
pub(super) struct Stored {
    pub(super) id: Bytes,
    name: Field,
    data: Field,
    pub(super) options: Value,
    options_text: Field,
    attempts_made: u32,
    /// The number of times that a worker took the job before.
    starts: u32,
    /// The number of times that the job's lock has expired.
    stalls: u32,
    /// The id of the job scheduler that has added the job.
    pub(super) scheduler: Field,
    /// BullMQ's `defa`: the reason why the job must fail without a call of its handler, such as a failed child.
    deferred_failure: Field,
    stack: Field,
    /// The id of the message. Only a job that windlass has published has one.
    message_id: Field,
    properties: Field,
    /// True if the body was not JSON, so that `data` is `{"$bytes": <Base64>}`.
    is_base64: bool,
    /// The time at which the job was added, in milliseconds since the Unix epoch.
    pub(super) added_at: Option<u64>,
    /// The due time of the last retry that has waited in a consumer while the job stayed active (see `PendingRetry`).
    retry_at: Option<u64>,
}

/// The further fields of a failed job.
pub(super) struct Failure {
    reason: Field,
    finished_at: Field,
    /// The cause that windlass has stored, unless the job has failed elsewhere since then.
    cause: Field,
    /// The attempt for consumers of the dead letters.
    attempt: u32,
}

/// Returns a function that takes the next field of a reply.
fn fields(reply: redis::Value) -> Result<impl FnMut() -> Field, ParsingError> {
    let mut fields = Vec::<Field>::from_redis_value(reply)?.into_iter();
    Ok(move || fields.next().flatten())
}

fn parse<T: FromStr>(field: &Field) -> Option<T> {
    str::from_utf8(field.as_ref()?).ok()?.parse().ok()
}

fn parse_json(field: &Field) -> Value {
    field.as_ref().and_then(|text| unicode::parse(text).ok()).unwrap_or_default()
}

impl FromRedisValue for Stored {
    fn from_redis_value(reply: redis::Value) -> Result<Self, ParsingError> {
        let mut next = fields(reply)?;
        let (id, name, data, options_text) = (next().unwrap_or_default(), next(), next(), next());
        let (attempts_made, starts, stalls) = (next(), next(), next());
        Ok(Self {
            id,
            name,
            data,
            options: parse_json(&options_text),
            options_text,
            attempts_made: parse(&attempts_made).unwrap_or(0),
            starts: parse(&starts).unwrap_or(0),
            stalls: parse(&stalls).unwrap_or(0),
            scheduler: next(),
            deferred_failure: next(),
            stack: next(),
            message_id: next(),
            properties: next(),
            is_base64: next().is_some(),
            added_at: parse(&next()),
            retry_at: parse(&next()),
        })
    }
}

impl FromRedisValue for Failure {
    fn from_redis_value(reply: redis::Value) -> Result<Self, ParsingError> {
        let mut next = fields(reply)?;
        let (reason, finished_at, cause, cause_at) = (next(), next(), next(), next());
        // A Node.js worker that fails the job again changes `finishedOn`, but leaves the old cause in the hash.
        let cause = cause.filter(|_| cause_at == finished_at);
        Ok(Self { reason, finished_at, cause, attempt: parse(&next()).unwrap_or(1) })
    }
}

impl Failure {
    /// Returns the error of the last attempt. A job that waits for a retry has one, too.
    pub(super) fn reason(&self) -> Option<String> {
        self.reason.as_deref().map(text)
    }
}

impl Stored {
    /// Returns false if the job was deleted, and only its id is left.
    pub(super) fn exists(&self) -> bool {
        self.name.is_some() || self.data.is_some()
    }

    pub(super) fn is_first_attempt(&self) -> bool {
        self.attempts_made == 0
    }

    /// Returns the job as a message of its queue. `token` is the value of its lock.
    pub(super) fn into_message(self, queue: &Arc<Queue>, token: Arc<str>) -> (Message, Job) {
        let job = self.job(queue, token);
        let message = self.base_message().with_attempt(job.0.attempt).with_unsettled_deliveries(self.stalls);
        // The earlier starts that did not count as attempts: the job was requeued, or its lock expired.
        let message = message.with_returns(self.starts.saturating_sub(self.attempts_made));
        let delay = self.options["delay"].as_u64().unwrap_or(0);
        let message = message.with_ready_at_millis(self.added_at.map(|time| time.saturating_add(delay)));
        let message = json::received(message, self.properties.as_deref().map(text).as_deref(), &queue.name);
        let message = self.retry_at.into_iter().fold(message, Message::with_retry_at);
        let mut message = self.with_job(message, &job).with_retry_rule(job.0.rule);
        if let Some(reason) = &self.deferred_failure {
            message = mark_dead_letter(&message, Cause::new("failed").with_detail(text(reason)), queue);
        }
        (message, job)
    }

    /// Returns a failed job as a dead letter.
    pub(super) fn into_dead_letter(
        self,
        failure: &Failure,
        queue: &Arc<Queue>,
        token: Arc<str>,
    ) -> (Message, Job) {
        let stored = parse_json(&failure.cause);
        let (code, detail) = match stored["code"].as_str() {
            Some(code) => (code, stored["detail"].as_str().map(str::to_owned)),
            None => ("failed", failure.reason()),
        };
        let since_epoch = Duration::from_millis(parse(&failure.finished_at).unwrap_or(0));
        let cause = detail.into_iter().fold(Cause::new(code.to_owned()), Cause::with_detail);
        let letter = DeadLetter {
            cause: stored["kind"].as_str().into_iter().fold(cause, Cause::with_kind),
            attempts: self.attempts_made.max(1),
            queue: queue.name.clone(),
            at: SystemTime::UNIX_EPOCH.checked_add(since_epoch).unwrap_or(SystemTime::UNIX_EPOCH),
        };
        let (job, properties) = (self.job(queue, token), self.properties.as_deref().map(text));
        // The record replaces the one for invalid properties.
        let message =
            self.with_job(json::received(self.base_message(), properties.as_deref(), &queue.name), &job);
        (letter.write_to(&message).with_attempt(failure.attempt), job)
    }

    fn job(&self, queue: &Arc<Queue>, token: Arc<str>) -> Job {
        let limit = number(&self.options["stackTraceLimit"]).map(|limit| limit as usize);
        Job(Arc::new(Delivery {
            queue: Arc::clone(queue),
            id: self.id.clone(),
            text_id: text(&self.id),
            token,
            attempt: self.attempts_made.saturating_add(1),
            options: self.options_text.clone(),
            rule: rule(&self.options),
            strategy: custom_strategy(&self.options["backoff"]).map(str::to_owned),
            stack: StackTrace { stored: self.stack.clone(), limit },
            notes: Mutex::default(),
        }))
    }

    /// Returns a message with only the id and the body.
    fn base_message(&self) -> Message {
        // A Node.js program can have replaced the data.
        let unwrapped = self.is_base64.then(|| json::read_value(parse_json(&self.data)));
        let body = match unwrapped {
            Some(HeaderValue::Bytes(bytes)) => bytes,
            _ => self.data.clone().filter(|data| !data.is_empty()).unwrap_or(Bytes::from_static(b"{}")),
        };
        match &self.message_id {
            // A published body keeps its bytes.
            Some(id) => Message::identified(text(id), body),
            None => Message::at_position(text(&self.id), unicode::replace_lone_surrogates(body)),
        }
    }

    /// Adds the job's name and metadata, and the content type if BullMQ has published it.
    fn with_job(&self, message: Message, job: &Job) -> Message {
        // The producer knows that its data is JSON, and a codec may ask for the type.
        let message =
            if self.message_id.is_none() { message.with_content_type("application/json") } else { message };
        message.with_header(NAME, text(self.name.as_deref().unwrap_or_default())).with_metadata(job.clone())
    }
}

/// Marks a message, so that the engine dead-letters it at once.
fn mark_dead_letter(message: &Message, cause: Cause, queue: &Queue) -> Message {
    let letter =
        DeadLetter { cause, attempts: message.attempt(), queue: queue.name.clone(), at: SystemClock.wall() };
    DeadLetter::mark_pending(letter.write_to(message))
}
