//! The codec for Protocol Buffers without a registry.

use super::optional::refuse_tombstone;
use super::{Codec, compression};
use crate::error::BoxError;
use crate::message::Message;

/// Protocol Buffers, with the types of prost 0.14. Needs the feature `protobuf`.
///
/// An empty body is a payload whose fields have their defaults. A Kafka tombstone is invalid, unless you wrap the codec in
/// [`Optional`](super::Optional).
///
/// ```
/// use windlass::Queue;
/// use windlass::codec::Protobuf;
///
/// #[derive(prost::Message)]
/// struct Order {
///     #[prost(string, tag = "1")]
///     item: String,
/// }
///
/// const ORDERS: Queue<Order, Protobuf> = Queue::with_codec("orders", Protobuf);
/// ```
#[derive(Debug, Clone, Copy, Default)]
pub struct Protobuf;

impl<T: prost::Message + Default> Codec<T> for Protobuf {
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        Ok(Message::new(payload.encode_to_vec()).with_content_type("application/x-protobuf"))
    }

    fn decode(&self, message: &Message) -> Result<T, BoxError> {
        refuse_tombstone(message)?;
        let body = compression::plain_body(message)?;
        // No field has the number 0, so valid Protobuf never starts like one of Confluent's frames.
        if matches!(*body, [0 | 1, _, _, _, _, _, ..]) {
            return Err(
                "invalid Protobuf: the body starts with a schema id of Confluent's Schema Registry; \
                        use the codec `ConfluentProtobuf` (feature `confluent-protobuf`)"
                    .into(),
            );
        }
        parse(&body)
    }
}

pub(super) fn parse<T: prost::Message + Default>(bytes: &[u8]) -> Result<T, BoxError> {
    T::decode(bytes).map_err(|error| format!("invalid Protobuf: {error}").into())
}
