//! The methods of [`Broker`] for bulk publishing and deduplication, and the compression that each publish applies.
//!
//! A bulk publish keeps many messages unconfirmed at once. [`Admission`] decides when the next one may start, so that they
//! stay in order. A single `publish` is in `basics.rs`.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::stream::{self, FusedStream, FuturesOrdered};
use futures::{FutureExt, Stream, StreamExt};
use tokio::task::coop::{poll_proceed, unconstrained};

use super::backend::PublishOnce;
use super::{Broker, Once, Published, name_queue};
use crate::codec::compression::{MAX_BYTES, encoding_header};
use crate::codec::queue::check_name;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Message, RandomIds};
use crate::network::connection::Compression;

/// The size of the unconfirmed messages at which no further one starts.
const MAX_UNCONFIRMED_BYTES: usize = 16 << 20;

/// The number and the size of the messages that are read before they are sent.
///
/// With short steps, the broker works while the program creates messages, and those are sent from the CPU's cache.
const STEP_COUNT: usize = 64;
const STEP_BYTES: usize = 256 << 10;

/// The size up to which a body is not worth compressing.
const COMPRESS_ABOVE: usize = 1_024;

/// # Bulk publishing
impl Broker {
    /// Publishes many messages to a queue. Returns a stream with the result of each message, in their order.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use futures::TryStreamExt;
    ///
    /// # let broker = windlass::open("memory:").await?;
    /// # broker.create_queue("orders").await?;
    /// let orders = (0..10_000).map(|number| format!("order {number}"));
    /// broker.publish_all("orders", orders).try_collect::<()>().await?;
    /// # assert_eq!(broker.stats("orders").await?.ready, 10_000);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The stream reads the iterator while it is polled, and holds at most 4,096 messages or 16 MiB. For a typed queue,
    /// create the messages with [`Queue::message`](crate::Queue::message).
    ///
    /// # Order
    ///
    /// The messages arrive in their order, if the queue has one. To keep it over `amqp://`, those of 1 MiB or more before
    /// compression are sent one at a time.
    ///
    /// If the order must also hold in these cases, await each [`publish`](Self::publish) instead:
    ///
    /// - The connection is lost while messages are unconfirmed.
    /// - A publish to any queue of this broker fails or is cancelled.
    /// - The broker is so slow that messages wait for their turn longer than the publish timeout.
    /// - RabbitMQ blocks publishers during an alarm.
    /// - Over `amqp://`, another thread publishes to the same queue just as a burst moves it to its own connection.
    ///
    /// # Errors
    ///
    /// Each result can be an error of [`publish`](Self::publish). The other messages are published anyway.
    ///
    /// # Cancel safety
    ///
    /// Dropping the stream stops the publishing, as `try_collect` does at the first error. Messages that were read and
    /// have no result yet may have been published.
    #[must_use = "nothing is published until the stream is polled"]
    #[doc(alias("publish_batch", "publish_many"))]
    pub fn publish_all<'a, I>(&'a self, queue: &'a str, messages: I) -> impl Stream<Item = Result<()>> + Unpin
    where
        I: IntoIterator<Item: Into<Message>>,
    {
        let messages = stream::iter(messages).map(|message| (message.into(), ()));
        self.publish_stream(Admission::new(self, queue, usize::MAX), messages, None)
            .map(|((), result)| result)
    }

    /// Like [`publish_all`](Self::publish_all), with a tag for each message, to the queue of `admission`.
    pub(crate) fn publish_stream<'a, T, S>(
        &'a self,
        mut admission: Admission<'a>,
        messages: S,
        delay: Option<Duration>,
    ) -> impl Stream<Item = (T, Result<()>)> + Unpin
    where
        S: Stream<Item = (Message, T)> + Unpin,
    {
        let queue = admission.queue;
        let mut ids = RandomIds::default();
        let mut messages = messages.inspect(move |(message, _)| ids.assign(message)).peekable();
        let (mut unconfirmed, mut results) = (FuturesOrdered::new(), VecDeque::new());
        stream::poll_fn(move |context: &mut Context<'_>| {
            while results.is_empty() {
                // If the broker keeps up, nothing else would let other tasks run.
                let progress = ready!(poll_proceed(context));
                // One step starts messages until it is full, the input has none ready, or `admission` makes the next one
                // wait. That one is only peeked at, so it stays in the input.
                let (count_before, bytes_before) = (admission.count, admission.bytes);
                while admission.count - count_before < STEP_COUNT
                    && admission.bytes - bytes_before < STEP_BYTES
                    && admission.has_room()
                    && let Poll::Ready(Some((next, _))) = Pin::new(&mut messages).poll_peek(context)
                    && let Some(size) = admission.admit(next)
                    && let Poll::Ready(Some((message, tag))) = messages.poll_next_unpin(context)
                {
                    // A forced yield of tokio would let later messages overtake this one.
                    let published = unconstrained(match delay {
                        None => self.publish(queue, message).left_future(),
                        Some(delay) => Box::pin(self.publish_after(queue, message, delay)).right_future(),
                    });
                    unconfirmed.push_back(published.map(move |result| (tag, result, size)));
                }
                let has_started = admission.count > count_before;
                // This also sends the new messages, after it has polled those that were woken earlier.
                while let Poll::Ready(Some((tag, result, size))) = unconfirmed.poll_next_unpin(context) {
                    admission.finish(size);
                    results.push_back((tag, result));
                }
                // Nothing has moved, so only the input or a confirmation can wake this stream again.
                if !has_started && results.is_empty() {
                    let has_ended = unconfirmed.is_empty() && messages.is_terminated();
                    return if has_ended { Poll::Ready(None) } else { Poll::Pending };
                }
                progress.made_progress();
            }
            Poll::Ready(results.pop_front())
        })
    }
}

/// Decides when the next message of a bulk may start, so that memory is bounded and the order is kept.
///
/// A driver can send messages to one queue on different *paths*, such as RabbitMQ channels, with no order between them. A
/// message of `serial_size` or more leaves the usual path, and so does one whose routing key is not the queue's name. So a
/// message on another path waits until all earlier ones have their results.
///
/// A path is *open* once a publish on it has finished. Until then, messages are sent one at a time, because those that wait
/// for a channel or a lookup can lose their order.
pub(crate) struct Admission<'a> {
    queue: &'a str,
    max_count: usize,
    /// The size from which a message is sent alone.
    serial_size: usize,
    /// The number and the size of the unconfirmed messages.
    count: usize,
    bytes: usize,
    /// True until the current path is open.
    is_serial: bool,
    /// True if the last message had a routing key other than the name of the queue.
    had_own_key: bool,
}

impl<'a> Admission<'a> {
    /// Allows at most `max_count` unconfirmed messages.
    pub(crate) fn new(broker: &Broker, queue: &'a str, max_count: usize) -> Self {
        Self {
            queue,
            max_count: max_count.min(broker.max_unconfirmed(queue)),
            serial_size: broker.0.facts.serial_size.unwrap_or(usize::MAX),
            count: 0,
            bytes: 0,
            is_serial: true,
            had_own_key: false,
        }
    }

    /// Sets whether the queue has just confirmed a message that took the usual path.
    pub(crate) fn with_open_path(self, is_open: bool) -> Self {
        Self { is_serial: !is_open, ..self }
    }

    pub(crate) fn takes_usual_path(&self, message: &Message) -> bool {
        message.size() < self.serial_size && !message.has_own_key_in(self.queue)
    }

    /// Returns true if these messages wait for no confirmation, and a further one could follow them at once.
    pub(crate) fn starts_at_once(mut self, messages: &[Message]) -> bool {
        messages.iter().all(|message| self.admit(message).is_some() && self.has_room())
    }

    fn has_room(&self) -> bool {
        self.count == 0
            || !self.is_serial && self.count < self.max_count && self.bytes < MAX_UNCONFIRMED_BYTES
    }

    /// Counts a message and returns its size, unless it takes another path than those that are unconfirmed.
    fn admit(&mut self, message: &Message) -> Option<usize> {
        let (size, has_own_key) = (message.size(), message.has_own_key_in(self.queue));
        if size >= self.serial_size || has_own_key != self.had_own_key {
            if self.count > 0 {
                return None;
            }
            (self.is_serial, self.had_own_key) = (true, has_own_key);
        }
        self.count += 1;
        self.bytes += size;
        Some(size)
    }

    fn finish(&mut self, size: usize) {
        self.count -= 1;
        self.bytes -= size;
        // A large message takes another path, so it does not show that the usual one is open.
        if size < self.serial_size {
            self.is_serial = false;
        }
    }
}

/// # Deduplication
impl Broker {
    /// Publishes a message, unless the queue has seen its key within the window of that key.
    ///
    /// Use it if a request can be repeated, or if several replicas publish the same job. Of concurrent calls with one
    /// key, exactly one publishes its message.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use std::time::Duration;
    /// use windlass::broker::{Once, Published};
    ///
    /// # let broker = windlass::open("memory:").await?;
    /// # broker.create_queue("orders").await?;
    /// let once = Once::new("order-7", Duration::from_hours(1));
    /// assert_eq!(broker.publish_once("orders", "lamp", once.clone()).await?, Published::New);
    /// assert_eq!(broker.publish_once("orders", "lamp", once).await?, Published::Duplicate);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The key stays for its window, also after the message was consumed, and a duplicate does not extend the window.
    /// Each queue has its own keys, which are deleted with it. The key is no part of the message, so a retry, a dead
    /// letter, a redrive or a move is never dropped as a duplicate.
    ///
    /// The message can still be *delivered* twice, like any other. To handle it once, use an `inbox`.
    ///
    /// NATS and SQS have a fixed window. The [guide](crate::guide::reference::publishing#deduplication) compares the brokers.
    ///
    /// # Errors
    ///
    /// - The errors of [`publish`](Self::publish), and with a delay those of [`publish_after`](Self::publish_after). A
    ///   message that was not published leaves its key free. After `Unconfirmed`, repeat the call with the same key.
    /// - `Invalid` unless the key has 1 to 1,024 bytes without NUL, and the window lasts 1 ms to 30 years. Also `Invalid`
    ///   if the broker has another fixed window.
    /// - `Unsupported` on RabbitMQ, on Kafka and for standard queues of SQS. Also for a message with a key or a group
    ///   on an SQS FIFO queue in high throughput mode.
    pub async fn publish_once(
        &self,
        queue: &str,
        message: impl Into<Message>,
        once: Once,
    ) -> Result<Published> {
        check_name("publish", queue)?;
        once.check().map_err(|error| error.with_context("queue", queue))?;
        let backend = self.backend("publish")?;
        let (facts, once) = (&self.0.facts, &once);
        let publish = |message| {
            (facts.check_window)(queue, once.window)?;
            if once.delay.is_zero() {
                facts.check_message(&message, "queue", queue)?;
            } else {
                facts.check_delayed(&message, queue, once.delay)?;
            }
            Ok(backend.publish_once(PublishOnce { queue, message, once }))
        };
        self.traced(queue, self.compress(message.into())?, publish).await.map_err(name_queue(queue))
    }
}

impl Broker {
    /// Returns a broker that compresses, unless `compression` is `None`. Earlier clones do not change.
    pub(crate) fn with_compression(self, compression: Compression) -> Self {
        if compression == Compression::None { self } else { Self(self.0, compression) }
    }

    /// Returns the message to publish, compressed if that makes it smaller. A copy, such as that of a redrive or a move, keeps
    /// its bytes, because other programs may read its queue.
    pub(super) fn compress(&self, message: Message) -> Result<Message> {
        let (compression, bytes) = (self.1, message.body().len());
        // Consumers refuse a body that expands beyond their limit, but accept a plain one of that size.
        if compression == Compression::None
            || !(COMPRESS_ABOVE + 1..=MAX_BYTES).contains(&bytes)
            || message.is_copy()
            || has_encoding(&message)
        {
            return Ok(message);
        }
        let body = encode(compression, message.body()).map_err(|error| {
            Error::new(ErrorKind::Other, "publish")
                .with_message(format!(
                    "failed to compress the body as `{}`, so the message was not published",
                    compression.name()
                ))
                .with_source(error)
        })?;
        if (self.0.facts.stored_size)(body.len()) >= bytes {
            return Ok(message);
        }
        // The encoders reserve room for the worst case, which a waiting message would keep.
        Ok(message.with_body(body.into_boxed_slice()).with_content_encoding(compression.name()))
    }
}

fn has_encoding(message: &Message) -> bool {
    [message.content_encoding(), encoding_header(message)]
        .iter()
        .flatten()
        .any(|label| !label.trim().is_empty())
}

#[cfg_attr(not(any(feature = "gzip", feature = "lz4", feature = "zstd")), allow(unused_variables))]
fn encode(compression: Compression, plain: &[u8]) -> io::Result<Vec<u8>> {
    #[cfg(feature = "gzip")]
    fn read_all(mut encoder: impl io::Read) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        encoder.read_to_end(&mut body).map(|_| body)
    }

    match compression {
        #[cfg(feature = "gzip")]
        Compression::Gzip => read_all(flate2::bufread::GzEncoder::new(plain, flate2::Compression::default())),
        #[cfg(feature = "gzip")]
        Compression::Deflate => {
            read_all(flate2::bufread::ZlibEncoder::new(plain, flate2::Compression::default()))
        }
        #[cfg(feature = "zstd")]
        Compression::Zstd => zstd::bulk::compress(plain, zstd::DEFAULT_COMPRESSION_LEVEL),
        #[cfg(feature = "lz4")]
        Compression::Lz4 => Ok(lz4_flex::block::compress_prepend_size(plain)),
        // Connecting has refused an algorithm whose feature is off.
        _ => Err(io::ErrorKind::Unsupported.into()),
    }
}
