//! Lists the queues of a broker.

use std::time::Duration;

use futures::future::BoxFuture;

use super::{Backend, Broker, Hazards, Purpose, QueueStats, Totals};
use crate::error::{Chain, ErrorKind, Escaped, Result};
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
    pub(crate) report: Option<Box<Report>>,
}

/// The facts that a [`Catalog`] has about a queue. Its numbers can be 10 s old.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    /// Without the wait queues. `None` for a new queue, and if the broker collects no statistics.
    pub(crate) stats: Option<QueueStats>,
    pub(crate) oldest: Option<Duration>,
    pub(crate) has_consumers: Option<bool>,
    pub(crate) totals: Option<Totals>,
    /// The last minutes, newest first. Empty if the broker keeps no history.
    pub(crate) steps: Vec<Step>,
    /// True if a consumer has recently retried all its messages for 20 s.
    pub(crate) is_marked_failing: bool,
    pub(crate) purpose: Purpose,
    /// The longest delay first.
    pub(crate) wait_queues: Vec<WaitQueue>,
    /// True if the broker moves dead letters to a place that its name does not show.
    pub(crate) has_dead_letter_exchange: bool,
    /// The one queue in which that exchange parks them.
    pub(crate) behind_exchange: Option<String>,
    /// True if the queue has the arguments of `create_queue`.
    pub(crate) is_own: bool,
    pub(crate) hazards: Hazards,
}

/// The traffic of a queue between two samples of RabbitMQ. The newest step ends now, so it is shorter than the others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Step {
    /// Includes the acks that follow the copy for a retry or a dead letter.
    pub(crate) acked: u64,
    pub(crate) delivered: u64,
    pub(crate) published: u64,
    /// The publishes to the wait queues: retries, and messages with a delay.
    pub(crate) delayed: u64,
    /// The messages that were ready or in flight at the start of the step.
    pub(crate) backlog: u64,
}

impl Step {
    /// The default interval of RabbitMQ's statistics.
    pub(crate) const LENGTH: Duration = Duration::from_secs(5);
}

/// A queue in which windlass delays the messages of another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WaitQueue {
    pub(crate) name: String,
    pub(crate) messages: u64,
}

impl ListedQueue {
    /// Creates an entry. For authors of a [`Backend`].
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), group: None, report: None }
    }

    /// Sets [`group`](Self::group).
    #[must_use]
    pub fn with_group(self, group: impl Into<String>) -> Self {
        Self { group: Some(group.into()), ..self }
    }
}

/// # Listing queues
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
            let list =
                |backend| self.0.catalog.get().map_or_else(|| Backend::list_queues(backend), |list| list());
            let mut queues = self.call("list queues", list).await?;
            queues.sort_by(|one, other| (&one.name, &one.group).cmp(&(&other.name, &other.group)));
            queues.dedup();
            Ok(queues)
        })
    }

    /// Makes a new connection list its queues with `catalog`.
    pub(crate) fn list_with(&self, catalog: Catalog) {
        self.0.catalog.get_or_init(|| catalog);
    }

    /// Returns the queues of the catalog, for their reports. Without them, some numbers are unknown.
    pub(crate) async fn catalog(&self) -> Vec<ListedQueue> {
        let Some(list) = self.0.catalog.get() else { return Vec::new() };
        list().await.unwrap_or_else(|error| {
            tracing::warn!(
                target: "windlass::overview", error = %Escaped(Chain(&error)),
                "failed to query the management API, so the counts of delayed and in-flight messages are \
                 unknown; check the API's URL and credentials"
            );
            Vec::new()
        })
    }

    pub(crate) fn has_catalog(&self) -> bool {
        self.0.catalog.get().is_some()
    }

    /// Returns the report about one queue. Counts its wait queues again, because a repair acts on these numbers.
    pub(crate) async fn report(&self, queue: &str) -> Result<Option<Report>> {
        let listed = self.catalog().await.into_iter().find(|listed| listed.name == queue);
        let Some(mut report) = listed.and_then(|listed| listed.report) else { return Ok(None) };
        report.wait_queues = self.count_again(report.wait_queues).await?;
        Ok(Some(*report))
    }

    /// Returns the wait queues of a queue, longest delay first, or `None` if the user may not see them.
    ///
    /// Only a report has those of stored formats 1 to 6, and the temporary ones.
    pub(crate) async fn wait_queues(
        &self,
        queue: &str,
        report: Option<&Report>,
    ) -> Result<Option<Vec<WaitQueue>>> {
        if let Some(report) = report {
            return Ok(Some(report.wait_queues.clone()));
        }
        let names = match self.call("find queue", |backend| backend.wait_queues(queue)).await {
            Err(error) if error.kind() == ErrorKind::Refused => return Ok(None),
            names => names?,
        };
        let waits = names.into_iter().map(|name| WaitQueue { name, messages: 0 });
        self.count_again(waits.collect()).await.map(Some)
    }

    /// Also leaves out the wait queues that do not exist.
    async fn count_again(&self, waits: Vec<WaitQueue>) -> Result<Vec<WaitQueue>> {
        let mut counted = Vec::new();
        for wait in waits {
            match self.stats(&wait.name).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) if error.kind() == ErrorKind::Refused => counted.push(wait),
                stats => counted.push(WaitQueue { messages: stats?.ready, ..wait }),
            }
        }
        Ok(counted)
    }
}
