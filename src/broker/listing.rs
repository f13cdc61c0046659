//! Lists the queues of a broker.

use std::time::Duration;

use futures::future::BoxFuture;

use super::{Broker, QueueStats};
use crate::error::Result;
use crate::precompiled::Precompiled;

/// Lists queues by other means than the connection.
pub(crate) type Catalog = Box<dyn Fn() -> BoxFuture<'static, Result<Vec<ListedQueue>>> + Send + Sync>;

/// A queue that [`Broker::list_queues`] has found.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedQueue {
    /// The name.
    pub name: String,
    /// The [group](crate::source::SourceOptions::group) that reads the queue, unless it is the default one.
    pub group: Option<String>,
    /// The numbers from a [`Catalog`]. They can be several seconds old.
    pub(crate) stats: Option<QueueStats>,
    pub(crate) oldest: Option<Duration>,
    pub(crate) has_consumers: Option<bool>,
}

impl ListedQueue {
    /// Creates an entry. For authors of a [`Backend`](super::Backend).
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), group: None, stats: None, oldest: None, has_consumers: None }
    }

    /// Sets [`group`](Self::group).
    #[must_use]
    pub fn with_group(self, group: impl Into<String>) -> Self {
        Self { group: Some(group.into()), ..self }
    }
}

impl Broker {
    /// Returns the queues and the dead-letter queues, sorted by name. [`Overview`](crate::overview::Overview) also counts
    /// their messages.
    ///
    /// On Redis and NATS, a stream has one entry for each of its groups. On Kafka, each topic is a queue. Kafka and BullMQ
    /// list no dead-letter queues. Redis and BullMQ search all keys of the database, which takes long if there are millions.
    ///
    /// # Errors
    ///
    /// `Refused` if a permission is missing. `Unsupported` on RabbitMQ, unless the connection has a
    /// `Connector::management_api`.
    pub async fn list_queues(&self) -> Result<Vec<ListedQueue>> {
        self.list_queues_boxed().await
    }

    #[inline(never)]
    fn list_queues_boxed(&self) -> Precompiled<'_, Result<Vec<ListedQueue>>> {
        Box::pin(async move {
            let backend = self.backend("list queues")?;
            let mut queues =
                self.0.catalog.get().map_or_else(|| backend.list_queues(), |list| list()).await?;
            queues.sort_by(|one, other| (&one.name, &one.group).cmp(&(&other.name, &other.group)));
            queues.dedup();
            Ok(queues)
        })
    }

    /// Makes a new connection list its queues with `catalog`.
    pub(crate) fn list_with(&self, catalog: Catalog) {
        self.0.catalog.get_or_init(|| catalog);
    }

    pub(crate) fn has_catalog(&self) -> bool {
        self.0.catalog.get().is_some()
    }
}
