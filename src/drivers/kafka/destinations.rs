//! Stores the retries and the dead letters of one queue, in the places that its source may use.
//!
//! Kafka cannot delay or move a record. So the driver first stores a copy through [`Destinations::store`], and only
//! then marks the offset of the original as finished. In the other order, a crash would lose the message.

use std::sync::{Once, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use uuid::Uuid;

use super::LOG;
use super::copies::{Copies, LONGEST_DELAY};
use super::names::{Role, Topic, Topics};
use crate::broker::Broker;
use crate::clock::{SystemClock, within};
use crate::codec::queue::is_dead_letter_queue;
use crate::engine::Action;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{DeadLetter, Destination, SourceOptions};

/// The timeout for a dead letter on another broker. The engine gives up on a whole batch after 10 s.
const OTHER_BROKER_TIMEOUT: Duration = Duration::from_secs(8);

/// The places for the copies of one queue. For a source on a dead-letter queue, retries go back to the dead-letter
/// topic.
pub(super) struct Destinations {
    /// The name of the queue, which can be one of several that a source reads.
    queue: String,
    pub(super) topics: Topics,
    /// The queue that replaces the dead-letter topic.
    pub(super) external: Option<ExternalQueue>,
    /// True if the source discards its dead letters, so that their topic need not exist.
    discards: bool,
    /// The reason why retries must wait in the process.
    pub(super) refusal: Mutex<Option<Error>>,
    /// Runs after each stored retry.
    on_retry: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// The longest time for which a retry can safely wait in its topic.
    longest_delay: Mutex<Duration>,
    /// Limits the warning about a shortened delay to one.
    shortened_delay: Once,
}

/// A queue of another broker.
pub(super) struct ExternalQueue {
    broker: Broker,
    queue: String,
}

impl Destinations {
    pub(super) fn new(queue: &str, topics: Topics, options: &SourceOptions) -> Self {
        let external = options.dead_letter_broker().filter(|_| matches!(topics, Topics::Queue { .. }));
        let external = external
            .map(|broker| ExternalQueue { broker: broker.clone(), queue: options.dead_letters_of(queue) });
        Self {
            queue: queue.into(),
            topics,
            external,
            discards: options.discard_dead_letters,
            refusal: Mutex::default(),
            on_retry: OnceLock::new(),
            longest_delay: Mutex::new(LONGEST_DELAY),
            shortened_delay: Once::new(),
        }
    }

    /// Registers the callback that starts reading the retry topic once it has a new retry. Only the first call counts.
    pub(super) fn on_retry(&self, callback: impl Fn() + Send + Sync + 'static) {
        self.on_retry.get_or_init(|| Box::new(callback));
    }

    /// Makes each retry due while half of the retention of its topic is left for reading it.
    pub(super) fn fit_delays_to(&self, retention: Duration) {
        *self.longest_delay.lock() = LONGEST_DELAY.min(retention / 2);
    }

    fn shorten(&self, delay: Duration) -> Duration {
        let longest = *self.longest_delay.lock();
        if delay > longest {
            self.shortened_delay.call_once(|| {
                tracing::warn!(
                    target: LOG, topic = self.topics.retries().name, limit = ?longest,
                    "a message will be retried earlier than requested, because a retry can wait for at most 7 \
                     days on Kafka, and for half of the retry topic's `retention.ms`; use shorter delays"
                );
            });
        }
        delay.min(longest)
    }

    /// Returns true if dead letters go to a topic of this cluster.
    pub(super) fn needs_dead_letter_topic(&self) -> bool {
        self.external.is_none() && !self.discards
    }

    /// Returns the place of the dead letters, as logs and results name it.
    pub(super) fn of_dead_letters(&self) -> Destination {
        match &self.external {
            Some(ExternalQueue { broker, queue }) => {
                Destination::OtherBroker { system: broker.system(), queue: queue.clone() }
            }
            None => Destination::Queue(self.topics.dead_letters().name.clone()),
        }
    }

    /// Writes the records that must be stored before a delivery is finished.
    ///
    /// `dead_letter` has the partition and the identity of a record that was read from a dead-letter topic. That topic
    /// has no commits, so a deletion record finishes it, after any copy is stored.
    pub(super) async fn store(
        &self,
        copies: &Copies,
        action: &Action,
        dead_letter: Option<(i32, Uuid)>,
    ) -> Result<()> {
        match action {
            Action::Requeue | Action::Extend => return Ok(()),
            Action::Remove => {}
            Action::Retry { message, delay } => self.retry(copies, message, *delay).await?,
            Action::DeadLetter(letter) => self.dead_letter(copies, letter).await?,
        }
        match dead_letter {
            Some((partition, identity)) => {
                copies.delete(self.topics.dead_letters(), partition, identity).await
            }
            None => Ok(()),
        }
    }

    /// Returns `Refused` if the retry topic cannot be used, so that the engine must keep the retry in the process.
    async fn retry(&self, copies: &Copies, message: &Message, delay: Duration) -> Result<()> {
        let topic @ Topic { role, .. } = self.topics.retries();
        let refusal = self.refusal.lock().clone();
        let written = match refusal {
            Some(refusal) => Err(refusal),
            None => copies.write(topic, &message.with_error_header(), self.shorten(delay)).await,
        };
        written.map_err(|error| match error.kind() {
            ErrorKind::NotFound if *role == Role::Retries => {
                let text = error.message().unwrap_or_default().to_owned();
                Error::new(ErrorKind::Refused, "retry").with_message(text).with_transient(false)
            }
            _ => error,
        })?;
        if let Some(callback) = self.on_retry.get() {
            callback();
        }
        Ok(())
    }

    async fn dead_letter(&self, copies: &Copies, letter: &Message) -> Result<()> {
        let letter = match (DeadLetter::of(letter), &self.topics) {
            // The engine knows only the name of the source.
            (Some(record), Topics::Queue { .. }) if record.queue != self.queue => {
                DeadLetter { queue: self.queue.clone(), ..record }.write_to(letter)
            }
            _ => letter.clone(),
        };
        let letter = letter.with_attempt(1);
        match &self.external {
            Some(external) => external.publish(letter).await,
            None => copies.write(self.topics.dead_letters(), &letter, Duration::ZERO).await,
        }
    }
}

impl ExternalQueue {
    /// Returns an error if the queue is missing. The permission to publish may be the only one there.
    pub(super) async fn check(&self) -> Result<()> {
        match self.broker.stats(&self.queue).await {
            Err(error) if matches!(error.kind(), ErrorKind::Refused | ErrorKind::Unsupported) => Ok(()),
            // Kafka counts only for a group, and needs none to publish to a plain topic.
            Err(error) if error.kind() == ErrorKind::Invalid && !is_dead_letter_queue(&self.queue) => {
                self.broker.check_queue_name(&self.queue).await
            }
            counted => counted.map(drop).map_err(|error| error.with_context("option", "dead_letter_broker")),
        }
    }

    async fn publish(&self, letter: Message) -> Result<()> {
        let published =
            within(&SystemClock, OTHER_BROKER_TIMEOUT, self.broker.publish(&self.queue, letter.into_copy()));
        let timeout = || Error::new(ErrorKind::Timeout, "dead-letter").with_context("queue", &self.queue);
        published.await.ok_or_else(timeout)?
    }
}
