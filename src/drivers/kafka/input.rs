//! One queue of a source: its topic, and its retries.

use std::iter::once;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;

use super::LOG;
use super::checks::{RetryRights, check_retries, inspect};
use super::clients::Clients;
use super::destinations::Destinations;
use super::feed::Feed;
use super::inspector::{Inspector, without};
use super::names::{Role, Topic, Topics};
use super::reading::Reading;
use super::retries::Retries;
use super::threads::TICK;
use crate::clock::{Clock, SystemClock, within};
use crate::error::Result;
use crate::source::SourceOptions;

/// The longest wait for the first commit of a group that starts at the end. Another program may never commit.
const FIRST_COMMIT_LIMIT: Duration = Duration::from_secs(10);

pub(super) struct Input {
    pub(super) queue: String,
    pub(super) is_keyed: bool,
    pub(super) main: Arc<Reading>,
    /// Set once the source may read the retries.
    retries: OnceLock<Arc<Retries>>,
    clients: Arc<Clients>,
    arrived: Arc<Notify>,
}

/// A queue that has passed its checks.
pub(super) struct Checked {
    queue: String,
    is_keyed: bool,
    feed: Arc<Feed>,
    rights: Option<RetryRights>,
}

impl Checked {
    pub(super) async fn new(
        clients: &Arc<Clients>,
        queue: &str,
        options: &SourceOptions,
        arrived: &Arc<Notify>,
    ) -> Result<Self> {
        let topics = clients.cluster.options.names.topics(queue, options)?;
        let destinations = Arc::new(Destinations::new(queue, topics, options));
        let (rights, topic) = (inspect(clients, &destinations).await?, destinations.topics.first());
        let counted = topic.clone();
        let partitions = clients.inspect("open", move |inspector| inspector.partitions(&counted)).await?;
        let feed = Feed::new(topic, partitions.len(), &destinations, arrived);
        if clients.cluster.options.skips_uncommitted(topic, false) {
            let topic = topic.clone();
            let skipped = clients.inspect("open", move |inspector| skipped_partitions(inspector, &topic));
            feed.skipped_partitions.store(skipped.await?, SeqCst);
        }
        let is_keyed = topic.role == Role::Main && clients.is_keyed(&topic.name).await?;
        Ok(Self { queue: queue.into(), is_keyed, feed, rights })
    }

    /// Returns true if the group has commits in this topic, or does not start at the end.
    pub(super) fn skips_nothing(&self) -> bool {
        self.feed.skipped_partitions.load(SeqCst) == 0
    }

    /// Reads a topic from its start whatever `auto.offset.reset` says, because it is newer than the group.
    pub(super) fn skip_nothing(self) -> Self {
        self.feed.skipped_partitions.store(0, SeqCst);
        self
    }

    /// Leaves out the retries that other queues keep in this topic.
    pub(super) fn skip_retries(self) -> Self {
        self.feed.skips_retries.store(true, SeqCst);
        self
    }

    /// Starts to read, and does not wait for the group.
    pub(super) fn start(self, clients: &Arc<Clients>, arrived: &Arc<Notify>) -> Result<Input> {
        let Self { queue, is_keyed, feed, rights } = self;
        let main = Arc::new(Reading::start(clients, &feed.topic.clone(), feed)?);
        let (clients, arrived) = (Arc::clone(clients), Arc::clone(arrived));
        let input = Input { queue, is_keyed, main, retries: OnceLock::new(), clients, arrived };
        rights.map_or(Ok(()), |rights| input.adopt(rights))?;
        Ok(input)
    }
}

/// Returns the number of partitions that begin at their end if they have no commit.
fn skipped_partitions(inspector: Inspector<'_>, topic: &Topic) -> Result<i32> {
    let partitions = inspector.partitions(topic)?;
    let commits = inspector.commits(topic, &partitions)?;
    let uncommitted = without(&partitions, &commits);
    if inspector.clients.cluster.options.skips_uncommitted(topic, !commits.is_empty()) {
        return Ok(if uncommitted.is_empty() { 0 } else { partitions.len() as i32 });
    }
    let mut stored = inspector.stored(topic, &uncommitted)?;
    stored.retain(|_, offsets| !offsets.is_empty());
    if !stored.is_empty() {
        tracing::warn!(
            target: LOG, topic = topic.name, partitions = ?Vec::from_iter(stored.keys()),
            "partitions without a committed offset will be read from the beginning despite \
             `auto.offset.reset=latest`, which applies only to new groups; to skip their old records, set \
             `latest_applies_to=partition`"
        );
    }
    Ok(0)
}

impl Input {
    pub(super) fn destinations(&self) -> &Arc<Destinations> {
        &self.main.feed.destinations
    }

    /// Waits until the member has joined its group. Only the first queues of a broker wait for a rebalance.
    pub(super) async fn until_joined(&self) -> Result<()> {
        let Reading { feed, member, .. } = &*self.main;
        member.until_joined().await?;
        let skipped @ 1.. = feed.skipped_partitions.load(SeqCst) else { return Ok(()) };
        // Records from now on must not be skipped, so the group needs its start first.
        let started = within(&SystemClock, FIRST_COMMIT_LIMIT, async {
            loop {
                let topic = feed.topic.clone();
                let all = Vec::from_iter(0..skipped);
                let commits = self.clients.inspect("open", move |inspector| inspector.commits(&topic, &all));
                if commits.await?.len() == skipped as usize {
                    return Ok(());
                }
                SystemClock.sleep(TICK / 2).await;
            }
        });
        started.await.unwrap_or_else(|| {
            tracing::warn!(
                target: LOG, topic = feed.topic.name,
                "a crash or rebalance could skip records, because the starting offsets for \
                 `auto.offset.reset=latest` have not been committed yet; retrying the commit"
            );
            Ok(())
        })
    }

    /// Returns the topics that are being read.
    pub(super) fn readings(&self) -> impl Iterator<Item = Arc<Reading>> + use<> {
        once(Arc::clone(&self.main)).chain(self.retries.get().and_then(|retries| retries.reading()))
    }

    /// Returns the reason why no records arrive.
    pub(super) fn health(&self) -> Result<()> {
        self.main.health().and_then(|()| self.retries.get().map_or(Ok(()), |retries| retries.health()))
    }

    /// Finds out if retries that wait in the process can use their topic now.
    pub(super) async fn check_retries(&self) -> Result<()> {
        let destinations = self.destinations();
        if destinations.refusal.lock().is_none() {
            return Ok(());
        }
        let rights = check_retries(&self.clients, destinations.topics.retries()).await;
        rights.unknown().map_or(Ok(()), Err)?;
        self.adopt(rights)
    }

    fn adopt(&self, rights: RetryRights) -> Result<()> {
        let destinations = self.destinations();
        // Retries of other processes are read even without the permission to write.
        if let Topics::Queue { main, retries, .. } = &destinations.topics
            && rights.reading.is_empty()
            && self.retries.get().is_none()
        {
            let retries = Retries::watch(&self.clients, [main, retries], destinations, &self.arrived)?;
            *destinations.retries.lock() = Arc::downgrade(self.retries.get_or_init(|| retries));
        }
        *destinations.refusal.lock() = rights.refusal();
        Ok(())
    }

    pub(super) async fn close(&self) -> Result<()> {
        let retries =
            async { if let Some(retries) = self.retries.get() { retries.close().await } else { Ok(()) } };
        let (main, retries) = tokio::join!(self.main.close(), retries);
        main.and(retries)
    }
}
