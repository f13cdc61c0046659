//! Changes a dead letter for its redrive. Does no I/O.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;

use crate::codec::charset::{labelled_as_utf_8, readable_body};
use crate::codec::compression::{MAX_BYTES, plain_body, without_labels};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Message};

/// The changes with which dead letters are [redriven](super::DeadLetters::edit).
///
/// ```
/// # async fn repair(broker: &windlass::Broker) -> windlass::Result<()> {
/// use windlass::dead_letters::{DeadLetters, Edit};
///
/// let edit = Edit::default().with_body(r#"{"item": "lamp"}"#).without_header("coupon");
/// DeadLetters::new(broker, "orders").id("order-7").edit(edit).redrive().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
#[must_use]
pub struct Edit {
    body: Option<Bytes>,
    /// `None` removes a header.
    headers: Vec<(String, Option<HeaderValue>)>,
}

impl Edit {
    /// Replaces the body. The new one is not compressed, and a text is in UTF-8. Labels that say otherwise are changed.
    ///
    /// With the feature `json`, a body that is JSON can only be replaced with JSON, which catches typing errors.
    pub fn with_body(self, body: impl Into<Bytes>) -> Self {
        Self { body: Some(body.into()), ..self }
    }

    /// Sets a header.
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<HeaderValue>) -> Self {
        self.headers.push((name.into(), Some(value.into())));
        self
    }

    /// Removes a header.
    pub fn without_header(mut self, name: impl Into<String>) -> Self {
        self.headers.push((name.into(), None));
        self
    }

    /// Returns true if a compressed body would become a plain one.
    pub(super) fn decompresses(&self, message: &Message) -> bool {
        self.body.is_some() && !matches!(plain_body(message), Ok(Cow::Borrowed(_)))
    }

    /// Returns the edited message, or `Invalid` if a JSON body would be replaced with something else.
    pub(super) fn apply(&self, mut message: Message) -> Result<Message> {
        if let Some(body) = &self.body {
            if let Some(fault) = json_error(body)
                .or_else(|| encoding_error(body))
                .filter(|_| readable_body(&message, MAX_BYTES).is_ok_and(|old| json_error(&old).is_none()))
            {
                let text =
                    format!("the original body is JSON, so the new body must be valid JSON too: {fault}");
                return Err(Error::new(ErrorKind::Invalid, "edit").with_message(text));
            }
            message = labelled_as_utf_8(without_labels(message)).with_body(body.clone());
        }
        let mut headers = message.headers().clone();
        for (name, value) in &self.headers {
            match value {
                Some(value) => headers.insert(name, value.clone()),
                None => headers.remove(name),
            };
        }
        Ok(message.with_headers(headers).into_edited())
    }
}

/// Returns the problem if the body is not UTF-8. [`json_error`] skips the content of strings, but a consumer would refuse
/// them.
fn encoding_error(body: &[u8]) -> Option<String> {
    (cfg!(feature = "json") && str::from_utf8(body).is_err())
        .then(|| "it is not valid UTF-8; save it as UTF-8".to_owned())
}

/// Returns the syntax error, if the body is not JSON.
#[cfg(feature = "json")]
fn json_error(body: &[u8]) -> Option<String> {
    serde_json::from_slice::<serde::de::IgnoredAny>(body).err().map(|error| error.to_string())
}

#[cfg(not(feature = "json"))]
fn json_error(_: &[u8]) -> Option<String> {
    None
}

/// Leaves out the body and the values of the headers, because they are private data.
impl fmt::Debug for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Edit")
            .field("bytes", &self.body.as_ref().map(Bytes::len))
            .field("headers", &Vec::from_iter(self.headers.iter().map(|(name, _)| name)))
            .finish()
    }
}
