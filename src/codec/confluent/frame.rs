//! Confluent's wire format: a version byte and a schema id, before the payload or in a header.

use std::borrow::Cow;

use uuid::Uuid;

use super::schema::SchemaId;
use crate::codec::compression;
use crate::error::BoxError;
use crate::message::Message;

/// If a record has this header, its body is the payload alone.
const HEADER: &str = "__value_schema_id";

/// The version bytes before a number of 4 bytes, and before a GUID of 16.
const NUMBER: u8 = 0;
const GUID: u8 = 1;

/// A decompressed record, and the id of its schema.
pub(super) struct Frame<'a> {
    pub(super) id: SchemaId,
    /// The bytes of the header that follow the id, if the id is in the header.
    #[cfg_attr(not(feature = "confluent-protobuf"), allow(dead_code))] // only Protobuf has such bytes
    pub(super) header_rest: Option<&'a [u8]>,
    body: Cow<'a, [u8]>,
    start: usize,
}

impl<'a> Frame<'a> {
    pub(super) fn read(message: &'a Message) -> Result<Self, BoxError> {
        let body = compression::plain_body(message)?;
        if let Some(header) = message.headers().get(HEADER) {
            let (id, rest) = header.as_bytes().and_then(split_id).ok_or_else(|| {
                format!(
                    "the header `{HEADER}` is no schema id of Confluent's Schema Registry; check the producer"
                )
            })?;
            return Ok(Self { id, header_rest: Some(rest), body, start: 0 });
        }
        let (id, rest) = split_id(&body).ok_or(
            "the body does not start with a schema id of Confluent's Schema Registry; \
             if its producer uses no registry, use a codec such as `Json` or `Protobuf`",
        )?;
        Ok(Self { id, header_rest: None, start: body.len() - rest.len(), body })
    }

    /// Returns the body without the id.
    pub(super) fn payload(&self) -> &[u8] {
        &self.body[self.start..]
    }
}

fn split_id(bytes: &[u8]) -> Option<(SchemaId, &[u8])> {
    match bytes.split_first()? {
        (&NUMBER, rest) => {
            let (number, rest) = rest.split_first_chunk()?;
            // The ids of a registry are signed, and never negative.
            Some((SchemaId::Number(i32::from_be_bytes(*number).try_into().ok()?), rest))
        }
        (&GUID, rest) => {
            rest.split_first_chunk().map(|(guid, rest)| (SchemaId::Guid(Uuid::from_bytes(*guid)), rest))
        }
        _ => None,
    }
}

/// Returns the start of a body, to which the caller appends the payload.
pub(super) fn start(id: u32) -> Vec<u8> {
    [&[NUMBER][..], &id.to_be_bytes()].concat()
}
