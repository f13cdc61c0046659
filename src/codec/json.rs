use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Codec, Json, compression};
use crate::error::BoxError;
use crate::message::Message;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        Ok(Message::new(serde_json::to_vec(payload)?).with_content_type("application/json"))
    }

    fn decode(&self, message: &Message) -> Result<T, BoxError> {
        decode(message)
    }
}

/// Decodes a body. Payloads that are only received need no `Serialize`.
pub(crate) fn decode<T: DeserializeOwned>(message: &Message) -> Result<T, BoxError> {
    if message.is_tombstone() {
        let explain = |_| "the record is a tombstone; let the handler take an `Option`".into();
        return serde_json::from_str("null").map_err(explain);
    }
    if let Some(label) = compression(message) {
        return Err(format!("the body is compressed as `{label}`, expected JSON").into());
    }
    // Programs on Windows often write a byte order mark.
    let body = message.body().strip_prefix("\u{feff}".as_bytes()).unwrap_or(message.body());
    if body.is_empty() {
        return Err("the body is empty, expected JSON".into());
    }
    serde_json::from_slice(body).map_err(|error| explain::<T>(body, &error))
}

/// Decodes again to find the field. Valid bodies do not pay for it.
#[cold]
fn explain<T: DeserializeOwned>(body: &[u8], error: &serde_json::Error) -> BoxError {
    let mut again = serde_json::Deserializer::from_slice(body);
    let path = match serde_path_to_error::deserialize::<_, T>(&mut again) {
        Err(found) => found.path().to_string(),
        Ok(_) => String::new(),
    };
    match path.as_str() {
        "" | "." | "?" => format!("invalid JSON: {error}").into(),
        path => format!("invalid JSON at `{path}`: {error}").into(),
    }
}
