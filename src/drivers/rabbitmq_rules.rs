//! The rules of RabbitMQ, which both of its drivers follow. The broker converts headers between AMQP 0-9-1 and AMQP 1.0.

mod count;
pub(crate) mod declaration;
mod delivery_limit;
mod history;
mod in_order;
mod properties;
pub(crate) mod pushed;
mod requeued;
pub(crate) mod url;
mod wait;

pub(crate) use self::count::{Count, Counter, count_reliably};
pub(crate) use self::delivery_limit::DELIVERY_LIMIT;
pub(crate) use self::history::{Death, record_death, route_headers, take_route};
use self::history::{EXCHANGE, ROUTING_KEY};
pub(crate) use self::in_order::InOrder;
pub(crate) use self::properties::{caveats, restored_expiration, withheld_headers};
pub(crate) use self::requeued::{REQUEUED_OUT_OF_ORDER, STEP_LIMIT, take_requeued};
pub(crate) use self::wait::Wait;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers};
use crate::queue::dead_letter_queue;

pub(crate) const ATTEMPT: &str = "windlass-attempt";

/// The header with a number to add to the broker's count of unsettled deliveries. Negative if that count includes
/// earlier attempts.
pub(crate) const UNSETTLED: &str = "windlass-unsettled-deliveries";

/// The prefix of annotations that replace headers. An annotation with an empty string removes its header.
///
/// Over AMQP 1.0, a consumer that returns a message can set annotations, but no headers.
pub(crate) const ANNOTATION: &str = "x-opt-header-";

/// Higher counts are ignored, because any publisher can set these headers.
const HIGHEST: i64 = 1_000_000;

/// Returns an error for the name of a queue that only the broker can create.
pub(crate) fn refuse_reserved_name(queue: &str) -> Result<()> {
    if !dead_letter_queue(queue).starts_with("amq.") {
        return Ok(());
    }
    let text = "RabbitMQ reserves the names that start with `amq.`; choose another one";
    Err(Error::new(ErrorKind::Invalid, "create queue").with_message(text))
}

/// Returns true for headers that the broker writes or interprets. They must not be published.
///
/// A wrong `x-death` crashes the process of the queue. `CC` and `BCC` send the message to other queues.
pub(crate) fn is_reserved(name: &str) -> bool {
    let exact = ["CC", "BCC", "x-death", "x-delivery-count", "x-acquired-count"];
    exact.contains(&name) || name.starts_with("x-first-death-") || name.starts_with("x-last-death-")
}

/// Returns the headers to publish. The counts and the route are fields of the message, so they are left out.
pub(crate) fn to_publish(headers: &Headers) -> impl Iterator<Item = (&str, &HeaderValue)> {
    headers
        .iter()
        .filter(|(name, _)| ![ATTEMPT, UNSETTLED, EXCHANGE, ROUTING_KEY].contains(name) && !is_reserved(name))
}

/// Replaces headers with their annotations. Removes and returns the attempt and the number of its unsettled deliveries.
///
/// `returned` is the broker's count of unsettled deliveries.
pub(crate) fn take_counts(headers: &mut Headers, returned: i64) -> (u32, u32) {
    let annotated = headers.names().filter_map(|name| name.strip_prefix(ANNOTATION)).map(str::to_owned);
    for name in annotated.collect::<Vec<_>>() {
        match headers.remove(&format!("{ANNOTATION}{name}")) {
            Some(HeaderValue::Text(text)) if text.is_empty() => drop(headers.remove(&name)),
            Some(value) => drop(headers.insert(name, value)),
            None => {}
        }
    }
    let mut count = |name| {
        let count = headers.remove(name).and_then(|value| value.as_i64());
        count.filter(|count| (-HIGHEST..=HIGHEST).contains(count))
    };
    let attempt = count(ATTEMPT).unwrap_or(1).max(1);
    let unsettled = count(UNSETTLED).unwrap_or(0).saturating_add(returned).max(0);
    (attempt as u32, u32::try_from(unsettled).unwrap_or(u32::MAX))
}

/// Returns the error for a queue that is silent, although its connection works.
pub(crate) fn unanswered(operation: &'static str, queue: &str) -> Error {
    let text = format!("queue \"{queue}\" does not answer; check that the majority of its nodes is running");
    Error::new(ErrorKind::Timeout, operation).with_message(text)
}

#[test]
fn annotations_replace_headers() {
    let mut headers: Headers = [
        (ATTEMPT, HeaderValue::U32(2)),
        (UNSETTLED, HeaderValue::U32(4)),
        ("x-opt-header-windlass-attempt", HeaderValue::I64(3)),
        ("x-opt-header-windlass-unsettled-deliveries", HeaderValue::I64(-5)),
        ("old", HeaderValue::Bool(true)),
        ("x-opt-header-old", "".into()),
        ("x-opt-header-new", "a".into()),
    ]
    .into_iter()
    .collect();
    assert_eq!(take_counts(&mut headers, 7), (3, 2));
    assert_eq!(headers, [("new", "a")].into_iter().collect());
    headers.insert(ATTEMPT, i64::MAX);
    assert_eq!(take_counts(&mut headers, -1), (1, 0));
}
