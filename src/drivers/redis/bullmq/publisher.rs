//! Converts a message to the arguments with which the publish scripts create a job.
//!
//! The job's `data` is the body, and its options come from [`JobOptions`], or from the original job if the message is a
//! copy. The message's id and properties go into `windlass:` fields of the job's hash. `message` reads them back.
//!
//! A *copy* is a stored message that is published again, as by a move or an import (see `Message::into_copy`). It becomes
//! a new job, with a new job id.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use redis::Cmd;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use super::job::{Job, NAME};
use super::unicode;
use crate::broker::{Copying, Once};
use crate::clock::LONGEST_WAIT;
use crate::drivers::redis::client::lua::milliseconds;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Message};
use crate::source::json;

/// The highest number that BullMQ accepts as a priority.
const MAX_PRIORITY: u32 = (1 << 21) - 1;

/// The options that would make a copy a duplicate, put it out of order, or tie it to a flow or a scheduler.
///
/// BullMQ stores some options under short names:
///
/// | stored name | option |
/// |---|---|
/// | `de` | `deduplication` |
/// | `fpof` | `failParentOnFailure` |
/// | `cpof` | `continueParentOnFailure` |
/// | `idof` | `ignoreDependencyOnFailure` |
/// | `rdof` | `removeDependencyOnFailure` |
const NOT_INHERITED: [&str; 15] = [
    "jobId",
    "de",
    "deduplication",
    "debounce",
    "delay",
    "lifo",
    "timestamp",
    "parent",
    "fpof",
    "cpof",
    "idof",
    "rdof",
    "repeat",
    "repeatJobKey",
    "prevMillis",
];

/// Returns the warnings to show before a command copies messages. Keep the text in line with `NOT_INHERITED`.
pub(super) fn caveats(command: Copying, _: &str) -> Vec<&'static str> {
    const NEW_JOB: &str = "moved or imported jobs get a new id and `timestamp`, and lose their `jobId`, \
                           `deduplication`, `delay`, `lifo`, flow and scheduler options; their name, data \
                           and other options are kept";
    if matches!(command, Copying::Move | Copying::Import) { vec![NEW_JOB] } else { Vec::new() }
}

/// The metadata of an imported job: its options.
#[cfg_attr(not(feature = "json"), allow(dead_code))]
struct Imported(Map<String, Value>);

/// Returns the options that a copy of a received or imported job keeps. Drops those in `NOT_INHERITED`, and a `priority`
/// outside BullMQ's range. `None` if the message was no job, or its options cannot be read.
fn inherited(message: &Message) -> Option<Map<String, Value>> {
    let mut options = match message.metadata() {
        Some(Imported(options)) => options.clone(),
        None => unicode::parse(message.metadata::<Job>()?.0.options.as_ref()?).ok()?,
    };
    let is_priority = |value: &Value| value.as_u64().is_some_and(|number| number <= MAX_PRIORITY.into());
    options.retain(|name, value| {
        !NOT_INHERITED.contains(&&**name) && (name != "priority" || is_priority(value))
    });
    Some(options)
}

/// Returns the inherited options as JSON, for a header of an exported line.
///
/// Returns `None` for `{"attempts": 0}`, which is what a job without options stores. An import gets that by default.
#[cfg(feature = "json")]
pub(crate) fn export(message: &Message) -> Option<HeaderValue> {
    let options = Value::from(inherited(message)?);
    (options != json!({ "attempts": 0 })).then(|| options.to_string().into())
}

/// Attaches the options from `export` to a message. Returns `None` if they are malformed.
#[cfg(feature = "json")]
pub(crate) fn import(message: Message, exported: &HeaderValue) -> Option<Message> {
    Some(message.with_metadata(Imported(serde_json::from_str(exported.as_str()?).ok()?)))
}

/// The options of a job, as the [metadata](Message::with_metadata) of a message that is published.
///
/// ```
/// use std::time::Duration;
/// use windlass::Message;
/// use windlass::bullmq::{JobOptions, NAME};
///
/// let options = JobOptions::default().with_attempts(5).with_exponential_backoff(Duration::from_secs(1));
/// let message = Message::new(r#"{"to": "ada"}"#).with_header(NAME, "welcome").with_metadata(options);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct JobOptions {
    attempts: u32,
    backoff: Option<(&'static str, Duration)>,
    priority: u32,
    keep_completed: Option<u32>,
}

impl JobOptions {
    /// Sets the number of attempts, with the first one. Default: one in Node, and the retry policy in windlass.
    pub fn with_attempts(mut self, attempts: u32) -> Self {
        self.attempts = attempts;
        self
    }

    /// Sets the same delay for each retry.
    pub fn with_fixed_backoff(mut self, delay: Duration) -> Self {
        self.backoff = Some(("fixed", delay));
        self
    }

    /// Sets the delay of the first retry. Each further one waits twice as long.
    pub fn with_exponential_backoff(mut self, first: Duration) -> Self {
        self.backoff = Some(("exponential", first));
        self
    }

    /// Sets BullMQ's own priority, up to 2,097,151. Lower numbers come first, but only after all jobs without one.
    /// Default: 0, which is none.
    ///
    /// To let a job overtake the others, use [`Message::with_priority`] instead. A message cannot have both.
    pub fn with_priority(mut self, priority: u32) -> Self {
        self.priority = priority;
        self
    }

    /// Sets `removeOnComplete`: when this job completes, only the latest `count` completed jobs of its queue stay. With 0,
    /// only this job is deleted.
    pub fn with_keep_completed(mut self, count: u32) -> Self {
        self.keep_completed = Some(count);
        self
    }

    fn to_json(&self, delay: Duration) -> Result<Value> {
        if self.priority > MAX_PRIORITY {
            return Err(invalid(format!(
                "priority {} is too large; use at most {MAX_PRIORITY}",
                self.priority
            )));
        }
        let time = |time: Duration| milliseconds(time.min(LONGEST_WAIT));
        // 0 stands for "not set", as in a job from Node.js. A windlass consumer then applies its retry policy.
        let mut options = json!({ "attempts": self.attempts });
        if let Some((kind, delay)) = self.backoff {
            options["backoff"] = json!({ "type": kind, "delay": time(delay) });
        }
        if !delay.is_zero() {
            options["delay"] = time(delay).into();
        }
        if self.priority > 0 {
            options["priority"] = self.priority.into();
        }
        if let Some(count) = self.keep_completed {
            options["removeOnComplete"] = count.into();
        }
        Ok(options)
    }
}

/// Adds the arguments of `publish.lua` to a command.
pub(super) fn write(command: &mut Cmd, message: &Message, delay: Duration) -> Result<()> {
    write_job(command, message, options(message, delay)?)
}

/// Adds the arguments of `publish_once.lua` to a command.
///
/// The job looks like one that Node.js has added with `deduplication: { id, ttl }`. That option is stored as `de`, and the
/// hash field `deid` repeats the id, so that deleting the job can free it.
pub(super) fn write_once(command: &mut Cmd, message: &Message, once: &Once) -> Result<()> {
    let (mut options, ttl) =
        (options(message, once.delay())?, u64::try_from(once.window().as_millis()).unwrap_or(u64::MAX));
    options["de"] = json!({ "id": once.key(), "ttl": ttl });
    write_job(command.arg(once.key()).arg(ttl), message, options)?;
    command.arg("deid").arg(once.key());
    Ok(())
}

/// Returns the options of the new job.
///
/// A copy keeps its inherited options. Any other message gets its `JobOptions`, or the defaults.
fn options(message: &Message, delay: Duration) -> Result<Value> {
    if let Some(mut options) = message.is_copy().then(|| inherited(message)).flatten() {
        // A job can have only one priority, and a copy must not be refused. So that of the message wins.
        if is_urgent(message) {
            options.remove("priority");
        }
        if !delay.is_zero() {
            options.insert("delay".into(), milliseconds(delay.min(LONGEST_WAIT)).into());
        }
        return Ok(options.into());
    }
    let options = message.metadata::<JobOptions>().cloned().unwrap_or_default();
    if options.priority > 0 && is_urgent(message) {
        return Err(invalid(
            "the message has priorities from both `Message::with_priority`, which puts it before plain jobs, and \
             `JobOptions::with_priority`, which puts it after them; remove one"
                .to_owned(),
        ));
    }
    options.to_json(delay)
}

/// Returns true if the job must overtake plain ones, as `urgent.lua` describes.
pub(super) fn is_urgent(message: &Message) -> bool {
    message.priority_in_queue() > 0
}

/// Adds the name, the data and the options, and then further fields with their values, as `add` in `queue.lua` takes
/// them.
fn write_job(command: &mut Cmd, message: &Message, options: Value) -> Result<()> {
    let mut headers = message.headers().clone();
    let name = match headers.remove(NAME) {
        None => message.kind().unwrap_or(Message::DEFAULT_JOB_NAME).to_owned(),
        Some(HeaderValue::Text(name)) => name,
        Some(_) => {
            return Err(invalid(format!("the `{NAME}` header is not a string; set it to the job name")));
        }
    };
    command.arg(name);
    // Node cannot even list a job whose data is no JSON.
    let is_json =
        str::from_utf8(message.body()).is_ok_and(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
    if is_json {
        command.arg(&message.body()[..]);
    } else {
        command.arg(json!({ "$bytes": STANDARD.encode(message.body()) }).to_string());
    }
    command.arg(options.to_string());
    command.arg("windlass:id").arg(message.id());
    if is_urgent(message) {
        // BullMQ runs lower numbers first, and gives plain jobs 0. So an urgent job stores its priority negated. This
        // overwrites the field that `add` fills from the options.
        command.arg("priority").arg(-i16::from(message.priority_in_queue()));
    }
    if !is_json {
        command.arg("windlass:base64").arg(1);
    }
    if let Some(properties) = json::write(&message.clone().with_headers(headers))? {
        command.arg("windlass:properties").arg(properties);
    }
    Ok(())
}

fn invalid(text: String) -> Error {
    Error::new(ErrorKind::Invalid, "publish").with_message(text)
}
