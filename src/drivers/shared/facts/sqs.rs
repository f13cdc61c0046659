//! The names, delays, deduplication windows and sizes that SQS refuses.
//!
//! These checks are also built without the feature `sqs`, for the memory broker. So `native` repeats the mapping of
//! `sqs::names`, and the two must agree.

use std::time::Duration;

use crate::codec::queue::{dead_letter_queue, origin_of};
use crate::drivers::shared::publishing::size;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

const FIFO: &str = ".fifo";

/// The end of the name of a default dead-letter queue in SQS.
const DEAD: &str = "-dlq";

const LONGEST_NAME: usize = 80;
const LONGEST_DELAY: Duration = Duration::from_secs(900);
/// The time for which a FIFO queue remembers a deduplication id.
pub(super) const WINDOW: Duration = Duration::from_secs(300);
const MAX_BYTES: usize = 1 << 20;

/// Returns the name in SQS without its end, and that end: `.fifo`, or nothing. `queue` can be a URL or an ARN.
fn native(queue: &str) -> (String, &'static str) {
    let has_prefix = matches!(queue.split_once(':'), Some(("arn" | "http" | "https", _)));
    let short = queue.rsplit([':', '/']).next().filter(|_| has_prefix).unwrap_or(queue);
    let (origin, dead) = origin_of(short).map_or((short, ""), |origin| (origin, DEAD));
    let (start, end) = origin.strip_suffix(FIFO).map_or((origin, ""), |start| (start, FIFO));
    (format!("{start}{dead}"), end)
}

pub(super) fn is_fifo(queue: &str) -> bool {
    native(queue).1 == FIFO
}

pub(super) fn check_name(operation: &'static str, queue: &str) -> Result<()> {
    let (start, end) = native(queue);
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_".contains(character);
    if start.len() + end.len() <= LONGEST_NAME && start.chars().all(is_allowed) {
        return Ok(());
    }
    let text = format!(
        "invalid SQS queue name {:?}; use at most {LONGEST_NAME} letters, digits, `-` and `_`",
        start + end
    );
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}

/// Refuses `orders-dlq`, which windlass calls `orders.dlq`, and a name that leaves no room for the dead-letter suffix.
pub(super) fn check_new_name(operation: &'static str, queue: &str) -> Result<()> {
    let (start, end) = native(queue);
    let Some(origin) = start.strip_suffix(DEAD).filter(|_| origin_of(queue).is_none()) else {
        return check_name(operation, &dead_letter_queue(queue));
    };
    let name = dead_letter_queue(&format!("{origin}{end}"));
    let text =
        format!("`{queue}` is a dead-letter queue, which windlass calls `{name}`; use that name instead");
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}

pub(super) fn check_delay(queue: &str, delay: Duration) -> Result<()> {
    let (kind, text) = if delay > LONGEST_DELAY {
        (
            ErrorKind::Invalid,
            "SQS cannot delay a message by more than 15 minutes; use a shorter delay, or publish the message \
             later",
        )
    } else if !delay.is_zero() && is_fifo(queue) {
        (
            ErrorKind::Unsupported,
            "SQS FIFO queues do not support per-message delays; publish without a delay, or use a standard \
             queue",
        )
    } else {
        return Ok(());
    };
    Err(Error::new(kind, "publish").with_message(text))
}

pub(super) fn check_window(queue: &str, window: Duration) -> Result<()> {
    let error = if !is_fifo(queue) {
        Error::new(ErrorKind::Unsupported, "publish once").with_message(
            "a standard SQS queue does not support deduplication; use a FIFO queue, or skip duplicates in \
             the handler with `windlass::inbox`",
        )
    } else if window != WINDOW {
        Error::new(ErrorKind::Invalid, "publish").with_message(format!(
            "SQS has a fixed deduplication window of {WINDOW:?}, not {window:?}; use the fixed window, or \
             skip duplicates in the handler with `windlass::inbox`"
        ))
    } else {
        return Ok(());
    };
    Err(error.with_context("queue", queue))
}

pub(super) fn check_size(message: &Message) -> Result<()> {
    let mut bytes = message.body().len();
    // A copy can be sent without some of its parts.
    if !message.is_copy() {
        let headers = message.headers().iter();
        let headers = headers.map(|(name, value)| name.len() + value.as_bytes().map_or(0, <[u8]>::len));
        bytes += message.id().len() + headers.sum::<usize>();
    }
    // A body that is not UTF-8 is sent in Base64. It is scanned only if that growth could exceed the limit.
    let growth = message.body().len() / 3;
    if bytes + growth > MAX_BYTES && str::from_utf8(message.body()).is_err() {
        bytes += growth;
    }
    let fix = "send a smaller message; the size includes the id and the headers, and Base64 adds a third to \
               a binary body";
    // SQS itself reports such a message as invalid.
    size::check_size("publish", bytes, MAX_BYTES, fix).map_err(|refused| {
        Error::new(ErrorKind::Invalid, "publish").with_message(refused.message().unwrap_or(fix))
    })
}

/// Returns the bytes of a compressed body in Base64, with the attributes that mark it and store its content encoding.
pub(super) fn stored_size(bytes: usize) -> usize {
    const ATTRIBUTES: usize = 128;
    bytes.div_ceil(3) * 4 + ATTRIBUTES
}
