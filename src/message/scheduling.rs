//! The properties of a message that decide when it is delivered: its priority, its key, the `latest_only` mark, its
//! expiration, and the tick of a schedule. Their headers are a stored format.
//!
//! An expiration is a duration, by which the broker removes a message from its queue. It ends with the first copy. So the
//! publisher also stores the deadline in a header, which retries and dead letters keep, and which consumers obey.
//!
//! A *copy* is a message that windlass stores in place of a received one, such as a retry. An *outbox* is a queue whose
//! messages a relay publishes to the destinations in their headers. Their priorities and marks are meant for those.

use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::amqp::Properties;
use super::{HeaderValue, Headers, Message};
use crate::error::{Error, ErrorKind, Result};

/// The headers of an outbox that order a message. The first one that it has counts.
const ORDER_KEYS: [&str; 3] = [Message::ORDER_KEY, Message::KEY, "MessageGroupId"];

/// The priorities that a queue tells apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PriorityScale {
    /// Lower priorities count as this one.
    pub lowest: u8,
    /// The priority of a message without one.
    pub default: u8,
    /// Higher priorities count as this one.
    pub highest: u8,
}

impl PriorityScale {
    /// Returns the level for a priority, counted from 0. A higher level is delivered first.
    pub(crate) fn level_of(self, priority: Option<u8>) -> u8 {
        priority.unwrap_or(self.default).clamp(self.lowest, self.highest) - self.lowest
    }

    /// Returns the level that a received message had in its queue.
    pub(crate) fn level_in_queue(self, message: &Message) -> u8 {
        self.level_of(message.queued_priority().filter(|_| !message.is_in_outbox()))
    }
}

impl Message {
    pub(crate) const PRIORITY: &str = "windlass-priority";

    pub(crate) const KEY: &str = "windlass-key";

    /// The header of an outbox with a key that the destination does not get.
    pub(crate) const ORDER_KEY: &str = "windlass-order-key";

    /// The headers of an outbox that name a queue, a topic and an exchange.
    pub(crate) const DESTINATIONS: [&str; 3] =
        ["windlass-to-queue", "windlass-to-topic", "windlass-to-exchange"];

    pub(crate) const LATEST: &str = "windlass-latest";

    /// The header with the deadline, in milliseconds since the Unix epoch.
    pub(crate) const EXPIRES_AT: &str = "windlass-expires-at";

    /// The header in which a copy has the `expiration` of its original on RabbitMQ.
    pub(crate) const EXPIRATION: &str = "windlass-expiration";

    pub(crate) const TICK: &str = "windlass-tick";

    /// Sets the [priority](crate::guide::publishing#priorities). Higher numbers are delivered first, and equal ones in
    /// the order of their publishes.
    ///
    /// A message without a priority counts as 0. In a RabbitMQ quorum queue it counts as 4, so that queue refuses 1 to 4.
    /// Give urgent messages 5 or more, and the program works on each broker that has priorities.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// # let broker = windlass::open("memory:").await?;
    /// # broker.create_queue("mails").await?;
    /// use windlass::Message;
    ///
    /// broker.publish("mails", "newsletter").await?;
    /// broker.publish("mails", Message::new("password reset").with_priority(9)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The priority is stored in the header `windlass-priority`, and on RabbitMQ in the property `priority`. Publishing
    /// one above 0 fails with `Unsupported` if the broker or the queue would ignore it.
    #[must_use]
    pub fn with_priority(self, priority: u8) -> Self {
        Self { has_own_priority: true, ..self.with_header(Self::PRIORITY, i64::from(priority)) }
    }

    /// Returns true if the program has asked for this message to go before those without a priority.
    pub(crate) fn has_own_priority(&self) -> bool {
        self.has_own_priority
    }

    /// Returns the [priority](Self::with_priority), if the publisher has set one.
    pub fn priority(&self) -> Option<u8> {
        match self.headers().get(Self::PRIORITY) {
            Some(header) => Self::read_priority(header),
            None => self.metadata::<Properties>()?.priority,
        }
    }

    /// Returns the priority by which a queue sorts this message. In an outbox, it is meant for the destination.
    ///
    /// The schemas of PostgreSQL and SQLite have the same rule, because any program can publish.
    pub(crate) fn priority_in_queue(&self) -> u8 {
        self.priority().filter(|_| !self.is_in_outbox()).unwrap_or(0)
    }

    /// Returns true if the message has a destination header, and so is stored in an outbox.
    pub(crate) fn is_in_outbox(&self) -> bool {
        self.first_header(Self::DESTINATIONS).is_some()
    }

    /// Refuses a priority header that was set to anything but a priority.
    pub(crate) fn check_priority_header(&self) -> Result<()> {
        if self.headers().get(Self::PRIORITY).is_none_or(|header| Self::read_priority(header).is_some()) {
            return Ok(());
        }
        let text =
            format!("the header `{}` is not a priority; use a whole number from 0 to 255", Self::PRIORITY);
        Err(Error::new(ErrorKind::Invalid, "publish").with_message(text))
    }

    /// Reads the header. The CLI and SQL can write it as text.
    pub(crate) fn read_priority(header: &HeaderValue) -> Option<u8> {
        match header {
            HeaderValue::Text(text) => text.parse().ok(),
            number => number.as_i64()?.try_into().ok(),
        }
    }

    /// Copies the priority of a message from RabbitMQ into the header, so that it outlasts the properties.
    ///
    /// Some clients set 0 on every message, which needs no header.
    pub(super) fn with_priority_as_header(self) -> Self {
        match self.metadata::<Properties>().and_then(|properties| properties.priority) {
            Some(priority @ 1..) if self.headers().get(Self::PRIORITY).is_none() => {
                self.with_priority(priority)
            }
            _ => self,
        }
    }

    /// Sets the key, such as an account or a tenant, by which a [keyed queue](crate::guide::ordering#keyed-queues) orders or limits
    /// its messages.
    ///
    /// The key is stored in the header `windlass-key`. On Kafka, it is the record key. On an SQS FIFO queue, it is also the
    /// message group, unless you set the header `MessageGroupId`.
    ///
    /// ```
    /// let message = windlass::Message::new("{}").with_key(7);
    /// assert_eq!(message.key().as_deref(), Some("7"));
    /// ```
    #[must_use]
    pub fn with_key(self, key: impl ToString) -> Self {
        self.with_header(Self::KEY, key.to_string()).grouped_by_key()
    }

    /// Returns the [key](Self::with_key) as text. A binary key from another producer is escaped.
    pub fn key(&self) -> Option<Cow<'_, str>> {
        self.headers().get(Self::KEY)?.to_text()
    }

    /// Copies the key of `cause`, unless this message has its own. A binary key stays binary.
    pub(crate) fn or_key_of(self, cause: &Self) -> Self {
        match (self.headers().get(Self::KEY), cause.headers().get(Self::KEY)) {
            (None, Some(key)) => self.with_header(Self::KEY, key.clone()).grouped_by_key(),
            _ => self,
        }
    }

    /// Makes the key the group on an SQS FIFO queue. The header alone does not, because released programs set it for Kafka.
    pub(crate) fn grouped_by_key(self) -> Self {
        self.edit(|content| content.is_grouped_by_key = true)
    }

    #[cfg(any(feature = "json", feature = "postgres", feature = "sqlite", feature = "sqs"))]
    pub(crate) fn is_grouped_by_key(&self) -> bool {
        self.content.is_grouped_by_key
    }

    /// Returns the key by which a keyed queue limits this message. In an outbox, each destination has its own keys.
    ///
    /// The schemas of PostgreSQL and SQLite, and the Redis scripts, have the same rule, because any program can publish.
    pub(crate) fn key_in_queue(&self) -> Option<String> {
        let Some(destination) = self.first_header(Self::DESTINATIONS) else {
            return self.key().map(Cow::into_owned);
        };
        Some(format!("{destination}/{}", self.first_header(ORDER_KEYS)?))
    }

    /// Returns true if this message has a key or an SQS message group, or is in an outbox, where order is optional.
    pub(crate) fn has_key_or_needs_none(&self) -> bool {
        self.first_header(ORDER_KEYS).or_else(|| self.first_header(Self::DESTINATIONS)).is_some()
    }

    fn first_header(&self, names: [&str; 3]) -> Option<Cow<'_, str>> {
        names.into_iter().find_map(|name| self.headers().get(name)?.to_text())
    }

    /// Marks a job of which [only the latest](crate::guide::reference::ordering#run-only-the-latest-message) for its
    /// [key](Self::with_key) matters, such as "index item 7".
    ///
    /// Its publish deletes the older marked messages that wait for the same key or for their delay, and have never been
    /// delivered. So with [`publish_after`](crate::Broker::publish_after), it debounces: the job runs once its key has been
    /// quiet for the delay. That needs a keyed queue on PostgreSQL, on SQLite or in memory. Other queues ignore the mark.
    ///
    /// The mark is the header `windlass-latest`. A message loses it when its key lets it run, and as a dead letter or a copy,
    /// so that it cannot come back and replace a newer one.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use windlass::Message;
    ///
    /// let broker = windlass::open("memory:").await?;
    /// broker.create_keyed_queue("index", 1).await?;
    /// for _ in 0..100 {
    ///     broker.publish("index", Message::new("7").with_key("item-7").latest_only()).await?;
    /// }
    /// // The first message was free to run. The last one waits behind it.
    /// assert_eq!(broker.stats("index").await?.ready, 2);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn latest_only(self) -> Self {
        self.with_header(Self::LATEST, true)
    }

    /// Returns true if this message has the mark, and not for the destination of an outbox.
    ///
    /// The schemas of PostgreSQL and SQLite have the same rule. SQLite writes `true` as 1, and the CLI writes text.
    pub(crate) fn is_latest_only(&self) -> bool {
        let is_marked = match self.headers().get(Self::LATEST) {
            Some(HeaderValue::Bool(value)) => *value,
            Some(HeaderValue::Text(text)) => text == "true" || text == "1",
            other => other.and_then(HeaderValue::as_i64) == Some(1),
        };
        is_marked && self.first_header(Self::DESTINATIONS).is_none()
    }

    /// Removes the mark from a message that may be queued behind newer ones.
    pub(crate) fn without_latest(self) -> Self {
        if self.headers().get(Self::LATEST).is_none() {
            return self;
        }
        self.edit(|content| _ = content.headers.remove(Self::LATEST))
    }

    /// Lets the message expire this long after it is published. Only on RabbitMQ and in memory.
    ///
    /// No consumer or stream starts to handle an expired message. It becomes a dead letter with the cause `expired`
    /// instead, as does one whose retry would be due too late. A call that has begun is not interrupted.
    ///
    /// ```
    /// use std::time::Duration;
    /// use windlass::Message;
    ///
    /// let quote = Message::new("17.50").with_expiration(Duration::from_secs(30));
    /// assert_eq!(quote.expiration(), Some(Duration::from_secs(30)));
    /// ```
    ///
    /// This also sets the `expiration` property of AMQP 0-9-1, rounded up to whole milliseconds, so the broker removes a
    /// message that expires in its queue. A queue from `create_queue` keeps it as a dead letter. Any other queue passes it
    /// to its dead-letter exchange, or else discards it. With zero, RabbitMQ delivers the message only if a consumer is
    /// waiting.
    ///
    /// The [deadline](Self::expires_at) comes from the publisher's clock, so keep the clocks of your hosts in sync.
    ///
    /// Publishing fails with `Unsupported` on other brokers, through an outbox, and with a delay. It fails with `Invalid`
    /// beyond 3,650 days, or about 49 days over `amqp10://`.
    #[doc(alias("ttl", "with_ttl", "with_expiry", "time_to_live"))]
    #[must_use]
    pub fn with_expiration(self, expiration: Duration) -> Self {
        self.edit(|content| content.expiration = Some(expiration))
    }

    /// Returns the time that [`with_expiration`](Self::with_expiration) has set.
    ///
    /// `None` for a received message, which has a [deadline](Self::expires_at) instead.
    pub fn expiration(&self) -> Option<Duration> {
        self.content.expiration
    }

    /// Returns the time at which a received message expires. If its producer has only set RabbitMQ's `expiration`, that
    /// counts from the first receipt.
    ///
    /// Retries keep this deadline, but a message that you publish again or forward does not. To pass it on, call
    /// [`with_expiration`](Self::with_expiration) with the time that is left.
    #[doc(alias("deadline"))]
    #[inline]
    pub fn expires_at(&self) -> Option<SystemTime> {
        read_deadline(self.headers())
    }

    /// Prepares a message that the program publishes: it has the deadline of its own expiration, or none. The copy of a
    /// command stays as it is.
    #[inline]
    pub(crate) fn with_own_deadline(self, now: impl FnOnce() -> SystemTime) -> Self {
        match self.expiration() {
            None if self.is_copy() => self,
            // A deadline would have passed before any call. The broker decides whether a consumer is waiting.
            None | Some(Duration::ZERO) => self.without_deadline(),
            Some(expiration) => self
                .without_deadline()
                .edit(|content| limit_deadline(&mut content.headers, now(), expiration)),
        }
    }

    /// Removes the deadline of a received message, and the expiration from which its next consumer would get a new one.
    #[inline]
    pub(crate) fn without_deadline(mut self) -> Self {
        if let Some(properties) = self.metadata::<Properties>()
            && properties.for_copies.expiration.is_some()
        {
            let mut properties = properties.clone();
            properties.for_copies.expiration = None;
            self = self.with_metadata(properties);
        }
        let names = [Self::EXPIRES_AT, Self::EXPIRATION];
        if names.iter().all(|name| self.headers().get(name).is_none()) {
            return self;
        }
        self.edit(|content| names.iter().for_each(|name| drop(content.headers.remove(name))))
    }

    /// Prepares a dead letter to return to its queue with its deadline. On RabbitMQ, a deadline holds only beside an
    /// expiration, which the broker removes if it moves the message itself.
    pub(crate) fn keeping_deadline(self, now: SystemTime) -> Self {
        match self.expires_at() {
            Some(deadline) if self.headers().get(Self::EXPIRATION).is_none() => {
                let left = deadline.duration_since(now).unwrap_or_default();
                self.with_header(Self::EXPIRATION, left.as_millis().to_string())
            }
            _ => self,
        }
    }

    /// Returns the message as a consumer gets it.
    pub(crate) fn without_expiration(self) -> Self {
        if self.expiration().is_none() { self } else { self.edit(|content| content.expiration = None) }
    }

    /// Returns the time for which a [schedule](crate::guide::reference::schedules) has published this message.
    ///
    /// It stays the same however late the message runs, so take the day of a report from it, and not from the clock. It is
    /// stored in the header `windlass-tick`, as in `2027-01-08T03:00:00Z`.
    pub fn tick(&self) -> Option<SystemTime> {
        humantime::parse_rfc3339(self.headers().get(Self::TICK)?.as_str()?).ok()
    }
}

#[inline]
fn read_deadline(headers: &Headers) -> Option<SystemTime> {
    let millis = match headers.get(Message::EXPIRES_AT)? {
        HeaderValue::Text(text) => text.parse().ok()?,
        number => number.as_i64()?.try_into().ok()?,
    };
    UNIX_EPOCH.checked_add(Duration::from_millis(millis))
}

/// Returns the expiration that a copy has in its header.
pub(crate) fn withheld_expiration(headers: &Headers) -> Option<Duration> {
    headers.get(Message::EXPIRATION)?.as_str()?.parse().ok().map(Duration::from_millis)
}

/// Stores the deadline of an `expiration` that starts `now`, unless the headers have an earlier one.
pub(crate) fn limit_deadline(headers: &mut Headers, now: SystemTime, expiration: Duration) {
    let latest = now.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_add(expiration);
    let stored = read_deadline(headers).and_then(|stored| stored.duration_since(UNIX_EPOCH).ok());
    if stored.is_none_or(|stored| latest < stored) {
        headers.insert(Message::EXPIRES_AT, i64::try_from(latest.as_millis()).unwrap_or(i64::MAX));
    }
}

/// Returns `Unsupported` if the message has an expiration, which would be lost because of `cause`.
pub(crate) fn refuse_expiration(operation: &'static str, message: &Message, cause: &str) -> Result<()> {
    message.expiration().map_or(Ok(()), |_| Err(unsupported(operation, cause)))
}

/// Returns the error of a broker whose messages cannot expire.
pub(crate) fn cannot_expire() -> Error {
    unsupported("publish", "only RabbitMQ supports per-message expiration")
}

fn unsupported(operation: &'static str, cause: &str) -> Error {
    Error::new(ErrorKind::Unsupported, operation).with_message(format!(
        "{cause}; instead of `with_expiration`, put a deadline in the message, and check it in the handler"
    ))
}
