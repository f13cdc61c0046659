//! The codec for plain text.

use super::Codec;
use super::charset::text_of;
use super::compression::plain_body;
use super::optional::refuse_tombstone;
use crate::error::BoxError;
use crate::message::Message;

/// The body as a `String`, in UTF-8 or its declared [charset](super#charsets).
/// [Compressed](super#compression) bodies are decompressed.
///
/// The default codec expects JSON, in which a string has quotes. This one takes `publish("greetings", "hello")` as it is:
///
/// ```
/// # fn consumer(source: std::sync::Arc<dyn windlass::MessageSource>) {
/// use windlass::codec::Text;
/// use windlass::{Context, HandlerError, QueueConsumer};
///
/// async fn greet(greeting: String, _: Context) -> Result<(), HandlerError> {
///     println!("{greeting}");
///     Ok(())
/// }
///
/// let consumer = QueueConsumer::with_codec(source, Text, greet);
/// # }
/// ```
#[derive(Debug, Clone, Copy, Default)]
pub struct Text;

impl Codec<String> for Text {
    fn encode(&self, payload: &String) -> Result<Message, BoxError> {
        Ok(Message::from(payload).with_content_type("text/plain; charset=utf-8"))
    }

    fn decode(&self, message: &Message) -> Result<String, BoxError> {
        refuse_tombstone(message)?;
        let body = plain_body(message)?;
        let text = text_of(message, &body)
            .map_err(|error| format!("{error}; for binary data, use `windlass::codec::Raw`"))?;
        Ok(text.into_owned())
    }
}
