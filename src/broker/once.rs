//! Publishes a message unless its key was used a short time ago.

use std::time::Duration;

use super::backend::PublishOnce;
use super::{Broker, name_queue};
use crate::clock::LONGEST_WAIT;
use crate::codec::queue::check_name;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// The longest key in bytes. With the name of its queue, it fits into an index of PostgreSQL.
const LONGEST_KEY: usize = 1_024;

/// The key and the window for [`Broker::publish_once`], and an optional delay.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Once {
    key: String,
    window: Duration,
    delay: Duration,
}

impl Once {
    /// Creates a key that a queue remembers for `window`, from the first publish on.
    pub fn new(key: impl Into<String>, window: Duration) -> Self {
        Self { key: key.into(), window, delay: Duration::ZERO }
    }

    /// Delivers the message after a delay, as [`Broker::publish_after`] does. Default: none.
    ///
    /// The window still starts with the publish. So choose one that is longer than the delay, or a second message can
    /// join the one that waits.
    pub fn with_delay(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }

    /// Returns the key.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the time for which the queue remembers the key.
    pub fn window(&self) -> Duration {
        self.window
    }

    /// Returns the delay of the message, or zero if it has none.
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// Applies the limits that all brokers share, so that a key from a test also works in production.
    fn check(&self) -> Result<()> {
        let text = if !(1..=LONGEST_KEY).contains(&self.key.len()) {
            format!(
                "the deduplication key has {} bytes; use 1 to {LONGEST_KEY} bytes, such as an id or a hash",
                self.key.len()
            )
        } else if self.key.contains('\0') {
            "the deduplication key contains a NUL character, which databases cannot store as text; remove or \
             encode it"
                .to_owned()
        } else if !(Duration::from_millis(1)..=LONGEST_WAIT).contains(&self.window) {
            format!("the deduplication window of {:?} is out of range; use 1 ms to 30 years", self.window)
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Invalid, "publish").with_message(text))
    }
}

/// The result of [`Broker::publish_once`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Published {
    /// The message was published, and the window of its key has started.
    New,
    /// The message was dropped, because an earlier one had the same key.
    Duplicate,
    /// The broker has published the message or dropped it as a duplicate, and does not report which. SQS does this.
    Unknown,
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
