//! The mark with which a message replaces those that wait for the same key.

use super::{HeaderValue, Message};

impl Message {
    pub(crate) const LATEST: &str = "windlass-latest";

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

    /// Removes the mark from a message that may join a line behind newer ones.
    pub(crate) fn without_latest(self) -> Self {
        if self.headers().get(Self::LATEST).is_none() {
            return self;
        }
        self.edit(|content| _ = content.headers.remove(Self::LATEST))
    }
}
