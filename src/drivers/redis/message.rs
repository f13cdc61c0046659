//! Converts between messages and the entries of a stream.

use std::collections::BTreeMap;

use bytes::Bytes;
use rmp::decode::{read_array_len, read_str_len};
use rmp::encode::{ByteBuf, write_array_len, write_map_len, write_str_len};

use crate::engine::json;
use crate::error::Result;
use crate::message::{HeaderValue, Message};
use crate::source::{Body, DeadLetter};

/// The names and values of the fields of an entry.
pub(super) type Fields = Vec<(Vec<u8>, Bytes)>;

/// An entry of a stream, with its id.
pub(super) type Entry = (String, Fields);

/// The header with the group of a message in a chosen dead-letter queue, which several groups can share.
pub(super) const GROUP_HEADER: &str = "windlass-group";

/// The fields of windlass. A retry, a dead letter and a redriven message have all of them.
const OWN_FIELDS: [&str; 5] = ["id", "body", "properties", "attempt", "unsettled"];

fn has(fields: &Fields, name: &str) -> bool {
    fields.iter().any(|(found, _)| found == name.as_bytes())
}

/// Returns true if the entry has no field for the body.
pub(super) fn lacks_body(fields: &Fields, body: &Body) -> bool {
    match body {
        Body::AllFields => false,
        Body::Field(name) if has(fields, name) => false,
        _ => !has(fields, "body"),
    }
}

/// Returns true if the [`OWN_FIELDS`] in this entry have their usual meaning.
fn has_own_format(fields: &Fields, body: &Body) -> bool {
    let is_copy = || OWN_FIELDS.iter().all(|name| has(fields, name));
    let is_own =
        |name: &[u8]| name.starts_with(b"windlass-") || OWN_FIELDS.map(str::as_bytes).contains(&name);
    match body {
        Body::AllFields => is_copy(),
        Body::Field(name) if has(fields, name) => is_copy(),
        _ => has(fields, "body") || fields.iter().all(|(name, _)| is_own(name)),
    }
}

/// Returns the message of an entry. `place` is the place of its body.
pub(super) fn read(entry: &str, fields: Fields, place: &Body, queue: &str) -> Message {
    let number = |value: &Bytes| std::str::from_utf8(value).ok()?.parse::<u32>().ok();
    let (is_own, mut others) = (has_own_format(&fields, place), Vec::new());
    let (mut id, mut first_entry, mut body, mut properties) = (None, None, Bytes::new(), None);
    let (mut attempt, mut unsettled) = (None, 0_u32);
    for (name, value) in fields {
        match (&name[..], is_own) {
            (b"id", true) => id = Some(text(&value)),
            // The header is for a later source with another `place`.
            (b"id", false) if *place == Body::Standard => {
                id = Some(text(&value));
                others.push((text(&name), value));
            }
            (b"body", true) => body = value,
            (b"properties", true) => properties = Some(text(&value)),
            (b"attempt", true) => attempt = number(&value),
            (b"unsettled", true) | (b"windlass-unsettled", _) => {
                unsettled = unsettled.saturating_add(number(&value).unwrap_or(0));
            }
            (b"windlass-id", _) => first_entry = Some(text(&value)),
            _ => others.push((text(&name), value)),
        }
    }
    let message = Message::identified(id.or(first_entry).unwrap_or_else(|| entry.into()), body)
        .with_attempt(attempt.unwrap_or(1))
        .with_unsettled_deliveries(unsettled);
    let message = json::received(message, properties.as_deref(), queue);
    find_body(others.into_iter().rev().fold(message, add_header), place)
}

fn add_header(message: Message, (name, value): (String, Bytes)) -> Message {
    match std::str::from_utf8(&value) {
        _ if message.headers().get(&name).is_some() => message,
        Ok(text) => message.with_header(name, text),
        Err(_) => message.with_header(name, value),
    }
}

/// Fills an empty body from the headers. This also repairs a message that was dead-lettered for lack of the option.
fn find_body(message: Message, place: &Body) -> Message {
    match place {
        Body::Field(name) => {
            let mut headers = message.headers().clone();
            match headers.remove(name).as_ref().and_then(bytes) {
                Some(body) if message.body().is_empty() || message.body() == body => {
                    message.with_body(body.to_vec()).with_headers(headers)
                }
                _ => message,
            }
        }
        Body::AllFields if message.body().is_empty() => {
            let headers = DeadLetter::remove_from(message.headers());
            let fields = headers.iter().filter(|(name, _)| *name != GROUP_HEADER);
            let object: BTreeMap<_, _> =
                fields.filter_map(|(name, value)| Some((name, text(bytes(value)?)))).collect();
            message.with_body(serde_json::Value::from_iter(object).to_string())
        }
        _ => message,
    }
}

fn bytes(value: &HeaderValue) -> Option<&[u8]> {
    match value {
        HeaderValue::Bytes(bytes) => Some(bytes),
        value => value.as_str().map(str::as_bytes),
    }
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns all [`OWN_FIELDS`] of a message that was received before.
pub(super) fn copy(message: &Message, attempt: u32, unsettled: u32) -> Result<Vec<(&'static str, Vec<u8>)>> {
    let properties = json::write(message)?.unwrap_or_else(|| "{}".into());
    let [attempt, unsettled] = [attempt, unsettled].map(|count| count.to_string().into_bytes());
    let values = [message.id().into(), message.body().to_vec(), properties.into(), attempt, unsettled];
    Ok(OWN_FIELDS.into_iter().zip(values).collect())
}

/// Returns a [`copy`] as MessagePack, in the form of a delayed message. `unique` keeps equal messages apart.
pub(super) fn pack(unique: &str, message: &Message, attempt: u32, unsettled: u32) -> Result<Vec<u8>> {
    fn write(packed: &mut ByteBuf, text: &[u8]) {
        let Ok(_) = write_str_len(packed, text.len() as u32);
        packed.as_mut_vec().extend_from_slice(text);
    }
    let mut packed = ByteBuf::new();
    let Ok(_) = write_array_len(&mut packed, 2);
    write(&mut packed, unique.as_bytes());
    let Ok(_) = write_map_len(&mut packed, OWN_FIELDS.len() as u32);
    for (name, value) in copy(message, attempt, unsettled)? {
        write(&mut packed, name.as_bytes());
        write(&mut packed, &value);
    }
    Ok(packed.into_vec())
}

/// Reads one part of a fetch. Copies each value, so that a small message does not keep large ones in memory.
pub(super) fn unpack(mut part: &[u8]) -> Option<Vec<Entry>> {
    fn text(part: &mut &[u8]) -> Option<Vec<u8>> {
        let length = read_str_len(part).ok()? as usize;
        part.split_off(..length).map(<[u8]>::to_vec)
    }
    let entry = |part: &mut &[u8]| {
        read_array_len(part).ok()?;
        let id = String::from_utf8(text(part)?).ok()?;
        let fields = (0..read_array_len(part).ok()? / 2).map(|_| Some((text(part)?, text(part)?.into())));
        Some((id, fields.collect::<Option<_>>()?))
    };
    (0..read_array_len(&mut part).ok()?).map(|_| entry(&mut part)).collect()
}
