//! Codecs convert between payloads and messages.
//!
//! | codec | body |
//! |---|---|
//! | [`Json`], the default | JSON, with serde |
//! | [`Raw`] | the bytes as they are |
//! | `Lz4` around another codec (feature `lz4`) | the body of that codec, compressed |
//! | [`ContentType`] around another codec | the body of that codec, with a checked content type |
//! | a [`Queue`](crate::Queue) or a [`Topic`](crate::Topic) | the body of its codec |
//!
//! A message that cannot be decoded is dead-lettered with the cause `validation:input`, without calling the handler.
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

#[cfg(feature = "json")]
mod json;
#[cfg(feature = "lz4")]
mod lz4;

use std::borrow::Cow;

use bytes::Bytes;

#[cfg(feature = "json")]
pub(crate) use json::decode as decode_json;
#[cfg(feature = "lz4")]
pub use lz4::Lz4;

use crate::error::BoxError;
use crate::message::Message;

/// Converts between payloads of type `T` and messages.
pub trait Codec<T>: Send + Sync + 'static {
    /// Creates a message with this payload as its body. To publish, use [`Queue::message`](crate::Queue::message), whose error,
    /// unlike this one, works with `?` in `windlass::Result` and `anyhow::Result`.
    ///
    /// # Errors
    ///
    /// The reason why the payload cannot be encoded.
    fn encode(&self, payload: &T) -> Result<Message, BoxError>;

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
    /// The reason why the body is invalid, or [cannot be decoded for the moment](self#errors).
    fn decode_async(&self, message: &Message) -> impl Future<Output = Result<T, BoxError>> + Send
    where
        Self: Sized,
    {
        async { self.decode(message) }
    }
}

/// JSON, with serde. Errors name the field. Needs the feature `json`, which is on by default.
///
/// Payloads implement `Serialize` and `DeserializeOwned`.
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
    /// Sets the content type of `codec`.
    pub const fn new(content_type: &'static str, codec: C) -> Self {
        Self { content_type: Cow::Borrowed(content_type), codec }
    }
}

impl<T, C: Codec<T>> Codec<T> for ContentType<C> {
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        Ok(self.codec.encode(payload)?.with_content_type(self.content_type.clone()))
    }

    fn decode(&self, message: &Message) -> Result<T, BoxError> {
        check_content_type(message, &self.content_type)?;
        self.codec.decode(message)
    }

    async fn decode_async(&self, message: &Message) -> Result<T, BoxError> {
        check_content_type(message, &self.content_type)?;
        self.codec.decode_async(message).await
    }
}

fn check_content_type(message: &Message, expected: &str) -> Result<(), BoxError> {
    let without_parameters =
        |text: &str| text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    match message.content_type() {
        None if message.is_tombstone() => Ok(()),
        None => Err(format!("the message has no content type, expected `{expected}`").into()),
        Some(found) if without_parameters(found) != without_parameters(expected) => {
            Err(format!("the content type is `{found}`, expected `{expected}`").into())
        }
        Some(_) => Ok(()),
    }
}

/// Returns the compression of the body. `None` for labels without compression, such as `identity` and `utf-8`.
#[cfg(any(feature = "json", feature = "lz4"))]
fn compression(message: &Message) -> Option<&str> {
    const PLAIN: [&str; 9] = ["", "identity", "utf-8", "utf8", "us-ascii", "ascii", "binary", "8bit", "7bit"];
    let label = message.content_encoding()?.trim();
    (!PLAIN.iter().any(|plain| label.eq_ignore_ascii_case(plain))).then_some(label)
}
