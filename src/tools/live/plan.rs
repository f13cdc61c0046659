//! Plans and runs the changes of a live queue: deleting selected messages, ending their delays, and emptying or deleting
//! the queue.
//!
//! Planning only reads. It collects the storage key of each message, so that the run changes only what the user has
//! confirmed. Where the broker can only purge a whole queue, the plan counts it with [`QueueContent`] instead. The
//! deletion of a queue counts again before it runs, and refuses if messages may have arrived since.
//!
//! A wait queue is a RabbitMQ queue in which windlass keeps the delayed messages of another queue.

use std::collections::BTreeMap;
use std::fmt;
use std::future::pending;
use std::ops::ControlFlow;
use std::time::SystemTime;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};

use super::{WaitingMessage, WaitingMessages};
use crate::broker::Broker;
use crate::broker::backend::{
    Change, Count, Emptying, Part, Presence, RetryPlace, StorageKey, Survey, WaitQueue,
};
use crate::codec::queue::origin_of;
use crate::error::text::age;
use crate::error::{Error, ErrorKind, Result};
use crate::precompiled::Precompiled;
use crate::source::SourceOptions;
use crate::tools::conditions::{Conditions, Scope, require_choice};
use crate::tools::partial_failure::BulkChange;

/// The number of messages that one request changes.
const BATCH: usize = 1_000;

/// The caveat for deleting messages from a queue that is ordered by key.
const GAP: &str = "this queue is ordered by key: if you delete these messages, later messages with the same keys \
     will still be handled, even if they depend on the deleted ones";

const IN_FLIGHT: &str = "a message that is in flight cannot be changed; stop its consumer first";

/// A change of a live queue that has counted its messages, and has changed nothing yet.
///
/// ```
/// # async fn empty(broker: &windlass::Broker, ask: impl Fn(String) -> bool) -> windlass::Result<()> {
/// use windlass::live::Plan;
///
/// let repair = Plan::empty_queue(broker, "orders", &Default::default()).await?;
/// if ask(format!("Delete {} messages? {}", repair.total(), repair.caveats().join("; "))) {
///     repair.run().await?;
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "a repair changes nothing until it runs"]
pub struct Plan {
    messages: WaitingMessages,
    work: Work,
    count: u64,
    caveats: Vec<String>,
    /// `count` with its accuracy.
    total: Count,
    reports_estimate: bool,
    scope: Scope,
    stop: Shared<BoxFuture<'static, ()>>,
    on_progress: Box<dyn Fn(u64) + Send + Sync>,
}

/// The requests that a run sends.
enum Work {
    /// Changes the messages with these storage keys.
    Change(Change, Vec<StorageKey>),
    /// Empties these wait queues and the queue with a command of the broker.
    Purge(Vec<WaitQueue>),
    /// Deletes the queue. Has the count that the user has confirmed, if any.
    DeleteQueue(Option<Baseline>),
}

impl Plan {
    fn new(
        messages: WaitingMessages,
        count: u64,
        work: Work,
        caveats: impl IntoIterator<Item = String>,
    ) -> Self {
        let of_letters = origin_of(&messages.queue).map(|origin| {
            format!(
                "this queue holds the dead letters of \"{origin}\"; the command does not \
                affect \"{origin}\" itself"
            )
        });
        let deletes_some = count > 0 && matches!(work, Work::Change(Change::Delete, _));
        let of_removal = messages.broker.live_facts().removal_caveat.filter(|_| deletes_some).map(Into::into);
        let caveats = of_letters.into_iter().chain(caveats).chain(of_removal).collect();
        Self {
            messages,
            work,
            count,
            caveats,
            total: Count::Exact(count),
            reports_estimate: false,
            scope: Scope::default(),
            stop: pending().boxed().shared(),
            on_progress: Box::new(|_| {}),
        }
    }

    /// Returns the number of messages that the repair has found. Only [emptying](Self::empty_queue) a queue on RabbitMQ or SQS,
    /// and [deleting](Self::delete_queue) one whose [total](Self::total) is not exact, can affect more.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the number of messages that the repair affects, with its accuracy. Show this one in a question.
    pub fn total(&self) -> Count {
        self.total
    }

    /// Returns a sentence for each thing that may surprise, such as messages that stay. Show them before a confirmation.
    pub fn caveats(&self) -> Vec<String> {
        self.caveats.clone()
    }

    /// Returns the filters and the first messages, for a confirmation.
    #[doc(hidden)]
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Returns true if the broker can only estimate the number that [`run`](Self::run) returns.
    #[doc(hidden)]
    pub fn reports_estimate(&self) -> bool {
        self.reports_estimate
    }

    /// Ends the run early when `stop` completes. Dropping the future of the run is safe, too.
    pub fn until(self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { stop: stop.boxed().shared(), ..self }
    }

    /// Sets a function that receives the number of changed messages, after each batch.
    pub fn on_progress(self, observe: impl Fn(u64) + Send + Sync + 'static) -> Self {
        Self { on_progress: Box::new(observe), ..self }
    }

    /// Carries out the repair, and returns the number of changed messages.
    ///
    /// The number is below the [count](Self::count) if consumers have taken messages meanwhile, or the run was stopped.
    /// It is an estimate on SQS, and for a deleted queue whose [total](Self::total) is not exact.
    ///
    /// # Errors
    ///
    /// The first error of the broker, which says if the outcome is unknown. Earlier changes stay, so plan the repair again
    /// to continue.
    pub async fn run(self) -> Result<u64> {
        self.run_boxed().await
    }

    #[inline(never)]
    fn run_boxed(self) -> Precompiled<'static, Result<u64>> {
        Box::pin(async move {
            let mut done = 0;
            let result = match &self.work {
                Work::Change(change, keys) => self.change(*change, keys, &mut done).await,
                Work::Purge(wait_queues) => self.messages.purge(wait_queues, &mut done).await,
                Work::DeleteQueue(confirmed) => return self.messages.delete_queue(*confirmed).await,
            };
            (self.on_progress)(done);
            result.map(|()| done).map_err(|error| self.bulk_change().explain(error, done))
        })
    }

    async fn change(&self, change: Change, keys: &[StorageKey], done: &mut u64) -> Result<()> {
        let WaitingMessages { broker, queue, options, .. } = &self.messages;
        let view = broker.view(queue, options)?;
        for batch in keys.chunks(BATCH) {
            if self.stop.clone().now_or_never().is_some() {
                break;
            }
            *done +=
                broker.call("change messages", |backend| backend.tools().change(view, change, batch)).await?;
            (self.on_progress)(*done);
        }
        Ok(())
    }

    fn bulk_change(&self) -> BulkChange {
        let (operation, participle) = match self.work {
            Work::Change(Change::RunNow, _) => ("run messages now", "made ready"),
            _ => ("delete messages", "deleted"),
        };
        BulkChange { operation, things: "messages", participle, copies: false }
    }

    /// Finds the ready and the delayed messages of a queue, to delete them. The queue and its dead letters stay.
    ///
    /// Messages that arrive later stay, too. For that, this reads the whole queue, and keeps a few dozen bytes for each
    /// message. RabbitMQ and SQS can only delete all messages at once, so there the run also takes the later ones.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist. `Unsupported` on Kafka, and for a stream on Redis or NATS that other groups
    /// may read.
    #[doc(alias("purge", "purge_queue", "queue_purge"))]
    pub async fn empty_queue(broker: &Broker, queue: &str, options: &SourceOptions) -> Result<Self> {
        WaitingMessages::new(broker, queue).options(options.clone()).plan_emptying().await
    }

    /// Counts all messages of a queue, to [delete the queue](Broker::delete_queue) with them. Its dead letters stay.
    ///
    /// The run counts again, and returns `Refused` if it finds that further messages may have arrived. On RabbitMQ, it
    /// also deletes the wait queues.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist.
    pub async fn delete_queue(broker: &Broker, queue: &str, options: &SourceOptions) -> Result<Self> {
        WaitingMessages::new(broker, queue).options(options.clone()).plan_deletion().await
    }

    /// Lets the deletion of a queue take any messages that have arrived, because nobody has confirmed a count.
    #[doc(hidden)]
    pub fn whatever_it_holds(mut self) -> Self {
        if let Work::DeleteQueue(confirmed) = &mut self.work {
            *confirmed = None;
        }
        self
    }
}

impl fmt::Debug for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Plan")
            .field("queue", &self.messages.queue)
            .field("count", &self.count)
            .finish_non_exhaustive()
    }
}

/// The keys that a scan has found, and the messages that cannot be changed.
#[derive(Default)]
struct Found {
    keys: Vec<StorageKey>,
    /// The number of such messages for each reason.
    skipped: BTreeMap<&'static str, usize>,
    scope: Scope,
}

impl<F> WaitingMessages<F> {
    /// Finds the selected messages, to delete them. Those that a consumer receives before the run are skipped.
    ///
    /// # Errors
    ///
    /// `Invalid` without a filter or [`all`](Self::all). `NotFound` if the queue does not exist. `Unsupported` on RabbitMQ,
    /// SQS and Kafka, and for a stream on Redis or NATS that other groups may read.
    pub async fn plan_delete(&self) -> Result<Plan> {
        require_choice(self.takes_all || self.conditions.narrows(), "delete messages", &self.queue)?;
        self.plain().plan("delete messages", Change::Delete).await
    }

    /// Finds the selected messages that are delayed, to make them ready. Each keeps its attempt.
    ///
    /// On RabbitMQ over `amqp://`, this takes no filter except a limit.
    ///
    /// # Errors
    ///
    /// `NotFound` and `Unsupported`, as for [`plan_delete`](Self::plan_delete).
    pub async fn plan_run_now(&self) -> Result<Plan> {
        let parts: &[_] = if self.parts.contains(&Part::Delayed) { &[Part::Delayed] } else { &[] };
        WaitingMessages { parts, ..*self.plain() }.plan("run messages now", Change::RunNow).await
    }
}

impl WaitingMessages {
    #[inline(never)]
    fn plan(&self, operation: &'static str, change: Change) -> Precompiled<'_, Result<Plan>> {
        Box::pin(async move {
            if change == Change::RunNow
                && let Some(plan) = self.plan_wait_queues(operation).await?
            {
                return Ok(plan);
            }
            self.refuse(operation, self.broker.live_facts().no_changes)?;
            let mut found = Found::default();
            self.find(&mut found).await?;
            // A search by id also finds the unacked messages on NATS, so a deletion by id needs no warning about them.
            let unacked = if change == Change::Delete && self.conditions.ids.is_some() {
                None
            } else {
                self.hidden_retries_caveat().await?
            };
            self.plan_found(operation, change, found, unacked).await
        })
    }

    /// Plans to end the delays in wait queues, which can only be read from their heads. Returns `None` if the broker has
    /// none, or if a filter is set.
    async fn plan_wait_queues(&self, operation: &'static str) -> Result<Option<Plan>> {
        const UNLISTED: &str = "the user may not see the wait queues, in which RabbitMQ keeps delayed messages; \
            grant it the read permission on `<queue>.wait.*`";
        let selects_all = self.conditions == Conditions::default() && !self.parts.is_empty();
        if self.broker.live_facts().retries != RetryPlace::WaitQueues || !selects_all {
            return Ok(None);
        }
        let content = QueueContent::of(self).await?;
        self.refuse(operation, content.lacks_wait_queues.then_some(UNLISTED))?;
        // The key of each message is the name of its wait queue.
        let keys = content
            .wait_queues
            .iter()
            .flat_map(|queue| (0..queue.messages).map(|_| StorageKey::from(queue.name.clone())));
        let keys = Vec::from_iter(keys.take(self.limit));
        let caveat = (content.delayed_in_place > 0).then(|| {
            format!(
                "about {} messages will remain delayed until they are due, because windlass cannot shorten \
                 a delay that RabbitMQ applies itself (`x-delayed-retry-type`)",
                content.delayed_in_place
            )
        });
        Ok(Some(Plan::new(self.clone(), keys.len() as u64, Work::Change(Change::RunNow, keys), caveat)))
    }

    /// Adds the selected messages to `found`.
    async fn find(&self, found: &mut Found) -> Result<()> {
        let now = self.broker.clock().wall();
        let mut keep = |waiting: WaitingMessage, key| {
            match key {
                StorageKey::Fixed(reason) => *found.skipped.entry(reason).or_default() += 1,
                StorageKey::InFlight(_) => *found.skipped.entry(IN_FLIGHT).or_default() += 1,
                key => {
                    found.keys.push(key);
                    found.scope.note(&waiting.message, || Some(state(&waiting, now)));
                }
            }
            ControlFlow::Continue(())
        };
        self.search(&mut keep).await
    }

    /// Returns `Unsupported` if there are matches, and none of them can be changed.
    async fn plan_found(
        &self,
        operation: &'static str,
        change: Change,
        Found { keys, skipped, scope }: Found,
        caveat: Option<String>,
    ) -> Result<Plan> {
        if keys.is_empty() && !skipped.is_empty() {
            let reasons = Vec::from_iter(skipped.keys().copied());
            self.refuse(operation, Some(&reasons.join("; also, ")))?;
        }
        let skipped = skipped
            .into_iter()
            .map(|(reason, count)| format!("{count} of the messages will be skipped: {reason}"));
        let leaves_gap =
            change == Change::Delete && !keys.is_empty() && self.broker.keeps_order(&self.queue).await;
        let caveats = skipped.chain(caveat).chain(leaves_gap.then(|| GAP.to_owned()));
        let plan = Plan::new(self.clone(), keys.len() as u64, Work::Change(change, keys), caveats);
        let part = match self.parts {
            [Part::Ready] => Some("ready".to_owned()),
            [Part::Delayed] => Some("delayed".to_owned()),
            _ => None,
        };
        let filters = part.into_iter().chain(self.conditions.describe()).collect();
        Ok(Plan { scope: Scope { filters, ..scope }, ..plan })
    }

    #[inline(never)]
    fn plan_emptying(self) -> Precompiled<'static, Result<Plan>> {
        Box::pin(async move {
            match self.broker.live_facts().emptying {
                Emptying::Never(reason) => Err(self.unsupported("empty queue", reason)),
                Emptying::AtOnce { takes_all, caveat } => self.plan_at_once(takes_all, caveat).await,
                Emptying::ByKeys => {
                    let content = QueueContent::of(&self).await?;
                    // With a limit, publishers cannot keep the search going.
                    let counted = self.clone().limit(content.known().try_into().unwrap_or(usize::MAX));
                    let mut found = Found::default();
                    // Deleting a retry first would free its key, and the messages behind it would run.
                    counted.clone().ready().find(&mut found).await?;
                    counted.delayed().find(&mut found).await?;
                    let caveat = self.hidden_retries_caveat().await?.or(content.in_flight_caveat());
                    self.plan_found("empty queue", Change::Delete, found, caveat).await
                }
            }
        })
    }

    /// Plans a purge with the broker's own command. `takes_all` is true if that also deletes the messages in flight.
    async fn plan_at_once(self, takes_all: bool, caveat: &str) -> Result<Plan> {
        let content = QueueContent::of(&self).await?;
        let total = if takes_all { content.all() } else { content.purgeable() };
        let count = total.value().unwrap_or(content.survey.stats.ready);
        let caveats = [
            Some(caveat.to_owned()),
            content.wait_queue_caveat(),
            content.in_flight_caveat().filter(|_| !takes_all),
        ];
        let reports_estimate = content.survey.estimates.ready;
        let plan = Plan::new(self, count, Work::Purge(content.wait_queues), caveats.into_iter().flatten());
        Ok(Plan { total: total.with_value(count), reports_estimate, ..plan })
    }

    #[inline(never)]
    fn plan_deletion(self) -> Precompiled<'static, Result<Plan>> {
        Box::pin(async move {
            let content = QueueContent::of(&self).await?;
            if let Some(refusal) = content.survey.no_deletion {
                return Err(refusal);
            }
            let caveats = [
                content.breakdown(),
                content.has_consumer().then(|| {
                    "a consumer is still using this queue; stop the consumer before you delete the queue"
                        .to_owned()
                }),
                content.wait_queue_caveat(),
                self.broker.live_facts().deletion_caveat.map(Into::into),
            ];
            let (count, work) = (content.known(), Work::DeleteQueue(Some(Baseline::of(&content))));
            let total = content.all().with_value(count);
            let plan = Plan::new(self, count, work, caveats.into_iter().flatten());
            Ok(Plan { total, reports_estimate: !total.is_exact(), ..plan })
        })
    }

    /// Empties the queue with the broker's command, and adds the deleted messages to `done`.
    async fn purge(&self, wait_queues: &[WaitQueue], done: &mut u64) -> Result<()> {
        let (broker, plain) = (&self.broker, SourceOptions::default());
        let empty = |view| broker.call("empty queue", move |backend| backend.tools().empty(view));
        // In this order, a message whose delay ends meanwhile is not missed.
        for wait in wait_queues {
            *done += empty(broker.view(&wait.name, &plain)?).await?;
        }
        *done += empty(broker.view(&self.queue, &self.options)?).await?;
        Ok(())
    }

    /// Deletes the queue, unless it has other messages than the confirmed ones. Returns their number.
    async fn delete_queue(&self, confirmed: Option<Baseline>) -> Result<u64> {
        let Self { broker, queue, .. } = self;
        let content = QueueContent::of(self).await?;
        if let Some(arrivals) =
            confirmed.and_then(|confirmed| Baseline::of(&content).arrivals_since(confirmed))
        {
            let text = format!(
                "the queue was not deleted, because {arrivals}; stop its publishers and consumers, and try again"
            );
            let error = Error::new(ErrorKind::Refused, "delete queue").with_transient(false);
            return Err(error.with_message(text).with_context("queue", queue));
        }
        broker.delete_queue(queue).await?;
        // The driver finds only the wait queues of the current stored format.
        for wait in content.reported_wait_queues() {
            broker.delete_queue(&wait.name).await.map_err(|error| {
                Error::new(ErrorKind::Other, "delete queue")
                    .with_message(
                        "the queue was deleted, but not all of its wait queues; delete them by name",
                    )
                    .with_context("wait queue", &wait.name)
                    .with_source(error)
            })?;
        }
        Ok(content.known())
    }
}

fn state(WaitingMessage { is_delayed, due_at, .. }: &WaitingMessage, now: SystemTime) -> String {
    match (is_delayed, due_at) {
        (true, Some(time)) => format!("due in {}", age(time.duration_since(now).unwrap_or_default())),
        (true, None) => "delayed".to_owned(),
        (false, _) => "ready".to_owned(),
    }
}

/// The numbers that show whether a queue still has only the messages that were counted.
#[derive(Clone, Copy)]
struct Baseline {
    messages: u64,
    /// The broker's counter of settlements, if it has an exact one.
    settled: Option<u64>,
}

impl Baseline {
    fn of(content: &QueueContent) -> Self {
        Self { messages: content.current(), settled: content.settled() }
    }

    /// Returns the reason to think that the queue has messages that it did not have at an earlier count.
    fn arrivals_since(self, earlier: Self) -> Option<String> {
        let (before, now) = (earlier.messages, self.messages);
        if now > before {
            return Some(format!("its number of messages has grown from {before} to {now} since the count"));
        }
        (now > 0 && self.settled != earlier.settled)
            .then(|| "it has been consumed since the count, so its messages may be new ones".to_owned())
    }
}

/// The counts of a whole queue and its wait queues, for the plans that affect all of its messages.
///
/// | total | counts | use it for |
/// |---|---|---|
/// | `known` | all that the broker reports; an unknown number counts as 0 | a limit or a plain number |
/// | `all` | the same messages, with their accuracy | the total that the user confirms |
/// | `current` | `known`, without messages in flight that only an old report has | noticing new messages before a deletion |
/// | `purgeable` | those that a purge deletes, so none in flight | the total of a purge |
///
/// If `survey.stats.delayed` is `Some` after a report, it includes the wait queues, because `Survey::with_report` adds them.
struct QueueContent {
    survey: Survey,
    wait_queues: Vec<WaitQueue>,
    /// True if the queue may have wait queues that the user may not see.
    lacks_wait_queues: bool,
    /// The messages that RabbitMQ delays within the queue.
    delayed_in_place: u64,
    /// True if RabbitMQ's management API has reported on the queue.
    has_report: bool,
    /// True if the broker's counts lag, or lack messages. A number that it does not report is then unknown. On other brokers,
    /// such a number is a part of another one.
    has_partial_stats: bool,
    /// True if the broker keeps delayed messages in wait queues.
    has_wait_queues: bool,
}

impl QueueContent {
    async fn of(WaitingMessages { broker, queue, options, .. }: &WaitingMessages) -> Result<Self> {
        let mut survey = broker.survey(queue, options).await?;
        let report = broker.report(queue).await?;
        let wait_queues = broker.wait_queues(queue, report.as_ref()).await?;
        let facts = broker.live_facts();
        let has_wait_queues = facts.retries == RetryPlace::WaitQueues;
        if let Some(report) = &report {
            survey = survey.with_report(report);
            // The report can be older than the deliveries, and "about 0" invites a quick confirmation. So while the queue
            // may have a consumer, 0 messages in flight count as an unknown number.
            survey.stats.in_flight.take_if(|count| *count == 0 && survey.presence != Presence::Absent);
        }
        Ok(Self {
            survey,
            lacks_wait_queues: has_wait_queues && wait_queues.is_none(),
            delayed_in_place: report.as_ref().and_then(|report| report.stats?.delayed).unwrap_or(0),
            wait_queues: wait_queues.unwrap_or_default(),
            has_report: report.is_some(),
            has_partial_stats: facts.has_partial_stats,
            has_wait_queues,
        })
    }

    fn has_consumer(&self) -> bool {
        self.survey.presence == Presence::Present
    }

    fn in_wait_queues(&self) -> u64 {
        self.wait_queues.iter().map(|queue| queue.messages).sum()
    }

    /// Returns the sum of the known numbers. Wait queues can be counted before the broker has statistics.
    fn known(&self) -> u64 {
        self.survey.known() + if self.survey.stats.delayed.is_none() { self.in_wait_queues() } else { 0 }
    }

    /// Like [`known`](Self::known), without the messages in flight that a report still has after their consumer has left.
    fn current(&self) -> u64 {
        let outdated = self.survey.stats.in_flight.filter(|_| self.has_report && !self.has_consumer());
        self.known() - outdated.unwrap_or(0)
    }

    /// Returns the number of settlements so far, unless it is unknown or lags.
    fn settled(&self) -> Option<u64> {
        self.survey.totals.filter(|_| !self.has_partial_stats).map(|totals| totals.settled)
    }

    /// Returns the wait queues that the management API has listed.
    fn reported_wait_queues(&self) -> &[WaitQueue] {
        if self.has_report { &self.wait_queues } else { &[] }
    }

    /// Returns the number of all messages: ready, delayed and in flight.
    fn all(&self) -> Count {
        let survey = &self.survey;
        match self.has_partial_stats {
            true => survey.ready() + survey.delayed() + survey.in_flight(),
            // Elsewhere, a missing number is a part of another one.
            false => survey.ready().with_value(survey.known()),
        }
    }

    /// Returns the messages that a purge of the queue and its wait queues deletes.
    fn purgeable(&self) -> Count {
        let is_all_apart = self.has_wait_queues && self.delayed_in_place == 0;
        self.survey.ready()
            + if is_all_apart { Count::Exact(self.in_wait_queues()) } else { self.survey.delayed() }
    }

    /// Names the parts of a total that is not exact.
    fn breakdown(&self) -> Option<String> {
        let survey = &self.survey;
        let [ready, delayed, in_flight] =
            [survey.ready(), survey.delayed(), survey.in_flight()].map(in_words);
        (!self.all().is_exact()).then(|| {
            format!(
                "the message count is not exact (ready: {ready}, delayed: {delayed}, in flight: {in_flight})"
            )
        })
    }

    fn in_flight_caveat(&self) -> Option<String> {
        match self.survey.in_flight() {
            Count::Exact(count @ 1..) => Some(format!("messages in flight ({count}) will not be deleted")),
            Count::Approximate(count @ 1..) => {
                Some(format!("messages in flight (about {count}) will not be deleted"))
            }
            Count::Unknown if self.has_consumer() => {
                Some("any messages in flight will not be deleted".to_owned())
            }
            _ => None,
        }
    }

    fn wait_queue_caveat(&self) -> Option<String> {
        const HIDDEN: &str = "delayed messages will not be deleted, because the user may not see the wait queues; to \
            delete them too, grant it the configure and read permissions on `<queue>.wait.*`";
        const OLDER: &str = "messages that windlass 0.1 has delayed will not be deleted, because only RabbitMQ's \
            management API finds them; if there are any, use `--admin-url` or `Connector::management_api`";
        let text = if self.lacks_wait_queues { HIDDEN } else { OLDER };
        (self.has_wait_queues && !self.has_report).then(|| text.to_owned())
    }
}

fn in_words(count: Count) -> String {
    match count {
        Count::Exact(count) => count.to_string(),
        Count::Approximate(count) => format!("about {count}"),
        Count::Unknown => "unknown".to_owned(),
    }
}
