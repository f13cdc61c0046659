//! A received job: the public [`Job`] that a handler sees, and the state of its delivery.
//!
//! A `Job` is also the `Driver::Token` of both drivers, for waiting and for failed jobs. `message` creates it, the handler
//! and the driver record the outcome in its [`Notes`], and `settlement` stores them. [`failed_reason`] and [`StackTrace`]
//! describe a failure as a Node.js worker would.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use redis::cmd;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::queue::Queue;
use super::{scripts, unicode};
use crate::clock::backoff::RetryRule;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::precompiled::Precompiled;
use crate::source::Cause;

/// The header of a message that stands for the name of its job. Without it, a published job has the name `default`.
///
/// ```
/// let message = windlass::Message::new("{}").with_header(windlass::bullmq::NAME, "welcome");
/// ```
pub const NAME: &str = Message::JOB_NAME;

/// The number of failures that a job remembers without `stackTraceLimit`. Retries can go on forever.
const MAX_FAILURES: usize = 100;

/// Returns the [name](NAME) of the job. Empty for a message without one.
pub fn job_name(message: &Message) -> &str {
    message.headers().get(NAME).and_then(|name| name.as_str()).unwrap_or_default()
}

/// The [metadata](Message::metadata) of a received message. A handler uses it to report back to BullMQ.
///
/// ```
/// use windlass::bullmq::Job;
/// use windlass::{Context, HandlerError};
///
/// async fn resize(widths: Vec<u32>, context: Context) -> Result<(), HandlerError> {
///     if let Some(job) = context.message().metadata::<Job>() {
///         job.set_result(&widths.len()).map_err(HandlerError::terminal)?;
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct Job(pub(super) Arc<Delivery>);

/// One delivery of a job.
pub(super) struct Delivery {
    pub(super) queue: Arc<Queue>,
    /// The id, unchanged even if it is not UTF-8.
    pub(super) id: Bytes,
    pub(super) text_id: String,
    /// The value of the lock. Each fetch has another one. Empty for a job that was only browsed.
    pub(super) token: Arc<str>,
    /// The number of this attempt, counted from 1.
    pub(super) attempt: u32,
    /// All options, as JSON.
    pub(super) options: Option<Bytes>,
    /// The options `attempts` and `backoff`.
    pub(super) rule: Option<RetryRule>,
    /// The name of a custom backoff.
    pub(super) strategy: Option<String>,
    pub(super) stack: StackTrace,
    pub(super) notes: Mutex<Notes>,
}

/// The results of a delivery, for its settlement.
#[derive(Default)]
pub(super) struct Notes {
    /// The return value, as JSON.
    pub(super) result: Option<String>,
    /// The cause of a retry.
    pub(super) failure: Option<Cause>,
    /// The attempts and the cause of a dead letter.
    pub(super) dead_letter: Option<(u32, Cause)>,
    /// True once a redrive has moved or skipped this failed job. That ends its reservation, so the ack that follows does
    /// nothing, and must not be reported as stale.
    pub(super) is_settled: bool,
    /// The retry that waits in the consumer. The next renewal or requeue stores it, so that it survives a crash.
    pub(super) pending_retry: Option<PendingRetry>,
}

/// A retry that waits in the consumer, while its job stays active.
#[derive(Clone, Copy)]
pub(super) struct PendingRetry {
    /// The new value of `attemptsMade`.
    pub(super) attempts: u32,
    /// The end of the delay, in milliseconds since the Unix epoch.
    pub(super) due: u64,
}

impl Job {
    /// Returns the id in BullMQ. It is also the id of the message, unless windlass has published that.
    pub fn id(&self) -> &str {
        &self.0.text_id
    }

    /// Sets the return value, which is stored when the message is acked. Default: `null`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the value cannot be written as JSON.
    pub fn set_result(&self, value: &impl Serialize) -> Result<()> {
        self.notes().result = Some(to_json("set result", value)?);
        Ok(())
    }

    /// Stores the progress, such as a percentage, and emits the event `progress`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the value cannot be written as JSON, `Stale` if the delivery has ended, and the errors of Redis.
    pub async fn set_progress(&self, value: &(impl Serialize + Sync)) -> Result<()> {
        self.store("progress", "set progress", &to_json("set progress", value)?).await
    }

    /// Adds a line to the log of the job.
    ///
    /// # Errors
    ///
    /// `Stale` if the delivery has ended, and the errors of Redis.
    pub async fn log(&self, line: &str) -> Result<()> {
        self.store("log", "add to log", line).await
    }

    /// Returns the return values of the completed children in a flow, by their keys, such as `bull:steps:7`.
    ///
    /// # Errors
    ///
    /// `Invalid` if a value is no `T`, and the errors of Redis.
    pub async fn results_of_children<T: DeserializeOwned>(&self) -> Result<BTreeMap<String, T>> {
        const OPERATION: &str = "read results of children";
        let results = self.read_results(OPERATION).await?;
        let decode = |(child, result): (String, Bytes)| match unicode::parse(&result) {
            Ok(result) => Ok((child, result)),
            Err(error) => Err(Error::new(ErrorKind::Invalid, OPERATION)
                .with_message(
                    "a child's return value does not match the requested type; use `serde_json::Value` to \
                     read any value",
                )
                .with_context("child", child)
                .with_source(error)),
        };
        results.into_iter().map(decode).collect()
    }

    #[inline(never)]
    fn read_results(&self, operation: &'static str) -> Precompiled<'_, Result<BTreeMap<String, Bytes>>> {
        let queue = &self.0.queue;
        let key = queue.key(&format!("{}:processed", self.id()));
        Box::pin(async move { queue.run(operation, cmd("HGETALL").arg(key)).await })
    }

    /// Runs `report.lua`. `kind` is `progress` or `log`.
    #[inline(never)]
    fn store<'a>(
        &'a self,
        kind: &'a str,
        operation: &'static str,
        text: &'a str,
    ) -> Precompiled<'a, Result<()>> {
        Box::pin(async move {
            let Delivery { queue, id, token, .. } = &*self.0;
            let mut script = queue.script(&scripts::REPORT);
            script.arg(kind).arg(&id[..]).arg(&**token).arg(text);
            queue.outcome(operation, &queue.run::<String>(operation, &script).await?)
        })
    }

    pub(super) fn notes(&self) -> MutexGuard<'_, Notes> {
        self.0.notes.lock()
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").field("id", &self.id()).finish_non_exhaustive()
    }
}

fn to_json(operation: &'static str, value: &impl Serialize) -> Result<String> {
    serde_json::to_string(value).map_err(|error| Error::new(ErrorKind::Invalid, operation).with_source(error))
}

/// Returns the text for `failedReason`: the error of the handler, without the codes that a consumer puts before it.
pub(super) fn failed_reason(cause: &Cause) -> &str {
    let Some(detail) = cause.detail() else { return cause.code() };
    // After the last retry, the detail is `<code of the last failure>: <error>`.
    match detail.split_once(": ") {
        Some((_, error)) if cause.code().starts_with("retry_exhausted:") => error,
        _ => detail,
    }
}

/// The field `stacktrace`, which has a text for each failed attempt.
pub(super) struct StackTrace {
    pub(super) stored: Option<Bytes>,
    pub(super) limit: Option<usize>,
}

impl StackTrace {
    /// Returns the field with one more failure.
    pub(super) fn with(&self, cause: &Cause) -> String {
        let earlier = self.stored.as_ref().and_then(|stored| unicode::parse(stored).ok());
        let mut failures: Vec<Value> = earlier.unwrap_or_default();
        failures.push(cause.to_string().into());
        failures.drain(..failures.len().saturating_sub(self.limit.unwrap_or(MAX_FAILURES)));
        Value::Array(failures).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::{Cause, StackTrace, failed_reason};

    #[test]
    fn the_reason_is_the_text_of_the_handler() {
        for (code, detail, expected) in [
            ("terminal", "card: declined", "card: declined"),
            ("retry_exhausted:3", "handler_error: card: declined", "card: declined"),
            ("retry_exhausted:3", "busy", "busy"),
        ] {
            assert_eq!(failed_reason(&Cause::new(code).with_detail(detail)), expected);
        }
        assert_eq!(failed_reason(&Cause::new("busy")), "busy");
    }

    #[test]
    fn the_latest_failures_are_kept() {
        let stack =
            |stored: &'static str, limit| StackTrace { stored: Some(stored.into()), limit }.with(&"c".into());
        assert_eq!(stack(r#"["a","b"]"#, None), r#"["a","b","c"]"#);
        assert_eq!(stack(r#"["a","b"]"#, Some(2)), r#"["b","c"]"#);
        assert_eq!(stack(r#"["a"]"#, Some(0)), "[]");
        assert_eq!(stack("null", None), r#"["c"]"#);
    }
}
