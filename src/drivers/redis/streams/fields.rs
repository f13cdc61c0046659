//! Keeps the fields that another program has written, so that a copy has them, too.
//!
//! A retry or a dead letter needs the fields of windlass, whose names the producer may have used as well. Scripts also
//! lose the order and the repetitions of fields. So such a copy lists the names in [`NAMES`], and stores a value that has
//! lost its place under its index. `id 7 item lamp` becomes `id 1700-0 … item lamp windlass-field-0 7`.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::Value;

use super::message::{Fields, OWN_FIELDS, as_json, as_object};
use crate::drivers::shared::escaping::text;
#[cfg(feature = "json")]
use crate::message::HeaderValue;
use crate::message::{Headers, Message};

const NAMES: &str = "windlass-fields";
/// Takes the place of [`NAMES`] if the producer has added repeated fields to an entry in the format of windlass.
const EXTRA_NAMES: &str = "windlass-extra-fields";
const DISPLACED: &str = "windlass-field-";

/// A script can pass only some thousand fields. Those of a larger entry stay headers.
const MAX_FIELDS: usize = 1_000;

/// The metadata of a message with fields of another program.
pub(super) struct ForeignFields {
    pub(super) fields: Fields,
    /// True if these fields are the whole entry. Otherwise, they were added to one in the format of windlass.
    pub(super) is_whole: bool,
}

pub(super) fn is_bookkeeping(name: &[u8]) -> bool {
    name == NAMES.as_bytes() || name == EXTRA_NAMES.as_bytes() || name.starts_with(DISPLACED.as_bytes())
}

fn is_own_field(name: &[u8]) -> bool {
    OWN_FIELDS.map(str::as_bytes).contains(&name)
}

impl ForeignFields {
    /// Finds the fields of the producer in an entry.
    pub(super) fn find(entry: &Fields, has_own_format: bool) -> Option<Self> {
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
        let is_kept = |(name, value): (&&[u8], &&Bytes)| match message.headers().get(&text(name)) {
            Some(header) => header.as_bytes() == Some(&value[..]),
            None => *value == body,
        };
        let has_body = || {
            body.is_empty()
                || values.values().any(|value| *value == body)
                || *body == as_object(values.iter().map(|(name, value)| (text(name), &value[..])))
        };
        (values.iter().all(is_kept) && (!foreign.is_whole || has_body())).then_some(foreign)
    }

    /// Returns the fields to add to those of windlass.
    pub(super) fn for_copy(&self) -> Fields {
        let last: BTreeMap<_, _> = self.fields.iter().map(|(name, _)| name).zip(0..).collect();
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
    pub(super) fn other_headers(&self, message: &Message) -> Headers {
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
