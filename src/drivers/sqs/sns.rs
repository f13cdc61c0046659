//! Reads the envelope that Amazon SNS sends without raw delivery.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::message::{HeaderValue, Headers};

/// Returns the body and the headers in an envelope, or `None` for any other text.
pub(super) fn open(text: &str) -> Option<(String, Headers)> {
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
    Some((envelope["Message"].as_str()?.to_owned(), headers))
}

fn header(attribute: &Value) -> HeaderValue {
    let Some(text) = attribute["Value"].as_str() else { return HeaderValue::Null };
    let bytes = (attribute["Type"] == "Binary").then(|| STANDARD.decode(text).ok()).flatten();
    bytes.map_or_else(|| text.into(), |bytes| HeaderValue::Bytes(bytes.into()))
}
