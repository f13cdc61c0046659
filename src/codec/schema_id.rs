//! The schema id of Confluent's wire format: a version byte, and a number or a GUID.

use std::fmt;

use uuid::Uuid;

use super::compression::plain_body;
use crate::message::{HeaderValue, Message};

/// If a record has one of these headers, its body or its key is the payload alone.
pub(super) const VALUE_HEADER: &str = "__value_schema_id";
pub(super) const KEY_HEADER: &str = "__key_schema_id";

/// The header with the key of a Kafka record.
pub(super) const KEY: &str = Message::KEY;

/// The header of a batch from Spring AMQP. Its body starts with a length, which looks like an id.
pub(super) const SPRING_BATCH: &str = "springBatchFormat";

/// The version bytes before a number of 4 bytes, and before a GUID of 16.
pub(super) const NUMBER: u8 = 0;
const GUID: u8 = 1;

/// The id by which a record names its schema in Confluent's Schema Registry.
///
/// Only one byte marks the format, so other binary data can seem to have an id.
///
/// ```
/// use windlass::Message;
/// use windlass::codec::SchemaId;
///
/// assert_eq!(SchemaId::of(&Message::new(vec![0, 0, 0, 0, 7, 2])), Some(SchemaId::Number(7)));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SchemaId {
    /// A number, which is unique within one context of the registry.
    Number(u32),
    /// A GUID, as newer clients can write it.
    Guid([u8; 16]),
}

impl SchemaId {
    /// Returns the id in the header `__value_schema_id`, or else at the start of the decompressed body.
    pub fn of(message: &Message) -> Option<Self> {
        match message.headers().get(VALUE_HEADER) {
            _ if message.is_tombstone() || message.headers().get(SPRING_BATCH).is_some() => None,
            Some(header) => Self::in_header(header),
            None => Some(Self::split(&plain_body(message).ok()?)?.0),
        }
    }

    /// Returns the id in the header `__key_schema_id`, or else at the start of the Kafka key.
    pub fn of_key(message: &Message) -> Option<Self> {
        let key = message.headers().get(KEY)?;
        // Ids start at 1, and a small number from Kafka's `LongSerializer` starts with five zeros.
        Self::in_header(message.headers().get(KEY_HEADER).unwrap_or(key)).filter(|id| *id != Self::Number(0))
    }

    fn in_header(header: &HeaderValue) -> Option<Self> {
        Some(Self::split(header.as_bytes()?)?.0)
    }

    /// Returns the id at the start of `bytes`, and the rest.
    pub(super) fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        match bytes.split_first()? {
            (&NUMBER, rest) => {
                let (number, rest) = rest.split_first_chunk()?;
                // The ids of a registry are signed, and never negative.
                Some((Self::Number(i32::from_be_bytes(*number).try_into().ok()?), rest))
            }
            (&GUID, rest) => rest.split_first_chunk().map(|(guid, rest)| (Self::Guid(*guid), rest)),
            _ => None,
        }
    }
}

impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Guid(guid) => Uuid::from_bytes(*guid).fmt(f),
        }
    }
}
