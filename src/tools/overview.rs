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
//!     println!("{}: {} ready, {} dead", status.queue, counts.ready(), counts.dead_letters());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! An overview delivers no message, so it can be read as often as the broker can count. [`QueueMetrics`] turns it into
//! gauges, and adds the throughput and the [verdict](crate::guide::reference::cli#verdicts) of each queue.

mod counting;
mod counts;
mod flow;
mod history;
mod metrics;
pub(super) mod monitor;
mod recent;
mod tracker;
mod verdict;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};

pub use self::counts::Counts;
pub use self::metrics::QueueMetrics;
pub use crate::broker::backend::Count;

// Only for the CLI, like the other hidden items of this module.
#[doc(hidden)]
pub use self::{flow::Flow, history::Trend, verdict::StuckReason, verdict::Verdict};

#[cfg(feature = "dashboard")]
pub(super) use self::history::{HISTORY, History};

use self::counting::{Entry, unless_disconnected};
use self::history::Histories;
use self::tracker::{Signs, Tracker};
use super::dead_letters::DeadLetters;
use crate::broker::backend::Remark;
use crate::broker::{Broker, ListedQueue};
use crate::codec::queue::origin_of;
use crate::error::{ErrorKind, Result};
use crate::precompiled::Precompiled;
use crate::source::SourceOptions;

/// The number of queues that are counted at once.
const MAX_CONCURRENT: usize = 8;

/// The default of [`Overview::stuck_after`].
const STUCK_AFTER: Duration = Duration::from_secs(180);

/// A choice of queues to count.
#[derive(Debug, Clone)]
#[must_use = "this only chooses queues; call `read`"]
pub struct Overview {
    pub(super) broker: Broker,
    names: Vec<String>,
    options: SourceOptions,
    stuck_after: Duration,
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
    /// The queue behind its RabbitMQ dead-letter exchange, if that is another one.
    #[doc(hidden)]
    pub other_dead_letter_queue: Option<String>,
    /// The numbers, or the reason why they are unknown.
    pub counts: Result<Counts>,
    /// The conclusion from the numbers. Most verdicts need a [`Watch`].
    #[doc(hidden)]
    pub verdict: Verdict,
    /// True if it is too early to tell whether the handlers fail or hang.
    #[doc(hidden)]
    pub is_measuring: bool,
    /// The messages in and out per second. Only a [`Watch`] knows them, and only if the broker has counters.
    #[doc(hidden)]
    pub flow: Option<Flow>,
    /// The reason, if the verdict is [`Stuck`](Verdict::Stuck).
    #[doc(hidden)]
    pub stuck: Option<StuckReason>,
    /// The change of the backlog. Only a [`Watch`] knows it, once its counts span 2 s.
    #[doc(hidden)]
    pub trend: Option<Trend>,
    /// The limit of a [keyed queue](crate::guide::ordering#keyed-queues) on PostgreSQL, SQLite, Redis or in memory.
    pub max_per_key: Option<usize>,
    /// The five keys of such a queue that have the most unfinished messages, with their numbers, the largest first.
    pub busiest_keys: Vec<(String, u64)>,
    remark: Option<Remark>,
    /// The key of [`Signs::retry_wait`].
    retrying_key: Option<String>,
    /// That key, if it is the reason for the verdict.
    blocked_key: Option<String>,
    signs: Signs,
}

/// An [`Overview`] that remembers its counts, and so knows the [flow](QueueStatus::flow) and the [trend](QueueStatus::trend) of each queue.
#[derive(Debug)]
#[doc(hidden)]
pub struct Watch {
    overview: Overview,
    histories: Histories,
}

impl QueueStatus {
    /// Returns a warning that the counts do not show, such as a paused queue, the name of a blocked key, or a RabbitMQ
    /// policy that deletes messages.
    pub fn remark(&self) -> Option<String> {
        let describe_blocked = |key| {
            format!(
                "key {key:?} is blocked while its first message is retried; find the error with `windlass messages list \
                 {} --delayed`, then fix its cause or delete that message",
                self.queue
            )
        };
        self.remark
            .as_ref()
            .map(Remark::to_string)
            .or_else(|| self.blocked_key.as_ref().map(describe_blocked))
    }

    /// Returns true if the broker has counters for this queue, from which a [`Watch`] measures its [flow](Self::flow).
    #[doc(hidden)]
    pub fn has_counters(&self) -> bool {
        self.signs.totals.is_some()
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

impl Overview {
    /// Chooses all queues that the broker [lists](Broker::list_queues). A dead-letter queue is counted with its queue.
    pub fn new(broker: &Broker) -> Self {
        Self {
            broker: broker.clone(),
            names: Vec::new(),
            options: SourceOptions::default(),
            stuck_after: STUCK_AFTER,
        }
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

    /// Sets the time without an ack after which a queue with a backlog has the
    /// [verdict](crate::guide::reference::cli#verdicts) `no_progress`. Default: 3 minutes.
    ///
    /// A broker cannot tell a long job from a handler that hangs, so set it above your longest job.
    pub fn stuck_after(self, time: Duration) -> Self {
        Self { stuck_after: time, ..self }
    }

    /// Returns a watch of these queues, for repeated counts.
    #[doc(hidden)]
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
            let chosen = self.choose(&listed);
            let listed = listed.iter().map(|queue| (&*queue.name, queue)).collect();
            let locations = chosen.into_iter().map(|queue| self.locate(queue, &listed));
            let mut entries: Vec<_> =
                stream::iter(Vec::from_iter(locations)).buffered(MAX_CONCURRENT).try_collect().await?;
            if self.names.is_empty() {
                remove_dead_letter_queues(&mut entries);
            }
            let counts = Vec::from_iter(entries.into_iter().map(|entry| self.status(entry, &listed)));
            let mut statuses: Vec<_> = stream::iter(counts).buffered(MAX_CONCURRENT).try_collect().await?;
            // A listed queue can be deleted before it is counted.
            statuses.retain(|status| {
                !self.names.is_empty()
                    || !status.counts.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound)
            });
            Ok(statuses)
        })
    }

    /// Named queues need the list only for the further numbers of a management API.
    async fn list(&self) -> Result<Vec<ListedQueue>> {
        if self.names.is_empty() { self.broker.list_queues().await } else { Ok(self.broker.catalog().await) }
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

    async fn locate(&self, queue: ListedQueue, listed: &HashMap<&str, &ListedQueue>) -> Result<Entry> {
        let (options, letters) = (
            self.options_for(queue.group.as_deref()),
            self.dead_letters(&queue.name, queue.group.as_deref()),
        );
        let location = unless_disconnected(letters.find_among(listed).await)?;
        Ok(Entry { queue, options, letters, location, is_named: !self.names.is_empty() })
    }

    async fn status(&self, entry: Entry, listed: &HashMap<&str, &ListedQueue>) -> Result<QueueStatus> {
        let counted = unless_disconnected(Box::pin(entry.count(&self.broker, listed)).await)?;
        // A list of all topics has many that the group does not read.
        let is_useful = |remark: &Remark| !self.names.is_empty() || !matches!(remark, Remark::NewGroup(_));
        let remark = counted.as_ref().ok().and_then(|counted| counted.remark.clone()).filter(is_useful);
        let keys = counted.as_ref().ok().and_then(|counted| counted.keys.as_ref());
        let dead_letter_queue = entry.location.ok().map(|location| location.queue);
        let behind_exchange = entry.queue.report.and_then(|report| report.behind_exchange);
        let mut status = QueueStatus {
            queue: entry.queue.name,
            group: entry.queue.group,
            other_dead_letter_queue: behind_exchange.filter(|name| Some(name) != dead_letter_queue.as_ref()),
            dead_letter_queue,
            max_per_key: keys.map(|keys| keys.max_per_key as usize),
            busiest_keys: keys.map(|keys| keys.busiest.clone()).unwrap_or_default(),
            retrying_key: keys.and_then(|keys| Some(keys.retrying.as_ref()?.key.clone())),
            signs: Signs {
                stuck_after: self.stuck_after,
                ..counted.as_ref().map(|counted| counted.signs).unwrap_or_default()
            },
            counts: counted.map(|counted| counted.counts),
            verdict: Verdict::Unknown,
            is_measuring: false,
            flow: None,
            stuck: None,
            blocked_key: None,
            trend: None,
            remark,
        };
        Tracker::default().judge(&mut status, self.broker.clock().now());
        Ok(status)
    }
}

/// Removes the queues that have the dead letters of another entry.
fn remove_dead_letter_queues(entries: &mut Vec<Entry>) {
    let has_consumers =
        |entry: &&Entry| entry.queue.report.as_ref().is_some_and(|report| report.has_consumers == Some(true));
    let consumed: HashSet<_> = entries.iter().filter(has_consumers).map(|entry| &entry.queue.name).collect();
    let of_other = |entry: &Entry| {
        let location = entry.location.as_ref().ok().filter(|location| location.queue != entry.queue.name)?;
        // An exchange can also pass messages on to further work, which needs its own verdict.
        (!location.is_behind_exchange || !consumed.contains(&location.queue)).then(|| location.queue.clone())
    };
    let names: HashSet<_> = entries.iter().filter_map(of_other).collect();
    entries.retain(|entry| !names.contains(&entry.queue.name));
}
