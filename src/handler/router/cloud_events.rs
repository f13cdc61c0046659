//! Reads the type and the data of a CloudEvent, in binary mode or as JSON.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::codec::charset::labelled_as_utf_8;
use crate::codec::field::{fields, text};
use crate::codec::json_of;
use crate::error::BoxError;
use crate::message::Message;

/// The headers with the type of a CloudEvent in binary mode: on Kafka, on NATS, and both spellings of AMQP.
const CLOUD_EVENT_TYPES: [&str; 4] = ["ce_type", "ce-type", "cloudEvents_type", "cloudEvents:type"];

/// Returns the type of a CloudEvent in binary mode. The names of headers on NATS can have capitals.
fn binary_type(message: &Message) -> Option<Cow<'_, str>> {
    let is_type = |name: &str| CLOUD_EVENT_TYPES.iter().any(|known| known.eq_ignore_ascii_case(name));
    message.headers().iter().find(|(name, _)| is_type(name))?.1.to_text()
}

/// Returns true if the content type announces a whole event, which then takes precedence over headers.
fn is_structured(message: &Message) -> bool {
    message.content_type().is_some_and(|text| text.starts_with("application/cloudevents"))
}

pub(super) fn kind(message: &Message) -> Result<Cow<'_, str>, BoxError> {
    if let Some(kind) = binary_type(message).filter(|_| !is_structured(message)) {
        return Ok(kind);
    }
    let no_event = |why: &dyn std::fmt::Display| {
        format!("the message is not a CloudEvent: it has no header `ce_type`, and {why}")
    };
    let json = json_of(message).map_err(|error| no_event(&error))?;
    match fields(&json, ["specversion", "type"])
        .map_err(|error| no_event(&format_args!("its body is {error}")))?
    {
        [Some(_), Some(kind)] => Ok(text(kind)?.into()),
        _ => Err(no_event(&"its body lacks `specversion` or `type`").into()),
    }
}

/// Returns a message whose body is the data of a CloudEvent in JSON. `None` if the body is the data already.
pub(super) fn data(message: &Message) -> Result<Option<Box<Message>>, BoxError> {
    if binary_type(message).is_some() && !is_structured(message) {
        return Ok(None);
    }
    // A message from `with_kind` need not be an event, or JSON. Its codec reports what is wrong with it.
    let Ok(json) = json_of(message) else { return Ok(None) };
    let Ok([Some(_), content_type, data, base64]) =
        fields(&json, ["specversion", "datacontenttype", "data", "data_base64"])
    else {
        return Ok(None);
    };
    let content_type = content_type.map(text).transpose()?.unwrap_or_else(|| "application/json".to_owned());
    let is_binary = data.is_none() && base64.is_some();
    let body = match (data, base64) {
        (Some(data), _) if content_type.to_ascii_lowercase().contains("json") => data.get().into(),
        (Some(data), _) => text(data)?.into_bytes(),
        (None, Some(base64)) => STANDARD
            .decode(text(base64)?)
            .map_err(|error| format!("invalid `data_base64` in the CloudEvent: {error}"))?,
        (None, None) => b"null".to_vec(),
    };
    let data = message.clone().with_body(body).with_content_type(content_type);
    let data = data.with_content_encoding("identity");
    // Only Base64 keeps the bytes of another charset.
    Ok(Some(Box::new(if is_binary { data } else { labelled_as_utf_8(data) })))
}
