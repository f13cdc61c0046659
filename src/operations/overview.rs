//! Counts the messages and the dead letters of all queues.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> windlass::Result<()> {
//! use windlass::overview::Overview;
//!
//! let broker = windlass::open("memory:").await?;
//! broker.create_queues(["orders", "parcels"]).await?;
//! for status in Overview::new(&broker).read().await? {
//!     let counts = status.counts?;
//!     println!("{}: {} ready, {:?} dead", status.queue, counts.ready, counts.dead_letters);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! An overview delivers no message, so it can be read as often as the broker can count. A [`Watch`] also shows if each
//! backlog grows or shrinks, and [`QueueMetrics`] turns the counts into gauges.

mod history;
mod metrics;
pub(super) mod monitor;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};

pub use self::history::{StuckReason, Trend};
pub use self::metrics::QueueMetrics;

#[cfg(feature = "dashboard")]
pub(super) use self::history::{HISTORY, History};

use self::history::Histories;
use crate::broker::{Broker, KeyCounts, ListedQueue, Presence, QueueStats, Remark, Survey};
use crate::dead_letters::{DeadLetters, Location};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::precompiled::Precompiled;
use crate::queue::origin_of;
use crate::source::SourceOptions;

/// The number of queues that are counted at once.
const MAX_CONCURRENT: usize = 8;

/// The time within which any idle consumer takes a ready message.
const PICKUP_LIMIT: Duration = Duration::from_secs(3);

/// A choice of queues to count.
#[derive(Debug, Clone)]
#[must_use = "this only chooses queues; call `read`"]
pub struct Overview {
    pub(super) broker: Broker,
    names: Vec<String>,
    options: SourceOptions,
}

/// The state of one queue, as one group sees it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct QueueStatus {
    /// The name of the queue.
    pub queue: String,
    /// The group, unless it is the default one.
    pub group: Option<String>,
    /// The name of the queue that has its dead letters, if that is known.
    pub dead_letter_queue: Option<String>,
    /// The numbers, or the reason why they are unknown.
    pub counts: Result<Counts>,
    /// The reason why the backlog does not move. A [`Watch`] also notices consumers that hang.
    pub stuck: Option<StuckReason>,
    /// The change of the backlog. Only a [`Watch`] knows it, once its counts span 2 s.
    pub trend: Option<Trend>,
    /// The limit of a [keyed queue](crate::guide::keyed_queues) on PostgreSQL, SQLite, Redis or in memory.
    pub max_per_key: Option<usize>,
    /// The five keys of such a queue that have the most unfinished messages, with their numbers, the largest first.
    pub busiest_keys: Vec<(String, u64)>,
    remark: Option<Remark>,
}

/// An [`Overview`] that remembers its counts, and so knows the [trend](QueueStatus::trend) of each queue.
#[derive(Debug)]
pub struct Watch {
    overview: Overview,
    histories: Histories,
}

/// The numbers of a queue. Each is `None` if the broker does not report it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// Messages that wait for a consumer, or for their key.
    pub ready: u64,
    /// Messages that wait for a retry, or were published with a delay.
    pub delayed: Option<u64>,
    /// Messages that were fetched and not settled.
    pub in_flight: Option<u64>,
    /// Messages in the dead-letter queue. `None` if there is no such queue, or no permission to count it.
    pub dead_letters: Option<u64>,
    /// The time for which the oldest ready message has waited for a consumer.
    pub oldest: Option<Duration>,
    /// The age of the oldest message that is ready or in flight, since its publish or the end of its delay.
    pub oldest_unfinished: Option<Duration>,
    /// True if anything consumes the queue. On most brokers, this is unknown while the queue is empty.
    pub has_consumers: Option<bool>,
}

impl Counts {
    /// Returns the number of messages that need a consumer now: those that are ready or in flight.
    ///
    /// It includes retries that are due, and the messages of crashed consumers. So no message is stranded while it is 0.
    pub fn backlog(&self) -> u64 {
        self.ready.saturating_add(self.in_flight.unwrap_or(0))
    }
}

impl QueueStatus {
    /// Returns a sentence if the counts alone would mislead, as for a paused queue or a group that has never read it.
    pub fn remark(&self) -> Option<String> {
        self.remark.as_ref().map(Remark::to_string)
    }

    fn is_dead_letter_queue(&self) -> bool {
        self.dead_letter_queue.as_ref() == Some(&self.queue) || origin_of(&self.queue).is_some()
    }
}

impl Watch {
    /// Counts the queues, and compares them with the counts of the last minute.
    ///
    /// # Errors
    ///
    /// The errors of [`Overview::read`].
    pub async fn read(&mut self) -> Result<Vec<QueueStatus>> {
        let (mut statuses, now) = (self.overview.read().await, self.overview.broker.clock().now());
        match &mut statuses {
            Ok(statuses) => self.histories.record(statuses, now),
            Err(_) => self.histories.record_outage(now),
        }
        statuses
    }
}

/// A queue that is about to be counted.
struct Entry {
    queue: ListedQueue,
    options: SourceOptions,
    letters: DeadLetters,
    location: Result<Location>,
}

/// The result of counting a queue.
struct Counted {
    counts: Counts,
    remark: Option<Remark>,
    keys: Option<KeyCounts>,
}

impl Overview {
    /// Chooses all queues that the broker [lists](Broker::list_queues). A dead-letter queue is counted with its queue.
    pub fn new(broker: &Broker) -> Self {
        Self { broker: broker.clone(), names: Vec::new(), options: SourceOptions::default() }
    }

    /// Chooses only these queues, which needs no permission to list them. An empty list chooses all.
    pub fn queues(mut self, queues: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let mut seen = HashSet::new();
        // Prometheus refuses a scrape that has a queue twice.
        self.names = queues
            .into_iter()
            .map(|queue| queue.as_ref().to_owned())
            .filter(|name| seen.insert(name.clone()))
            .collect();
        self
    }

    /// Sets the options with which the queues are consumed. With a group, the streams of other groups are left out.
    pub fn options(mut self, options: SourceOptions) -> Self {
        self.options = options;
        self
    }

    /// Returns a watch of these queues, for repeated counts.
    pub fn watch(self) -> Watch {
        Watch { overview: self, histories: Histories::default() }
    }

    /// Counts the queues. If one cannot be counted, its status has the error.
    ///
    /// # Errors
    ///
    /// The errors of [`Broker::list_queues`], and `Disconnected` if the broker cannot be reached.
    pub async fn read(&self) -> Result<Vec<QueueStatus>> {
        self.read_boxed().await
    }

    #[inline(never)]
    fn read_boxed(&self) -> Precompiled<'_, Result<Vec<QueueStatus>>> {
        Box::pin(async move {
            let listed = self.list().await?;
            let locations = self.choose(&listed).into_iter().map(|queue| self.locate(queue));
            let mut entries: Vec<_> =
                stream::iter(Vec::from_iter(locations)).buffered(MAX_CONCURRENT).try_collect().await?;
            if self.names.is_empty() {
                remove_dead_letter_queues(&mut entries);
            }
            let listed = listed.iter().map(|queue| (&*queue.name, queue)).collect();
            let counts = Vec::from_iter(entries.into_iter().map(|entry| self.status(entry, &listed)));
            let mut statuses: Vec<_> = stream::iter(counts).buffered(MAX_CONCURRENT).try_collect().await?;
            // A listed queue can be deleted before it is counted.
            statuses
                .retain(|status| !self.names.is_empty() || !has_kind(&status.counts, ErrorKind::NotFound));
            Ok(statuses)
        })
    }

    /// Named queues need the list only for the further numbers of a management API.
    async fn list(&self) -> Result<Vec<ListedQueue>> {
        match (self.names.is_empty(), self.broker.has_catalog()) {
            (true, _) => self.broker.list_queues().await,
            (false, false) => Ok(Vec::new()),
            (false, true) => self.broker.list_queues().await.or_else(|error| {
                let error = Chain(&error);
                tracing::warn!(target: "windlass::overview", error = %Escaped(&error), "delayed messages and those in flight are unknown");
                Ok(Vec::new())
            }),
        }
    }

    /// Returns the dead letters of a queue of this overview.
    pub(super) fn dead_letters(&self, queue: &str, group: Option<&str>) -> DeadLetters {
        DeadLetters::new(&self.broker, queue).options(self.options_for(group))
    }

    pub(super) fn options_for(&self, group: Option<&str>) -> SourceOptions {
        SourceOptions { group: group.map(str::to_owned), ..self.options.clone() }
    }

    fn choose(&self, listed: &[ListedQueue]) -> Vec<ListedQueue> {
        let wanted = &self.options.group;
        let with_group = |queue: ListedQueue| ListedQueue { group: wanted.clone().or(queue.group), ..queue };
        if !self.names.is_empty() {
            let find = |name: &String| listed.iter().find(|queue| queue.name == *name).cloned();
            let named = self.names.iter().map(|name| find(name).unwrap_or_else(|| ListedQueue::new(name)));
            return named.map(with_group).collect();
        }
        // If the list has no groups at all, the broker cannot list them, and any group may read any queue.
        let has_group = wanted.is_some() && listed.iter().any(|queue| queue.group == *wanted);
        let is_chosen = |queue: &&ListedQueue| match has_group {
            true => queue.group == *wanted,
            false => wanted.is_none() || queue.group.is_none(),
        };
        let names: HashSet<_> = listed.iter().map(|queue| &*queue.name).collect();
        let has_origin =
            |queue: &ListedQueue| origin_of(&queue.name).is_some_and(|origin| names.contains(origin));
        listed.iter().filter(is_chosen).filter(|queue| !has_origin(queue)).cloned().map(with_group).collect()
    }

    async fn locate(&self, queue: ListedQueue) -> Result<Entry> {
        let (options, letters) = (
            self.options_for(queue.group.as_deref()),
            self.dead_letters(&queue.name, queue.group.as_deref()),
        );
        let location = unless_disconnected(letters.find().await)?;
        Ok(Entry { queue, options, letters, location })
    }

    async fn status(&self, entry: Entry, listed: &HashMap<&str, &ListedQueue>) -> Result<QueueStatus> {
        let counted = match (&entry.location, entry.queue.stats) {
            (Ok(location), Some(stats)) => {
                let dead = listed.get(&*location.queue).copied();
                self.count_reported(&entry, stats, dead).await.map(|counts| Counted {
                    counts,
                    remark: None,
                    keys: None,
                })
            }
            _ => self.count(&entry).await,
        };
        // A list of all topics has many that the group does not read.
        let is_useful = |remark: &Remark| !self.names.is_empty() || !matches!(remark, Remark::NewGroup(_));
        let remark = counted.as_ref().ok().and_then(|counted| counted.remark.clone()).filter(is_useful);
        let keys = counted.as_ref().ok().and_then(|counted| counted.keys.as_ref());
        let mut status = QueueStatus {
            queue: entry.queue.name,
            group: entry.queue.group,
            dead_letter_queue: entry.location.ok().map(|location| location.queue),
            max_per_key: keys.map(|keys| keys.max_per_key as usize),
            busiest_keys: keys.map(|keys| keys.busiest.clone()).unwrap_or_default(),
            counts: unless_disconnected(counted.map(|counted| counted.counts))?,
            stuck: None,
            trend: None,
            remark,
        };
        status.stuck =
            status.counts.as_ref().ok().filter(|_| !status.is_dead_letter_queue()).and_then(StuckReason::of);
        Ok(status)
    }

    async fn count(&self, Entry { queue, options, letters, location }: &Entry) -> Result<Counted> {
        let Survey { stats, presence, oldest_other, remark, keys } =
            self.broker.survey(&queue.name, options).await?;
        let QueueStats { ready, delayed, in_flight } = stats;
        let dead_letters = match async { letters.count_in(location.as_ref().map_err(Error::clone)?).await }
            .await
        {
            Err(error) if error.kind() == ErrorKind::NotFound || error.is_for_missing_permission() => None,
            count => Some(count?),
        };
        let oldest = match ready {
            0 => Ok(None),
            _ => self.broker.backend("stats")?.age_of_oldest(&queue.name, options).await,
        };
        // The age can need a permission that the counts do not.
        let oldest = unless_disconnected(oldest)?.unwrap_or_else(|error| {
            tracing::debug!(target: "windlass::overview", error = %Escaped(Chain(&error)), "the age of the oldest message is unknown");
            None
        });
        let oldest_unfinished = oldest.max(oldest_other);
        let has_consumers = match presence {
            Presence::Present => Some(true),
            Presence::Absent => Some(false),
            Presence::Silent => (oldest_unfinished >= Some(PICKUP_LIMIT)).then_some(false),
            Presence::Unknown => None,
        };
        // A message can wait for its key however many consumers there are, so its age is no sign of them.
        let oldest_unfinished = oldest_unfinished.max(keys.as_ref().and_then(|keys| keys.oldest));
        let counts =
            Counts { ready, delayed, in_flight, dead_letters, oldest, oldest_unfinished, has_consumers };
        Ok(Counted { counts, remark, keys })
    }

    /// Combines the numbers of a management API with those of the connection, which are fresher.
    ///
    /// Does not touch a queue without a dead-letter queue. It may be that of another program, and counting renews its
    /// expiry.
    async fn count_reported(
        &self,
        entry: &Entry,
        stats: QueueStats,
        dead: Option<&ListedQueue>,
    ) -> Result<Counts> {
        let QueueStats { ready, delayed, in_flight } = stats;
        let dead_letters = dead.and_then(|dead| dead.stats).map(|stats| stats.ready);
        let ListedQueue { oldest, has_consumers, .. } = entry.queue;
        let reported = Counts {
            ready,
            delayed,
            in_flight,
            dead_letters,
            oldest,
            oldest_unfinished: oldest,
            has_consumers,
        };
        if dead.is_none() {
            return Ok(reported);
        }
        match self.count(entry).await {
            Err(error) if matches!(error.kind(), ErrorKind::Refused | ErrorKind::AlreadyClaimed) => {
                Ok(reported)
            }
            fresh => {
                fresh.map(|Counted { counts: Counts { ready, dead_letters, has_consumers, .. }, .. }| {
                    Counts { ready, dead_letters, has_consumers, ..reported }
                })
            }
        }
    }
}

/// Removes the queues that have the dead letters of another entry.
fn remove_dead_letter_queues(entries: &mut Vec<Entry>) {
    let of_other = |entry: &Entry| {
        Some(entry.location.as_ref().ok()?.queue.clone()).filter(|name| *name != entry.queue.name)
    };
    let names: HashSet<_> = entries.iter().filter_map(of_other).collect();
    entries.retain(|entry| !names.contains(&entry.queue.name));
}

fn has_kind<T>(result: &Result<T>, kind: ErrorKind) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == kind)
}

/// Separates a lost connection from the errors of one queue, because each further queue would wait for it, too.
fn unless_disconnected<T>(result: Result<T>) -> Result<Result<T>> {
    if has_kind(&result, ErrorKind::Disconnected) { result.map(Ok) } else { Ok(result) }
}
