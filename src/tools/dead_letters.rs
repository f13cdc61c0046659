//! Dead letters: count and list them, redrive them to their queue, or purge them.
//!
//! The dead letters of the queue `orders` are in the queue `orders.dlq`, unless its consumers have other
//! [options](DeadLetters::options). If RabbitMQ has no such queue, a connection with the management API looks behind the
//! queue's dead-letter exchange. The same code works on every broker.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> windlass::Result<()> {
//! # let memory = windlass::memory::MemoryBroker::new();
//! # memory.queue("orders").publish("{}");
//! # let broker = memory.broker();
//! # let source = broker.source("orders").await?;
//! # let receipt = source.receive().await?.receipt;
//! # source.nack(receipt, windlass::source::Nack::dead_letter("retry_exhausted:4")).await?;
//! use windlass::dead_letters::DeadLetters;
//! use windlass::source::DeadLetter;
//!
//! let letters = DeadLetters::new(&broker, "orders").cause("retry_exhausted");
//! for message in letters.list().await? {
//!     println!("{} {:?}", message.id(), DeadLetter::of(&message));
//! }
//! let summary = letters.rate(50).redrive().await?;
//! assert_eq!(summary.done, 1);
//! # Ok(())
//! # }
//! ```
//!
//! # Selecting
//!
//! All commands use the same filter, and search the whole queue. A dead letter must meet each type of condition, with
//! any of its values. Pass a list of values to [`ids`](DeadLetters::ids) or [`any_of`](DeadLetters::any_of). An empty list or
//! an empty text selects nothing. A redrive also keeps the messages that name another queue or none, and those that have
//! [expired](DeadLetters::include_expired).
//!
//! A purge or an [edit](DeadLetters::edit) needs a filter, or a call of [`all`](DeadLetters::all).
//!
//! A [scan](DeadLetters::scan) does not follow the dead letters that arrive while it runs, but it can include those that
//! overtake older ones by their priority. If another run holds some, it [ends early](Summary::ended_early).
//!
//! On RabbitMQ and SQS, browsing can change the order of dead letters. So two commands with a
//! [limit](DeadLetters::limit) can select different ones there. A [`Plan`] always acts on the dead letters that it has
//! counted.
//!
//! Several queues can share a dead-letter queue that is not named `<queue>.dlq`. There, the dead letters of other
//! queues are [counted](DeadLetters::count), but not listed, redriven or deleted. A message that names no queue is
//! listed, and is redriven or deleted only by its [id](DeadLetters::id), or with
//! [`include_unknown_origin`](DeadLetters::include_unknown_origin).
//!
//! # Guarantees
//!
//! [`redrive`](DeadLetters::redrive) and [`purge`](DeadLetters::purge) look at each dead letter once, and end when they
//! have seen those that the queue had at the start. So a message that fails again at once is redriven only once. The
//! counts of SQS lag, so a run there goes on until no further dead letter from before its start arrives for 3 s.
//!
//! They [end early](Summary::ended_early) if no dead letter arrives for 10 s, because another consumer has the rest.
//! While they hold dead letters that stay, they wait for at most a quarter of the lease. They can be stopped at any
//! time, and started again. A redriven message is published and confirmed before its dead letter is deleted, so a crash
//! can leave a duplicate, but loses nothing.
//!
//! Dead letters that a run does not select stay in the queue. On PostgreSQL, SQLite and Redis, a purge does not touch them,
//! nor does a redrive of up to 100 [ids](DeadLetters::id). Otherwise, some move to the end of the queue, for example if there are
//! more than 1,000.
//!
//! RabbitMQ sorts dead letters by their priority, so a moved or a new one can get ahead of those that the run has yet to
//! see. If that one must make room, too, it goes behind all priorities. It keeps its own in a header, and has it again when
//! it is listed, exported, redriven or moved.
//!
//! In a shared dead-letter queue, those of other queues move only if there are more than 10,000 or 32 MiB. One of them
//! never moves if it names no queue, or if the broker itself has dead-lettered it, because a copy would lose its
//! origin. After 10,000, the run ends early at such a one.

// This file has the selection, and decides which dead letters match. `location` finds and counts the dead-letter queue,
// `scan` reads it, `plan` prepares a change, and `run` carries one out, usually with a `pass` through the queue.
mod breakdown;
mod edit;
mod location;
mod pass;
mod plan;
mod run;
mod scan;

use std::fmt;
use std::future::pending;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::{BoxFuture, FutureExt, Shared};

pub use super::conditions::Narrowed;
pub use breakdown::{Breakdown, CauseGroup};
pub use edit::Edit;
pub use plan::Plan;

#[cfg(feature = "dashboard")]
pub(super) use breakdown::Tally;
pub(super) use location::Location;

use self::breakdown::is_in_group;
use super::conditions::{Conditions, any_of, any_or_none, require_choice};
use super::partial_failure::{BulkChange, is_refusal};
use crate::broker::Broker;
use crate::broker::backend::Count;
use crate::codec::queue::origin_of;
use crate::error::text::duration;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::precompiled::Precompiled;
use crate::source::expiry::{EXPIRED, is_expired_letter};
use crate::source::{Cause, DeadLetter, SourceOptions};

/// The dead letters of one queue, or those that match a filter.
///
/// `F` [keeps a loop](Narrowed) from building a filter that an empty list would leave out.
#[must_use = "this only selects dead letters; call `list`, `redrive` or `purge`"]
pub struct DeadLetters<F = ()> {
    broker: Broker,
    queue: String,
    options: SourceOptions,
    filter: Filter,
    /// True if a purge or an edit needs no filter.
    takes_all: bool,
    /// The time from which ages count, if it is not the start of the command.
    now: Option<SystemTime>,
    limit: usize,
    /// The number of dead letters after which a scan ends, whether they match or not.
    sample: Option<usize>,
    is_newest_first: bool,
    includes_unknown_origin: bool,
    includes_expired: bool,
    edit: Option<Edit>,
    rate: Option<u32>,
    stop: Shared<BoxFuture<'static, ()>>,
    on_progress: Arc<dyn Fn(&Summary) + Send + Sync>,
    filters: PhantomData<fn() -> F>,
}

impl DeadLetters {
    /// Selects all dead letters of a queue. Takes the name of the queue or of its dead-letter queue.
    pub fn new(broker: &Broker, queue: &str) -> Self {
        Self {
            broker: broker.clone(),
            queue: origin_of(queue).unwrap_or(queue).to_owned(),
            options: SourceOptions::default(),
            filter: Filter::default(),
            takes_all: false,
            now: None,
            limit: usize::MAX,
            sample: None,
            is_newest_first: false,
            includes_unknown_origin: false,
            includes_expired: false,
            edit: None,
            rate: None,
            stop: pending().boxed().shared(),
            on_progress: Arc::new(|_| {}),
            filters: PhantomData,
        }
    }
}

impl<F> DeadLetters<F> {
    /// Sets the options with which the queue is consumed. They decide where its dead letters are, and which group
    /// receives them after a redrive.
    pub fn options(mut self, options: SourceOptions) -> Self {
        self.options = options;
        self
    }

    /// Allows a [purge](Self::purge) or an [edit](Self::edit) without a filter, so that it takes every dead letter.
    ///
    /// Without this call, both refuse to, so that a forgotten filter deletes nothing. A
    /// [limit](Self::limit) does not count as a filter.
    pub fn all(self) -> Self {
        Self { takes_all: true, ..self }
    }

    /// Selects dead letters with this [code](crate::source::Cause::code). Call it again to add another code.
    ///
    /// The part after a colon can be left out: `retry_exhausted` also selects `retry_exhausted:4`. The code of the last
    /// attempt counts, too: `panic` selects the messages whose retries ended with a panic.
    pub fn cause(mut self, code: impl Into<String>) -> DeadLetters<Narrowed<F>> {
        self.filter.causes.push(code.into());
        self.cast()
    }

    /// Selects dead letters of this kind, such as `order.created`. Call it again to add another kind.
    ///
    /// The kind is the one that a router has [recorded](crate::source::Cause::kind), or else the one that the publisher
    /// has [set](crate::Message::with_kind).
    pub fn kind(mut self, kind: impl Into<String>) -> DeadLetters<Narrowed<F>> {
        self.filter.conditions.kinds.push(kind.into());
        self.cast()
    }

    /// Selects dead letters with this [key](crate::Message::with_key). Call it again to add another key.
    pub fn key(mut self, key: impl ToString) -> DeadLetters<Narrowed<F>> {
        self.filter.conditions.keys.push(key.to_string());
        self.cast()
    }

    /// Selects the message with this id. For a list, use [`ids`](Self::ids).
    pub fn id(self, id: impl Into<String>) -> DeadLetters<Narrowed<F>> {
        self.ids([id]).cast()
    }

    /// Selects the messages with these ids. An empty list selects none.
    pub fn ids(mut self, ids: impl IntoIterator<Item: Into<String>>) -> Self {
        self.filter.conditions.add_ids(ids);
        self
    }

    /// Selects the dead letters that match one filter, such as [`key`](Self::key), with any value of a list. An empty
    /// list selects none.
    ///
    /// ```
    /// # fn select(broker: &windlass::Broker, customers: Vec<u64>) {
    /// use windlass::dead_letters::DeadLetters;
    ///
    /// let selected = DeadLetters::new(broker, "orders").any_of(customers, DeadLetters::key);
    /// # }
    /// ```
    pub fn any_of<V>(
        mut self,
        values: impl IntoIterator<Item = V>,
        filter: impl Fn(Self, V) -> DeadLetters<Narrowed<F>>,
    ) -> Self {
        let mut values = values.into_iter().peekable();
        self.filter.conditions.has_empty_list |= values.peek().is_none();
        values.fold(self, |selected, value| filter(selected, value).cast())
    }

    /// Changes only the type argument.
    pub(super) fn cast<G>(self) -> DeadLetters<G> {
        let Self {
            broker,
            queue,
            options,
            filter,
            takes_all,
            now,
            limit,
            sample,
            is_newest_first,
            includes_unknown_origin,
            includes_expired,
            edit,
            rate,
            stop,
            on_progress,
            filters: _,
        } = self;
        DeadLetters {
            broker,
            queue,
            options,
            filter,
            takes_all,
            now,
            limit,
            sample,
            is_newest_first,
            includes_unknown_origin,
            includes_expired,
            edit,
            rate,
            stop,
            on_progress,
            filters: PhantomData,
        }
    }

    /// Returns this selection in the type for which the commands are compiled. The box keeps their futures small.
    fn plain(&self) -> Box<DeadLetters> {
        Box::new(self.clone().cast())
    }

    /// Selects dead letters whose [last error](CauseGroup::error) contains this text. Call it again to add another text.
    ///
    /// The error of a [`CauseGroup`] works, too, with its `#` for words with digits.
    pub fn error_contains(mut self, text: impl Into<String>) -> DeadLetters<Narrowed<F>> {
        self.filter.conditions.errors.push(text.into());
        self.cast()
    }

    /// Selects messages that have this header, with any value.
    pub fn has_header(mut self, name: impl Into<String>) -> DeadLetters<Narrowed<F>> {
        self.filter.conditions.headers.push((name.into(), None));
        self.cast()
    }

    /// Selects messages whose header has this value. Numbers and booleans are compared as text.
    ///
    /// Call it again to add another value, or to require another header as well.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> DeadLetters<Narrowed<F>> {
        self.filter.conditions.headers.push((name.into(), Some(value.into())));
        self.cast()
    }

    /// Selects messages whose body contains this text. Call it again to add another text.
    ///
    /// A [compressed](crate::codec#compression) body is searched in its plain form. If it cannot be decompressed, it is
    /// searched as it was sent.
    pub fn body_contains(mut self, text: impl Into<String>) -> DeadLetters<Narrowed<F>> {
        self.filter.conditions.texts.push(text.into());
        self.cast()
    }

    /// Selects the [`CauseGroup`] with this key, if any, and replaces the shared [`Conditions`].
    #[cfg(feature = "dashboard")]
    pub(super) fn exactly(mut self, group: Option<u64>, conditions: Conditions) -> Self {
        (self.filter.group, self.filter.conditions) = (group, conditions);
        self
    }

    /// Lets a scan read only the first dead letters: this many, or fewer if they are large.
    #[cfg(feature = "dashboard")]
    pub(super) fn sample(self, count: usize) -> Self {
        Self { sample: Some(count), ..self }
    }

    /// Selects messages that were dead-lettered at least this long ago.
    pub fn older_than(mut self, age: Duration) -> Self {
        self.filter.older_than = age;
        self
    }

    /// Selects messages that were dead-lettered less than this long ago.
    pub fn newer_than(mut self, age: Duration) -> Self {
        self.filter.newer_than = (age < Duration::MAX).then_some(age);
        self
    }

    /// Sets how many dead letters are listed, redriven or deleted. Default: all.
    pub fn limit(mut self, count: usize) -> Self {
        self.limit = count;
        self
    }

    /// Lists the newest dead letters first, and lets a [limit](Self::limit) select those. A redrive keeps their order.
    ///
    /// Each command then reads the whole queue, and holds as many dead letters as the limit allows.
    pub fn newest_first(self) -> Self {
        Self { is_newest_first: true, ..self }
    }

    /// Treats the messages that name no queue as dead letters of this one. For those that another framework has written,
    /// such as Spring's `RepublishMessageRecoverer`.
    ///
    /// If several queues share the dead-letter queue, add a filter, or this queue gets the messages of all.
    pub fn include_unknown_origin(self) -> Self {
        Self { includes_unknown_origin: true, ..self }
    }

    /// Lets a redrive also send the dead letters that have [expired](crate::Message::with_expiration). Their copies no
    /// longer expire. Selecting the [cause](Self::cause) `expired` does the same for the dead letters with that cause.
    ///
    /// A dead letter has expired if it has that cause, or if its [deadline](crate::Message::expires_at) has passed. Any
    /// other one keeps its deadline.
    pub fn include_expired(self) -> Self {
        Self { includes_expired: true, ..self }
    }

    /// Sets changes that a redrive applies to each selected dead letter. The copy keeps its id.
    pub fn edit(self, edit: Edit) -> Self {
        Self { edit: Some(edit), ..self }
    }

    /// Sets how many dead letters are redriven or deleted per second. Default: as many as the broker can take.
    pub fn rate(mut self, per_second: u32) -> Self {
        self.rate = Some(per_second);
        self
    }

    /// Ends each command except `list` early when `stop` completes, such as
    /// [`shutdown_signal()`](crate::shutdown_signal).
    ///
    /// Dropping the future of the run is safe, too, but can leave duplicates.
    pub fn until(mut self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        self.stop = stop.boxed().shared();
        self
    }

    /// Sets a function that receives the progress of each command except `list`, at least once per dead letter.
    pub fn on_progress(mut self, observe: impl Fn(&Summary) + Send + Sync + 'static) -> Self {
        self.on_progress = Arc::new(observe);
        self
    }

    /// Returns the number of dead letters in the queue. Ignores the filter. Includes those that another consumer or a
    /// killed run still holds, if the broker reports them.
    ///
    /// # Errors
    ///
    /// `NotFound` if the dead-letter queue does not exist.
    pub async fn count(&self) -> Result<u64> {
        self.plain().count_boxed().await
    }

    /// Publishes the selected dead letters to their queue again, as first attempts, and deletes them from the
    /// dead-letter queue.
    ///
    /// The copies keep the order in which the dead letters are delivered. Logs the [caveats](Plan::caveats) first.
    ///
    /// Keeps dead letters that come from another queue, or name none and are not selected by their [id](Self::id) or by
    /// [`include_unknown_origin`](Self::include_unknown_origin). [`Summary::foreign`] counts them. Also keeps those that have
    /// expired, unless you [include](Self::include_expired) them. [`Summary::expired`] counts those.
    ///
    /// # Errors
    ///
    /// The first error of the broker. Call this again to continue. After `Stale`, `Unconfirmed` or another sign of a lost
    /// connection, some messages may be in both queues. `Unroutable` if the queue does not exist, or is a topic. The dead
    /// letters of a topic can only be listed and deleted. `Invalid` for an [edit](Self::edit) without a filter or
    /// [`all`](Self::all).
    pub async fn redrive(&self) -> Result<Summary> {
        self.plain().run(Action::Redrive, 0).await
    }

    /// Deletes the selected dead letters. With [`all`](Self::all), this includes all messages in `<queue>.dlq`.
    ///
    /// # Errors
    ///
    /// `Invalid` without a filter or [`all`](Self::all). Otherwise, the first error of the broker. `Stale` if the connection
    /// was lost. Call this again to continue.
    pub async fn purge(&self) -> Result<Summary> {
        self.plain().run(Action::Delete, 0).await
    }
}

impl DeadLetters {
    #[inline(never)]
    fn count_boxed(&self) -> Precompiled<'_, Result<u64>> {
        Box::pin(async move { Ok(self.count_in(&self.find().await?).await?.known) })
    }

    /// Refuses to delete or overwrite all dead letters, unless the program has asked for that.
    fn check_choice(&self, action: Action) -> Result<()> {
        let is_harmless = action == Action::Redrive && self.edit.is_none();
        let has_chosen = is_harmless || self.takes_all || self.filter.narrows();
        require_choice(has_chosen, action.bulk_change().operation, &self.queue)
    }

    /// Returns these dead letters for the search that precedes a run, whose progress must not count them as done.
    fn for_search(&self) -> Self {
        let report = Arc::clone(&self.on_progress);
        self.clone().on_progress(move |summary| report(&Summary { done: 0, ..*summary }))
    }

    async fn caveats(&self, action: Action) -> Vec<String> {
        const OUT_OF_ORDER: &str = "redriven messages will be handled out of order: each joins the end of the \
             queue, behind newer messages with the same key; redrive only if your handler tolerates that";
        const UNKNOWN_ROUTE: &str = "any dead letters that have no record of their original routing key will \
             be redriven with their dead-letter routing key; if your consumers dispatch on the routing key, \
             check that they accept it";
        if action != Action::Redrive {
            return Vec::new();
        }
        let mut caveats = self.broker.find_limits(&self.queue, &self.options).await;
        if self.broker.keeps_order(&self.queue).await {
            caveats.push(OUT_OF_ORDER.into());
        }
        caveats.extend(self.broker.redrive_caveats(&self.queue, &self.options).await);
        if self.includes_unknown_origin && self.broker.live_facts().has_dead_letter_exchanges {
            caveats.push(UNKNOWN_ROUTE.into());
        }
        caveats
    }

    fn selector(&self, location: &Location, action: Option<Action>) -> Selector<'_> {
        let now = self.now.unwrap_or_else(|| self.broker.clock().wall());
        Selector {
            filter: &self.filter,
            queue: &self.queue,
            may_be_shared: location.may_be_shared,
            includes_unknown_origin: self.includes_unknown_origin,
            includes_expired: self.includes_expired,
            action,
            now,
        }
    }
}

impl<F> Clone for DeadLetters<F> {
    fn clone(&self) -> Self {
        DeadLetters {
            broker: self.broker.clone(),
            queue: self.queue.clone(),
            options: self.options.clone(),
            filter: self.filter.clone(),
            takes_all: self.takes_all,
            now: self.now,
            limit: self.limit,
            sample: self.sample,
            is_newest_first: self.is_newest_first,
            includes_unknown_origin: self.includes_unknown_origin,
            includes_expired: self.includes_expired,
            edit: self.edit.clone(),
            rate: self.rate,
            stop: self.stop.clone(),
            on_progress: Arc::clone(&self.on_progress),
            filters: PhantomData,
        }
    }
}

impl<F> fmt::Debug for DeadLetters<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeadLetters")
            .field("queue", &self.queue)
            .field("causes", &self.filter.causes)
            .field("kinds", &self.filter.conditions.kinds)
            .field("ids", &self.filter.conditions.ids)
            .finish_non_exhaustive()
    }
}

/// The progress and the result of a command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// Dead letters in the queue at the start, as far as they are known. [`total()`](Self::total()) has the accuracy.
    pub total: u64,
    /// Dead letters that were redriven or deleted. For a command that only reads, those that it has selected.
    pub done: u64,
    /// Dead letters that stay, because they do not match the filter.
    pub kept: u64,
    /// Dead letters that match the filter of a redrive, but stay, because they have expired. To send them, call
    /// [`DeadLetters::include_expired`].
    pub expired: u64,
    /// Dead letters that stay, because they come from another queue, or have no readable reason.
    pub foreign: u64,
    /// The [`foreign`](Self::foreign) dead letters that match the filter, and that no other queue is known to take. The
    /// command takes one that names no queue by its [id](DeadLetters::id), or with [`DeadLetters::include_unknown_origin`].
    pub left_behind: u64,
    /// True if the command ended before it had seen all dead letters. Start it again to continue.
    pub ended_early: bool,
    /// The count from which `total` started, and whose accuracy it has.
    pub(super) counted: Count,
    /// True if a scan ended early because its sample was full.
    pub(super) is_sample: bool,
}

impl Summary {
    /// Returns the dead letters in the queue at the start, including those that another run holds.
    pub fn total(&self) -> Count {
        self.counted.with_value(self.total)
    }

    /// Returns the dead letters that the command has not seen.
    pub fn unseen(&self) -> Count {
        self.counted.with_value(self.total.saturating_sub(self.seen()))
    }

    /// Returns the number of dead letters that are done, kept, expired or foreign.
    pub fn seen(&self) -> u64 {
        self.done + self.kept + self.expired + self.foreign
    }
}

/// The thing that a run does with a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Redrive,
    Delete,
    /// Republishes a dead letter that stays to the end of its queue, so that the run need not hold it any longer.
    MoveToEnd,
}

impl Action {
    fn bulk_change(self) -> BulkChange {
        let (operation, participle, copies) = match self {
            Self::Redrive => ("redrive", "redriven", true),
            Self::Delete => ("purge", "deleted", false),
            Self::MoveToEnd => ("move", "moved", true),
        };
        BulkChange { operation, things: "dead letters", participle, copies }
    }

    /// Completes the error of deleting a dead letter. After a copy, even a refusal does not mean that nothing has changed.
    fn not_deleted(self, error: Error) -> Error {
        if self != Self::Redrive || !is_refusal(&error) {
            return error;
        }
        Error::new(ErrorKind::Unconfirmed, "redrive")
            .with_message("a dead letter was copied to its queue, but could not be deleted")
            .with_source(error)
    }
}

/// The conditions of a command. A dead letter must meet each one that is set, with any of its values.
#[derive(Clone, Default, PartialEq)]
struct Filter {
    conditions: Conditions,
    causes: Vec<String>,
    older_than: Duration,
    newer_than: Option<Duration>,
    /// The key of a [`CauseGroup`](CauseGroup).
    group: Option<u64>,
}

impl Filter {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns true if any condition is set, so that the filter does not simply select all.
    fn narrows(&self) -> bool {
        let Self { conditions, causes, older_than, newer_than, group } = self;
        conditions.narrows()
            || !causes.is_empty()
            || !older_than.is_zero()
            || newer_than.is_some()
            || group.is_some()
    }

    /// Returns true if the filter names the cause `expired`, and the message has it.
    fn asks_for_expired(&self, message: &Message) -> bool {
        self.causes.iter().any(|code| code == EXPIRED)
            && DeadLetter::of(message).is_some_and(|letter| letter.cause.code() == EXPIRED)
    }

    fn describe(&self) -> Vec<String> {
        let Self { conditions, causes, older_than, newer_than, group } = self;
        let own = [
            any_of("cause", causes),
            group.map(|_| "the chosen cause and error".to_owned()),
            (!older_than.is_zero()).then(|| format!("older than {}", duration(*older_than))),
            newer_than.map(|age| format!("newer than {}", duration(age))),
        ];
        own.into_iter().flatten().chain(conditions.describe()).collect()
    }

    fn matches(&self, message: &Message, letter: Option<&DeadLetter>, now: SystemTime) -> bool {
        let cause = letter.map(|letter| &letter.cause);
        any_or_none(&self.causes, |code| cause.is_some_and(|cause| has_code(cause, code)))
            && self.matches_age(letter, now)
            && self.group.is_none_or(|key| is_in_group(cause, key))
            && self.conditions.matches(message, letter, cause.and_then(Cause::detail))
    }

    fn matches_age(&self, letter: Option<&DeadLetter>, now: SystemTime) -> bool {
        match letter.map(|letter| letter.at).filter(|at| *at > SystemTime::UNIX_EPOCH) {
            Some(at) => {
                let age = now.duration_since(at).unwrap_or_default();
                self.older_than <= age && self.newer_than.is_none_or(|limit| age < limit)
            }
            None => self.older_than.is_zero() && self.newer_than.is_none(),
        }
    }
}

/// Returns true if the cause has this code, or the last attempt had.
fn has_code(cause: &Cause, code: &str) -> bool {
    let starts_with = |text: &str, code| {
        text.strip_prefix(code).is_some_and(|rest: &str| rest.is_empty() || rest.starts_with(':'))
    };
    let ends_retries =
        ["retry_exhausted", "would_expire", EXPIRED].into_iter().any(|end| starts_with(cause.code(), end));
    let last = cause.detail().filter(|_| ends_retries);
    starts_with(cause.code(), code) || last.is_some_and(|last| starts_with(last, code))
}

/// A filter, with the facts of one command. Every command decides with [`judge`](Self::judge), so that a list, a plan and
/// its run agree. Does no I/O.
struct Selector<'a> {
    filter: &'a Filter,
    queue: &'a str,
    /// True if other queues may have their dead letters in the same dead-letter queue.
    may_be_shared: bool,
    includes_unknown_origin: bool,
    includes_expired: bool,
    /// `None` for a command that only reads.
    action: Option<Action>,
    /// The time from which ages count. It is fixed, so that a long run selects the same as a short one.
    now: SystemTime,
}

/// The decision about one dead letter. All but `Selected` leave it in the queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Selected,
    /// The filter does not match.
    Kept,
    /// The filter matches, but a redrive would have the message handled after its expiry.
    Expired,
    /// The message cannot be redriven, because it names another queue or none.
    Foreign,
    /// The message may belong to another queue that shares the dead-letter queue.
    OtherQueue,
}

impl Selector<'_> {
    /// Returns true if the message counts for [`Summary::left_behind`]: it matches the filter, but stays because of its
    /// origin, and no command for another queue would take it either.
    fn leaves_behind(&self, message: &Message, verdict: Verdict) -> bool {
        if !matches!(verdict, Verdict::Foreign | Verdict::OtherQueue) {
            return false;
        }
        let letter = DeadLetter::of(message);
        let has_other_owner =
            self.may_be_shared && letter.as_ref().is_some_and(|letter| !letter.queue.is_empty());
        !has_other_owner && self.filter.matches(message, letter.as_ref(), self.now)
    }

    fn judge(&self, message: &Message) -> Verdict {
        let letter = DeadLetter::of(message);
        let origin = letter.as_ref().map(|letter| &*letter.queue).filter(|queue| !queue.is_empty());
        let is_named = || self.filter.conditions.ids.as_ref().is_some_and(|ids| ids.contains(message.id()));
        let is_included = || self.includes_unknown_origin || is_named();
        // The first value is `Some(true)` if the message names this queue, and `None` if it names no queue.
        match (origin.map(|queue| origin_of(queue).unwrap_or(queue) == self.queue), self.action) {
            (Some(false), _) if self.may_be_shared => Verdict::OtherQueue,
            (None, Some(_)) if self.may_be_shared && !is_included() => Verdict::OtherQueue,
            (None, Some(Action::Redrive)) if !is_included() => Verdict::Foreign,
            (Some(false), Some(Action::Redrive)) => Verdict::Foreign,
            _ if !self.filter.matches(message, letter.as_ref(), self.now) => Verdict::Kept,
            (_, Some(Action::Redrive)) if self.is_too_late(message) => Verdict::Expired,
            _ => Verdict::Selected,
        }
    }

    fn is_too_late(&self, message: &Message) -> bool {
        !self.includes_expired
            && is_expired_letter(message, self.now)
            && !self.filter.asks_for_expired(message)
    }
}
