//! Codecs convert between payloads and messages.
//!
//! | codec | body |
//! |---|---|
//! | [`Json`], the default | JSON, with serde |
//! | [`Text`] | plain text, as a `String` |
//! | [`Raw`] | the bytes as they are |
//! | `Protobuf` (feature `protobuf`) | Protocol Buffers, with prost |
//! | `ConfluentAvro` (feature `confluent-avro`) | Avro for a `SchemaRegistry`, with serde |
//! | `ConfluentJson` (feature `confluent-json`) | JSON for a `SchemaRegistry`, with serde |
//! | `ConfluentProtobuf` (feature `confluent-protobuf`) | Protocol Buffers for a `SchemaRegistry`, with prost |
//! | `Lz4` around another codec (feature `lz4`) | the body of that codec, compressed |
//! | [`Decompress`] around another codec | the body of that codec, which may arrive [compressed](#compression) |
//! | [`ContentType`] around another codec | the body of that codec, with a checked content type |
//! | [`Optional`] around another codec | the body of that codec, or a Kafka tombstone for `None` |
//! | a [`Queue`](crate::Queue) or a [`Topic`](crate::Topic) | the body of its codec |
//!
//! To write your own, implement [`Codec`]:
//!
//! ```
//! use windlass::codec::Codec;
//! use windlass::error::BoxError;
//! use windlass::{Message, Queue};
//!
//! /// Stores a number in four bytes.
//! #[derive(Clone)]
//! struct BigEndian;
//!
//! impl Codec<u32> for BigEndian {
//!     fn encode(&self, payload: &u32) -> Result<Message, BoxError> {
//!         Ok(Message::new(payload.to_be_bytes().to_vec()))
//!     }
//!
//!     fn decode(&self, message: &Message) -> Result<u32, BoxError> {
//!         Ok(u32::from_be_bytes(message.body()[..].try_into()?))
//!     }
//! }
//!
//! const SHARDS: Queue<u32, BigEndian> = Queue::with_codec("shards", BigEndian);
//! assert_eq!(SHARDS.encode(&7).unwrap().body()[..], [0, 0, 0, 7]);
//! ```
//!
//! # Errors
//!
//! A message that cannot be decoded is dead-lettered with the cause `validation:input`, without calling the handler. The error
//! goes to the log, so it has the path, the expected type and the position, but no value. Your own codecs and `Deserialize`
//! implementations should leave values out, too. From the latter, windlass removes only quoted text.
//!
//! A codec can also have a transient error, for example while its schema registry is down. The message is then retried, and the
//! failure counts like one of the handler. To fail in this way, return [`HandlerError::failed`](crate::HandlerError::failed).
//! An error also counts if its cause is a broken connection, a timeout, or a [`windlass::Error`](crate::Error) that is not
//! `Invalid`. A codec that must wait implements [`decode_async`](Codec::decode_async).
//!
//! # Size
//!
//! A body can have up to 64 MiB in a typed [`Queue`](crate::Queue) or [`Topic`](crate::Topic), and wherever JSON is decoded by
//! default: in a consumer, a route or a stream. A larger one is not sent, and is dead-lettered when it arrives. To change the
//! limit, pass a queue with [`max_body_bytes`](crate::Queue::max_body_bytes) as the codec. Any other codec that you pass gets
//! each body that the broker delivers. Most brokers have a lower limit of their own.
//!
//! # Charsets
//!
//! [`Json`] and [`Text`] write UTF-8, and read it unless the message declares another charset. The first of these counts:
//!
//! 1. a byte order mark of UTF-8 or UTF-16, which is dropped;
//! 2. the `charset` in the [content type](Message::content_type), as in `text/plain; charset=utf-16le`;
//! 3. the [content encoding](Message::content_encoding), such as `ISO-8859-1` or `gzip:UTF-16`, as Spring AMQP writes it.
//!
//! The names are those of the [Encoding Standard](https://encoding.spec.whatwg.org/#names-and-labels), except that ASCII is
//! read as UTF-8. A message is invalid if its content type has an unknown charset, or if its body is no text in its charset.
//!
//! # Compression
//!
//! The codecs for JSON, text, Protobuf and Avro decompress a body by its [content encoding](Message::content_encoding), in any case
//! and also in a list such as `gzip, identity` or `gzip:UTF-8`. A label that names neither a compression nor a
//! charset is ignored. A body without a label is never decompressed.
//!
//! | content encoding | body | feature |
//! |---|---|---|
//! | `gzip`, `x-gzip` | one or more members | `gzip` |
//! | `deflate`, `zlib` | with or without the header of zlib | `gzip` |
//! | `zstd`, `zstandard` | one or more frames, without a dictionary | `zstd` |
//! | `lz4`, `lz4-block`, `lz4-frame` | a block after its length, or one frame | `lz4` |
//!
//! A message is invalid if the feature is off, if the body does not match its label, or if it expands to more than 64 MiB.
//! A header `Content-Encoding`, or `compression` as in Python's kombu, also names the compression. A gateway may
//! copy it from a request that it has decompressed, so it is ignored if it names gzip or zstd and the body does not start like that.
//!
//! [`Raw`], your own codecs and [`Message::body`] get the bytes as they were sent. Wrap a codec in [`Decompress`] to give
//! it the plain bytes, or to change the limit. To compress what you publish, use a
//! [setting of the broker](crate::guide::reference::connecting#compression).

pub(crate) mod charset;
pub(crate) mod compression;
#[cfg(any(feature = "confluent-avro", feature = "confluent-json", feature = "confluent-protobuf"))]
mod confluent;
mod decompress;
#[cfg(feature = "json")]
pub(crate) mod field;
#[cfg(feature = "json")]
mod field_path;
#[cfg(feature = "json")]
mod json;
#[cfg(feature = "lz4")]
mod lz4;
mod optional;
#[cfg(feature = "protobuf")]
mod protobuf;
#[cfg_attr(doc, doc(hidden))] // shown as `windlass::queue`
pub mod queue;
#[cfg(feature = "json")]
mod redacted;
mod schema_id;
pub(crate) mod size;
mod text;

use std::borrow::Cow;

use bytes::Bytes;

#[cfg(feature = "confluent-json")]
pub use confluent::ConfluentJson;
#[cfg(feature = "confluent-protobuf")]
pub use confluent::ConfluentProtobuf;
#[cfg(any(feature = "confluent-avro", feature = "confluent-json", feature = "confluent-protobuf"))]
pub use confluent::SchemaRegistry;
#[cfg(feature = "confluent-avro")]
pub use confluent::{ConfluentAvro, RecordViewer};
pub use decompress::Decompress;
#[cfg(feature = "json")]
pub(crate) use json::{decode_by_default, json_of, refuse_spring_batch};
#[cfg(feature = "lz4")]
pub use lz4::Lz4;
pub use optional::Optional;
#[cfg(feature = "protobuf")]
pub use protobuf::Protobuf;
#[cfg(feature = "json")]
pub(crate) use redacted::json_error;
pub use schema_id::SchemaId;
pub use text::Text;

use crate::error::BoxError;
use crate::message::Message;

/// Converts between payloads of type `T` and messages.
pub trait Codec<T>: Send + Sync + 'static {
    /// Creates a message with this payload as its body. To publish, use [`Queue::message`](crate::Queue::message), whose error,
    /// unlike this one, works with `?` in `windlass::Result` and `anyhow::Result`.
    ///
    /// # Errors
    ///
    /// The reason why the payload cannot be encoded. By default, this always fails, so that a codec which only decodes can leave
    /// it out.
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        let _ = payload;
        Err("the codec only decodes; implement `Codec::encode` to publish with it".into())
    }

    /// Returns the payload of a message.
    ///
    /// # Errors
    ///
    /// The reason why the body is invalid. The dead letter has it as [`Cause::detail`](crate::source::Cause::detail).
    fn decode(&self, message: &Message) -> Result<T, BoxError>;

    /// Like [`decode`](Self::decode), but may wait, for example for a schema or a key. Consumers and streams call this
    /// method, so a codec around another one must forward it. Default: the result of `decode`.
    ///
    /// # Errors
    ///
    /// The reason why the body is invalid, or [a transient error](self#errors).
    fn decode_async(&self, message: &Message) -> impl Future<Output = Result<T, BoxError>> + Send
    where
        Self: Sized,
    {
        async { self.decode(message) }
    }

    /// Returns the kind of a typed queue. Consumers and streams take no other.
    #[doc(hidden)]
    fn queue_kind(&self) -> Option<&'static str> {
        None
    }
}

/// JSON, with serde. Errors name the field, but not its value. Needs the feature `json`, which is on by default.
///
/// Payloads implement `Serialize` and `DeserializeOwned`. [Compressed](self#compression) bodies are decompressed.
#[derive(Debug, Clone, Copy, Default)]
pub struct Json;

/// The bytes of the body, not copied.
///
/// ```
/// # fn consumer(source: std::sync::Arc<dyn windlass::MessageSource>) {
/// use bytes::Bytes;
/// use windlass::codec::Raw;
/// use windlass::{Context, HandlerError, QueueConsumer};
///
/// async fn store(body: Bytes, _: Context) -> Result<(), HandlerError> {
///     println!("{} bytes", body.len());
///     Ok(())
/// }
///
/// let consumer = QueueConsumer::with_codec(source, Raw, store);
/// # }
/// ```
#[derive(Debug, Clone, Copy, Default)]
pub struct Raw;

impl Codec<Bytes> for Raw {
    fn encode(&self, payload: &Bytes) -> Result<Message, BoxError> {
        Ok(Message::new(payload.clone()).with_content_type("application/octet-stream"))
    }

    fn decode(&self, message: &Message) -> Result<Bytes, BoxError> {
        Ok(message.body().clone())
    }
}

/// Another codec with a content type of your choice. Messages with a different one, or with none, are invalid. A Kafka
/// tombstone needs none.
///
/// ```
/// use windlass::Queue;
/// use windlass::codec::{ContentType, Json};
///
/// const ORDERS: Queue<u32, ContentType<Json>> =
///     Queue::with_codec("orders", ContentType::new("application/vnd.order+json", Json));
/// ```
#[derive(Debug, Clone)]
pub struct ContentType<C> {
    content_type: Cow<'static, str>,
    codec: C,
}

impl<C> ContentType<C> {
    /// Sets the content type of `codec`. `Json` and `Text` always write UTF-8, so that replaces any other `charset`.
    pub const fn new(content_type: &'static str, codec: C) -> Self {
        Self { content_type: Cow::Borrowed(content_type), codec }
    }
}

impl<T, C: Codec<T>> Codec<T> for ContentType<C> {
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        let message = self.codec.encode(payload)?;
        let is_utf_8 = charset::declares_utf_8(&message);
        let message = message.with_content_type(self.content_type.clone());
        Ok(if is_utf_8 { charset::labelled_as_utf_8(message) } else { message })
    }

    fn decode(&self, message: &Message) -> Result<T, BoxError> {
        check_content_type(message, &self.content_type)?;
        self.codec.decode(message)
    }

    async fn decode_async(&self, message: &Message) -> Result<T, BoxError> {
        check_content_type(message, &self.content_type)?;
        self.codec.decode_async(message).await
    }

    fn queue_kind(&self) -> Option<&'static str> {
        self.codec.queue_kind()
    }
}

fn check_content_type(message: &Message, expected: &str) -> Result<(), BoxError> {
    let without_parameters =
        |text: &str| text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    match message.content_type() {
        None if message.is_tombstone() => Ok(()),
        None => Err(format!(
            "the message has no content type, expected `{expected}`; set it in the producer, or remove the \
             `ContentType` codec"
        )
        .into()),
        Some(found) if without_parameters(found) != without_parameters(expected) => Err(format!(
            "the content type is `{found}`, expected `{expected}`; change the type in the producer or in \
             the `ContentType` codec"
        )
        .into()),
        Some(_) => Ok(()),
    }
}
