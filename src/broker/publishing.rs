//! Publishes many messages with one call.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::stream::{self, FusedStream, FuturesOrdered};
use futures::{FutureExt, Stream, StreamExt};
use tokio::task::coop::{poll_proceed, unconstrained};

use super::Broker;
use crate::error::Result;
use crate::message::{Message, RandomIds};

/// The size of the unconfirmed messages at which no further one starts.
const MAX_BYTES: usize = 16 << 20;

/// The number and the size of the messages that are read before they are sent.
///
/// With short steps, the broker works while the program creates messages, and those are sent from the CPU's cache.
const STEP_COUNT: usize = 64;
const STEP_BYTES: usize = 256 << 10;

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
pub(crate) struct Admission<'a> {
    queue: &'a str,
    max_count: usize,
    serial_size: usize,
    /// The number and the size of the unconfirmed messages.
    count: usize,
    bytes: usize,
    /// True until a message has shown that its way is open. Those that wait for a channel or a lookup can lose their order.
    is_serial: bool,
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

    /// Sets whether the queue has just confirmed a message that took the usual way.
    pub(crate) fn on_open_way(self, is_open: bool) -> Self {
        Self { is_serial: !is_open, ..self }
    }

    pub(crate) fn takes_usual_way(&self, message: &Message) -> bool {
        message.size() < self.serial_size && !message.has_own_key_in(self.queue)
    }

    /// Returns true if these messages wait for no confirmation, and a further one could follow them at once.
    pub(crate) fn starts_at_once(mut self, messages: &[Message]) -> bool {
        messages.iter().all(|message| self.admit(message).is_some() && self.has_room())
    }

    fn has_room(&self) -> bool {
        self.count == 0 || !self.is_serial && self.count < self.max_count && self.bytes < MAX_BYTES
    }

    /// Counts a message and returns its size, unless it takes another way than those that are unconfirmed.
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
        // A large message takes another way, so it does not show that the usual one is open.
        if size < self.serial_size {
            self.is_serial = false;
        }
    }
}
