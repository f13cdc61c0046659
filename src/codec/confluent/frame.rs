//! Confluent's wire format: a version byte and a schema id, before the payload or in a header.

use std::borrow::Cow;

use crate::codec::schema_id::{KEY, KEY_HEADER, NUMBER, SchemaId, VALUE_HEADER};
use crate::codec::{compression, refuse_spring_batch};
use crate::error::{BoxError, Error, ErrorKind};
use crate::message::{HeaderValue, Message};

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
        refuse_spring_batch(message)?;
        Self::split(message, "body", compression::plain_body(message)?, VALUE_HEADER)
    }

    /// Reads the Kafka key of a record.
    pub(super) fn read_key(message: &'a Message) -> Result<Self, BoxError> {
        let key = message.headers().get(KEY).and_then(HeaderValue::as_bytes);
        let key = key.ok_or("the record has no key; check that its producer sets one")?;
        let frame = Self::split(message, "key", key.into(), KEY_HEADER)?;
        SchemaId::of_key(message).ok_or(
            "the key looks like a plain number, with no schema id; check the producer's key serializer",
        )?;
        Ok(frame)
    }

    fn split(message: &'a Message, part: &str, body: Cow<'a, [u8]>, header: &str) -> Result<Self, BoxError> {
        if let Some(value) = message.headers().get(header) {
            let (id, rest) = value.as_bytes().and_then(SchemaId::split).ok_or_else(|| {
                format!(
                    "the header `{header}` is not a valid Confluent Schema Registry id; check the producer"
                )
            })?;
            return Ok(Self { id, header_rest: Some(rest), body, start: 0 });
        }
        let (id, rest) = SchemaId::split(&body).ok_or_else(|| {
            format!(
                "the {part} does not start with a Confluent Schema Registry id; if the producer does not use \
                 a registry, use a codec such as `Json` or `Protobuf`"
            )
        })?;
        Ok(Self { id, header_rest: None, start: body.len() - rest.len(), body })
    }

    /// Returns the body without the id.
    pub(super) fn payload(&self) -> &[u8] {
        &self.body[self.start..]
    }
}

/// Returns the error for a key or a body that can never be decoded.
pub(super) fn invalid(reason: BoxError) -> Error {
    Error::new(ErrorKind::Invalid, "decode record").with_message(reason.to_string())
}

/// Returns the start of a body, to which the caller appends the payload.
pub(super) fn start(id: u32) -> Vec<u8> {
    [&[NUMBER][..], &id.to_be_bytes()].concat()
}
