//! Reads the kind of a message. Each `of_*` function is the rule of one constructor of `Router`, which then chooses the
//! route.
//!
//! Each error says where the kind is missing. The variant matters: `ignore_unknown` deletes a message only for a `Kind` or
//! `Kinds`, or for a published kind that fills in for a `Placeholder` or `Missing`.

use std::borrow::Cow;

use serde_json::value::RawValue;

use super::cloud_events;
use crate::codec::compression::plain_body;
use crate::codec::field::{find, text};
use crate::codec::json_of;
use crate::error::BoxError;
use crate::message::{HeaderValue, Message};

/// The start of the subjects that windlass chooses on NATS.
const OWN_SUBJECTS: &str = "windlass.";

const NO_KIND: &str = "the message has no kind; set one with `with_kind` when publishing, or tell the router \
    where to find it with `Router::by_header` or `Router::by_field`";

/// The largest number of kinds in a list. A longer one is data.
const MAX_LISTED: usize = 1_000;

/// What a router has found in the header, the field or the property that it reads.
pub(super) enum KindLookup<'a> {
    /// A kind that a producer has set.
    Kind(Cow<'a, str>),
    /// Several of them, the most specific first.
    Kinds(Vec<String>),
    /// A text that a route can name, but that no producer has set as a kind. So it must not delete a message.
    Placeholder { text: Cow<'a, str>, reason: BoxError },
    /// The place has no kind.
    Missing(BoxError),
    /// The place may have a kind, but this process cannot read it.
    Unreadable(BoxError),
}

impl<'a> KindLookup<'a> {
    fn of(text: Cow<'a, str>) -> Self {
        let is_empty = text.is_empty();
        Self::unless(is_empty, text)
    }

    fn unless(is_placeholder: bool, text: Cow<'a, str>) -> Self {
        if is_placeholder { Self::Placeholder { text, reason: NO_KIND.into() } } else { Self::Kind(text) }
    }

    /// Takes the error of a rule that looks into the body.
    pub(super) fn of_other_format(message: &Message, error: BoxError) -> Self {
        if plain_body(message).is_ok() { Self::Missing(error) } else { Self::Unreadable(error) }
    }
}

/// Returns true for the name that windlass gives to a BullMQ job whose publisher has set none.
fn is_default_name(message: &Message, name: &str) -> bool {
    name == Message::DEFAULT_JOB_NAME
        && message.headers().get(Message::JOB_NAME).and_then(HeaderValue::as_str) == Some(name)
        && !message.is_from_other_client()
}

#[inline]
fn header<'a>(message: &'a Message, name: &str) -> Option<KindLookup<'a>> {
    let text = match message.headers().get(name)? {
        // SNS delivers an attribute of the type `String.Array` as JSON.
        HeaderValue::Text(text) if text.starts_with('[') => {
            let listed = serde_json::from_str(text).and_then(|list| of_json(list, name));
            return Some(listed.unwrap_or_else(|_| KindLookup::Kind(text.into())));
        }
        HeaderValue::Text(kind) => kind.into(),
        HeaderValue::List(values) => {
            let kinds = Vec::from_iter(values.iter().filter_map(scalar).map(Cow::into_owned));
            return (!kinds.is_empty()).then_some(KindLookup::Kinds(kinds));
        }
        other => scalar(other)?,
    };
    let is_default = name == Message::JOB_NAME && is_default_name(message, &text);
    (!text.is_empty()).then(|| KindLookup::unless(is_default, text))
}

fn scalar(value: &HeaderValue) -> Option<Cow<'_, str>> {
    match value {
        HeaderValue::List(_) | HeaderValue::Table(_) => None,
        _ => value.to_text().filter(|text| !text.is_empty()),
    }
}

fn routing_key(message: &Message) -> Option<KindLookup<'_>> {
    let key = &message.route()?.key;
    (!key.is_empty()).then(|| KindLookup::unless(key.starts_with(OWN_SUBJECTS), key.into()))
}

pub(super) fn of_broker(message: &Message) -> KindLookup<'_> {
    if let Some(kind) = message.kind().filter(|kind| !kind.is_empty()) {
        return KindLookup::Kind(kind.into());
    }
    #[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
    if let Some(crate::message::amqp::Properties { kind: Some(kind), .. }) = message.metadata()
        && !kind.is_empty()
    {
        return KindLookup::Kind(kind.into());
    }
    let kind = header(message, Message::JOB_NAME).or_else(|| header(message, "detail-type"));
    kind.or_else(|| routing_key(message)).unwrap_or_else(|| KindLookup::Missing(NO_KIND.into()))
}

pub(super) fn of_route(message: &Message) -> KindLookup<'_> {
    if let Some(key) = routing_key(message) {
        return key;
    }
    // A record has no `Route`, because a move to another broker and an export would keep it.
    #[cfg(feature = "kafka")]
    if let Some(crate::drivers::kafka::Record { topic, .. }) = message.metadata()
        && !topic.is_empty()
    {
        return KindLookup::Kind(Cow::Borrowed(topic));
    }
    KindLookup::Missing(
        "the message has no routing key to route by; publish it through an exchange, or set its kind with \
         `with_kind`"
            .into(),
    )
}

#[inline]
pub(super) fn of_header<'a>(message: &'a Message, name: &str) -> KindLookup<'a> {
    // Clients of NATS and gateways from HTTP change the case.
    let in_other_case =
        || header(message, message.headers().names().find(|other| other.eq_ignore_ascii_case(name))?);
    header(message, name).or_else(in_other_case).unwrap_or_else(|| {
        KindLookup::Missing(
            format!(
                "the message has no header `{name}`, from which the router reads the message's kind; set the \
                 header when publishing, or add a `fallback`"
            )
            .into(),
        )
    })
}

/// Takes the result of the program's function, which may be a name that windlass has chosen.
pub(super) fn of_function(message: &Message, found: Option<String>) -> KindLookup<'static> {
    let Some(kind) = found else {
        return KindLookup::Missing(
            "the function passed to `Router::by` returned no kind for this message; add a `fallback` to \
             handle such messages"
                .into(),
        );
    };
    let own_stream = message.route().and_then(|route| route.key.strip_prefix(OWN_SUBJECTS));
    let is_from_subject =
        own_stream.is_some_and(|stream| kind.split('.').all(|word| word == "windlass" || word == stream));
    KindLookup::unless(kind.is_empty() || is_from_subject || is_default_name(message, &kind), kind.into())
}

pub(super) fn of_cloud_event(message: &Message) -> KindLookup<'_> {
    cloud_events::kind(message)
        .map_or_else(|error| KindLookup::of_other_format(message, error), KindLookup::of)
}

pub(super) fn of_field(message: &Message, path: &str) -> KindLookup<'static> {
    read_field(message, path).unwrap_or_else(|error| KindLookup::of_other_format(message, error))
}

fn read_field(message: &Message, path: &str) -> Result<KindLookup<'static>, BoxError> {
    if message.is_tombstone() {
        return Err(format!(
            "the record is a tombstone, so it has no field `{path}`; add a `fallback` to handle tombstones"
        )
        .into());
    }
    let json = json_of(message)?;
    let Some(value) = find(&json, path)? else {
        return Ok(KindLookup::Missing(
            format!(
                "the body has no field `{path}`, from which the router reads the message's kind; set the \
                 field when publishing, or add a `fallback`"
            )
            .into(),
        ));
    };
    Ok(of_json(value, path)?)
}

fn of_json(value: &RawValue, place: &str) -> serde_json::Result<KindLookup<'static>> {
    if is_scalar(value) {
        return Ok(KindLookup::of(text(value)?.into()));
    }
    // A route can also name the whole JSON text, as for a NestJS pattern that is an object.
    let whole = value.get().to_owned();
    let mut kinds = listed_kinds(value)?;
    if kinds.is_empty() {
        let reason = format!(
            "the router cannot read the message's kind from `{place}`, which holds a JSON object or array; \
             route by a field or header that holds a string, or add a `fallback`"
        );
        return Ok(KindLookup::Placeholder { text: whole.into(), reason: reason.into() });
    }
    kinds.push(whole);
    Ok(KindLookup::Kinds(kinds))
}

fn is_scalar(value: &RawValue) -> bool {
    !value.get().starts_with(['[', '{'])
}

fn listed_kinds(value: &RawValue) -> serde_json::Result<Vec<String>> {
    if !value.get().starts_with('[') || value.get().matches(',').nth(MAX_LISTED).is_some() {
        return Ok(Vec::new());
    }
    let elements: Vec<Option<&RawValue>> = serde_json::from_str(value.get())?;
    elements
        .into_iter()
        .flatten()
        .filter(|element| is_scalar(element) && element.get() != r#""""#)
        .map(text)
        .collect()
}
