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

// This file counts the queues once. `history` and `tracker` compare successive counts to reach a verdict, with the rates
// from `flow` and `broker_history`. `monitor` shares one count among the scrapes of `metrics` and the dashboard's pages.
mod broker_history;
mod counts;
mod flow;
mod history;
mod metrics;
pub(super) mod monitor;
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

use self::broker_history::Recent;
use self::flow::WINDOW;
use self::history::Histories;
use self::tracker::{Signs, Tracker};
use super::dead_letters::{DeadLetters, Location};
use super::live::WaitingMessages;
use crate::broker::backend::{
    Estimates, KeyCounts, PolicyWarning, Presence, Purpose, Remark, Report, RetryPlace, Survey,
};
use crate::broker::{Broker, ListedQueue};
use crate::codec::queue::{dead_letter_queue, origin_of};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::precompiled::Precompiled;
use crate::source::SourceOptions;

/// The number of queues that are counted at once.
const MAX_CONCURRENT: usize = 8;

/// The default of [`Overview::stuck_after`].
const STUCK_AFTER: Duration = Duration::from_secs(180);

/// The time within which any idle consumer takes a ready message.
///
/// Except on RabbitMQ and Kafka, a queue counts as having no consumer only after a message has waited this long.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// The limit of a [keyed queue](crate::guide::ordering#keyed-queues), if the broker stores the state of its keys. Of the
    /// built-in ones, PostgreSQL, SQLite, Redis and the memory broker do.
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

    /// Lists the queues. Named queues need the list only for the further numbers of a management API.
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

    /// Returns the queues to count, each with its group.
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

/// A queue that is about to be counted.
struct Entry {
    queue: ListedQueue,
    options: SourceOptions,
    letters: DeadLetters,
    location: Result<Location>,
    /// True if the user has named the queue, and so expects a consumer.
    is_named: bool,
}

/// The result of counting a queue.
struct Counted {
    counts: Counts,
    signs: Signs,
    remark: Option<Remark>,
    keys: Option<KeyCounts>,
}

impl Entry {
    /// Collects the facts about the queue from the broker. `listed` has all queues by name, with any reports of the
    /// management API.
    async fn count(&self, broker: &Broker, listed: &HashMap<&str, &ListedQueue>) -> Result<Counted> {
        let location = self.location.as_ref().ok();
        let dead_report = location.and_then(|location| listed.get(&*location.queue)?.report.as_deref());
        // The queue behind an exchange can belong to other programs, so it shows nothing else about this one.
        let is_behind_exchange = location.is_some_and(|location| location.is_behind_exchange);
        let own_report = dead_report.filter(|_| !is_behind_exchange);
        let survey = self.survey(broker, own_report.is_some()).await?;
        let found_letters = self.count_dead_letters(dead_report).await?;
        let dead_letters = found_letters.unwrap_or_else(|| self.count_of_missing());
        let oldest = self.age_of_oldest(broker, &survey).await?;
        let oldest_unfinished = oldest.max(survey.oldest_other);
        let key_wait = survey.keys.as_ref().and_then(|keys| keys.oldest);
        let mut counts = Counts {
            ready: survey.ready(),
            delayed: survey.delayed(),
            in_flight: survey.in_flight(),
            dead_letters,
            oldest,
            oldest_unfinished: oldest_unfinished.max(key_wait),
            has_consumers: match survey.presence {
                Presence::Present => Some(true),
                Presence::Absent => Some(false),
                // A message can wait for its key however many consumers there are, so its age is no sign of them.
                Presence::Silent => (oldest_unfinished >= Some(PICKUP_TIMEOUT)).then_some(false),
                Presence::Unknown => None,
            },
            oldest_retry: survey.oldest_retry,
            hides_retries: survey.hides_retries,
        };
        let is_own_location = location.is_some_and(|location| location.queue == self.queue.name);
        // These are the dead letters of a deleted queue, which are no backlog as well.
        if is_own_location && !self.is_named {
            counts = counts.only_dead_letters();
        }
        // True if this queue is itself a dead-letter queue.
        let has_letters_of_others = is_own_location || origin_of(&self.queue.name).is_some();
        // A dead-letter queue of its own shows that a queue is meant for a consumer.
        let purpose = if found_letters.is_some() && !is_behind_exchange {
            Purpose::Work
        } else {
            self.purpose(broker, &survey).await?
        };
        let signs = Signs {
            totals: survey.totals.filter(|_| broker.live_facts().has_totals),
            recent: self.queue.report.as_ref().filter(|report| report.totals.is_some()).and_then(|report| {
                let dead_letters = own_report.map_or(&[][..], |report| &report.steps);
                Recent::of(&report.steps, dead_letters, report.is_marked_failing)
            }),
            key_wait,
            retry_wait: survey.keys.as_ref().and_then(|keys| Some(keys.retrying.as_ref()?.wait)),
            // A queue that only seems to need no consumer is still expected to have one if the user has named it.
            is_storage: has_letters_of_others
                || purpose == Purpose::Log
                || purpose != Purpose::Work && !self.is_named,
            may_be_timer: purpose == Purpose::Timer,
            is_paused: survey.remark == Some(Remark::Paused),
            has_unsent: survey.oldest_retry >= Some(WINDOW) && self.is_outbox(broker).await?,
            shares_dead_letters: self.options.dead_letter_queue.is_some() || is_behind_exchange,
            delays_are_retries: broker.live_facts().retries == RetryPlace::OnlyDelayed,
            ..Signs::default()
        };
        let is_final = has_letters_of_others || purpose == Purpose::Log;
        let remark = survey
            .remark
            .or_else(|| Some(Remark::Other(self.policy_warning(own_report, is_final)?.to_string())));
        Ok(Counted { counts, signs, remark, keys: survey.keys })
    }

    /// Returns the RabbitMQ policies that threaten the messages, dead letters or retries of the queue. `is_final` is
    /// true for a dead-letter queue or a stream, which has no retries.
    fn policy_warning(&self, dead_report: Option<&Report>, is_final: bool) -> Option<PolicyWarning> {
        let report = self.queue.report.as_ref()?;
        // The queue of another application will never get a wait queue, so a policy that would match one does no harm.
        let is_used =
            report.is_own || self.is_named || dead_report.is_some() || !report.wait_queues.is_empty();
        let needs_queues = is_used && !is_final;
        let is_default = self
            .location
            .as_ref()
            .is_ok_and(|location| location.queue == dead_letter_queue(&self.queue.name));
        let dead_letters = match dead_report {
            Some(dead_report) => &dead_report.hazards.as_dead_letter_queue[..],
            None if needs_queues && is_default => &report.hazards.of_missing_dead_letter_queue,
            None => &[],
        };
        if needs_queues {
            PolicyWarning::of(&report.hazards.of_queue, dead_letters, &report.hazards.of_wait_queues)
        } else {
            PolicyWarning::of(&[], dead_letters, &[])
        }
    }

    /// Counts the queue. For a queue without a dead-letter queue, uses only the report of the management API if it has
    /// one. Such a queue may belong to another program, and counting it would renew its expiry.
    async fn survey(&self, broker: &Broker, has_dead_letter_queue: bool) -> Result<Survey> {
        let fresh = broker.survey(&self.queue.name, &self.options);
        let Some(report) = &self.queue.report else { return fresh.await };
        let reported = report.stats.map(|stats| Survey {
            estimates: Estimates::ALL,
            presence: report.has_consumers.map_or(Presence::Unknown, Presence::known),
            ..stats.into()
        });
        let survey = match reported {
            Some(reported) if !has_dead_letter_queue => reported,
            reported => match fresh.await {
                Err(error) if is_forbidden(&error) => reported.ok_or(error)?,
                fresh => fresh?,
            },
        };
        Ok(survey.with_report(report))
    }

    /// Returns `None` if the dead-letter queue does not exist.
    async fn count_dead_letters(&self, report: Option<&Report>) -> Result<Option<Count>> {
        let counted = match &self.location {
            // The management API has listed the queue, but not its dead-letter queue.
            Ok(_) if self.queue.report.is_some() && report.is_none() => return Ok(None),
            Ok(location) => self.letters.count_with(location, report).await,
            Err(error) => Err(error.clone()),
        };
        let reported =
            report.and_then(|report| report.stats).map(|stats| stats.ready + stats.in_flight.unwrap_or(0));
        match counted {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) if error.is_for_missing_permission() || is_forbidden(&error) && reported.is_some() => {
                Ok(Some(Count::new(reported, true)))
            }
            counted => Ok(Some(counted?.count)),
        }
    }

    /// Returns the count for a dead-letter queue that does not exist. That is 0 for the default queue, which the first
    /// dead letter creates, because an alert needs the 0 before it. Any other name may be mistyped, so its count is
    /// unknown.
    fn count_of_missing(&self) -> Count {
        let has_exchange = self.queue.report.as_ref().is_some_and(|report| report.has_dead_letter_exchange);
        if has_exchange || self.options.dead_letter_queue.is_some() {
            Count::Unknown
        } else {
            Count::Exact(0)
        }
    }

    async fn age_of_oldest(&self, broker: &Broker, survey: &Survey) -> Result<Option<Duration>> {
        if let Some(report) = &self.queue.report {
            return Ok(report.oldest);
        }
        if survey.stats.ready == 0 {
            return Ok(None);
        }
        let view = broker.view(&self.queue.name, &self.options)?;
        let oldest = broker.call("stats", |backend| backend.tools().age_of_oldest(view)).await;
        Ok(optional(oldest, "the age of the oldest message")?.flatten())
    }

    /// Returns what the queue is for. Asks the broker only about one that has ready messages and no consumer.
    async fn purpose(&self, broker: &Broker, survey: &Survey) -> Result<Purpose> {
        let looks_abandoned = survey.presence == Presence::Absent && survey.stats.ready > 0;
        if self.queue.report.is_some() || !looks_abandoned {
            return Ok(survey.purpose);
        }
        let view = broker.view(&self.queue.name, &self.options)?;
        let found = broker.call("find queue", |backend| backend.tools().find_purpose(view)).await;
        Ok(optional(found, "the TTL of the queue")?.flatten().unwrap_or(survey.purpose))
    }

    /// Returns true if the first message has a header that names a destination, as those in an outbox do.
    async fn is_outbox(&self, broker: &Broker) -> Result<bool> {
        let first = WaitingMessages::new(broker, &self.queue.name).options(self.options.clone()).limit(1);
        for part in [first.clone(), first.in_flight()] {
            if let Some(found) =
                optional(part.list().await, "the first message")?.and_then(|mut all| all.pop())
            {
                return Ok(Message::DESTINATIONS
                    .iter()
                    .any(|name| found.message.headers().get(name).is_some()));
            }
        }
        Ok(false)
    }
}

fn is_forbidden(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Refused | ErrorKind::AlreadyClaimed)
}

/// Leaves a fact unknown after an error, because it can need a permission that the counts do not.
fn optional<T>(result: Result<T>, fact: &'static str) -> Result<Option<T>> {
    let result = unless_disconnected(result)?;
    if let Err(error) = &result {
        tracing::debug!(target: "windlass::overview", fact, error = %Escaped(Chain(error)), "a fact is unknown");
    }
    Ok(result.ok())
}

/// Returns a lost connection as the outer error, which ends the whole count, because each further queue would wait for
/// it, too. The inner error concerns only one queue.
fn unless_disconnected<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::Disconnected => Err(error),
        result => Ok(result),
    }
}
