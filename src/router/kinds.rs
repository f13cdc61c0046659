//! The places from which a router takes the kind. Each error says where the kind is missing.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::codec::json_of;
use crate::error::BoxError;
use crate::message::field::{fields, text};
use crate::message::{HeaderValue, Message};

type Kind<'a> = Result<Cow<'a, str>, BoxError>;

/// The headers with the type of a CloudEvent in binary mode: on Kafka, on NATS, and both spellings of AMQP.
const CLOUD_EVENT_TYPES: [&str; 4] = ["ce_type", "ce-type", "cloudEvents_type", "cloudEvents:type"];

#[inline]
fn header<'a>(message: &'a Message, name: &str) -> Option<Cow<'a, str>> {
    match message.headers().get(name)? {
        HeaderValue::Text(kind) => (!kind.is_empty()).then_some(kind.into()),
        other => other.to_text().filter(|kind| !kind.is_empty()),
    }
}

fn routing_key(message: &Message) -> Option<Cow<'_, str>> {
    message.route().filter(|route| !route.key.is_empty()).map(|route| route.key.as_str().into())
}

pub(super) fn of_broker(message: &Message) -> Kind<'_> {
    #[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
    if let Some(crate::message::amqp::Properties { kind: Some(kind), .. }) = message.metadata()
        && !kind.is_empty()
    {
        return Ok(kind.into());
    }
    let kind = header(message, Message::JOB_NAME).or_else(|| header(message, "detail-type"));
    kind.or_else(|| routing_key(message)).ok_or_else(|| {
        "the message has no kind; publish it `with_kind`, or choose its place with `Router::by_header` or `by_field`".into()
    })
}

pub(super) fn of_route(message: &Message) -> Kind<'_> {
    // A record has no `Route`, because a move to another broker and an export would keep it.
    #[cfg(feature = "kafka")]
    if let Some(crate::kafka::Record { topic, .. }) = message.metadata()
        && !topic.is_empty()
        && routing_key(message).is_none()
    {
        return Ok(Cow::Borrowed(topic));
    }
    routing_key(message)
        .ok_or_else(|| "the message has no routing key; publish it to an exchange, or `with_kind`".into())
}

#[inline]
pub(super) fn of_header<'a>(message: &'a Message, name: &str) -> Kind<'a> {
    // Clients of NATS and gateways from HTTP change the case.
    let in_other_case =
        || header(message, message.headers().names().find(|other| other.eq_ignore_ascii_case(name))?);
    header(message, name)
        .or_else(in_other_case)
        .ok_or_else(|| format!("the message has no header `{name}` with its kind").into())
}

pub(super) fn of_field<'a>(message: &'a Message, path: &str) -> Kind<'a> {
    Ok(message.field(path)?.ok_or_else(|| format!("the body has no field `{path}` with its kind"))?.into())
}

/// Returns the type of a CloudEvent in binary mode. The names of headers on NATS can have capitals.
fn binary_type(message: &Message) -> Option<Cow<'_, str>> {
    let is_type = |name: &str| CLOUD_EVENT_TYPES.iter().any(|known| known.eq_ignore_ascii_case(name));
    message.headers().iter().find(|(name, _)| is_type(name))?.1.to_text()
}

/// Returns true if the content type announces a whole event, which then takes precedence over headers.
fn is_structured(message: &Message) -> bool {
    message.content_type().is_some_and(|text| text.starts_with("application/cloudevents"))
}

pub(super) fn of_cloud_event(message: &Message) -> Kind<'_> {
    if let Some(kind) = binary_type(message).filter(|_| !is_structured(message)) {
        return Ok(kind);
    }
    let no_event = |why: &dyn std::fmt::Display| {
        format!("the message is no CloudEvent: it has no header `ce_type`, and {why}")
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
pub(super) fn data_of_cloud_event(message: &Message) -> Result<Option<Box<Message>>, BoxError> {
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
    let body = match (data, base64) {
        (Some(data), _) if content_type.to_ascii_lowercase().contains("json") => data.get().into(),
        (Some(data), _) => text(data)?.into_bytes(),
        (None, Some(base64)) => {
            STANDARD.decode(text(base64)?).map_err(|error| format!("invalid `data_base64`: {error}"))?
        }
        (None, None) => b"null".to_vec(),
    };
    let data = message.clone().with_body(body).with_content_type(content_type);
    Ok(Some(Box::new(data.with_content_encoding("identity"))))
}
