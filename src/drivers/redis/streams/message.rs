//! Converts between messages and stream entries.
//!
//! An entry from windlass has some of the [`OWN_FIELDS`]. An entry from another program can have any fields, which
//! become headers, and [`Body`] says where its body is. A *copy* is the new entry for a retry, a dead letter or a
//! redrive. [`ForeignFields`] lets it keep the producer's fields.
//!
//! Entries outlive a release, so the names and meanings of these fields must not change. The Lua scripts read them,
//! too.

use std::collections::BTreeMap;

use bytes::Bytes;
use rmp::decode::{read_array_len, read_str_len};
use rmp::encode::{ByteBuf, write_array_len, write_map_len, write_str_len};
use serde_json::Value;

use crate::broker::Copying;
use crate::drivers::shared::escaping::text;
use crate::error::Result;
use crate::message::{HeaderValue, Headers, Message};
use crate::source::{Body, DeadLetter, json};

/// The header with the group of a message in a custom dead-letter queue, which several groups can share.
pub(super) const GROUP_HEADER: &str = "windlass-group";

/// The fields of windlass. A retry, a dead letter and a redriven message have all of them.
///
/// `unsettled` counts the deliveries whose lease has expired. In an entry of another format, these names can have other
/// meanings, so windlass adds `windlass-id`, `windlass-properties` and `windlass-unsettled` there instead.
const OWN_FIELDS: [&str; 5] = ["id", "body", "properties", "attempt", "unsettled"];

/// The field of a copy that lists the names of the producer's fields, as a JSON array.
const NAMES: &str = "windlass-fields";
/// Takes the place of [`NAMES`] if the producer has added repeated fields to an entry in the format of windlass.
const EXTRA_NAMES: &str = "windlass-extra-fields";
/// The prefix of a field for a value whose name is taken. Its index in the list follows.
const DISPLACED: &str = "windlass-field-";

/// A script can pass only some thousand fields. Those of a larger entry stay headers.
const MAX_FIELDS: usize = 1_000;

/// The names and values of the fields of an entry.
pub(super) type Fields = Vec<(Vec<u8>, Bytes)>;

/// An entry of a stream, with its id.
pub(super) type Entry = (String, Fields);

pub(super) fn caveats(command: Copying, _: &str) -> Vec<&'static str> {
    const GROUP: &str = "redriven messages go to a separate stream, so that other readers of this stream do not \
         get duplicates; your consumer still receives them";
    if command == Copying::Redrive { vec![GROUP] } else { Vec::new() }
}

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
///
/// If the options take the body from other fields, only an entry with all five counts, such as a copy. Otherwise, a
/// `body` field is enough, and so is the absence of any foreign field.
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

/// Returns the message of an entry. `body_source` says which field has its body.
pub(super) fn read(entry: &str, fields: Fields, body_source: &Body, queue: &str) -> Message {
    let number = |value: &Bytes| std::str::from_utf8(value).ok()?.parse::<u32>().ok();
    let (is_own, mut others) = (has_own_format(&fields, body_source), Vec::new());
    let foreign = ForeignFields::find(&fields, is_own);
    let (mut id, mut first_entry, mut body, mut properties) = (None, None, Bytes::new(), None);
    let (mut attempt, mut unsettled) = (None, 0_u32);
    for (name, value) in fields {
        match (&name[..], is_own) {
            (b"id", true) => id = Some(text(&value)),
            // The header is for a later source with another `body_source`.
            (b"id", false) if *body_source == Body::Standard => {
                id = Some(text(&value));
                others.push((text(&name), value));
            }
            (b"body", true) => body = value,
            (b"properties", true) | (b"windlass-properties", false) => properties = Some(text(&value)),
            (b"attempt", true) => attempt = number(&value),
            (b"unsettled", true) | (b"windlass-unsettled", _) => {
                unsettled = unsettled.saturating_add(number(&value).unwrap_or(0));
            }
            (b"windlass-id", _) => first_entry = Some(text(&value)),
            (name, _) if is_bookkeeping(name) || name == b"windlass-properties" => {}
            _ => others.push((text(&name), value)),
        }
    }
    let message = match id {
        Some(id) if is_own => Message::identified(id, body),
        // The `id` of another format can name a customer, so it says as little as a position.
        _ => Message::at_position(id.or(first_entry).unwrap_or_else(|| entry.into()), body),
    };
    let message = message.with_attempt(attempt.unwrap_or(1)).with_unsettled_deliveries(unsettled);
    // The id of an entry starts with its time.
    let message = message.with_ready_at_millis(entry.split_once('-').and_then(|(time, _)| time.parse().ok()));
    let message = json::received(message, properties.as_deref(), queue);
    let message = find_body(others.into_iter().rev().fold(message, add_header), body_source);
    foreign.into_iter().fold(message, Message::with_metadata)
}

fn add_header(message: Message, (name, value): (String, Bytes)) -> Message {
    match std::str::from_utf8(&value) {
        _ if message.headers().get(&name).is_some() => message,
        Ok(text) => message.with_header(name, text),
        Err(_) => message.with_header(name, value),
    }
}

/// Fills an empty body from the headers. This also repairs a message that was dead-lettered for lack of the option.
fn find_body(message: Message, body_source: &Body) -> Message {
    match body_source {
        Body::Field(name) => {
            let mut headers = message.headers().clone();
            match headers.remove(name).as_ref().and_then(HeaderValue::as_bytes) {
                Some(body) if message.body().is_empty() || message.body() == body => {
                    message.with_body(body.to_vec()).with_headers(headers)
                }
                _ => message,
            }
        }
        Body::AllFields if message.body().is_empty() => {
            let headers = DeadLetter::remove_from(message.headers());
            let fields =
                headers.iter().filter(|(name, _)| ![GROUP_HEADER, Message::ID_ORIGIN].contains(name));
            message.with_body(as_object(
                fields.filter_map(|(name, value)| Some((name.into(), value.as_bytes()?))),
            ))
        }
        _ => message,
    }
}

/// Returns the body for [`Body::AllFields`].
///
/// A value that is not UTF-8 becomes an array of numbers, because serde reads bytes from both that and a string.
fn as_object<'a>(fields: impl Iterator<Item = (String, &'a [u8])>) -> String {
    let object: BTreeMap<_, _> = fields.map(|(name, value)| (name, as_json(value))).collect();
    Value::from_iter(object).to_string()
}

fn as_json(bytes: &[u8]) -> Value {
    str::from_utf8(bytes).map_or_else(|_| Value::from(bytes), Value::from)
}

/// Returns the fields of a copy: all [`OWN_FIELDS`], and then the fields of the message's producer.
pub(super) fn copy(message: &Message, attempt: u32, unsettled: u32) -> Result<Fields> {
    let properties = json::write(&message.clone().with_id_origin())?.unwrap_or_else(|| "{}".into());
    let [attempt, unsettled] = [attempt, unsettled].map(|count| count.to_string().into());
    let values =
        [message.id().to_owned().into(), message.body().clone(), properties.into(), attempt, unsettled];
    let own = OWN_FIELDS.into_iter().map(Vec::from).zip(values);
    Ok(own.chain(ForeignFields::of(message).map(ForeignFields::for_copy).unwrap_or_default()).collect())
}

/// Returns the entry as another program has written it, for a message that a redrive, a move or an import publishes again.
/// Adds only its id and its properties. `None` for any other message, and for one that was edited.
pub(super) fn restore(message: &Message) -> Result<Option<Fields>> {
    let Some(foreign) = message.is_copy().then(|| ForeignFields::of(message)).flatten() else {
        return Ok(None);
    };
    let properties = json::write(&message.clone().with_headers(foreign.other_headers(message)))?;
    let (mut fields, prefix) = match foreign.is_whole {
        true => (foreign.fields.clone(), "windlass-"),
        false => ([&[("body".into(), message.body().clone())], &foreign.fields[..]].concat(), ""),
    };
    for (name, value) in [("id", Some(message.id().to_owned())), ("properties", properties)] {
        fields.extend(value.map(|value| (format!("{prefix}{name}").into(), value.into())));
    }
    Ok(Some(fields))
}

/// Returns true if a script can take the body of a [`copy`] from the entry of the message.
pub(super) fn has_body_in_entry(message: &Message, body_source: &Body) -> bool {
    *body_source == Body::Standard && !message.body().is_empty() && ForeignFields::of(message).is_none()
}

/// Returns fields as MessagePack, in the form of a delayed message. `unique` keeps equal messages apart.
pub(super) fn pack(unique: &str, fields: Fields) -> Vec<u8> {
    fn write(packed: &mut ByteBuf, text: &[u8]) {
        let Ok(_) = write_str_len(packed, text.len() as u32);
        packed.as_mut_vec().extend_from_slice(text);
    }
    let mut packed = ByteBuf::new();
    let Ok(_) = write_array_len(&mut packed, 2);
    write(&mut packed, unique.as_bytes());
    let Ok(_) = write_map_len(&mut packed, fields.len() as u32);
    for (name, value) in fields {
        write(&mut packed, &name);
        write(&mut packed, &value);
    }
    packed.into_vec()
}

/// Returns fields as the arguments of a command.
pub(super) fn arguments(fields: &Fields) -> Vec<(&[u8], &[u8])> {
    fields.iter().map(|(name, value)| (&name[..], &value[..])).collect()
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

/// The fields that another program has written. They are metadata of the message, so that a copy has them, too.
///
/// A retry or a dead letter needs the fields of windlass, whose names the producer may have used as well. Scripts also
/// lose the order and the repetitions of fields. So such a copy lists the names in [`NAMES`], and stores a value that
/// has lost its name under its index. `id 7 item lamp` becomes `id 1700-0 … item lamp windlass-field-0 7`.
pub(super) struct ForeignFields {
    fields: Fields,
    /// True if these fields are the whole entry. Otherwise, they were added to one in the format of windlass.
    is_whole: bool,
}

/// Returns true for the fields with which a copy records the producer's fields.
fn is_bookkeeping(name: &[u8]) -> bool {
    name == NAMES.as_bytes() || name == EXTRA_NAMES.as_bytes() || name.starts_with(DISPLACED.as_bytes())
}

fn is_own_field(name: &[u8]) -> bool {
    OWN_FIELDS.map(str::as_bytes).contains(&name)
}

impl ForeignFields {
    /// Finds the fields of the producer in an entry.
    fn find(entry: &Fields, has_own_format: bool) -> Option<Self> {
        if has_own_format && entry.iter().all(|(name, _)| is_own_field(name)) {
            return None;
        }
        let is_added = |name: &[u8]| {
            let marks: [&[u8]; 3] = [b"windlass-id", b"windlass-unsettled", b"windlass-properties"];
            has_own_format && is_own_field(name) || is_bookkeeping(name) || marks.contains(&name)
        };
        let unlisted = || {
            let fields = entry.iter().filter(|(name, _)| !is_added(name)).cloned().collect();
            Self::new(fields, !has_own_format)
        };
        has_own_format.then(|| Self::listed(entry)).flatten().or_else(unlisted)
    }

    fn new(fields: Fields, is_whole: bool) -> Option<Self> {
        let is_valid = (1..=MAX_FIELDS).contains(&fields.len())
            && (is_whole || !fields.iter().any(|(name, _)| is_own_field(name)));
        is_valid.then_some(Self { fields, is_whole })
    }

    /// Restores the producer's fields from a copy that lists their names.
    fn listed(entry: &Fields) -> Option<Self> {
        let mut values = last_values(entry);
        let is_whole = values.contains_key(NAMES.as_bytes());
        let names = values.get(if is_whole { NAMES } else { EXTRA_NAMES }.as_bytes())?;
        let names: Vec<Value> = serde_json::from_slice(names).ok()?;
        // Each value serves once, so a false list cannot multiply the size of the entry.
        let field = |(index, name)| {
            let name = match name {
                Value::String(text) => text.into_bytes(),
                bytes => serde_json::from_value(bytes).ok()?,
            };
            let displaced = values.remove(format!("{DISPLACED}{index}").as_bytes());
            let value = displaced.or_else(|| values.remove(&name[..]))?;
            Some((name, value.clone()))
        };
        Self::new(names.into_iter().enumerate().map(field).collect::<Option<_>>()?, is_whole)
    }

    /// Returns the fields of a message, unless its body or one of their headers was changed, as in an edited export.
    pub(super) fn of(message: &Message) -> Option<&Self> {
        let foreign = message.metadata::<Self>()?;
        let (body, values) = (message.body(), last_values(&foreign.fields));
        // A field without a header is the one that has become the body.
        let is_kept = |(name, value): (&&[u8], &&Bytes)| match message.headers().get(&text(name)) {
            Some(header) => header.as_bytes() == Some(&value[..]),
            None => *value == body,
        };
        // In a foreign entry, the body must still be one that `read` can make of these fields.
        let has_body = || {
            body.is_empty()
                || values.values().any(|value| *value == body)
                || *body == as_object(values.iter().map(|(name, value)| (text(name), &value[..])))
        };
        (values.iter().all(is_kept) && (!foreign.is_whole || has_body())).then_some(foreign)
    }

    /// Returns the fields to add to those of windlass.
    fn for_copy(&self) -> Fields {
        let last: BTreeMap<_, _> = self.fields.iter().map(|(name, _)| name).zip(0..).collect();
        // No name is repeated or taken, so no list is needed.
        if !self.is_whole && last.len() == self.fields.len() {
            return self.fields.clone();
        }
        let mut stored = Vec::new();
        for (index, (name, value)) in self.fields.iter().enumerate() {
            let has_place = !is_own_field(name) && last[name] == index;
            let name = if has_place { name.clone() } else { format!("{DISPLACED}{index}").into() };
            stored.push((name, value.clone()));
        }
        let names = Value::from_iter(self.fields.iter().map(|(name, _)| as_json(name)));
        stored.push((if self.is_whole { NAMES } else { EXTRA_NAMES }.into(), names.to_string().into()));
        stored
    }

    /// Returns the headers that none of these fields stands for.
    fn other_headers(&self, message: &Message) -> Headers {
        let mut headers = message.headers().clone();
        self.fields.iter().for_each(|(name, _)| drop(headers.remove(&text(name))));
        headers
    }
}

fn last_values(fields: &Fields) -> BTreeMap<&[u8], &Bytes> {
    fields.iter().map(|(name, value)| (&name[..], value)).collect()
}

/// Returns a list with `is_whole`, and then names and values in turn.
#[cfg(feature = "json")]
pub(crate) fn export(message: &Message) -> Option<HeaderValue> {
    let ForeignFields { fields, is_whole } = ForeignFields::of(message)?;
    let texts = fields.iter().flat_map(|(name, value)| [&name[..], value].map(HeaderValue::text_or_bytes));
    Some(HeaderValue::List([(*is_whole).into()].into_iter().chain(texts).collect()))
}

#[cfg(feature = "json")]
pub(crate) fn import(message: Message, exported: &HeaderValue) -> Option<Message> {
    let HeaderValue::List(list) = exported else { return None };
    let [HeaderValue::Bool(is_whole), texts @ ..] = &list[..] else { return None };
    let field = |pair: &[HeaderValue]| {
        Some((pair.first()?.as_bytes()?.to_vec(), Bytes::copy_from_slice(pair.get(1)?.as_bytes()?)))
    };
    Some(
        message.with_metadata(ForeignFields::new(
            texts.chunks(2).map(field).collect::<Option<_>>()?,
            *is_whole,
        )?),
    )
}
