//! Unwraps the JSON envelopes in which Amazon SNS and Amazon EventBridge send messages. Does no I/O.
//!
//! `message` calls [`open`] if the source has the matching [`Body`] option. It calls [`refill`] when a copy with an
//! edited body must be sent in its original envelope.

use std::collections::{BTreeMap, HashMap};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::message::{HeaderValue, Headers};
use crate::source::Body;

/// The fields that each event has, beside its `id` and its `detail`.
const EVENT_FIELDS: [&str; 5] = ["detail-type", "source", "account", "region", "time"];

/// The content of an envelope.
pub(super) struct Content {
    pub(super) id: Option<String>,
    pub(super) body: String,
    pub(super) headers: Headers,
}

/// Returns `None` if the text is not the envelope that the option names.
pub(super) fn open(text: &str, option: &Body) -> Option<Content> {
    match option {
        Body::Sns => open_notification(text),
        Body::EventBridge => open_event(text).or_else(|| {
            // A rule can send its events through a topic.
            let outer = open_notification(text)?;
            let mut inner = open_event(&outer.body)?;
            inner.headers = outer.headers.iter().chain(inner.headers.iter()).map(owned).collect();
            Some(inner)
        }),
        _ => None,
    }
}

/// Returns the envelope with another content. Returns `None` if the envelope cannot hold it.
pub(super) fn refill(text: &str, option: &Body, body: &str) -> Option<String> {
    match open_notification(text) {
        Some(outer) if *option == Body::EventBridge => {
            refill(text, &Body::Sns, &replace_field(&outer.body, "detail", body)?)
        }
        Some(_) => replace_field(text, "Message", &Value::from(body).to_string()),
        None => replace_field(text, "detail", body),
    }
}

fn replace_field(object: &str, name: &str, json: &str) -> Option<String> {
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(object).ok()?;
    *fields.get_mut(name)? = serde_json::from_str(json).ok()?;
    serde_json::to_string(&fields).ok()
}

fn owned<'a>((name, value): (&'a str, &HeaderValue)) -> (&'a str, HeaderValue) {
    (name, value.clone())
}

/// Returns a warning if a handler would get this body in an envelope.
pub(super) fn warning(body: &[u8]) -> Option<&'static str> {
    let text = str::from_utf8(body).ok()?;
    if open(text, &Body::EventBridge).is_some() {
        return Some(
            "the handler is receiving whole Amazon EventBridge events; to receive only their `detail`, use \
             the `Body::EventBridge` option",
        );
    }
    open_notification(text).map(|_| {
        "the handler is receiving messages in Amazon SNS envelopes; unwrap them with the `Body::Sns` option, \
         or turn on raw message delivery in the subscription"
    })
}

fn open_notification(text: &str) -> Option<Content> {
    // Saves parsing other bodies.
    if !text.contains("\"TopicArn\"") {
        return None;
    }
    let envelope =
        serde_json::from_str::<Value>(text).ok().filter(|found| found["Type"] == "Notification")?;
    let fields =
        ["TopicArn", "Subject"].into_iter().filter_map(|name| Some((name, envelope[name].as_str()?.into())));
    let attributes = envelope["MessageAttributes"].as_object().into_iter().flatten();
    let headers =
        attributes.map(|(name, attribute)| (name.as_str(), header(attribute))).chain(fields).collect();
    let id = envelope["MessageId"].as_str().map(Into::into);
    Some(Content { id, body: envelope["Message"].as_str()?.to_owned(), headers })
}

/// Converts an SNS message attribute.
fn header(attribute: &Value) -> HeaderValue {
    let Some(text) = attribute["Value"].as_str() else { return HeaderValue::Null };
    let bytes = (attribute["Type"] == "Binary").then(|| STANDARD.decode(text).ok()).flatten();
    bytes.map_or_else(|| text.into(), |bytes| HeaderValue::Bytes(bytes.into()))
}

fn open_event(text: &str) -> Option<Content> {
    if !text.contains("\"detail-type\"") {
        return None;
    }
    // Parsing the detail would round its numbers.
    let event: HashMap<String, &RawValue> = serde_json::from_str(text).ok()?;
    let field = |name: &str| serde_json::from_str::<String>(event.get(name)?.get()).ok();
    let headers: Headers = EVENT_FIELDS.into_iter().filter_map(|name| Some((name, field(name)?))).collect();
    headers.get("detail-type").and(headers.get("source"))?;
    Some(Content { id: field("id"), body: event.get("detail")?.get().to_owned(), headers })
}
