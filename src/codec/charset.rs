//! Finds the charset that a message declares, and reads its body in that charset.

use std::borrow::Cow;

use super::compression::{charset_in_encoding, plain_body_within};
use crate::error::BoxError;
use crate::error::text::Charset;
use crate::message::Message;

impl Charset {
    /// Returns the charset of the content type, or else that of the content encoding, where Spring AMQP and Celery put it.
    ///
    /// # Errors
    ///
    /// If the content type has an unknown charset.
    pub fn of(message: &Message) -> Result<Self, BoxError> {
        let Some(label) = message.content_type().and_then(parameter) else {
            return Ok(charset_in_encoding(message).unwrap_or(Self::UTF_8));
        };
        Self::named(label).ok_or_else(|| {
            format!(
                "the charset `{label:.40}` of the content type is not supported; change the producer to send \
                 UTF-8"
            )
            .into()
        })
    }
}

/// Returns the value of the parameter `charset`.
fn parameter(content_type: &str) -> Option<&str> {
    let mut parameters = content_type.split(';').skip(1).filter_map(|parameter| parameter.split_once('='));
    let (_, value) = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("charset"))?;
    Some(value.trim().trim_matches(['"', '\''])).filter(|value| !value.is_empty())
}

/// Returns true if the content type names UTF-8, or is that of JSON without a charset.
pub(super) fn declares_utf_8(message: &Message) -> bool {
    message.content_type().is_some_and(|content_type| match parameter(content_type) {
        Some(label) => Charset::named(label) == Some(Charset::UTF_8),
        None => content_type == "application/json",
    })
}

/// Returns the text of `body`, which is the decompressed body of the message.
pub(super) fn text_of<'a>(message: &Message, body: &'a [u8]) -> Result<Cow<'a, str>, BoxError> {
    Charset::of(message)?.decode(body).map_err(|error| {
        let labels = match message.content_encoding() {
            Some(label) => format!("its content encoding is `{label:.40}`"),
            None => "it has no content encoding".to_owned(),
        };
        format!(
            "the body is {error}, and {labels}; in the producer, set the content encoding of a compressed body \
             (gzip, deflate, zstd or lz4), or the `charset` in the content type"
        )
        .into()
    })
}

/// Returns the body for people: decompressed, and in UTF-8 if it is text in another charset.
pub(crate) fn readable_body(message: &Message, max_bytes: usize) -> Result<Cow<'_, [u8]>, BoxError> {
    let body = plain_body_within(message, max_bytes)?;
    Ok(match text_of(message, &body) {
        Ok(Cow::Owned(text)) => Cow::Owned(text.into_bytes()),
        Ok(Cow::Borrowed(_)) | Err(_) => body,
    })
}

/// Replaces the label of another charset, for a message whose body has become UTF-8.
pub(crate) fn labelled_as_utf_8(mut message: Message) -> Message {
    if charset_in_encoding(&message).is_some_and(|charset| charset != Charset::UTF_8) {
        message = message.without_content_encoding();
    }
    let content_type = message.content_type().unwrap_or_default();
    match parameter(content_type).filter(|label| Charset::named(label) != Some(Charset::UTF_8)) {
        Some(label) => {
            let (kind, parameters) = content_type.split_once(';').unwrap_or_default();
            let content_type = format!("{kind};{}", parameters.replace(label, "utf-8"));
            message.with_content_type(content_type)
        }
        None => message,
    }
}
