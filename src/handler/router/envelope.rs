//! Takes the payload out of the envelope in which a producer has sent it.

use super::cloud_events;
use crate::codec::field::find;
use crate::codec::json_of;
use crate::error::BoxError;
use crate::message::Message;

pub(super) enum Envelope {
    CloudEvent,
    /// A JSON body with the payload at this path.
    Field(String),
}

impl Envelope {
    /// Returns a message whose body is the payload. `None` if the body is the payload already.
    pub(super) fn open(&self, message: &Message) -> Result<Option<Box<Message>>, BoxError> {
        let path = match self {
            Self::CloudEvent => return cloud_events::data(message),
            Self::Field(_) if message.is_tombstone() => return Ok(None),
            Self::Field(path) => path,
        };
        let json = json_of(message)?;
        let payload = find(&json, path)?.ok_or_else(|| {
            format!("the payload field `{path}` is missing or null; check `payload_field` on the router")
        })?;
        let opened =
            message.clone().with_body(payload.get().to_owned()).with_content_type("application/json");
        Ok(Some(Box::new(opened.with_content_encoding("identity"))))
    }
}
