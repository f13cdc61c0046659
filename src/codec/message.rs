//! The methods of [`Message`] that encode and decode JSON.

use super::decode_by_default;
use super::field::{find, text};
use super::json_of;
use crate::error::{BoxError, Error, ErrorKind, Result};
use crate::message::Message;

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
