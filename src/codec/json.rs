//! Encodes and decodes JSON: the [`Json`] codec, the default decoding of consumers, and the JSON methods of [`Message`].
//!
//! Errors go to the log, so they name the field (`field_path.rs`) and never quote its value (`redacted.rs`).

use std::any::TypeId;
use std::borrow::Cow;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::charset::text_of;
use super::compression::plain_body;
use super::field::{find, text};
use super::field_path::find_field;
use super::schema_id::SPRING_BATCH;
use super::size::{MAX_BYTES, check_size};
use super::{Codec, Json, json_error};
use crate::error::text::Charset;
use crate::error::{BoxError, Error, ErrorKind, Result};
use crate::message::Message;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        to_message(serde_json::to_vec(payload))
    }

    fn decode(&self, message: &Message) -> Result<T, BoxError> {
        decode(message)
    }
}

impl Message {
    /// Creates a message with a JSON body and a random id.
    ///
    /// ```
    /// let message = windlass::Message::json(&["lamp", "desk"])?.with_kind("order.created");
    /// assert_eq!(message.body(), r#"["lamp","desk"]"#);
    /// # Ok::<(), windlass::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// `Invalid` if JSON cannot express the payload, such as a map whose keys are lists.
    pub fn json<T: serde::Serialize + ?Sized>(payload: &T) -> Result<Self> {
        let body = serde_json::to_vec(payload)
            .map_err(|error| Error::new(ErrorKind::Invalid, "encode").with_source(error));
        Ok(Self::new(body?).with_content_type("application/json"))
    }

    /// Decodes a JSON body, such as that of a [reply](crate::Broker::request), as a consumer does.
    ///
    /// ```
    /// assert_eq!(windlass::Message::new("[2, 3]").payload::<Vec<u8>>()?, [2, 3]);
    /// # Ok::<(), windlass::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// `Invalid` if the body does not match the type.
    #[doc(alias("decode", "deserialize", "parse"))]
    pub fn payload<T: serde::de::DeserializeOwned + 'static>(&self) -> Result<T> {
        decode_by_default(self).map_err(|error| Error::new(ErrorKind::Invalid, "decode").with_source(error))
    }

    /// Returns a field of the JSON body as text. `None` if it is missing or null.
    pub(crate) fn field(&self, path: &str) -> Result<Option<String>, BoxError> {
        let json = json_of(self)?;
        Ok(find(&json, path)?.map(text).transpose()?)
    }
}

fn to_message(body: serde_json::Result<Vec<u8>>) -> Result<Message, BoxError> {
    Ok(Message::new(body?).with_content_type("application/json"))
}

/// Decodes a body. Payloads that are only received need no `Serialize`.
///
/// The code of serde is compiled for each payload type and each kind of input. So a tombstone is read from a slice, too.
pub(crate) fn decode<T: DeserializeOwned>(message: &Message) -> Result<T, BoxError> {
    let json = json_of(message)?;
    serde_json::from_slice(&json).map_err(|error| explain(message, &json, error, find_field::<T>))
}

/// Decodes a body for a program that has chosen no codec. If it asks for text or bytes, it may not expect JSON at all.
pub(crate) fn decode_by_default<T: DeserializeOwned + 'static>(message: &Message) -> Result<T, BoxError> {
    check_size(message, MAX_BYTES)?;
    decode(message).map_err(|error| suggest_codec(message, error, TypeId::of::<T>()))
}

#[cold]
fn suggest_codec(message: &Message, error: BoxError, payload: TypeId) -> BoxError {
    if message.is_tombstone() {
        error
    } else if payload == TypeId::of::<String>() {
        format!("{error}; for plain text, use `with_codec` and `windlass::codec::Text`").into()
    } else if payload == TypeId::of::<Vec<u8>>() || payload == TypeId::of::<Bytes>() {
        format!(
            "{error}; for plain bytes, use `with_codec` and `windlass::codec::Raw`, with `bytes::Bytes` as \
             the payload type"
        )
        .into()
    } else {
        error
    }
}

/// Returns the text to decode, which is decompressed and in UTF-8, and is `null` for a tombstone.
pub(crate) fn json_of(message: &Message) -> Result<Cow<'_, [u8]>, BoxError> {
    if message.is_tombstone() {
        return Ok(Cow::Borrowed(b"null"));
    }
    let mut json = plain_body(message)?;
    // No byte order mark starts with ASCII, and serde checks UTF-8 while it reads. So the usual body needs no extra pass.
    if Charset::of(message)? != Charset::UTF_8 || !json.first().is_some_and(u8::is_ascii) {
        json = to_utf_8(message, json)?;
    }
    match *json {
        [] => Err("the body is empty, expected JSON".into()),
        // Confluent's framing is a zero, and the id of the schema in four bytes.
        [0, _, _, _, _, ..] => {
            refuse_spring_batch(message)?;
            Err("the body starts with a zero byte, so it is not UTF-8 JSON; if the producer uses a Schema \
                 Registry, use one of the Confluent codecs in `windlass::codec`"
                .into())
        }
        _ => Ok(json),
    }
}

#[cold]
fn to_utf_8<'a>(message: &Message, body: Cow<'a, [u8]>) -> Result<Cow<'a, [u8]>, BoxError> {
    let text = match body {
        Cow::Borrowed(body) => text_of(message, body)?,
        Cow::Owned(body) => text_of(message, &body)?.into_owned().into(),
    };
    Ok(match text {
        Cow::Borrowed(text) => text.as_bytes().into(),
        Cow::Owned(text) => text.into_bytes().into(),
    })
}

/// Returns an error if the body has several messages, each after its length.
pub(crate) fn refuse_spring_batch(message: &Message) -> Result<(), BoxError> {
    match message.headers().get(SPRING_BATCH) {
        Some(_) => {
            Err("the body is a batch from Spring's `BatchingRabbitTemplate`, which windlass does not split; \
                        publish with a plain `RabbitTemplate`"
                .into())
        }
        None => Ok(()),
    }
}

/// Returns the error for a body that serde has refused, with the likely mistake of the producer or the path of the field.
#[cold]
fn explain(
    message: &Message,
    json: &[u8],
    error: serde_json::Error,
    find_field: fn(&[u8]) -> Option<String>,
) -> BoxError {
    if message.is_tombstone() {
        return "the record is a tombstone (it has no value); change the handler to take an `Option`".into();
    }
    if str::from_utf8(json).is_err()
        && let Err(error) = text_of(message, json)
    {
        return format!("invalid JSON: {error}").into();
    }
    let error = json_error(&error);
    if matches!(json.trim_ascii_start(), [b'"', b'{' | b'[', ..]) {
        return format!(
            "invalid JSON: {error}; the body is a string that contains JSON, so check that the producer encodes it \
             only once"
        )
        .into();
    }
    match find_field(json) {
        None => format!("invalid JSON: {error}").into(),
        Some(path) => format!("invalid JSON at `{path}`: {error}").into(),
    }
}
