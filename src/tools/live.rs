//! The live queue: list the messages that wait, end their delays, delete them, or empty or delete their queue.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> windlass::Result<()> {
//! # let broker = windlass::open("memory:").await?;
//! # broker.create_queue("orders").await?;
//! # broker.publish_after("orders", "{}", std::time::Duration::from_hours(1)).await?;
//! use windlass::live::WaitingMessages;
//!
//! let delayed = WaitingMessages::new(&broker, "orders").delayed();
//! for waiting in delayed.clone().limit(20).list().await? {
//!     println!("{} {:?} {:?}", waiting.message.id(), waiting.due_at, waiting.last_error);
//! }
//! let repair = delayed.plan_run_now().await?;
//! assert_eq!(repair.run().await?, 1);
//! # Ok(())
//! # }
//! ```
//!
//! Listing delivers no message, so consumers go on meanwhile. A [`Plan`] counts its messages first, and changes nothing
//! until it runs. To delete, it needs a filter or [`all`](WaitingMessages::all). A broker that lacks an operation returns
//! `Unsupported`, with the reason. [On call](crate::guide::reference::cli#the-live-queue) has a table.

mod plan;

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::marker::PhantomData;
use std::ops::ControlFlow;
use std::time::SystemTime;

pub use super::conditions::Narrowed;
#[doc(hidden)]
pub use super::conditions::Scope;
pub use plan::Plan;

use super::conditions::Conditions;
use crate::broker::Broker;
use crate::broker::backend::{Part, Reach, RetryPlace, StorageKey, Visitor};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::precompiled::Precompiled;
use crate::source::SourceOptions;

/// The ready and the delayed messages of one queue, or those that match a filter.
///
/// A message must meet each type of condition, with any of its values, as for
/// [`DeadLetters`](crate::dead_letters::DeadLetters).
///
/// `F` [keeps a loop](Narrowed) from building a filter that an empty list would leave out.
#[must_use = "this only selects messages; call `list`, `plan_run_now` or `plan_delete`"]
pub struct WaitingMessages<F = ()> {
    broker: Broker,
    queue: String,
    options: SourceOptions,
    /// The parts of the queue that are read, in this order.
    parts: &'static [Part],
    pub(super) conditions: Conditions,
    /// Selects only the message with this [`WaitingMessage::place`].
    pub(super) place: Option<u64>,
    /// True if a deletion needs no filter.
    takes_all: bool,
    limit: usize,
    filters: PhantomData<fn() -> F>,
}

/// A message that waits in its queue.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct WaitingMessage {
    /// The message, with the number of its next attempt.
    pub message: Message,
    /// True if its delay has not ended.
    pub is_delayed: bool,
    /// The time of its publish or the end of its delay, if the broker reports it.
    pub due_at: Option<SystemTime>,
    /// The start of the cause of its last retry or postponement.
    pub last_error: Option<String>,
    /// The time at which a consumer has fetched a message [in flight](WaitingMessages::in_flight). Only BullMQ and the
    /// memory broker record it. Elsewhere, it lies after [`due_at`](Self::due_at).
    pub fetched_at: Option<SystemTime>,
    /// Distinguishes it from other messages with the same id, headers and body, until it is delivered or moved. The
    /// dashboard has it in the URL of a message.
    #[cfg_attr(not(feature = "dashboard"), allow(dead_code))]
    pub(super) place: u64,
}

impl WaitingMessages {
    /// Selects all waiting messages of a queue: first the ready ones, and then the delayed ones.
    pub fn new(broker: &Broker, queue: &str) -> Self {
        Self {
            broker: broker.clone(),
            queue: queue.to_owned(),
            options: SourceOptions::default(),
            parts: &[Part::Ready, Part::Delayed],
            conditions: Conditions::default(),
            place: None,
            takes_all: false,
            limit: usize::MAX,
            filters: PhantomData,
        }
    }
}

impl<F> WaitingMessages<F> {
    /// Sets the options with which the queue is consumed, such as its group.
    pub fn options(self, options: SourceOptions) -> Self {
        Self { options, ..self }
    }

    /// Allows [`plan_delete`](Self::plan_delete) without a filter, so that it takes every message.
    ///
    /// Without this call, it refuses to, so that a forgotten filter deletes nothing. A
    /// [limit](Self::limit), [`ready`](Self::ready) and [`delayed`](Self::delayed) do not count as filters.
    pub fn all(self) -> Self {
        Self { takes_all: true, ..self }
    }

    /// Selects only the messages that wait for a consumer.
    pub fn ready(self) -> Self {
        Self { parts: &[Part::Ready], ..self }
    }

    /// Selects only the messages that wait for a retry, or were published with a delay.
    pub fn delayed(self) -> Self {
        Self { parts: &[Part::Delayed], ..self }
    }

    /// Selects only the messages that a consumer has fetched and not settled. They can be listed, but not changed.
    ///
    /// On NATS, these can be retries that wait. Kafka does not know them.
    pub fn in_flight(self) -> Self {
        Self { parts: &[Part::InFlight], ..self }
    }

    /// Selects the message with this id. For a list, use [`ids`](Self::ids).
    ///
    /// On NATS, an id also selects a message that was delivered and not acked, such as a
    /// [poison message](crate::guide::reference::poison_messages).
    pub fn id(self, id: impl Into<String>) -> WaitingMessages<Narrowed<F>> {
        self.ids([id]).cast()
    }

    /// Selects the messages with these ids. An empty list selects none.
    pub fn ids(mut self, ids: impl IntoIterator<Item: Into<String>>) -> Self {
        self.conditions.add_ids(ids);
        self
    }

    /// Selects the messages that match one filter, such as [`key`](Self::key), with any value of a list. An empty
    /// list selects none.
    ///
    /// ```
    /// # fn select(broker: &windlass::Broker, customers: Vec<u64>) {
    /// use windlass::live::WaitingMessages;
    ///
    /// let selected = WaitingMessages::new(broker, "orders").any_of(customers, WaitingMessages::key);
    /// # }
    /// ```
    pub fn any_of<V>(
        mut self,
        values: impl IntoIterator<Item = V>,
        filter: impl Fn(Self, V) -> WaitingMessages<Narrowed<F>>,
    ) -> Self {
        let mut values = values.into_iter().peekable();
        self.conditions.has_empty_list |= values.peek().is_none();
        values.fold(self, |selected, value| filter(selected, value).cast())
    }

    /// Changes only the type argument.
    fn cast<G>(self) -> WaitingMessages<G> {
        let Self { broker, queue, options, parts, conditions, place, takes_all, limit, filters: _ } = self;
        WaitingMessages {
            broker,
            queue,
            options,
            parts,
            conditions,
            place,
            takes_all,
            limit,
            filters: PhantomData,
        }
    }

    /// Returns this selection in the type for which the commands are compiled. The box keeps their futures small.
    fn plain(&self) -> Box<WaitingMessages> {
        Box::new(self.clone().cast())
    }

    /// Selects messages of this [kind](Message::with_kind). Call it again to add another kind.
    pub fn kind(mut self, kind: impl Into<String>) -> WaitingMessages<Narrowed<F>> {
        self.conditions.kinds.push(kind.into());
        self.cast()
    }

    /// Selects messages with this [key](Message::with_key), such as one of the
    /// [busiest keys](crate::overview::QueueStatus::busiest_keys). Call it again to add another key.
    pub fn key(mut self, key: impl ToString) -> WaitingMessages<Narrowed<F>> {
        self.conditions.keys.push(key.to_string());
        self.cast()
    }

    /// Selects messages whose [last error](WaitingMessage::last_error) contains this text. Call it again to add another text.
    pub fn error_contains(mut self, text: impl Into<String>) -> WaitingMessages<Narrowed<F>> {
        self.conditions.errors.push(text.into());
        self.cast()
    }

    /// Selects messages that have this header, with any value.
    pub fn has_header(mut self, name: impl Into<String>) -> WaitingMessages<Narrowed<F>> {
        self.conditions.headers.push((name.into(), None));
        self.cast()
    }

    /// Selects messages whose header has this value. Call it again to add another value, or to require another header.
    pub fn header(
        mut self,
        name: impl Into<String>,
        value: impl Into<String>,
    ) -> WaitingMessages<Narrowed<F>> {
        self.conditions.headers.push((name.into(), Some(value.into())));
        self.cast()
    }

    /// Selects messages whose body contains this text, also if it is compressed. Call it again to add another text.
    pub fn body_contains(mut self, text: impl Into<String>) -> WaitingMessages<Narrowed<F>> {
        self.conditions.texts.push(text.into());
        self.cast()
    }

    /// Sets how many messages are listed or changed. Default: all.
    pub fn limit(self, count: usize) -> Self {
        Self { limit: count, ..self }
    }

    /// Returns the selected messages. If there may be many, set a [limit](Self::limit), or use [`scan`](Self::scan).
    ///
    /// # Errors
    ///
    /// The errors of [`scan`](Self::scan).
    pub async fn list(&self) -> Result<Vec<WaitingMessage>> {
        let mut all = Vec::new();
        let mut keep = |waiting, _| {
            all.push(waiting);
            ControlFlow::Continue(())
        };
        self.plain().search(&mut keep).await?;
        Ok(all)
    }

    /// Passes each selected message to `visit`, until that breaks. Reads them page by page. Cancel safe.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist. `Unsupported` on RabbitMQ and SQS, which show a message only by delivering it.
    pub async fn scan(&self, mut visit: impl FnMut(WaitingMessage) -> ControlFlow<()> + Send) -> Result<()> {
        self.plain().search(&mut |waiting, _| visit(waiting)).await
    }

    /// Returns warnings to show with a list, such as that the broker counts retries which it cannot list.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist.
    pub async fn caveats(&self) -> Result<Vec<String>> {
        Ok(Vec::from_iter(self.plain().hidden_retries_caveat().await?))
    }
}

impl WaitingMessages {
    /// Passes each selected message to `visit`, with the key by which a plan can change it.
    #[inline(never)]
    fn search<'a>(
        &'a self,
        visit: &'a mut (dyn FnMut(WaitingMessage, StorageKey) -> ControlFlow<()> + Send),
    ) -> Precompiled<'a, Result<()>> {
        Box::pin(async move {
            self.refuse("list messages", self.broker.live_facts().no_listing)?;
            if self.parts.contains(&Part::InFlight) && !self.broker.live_facts().lists_in_flight {
                self.refuse(
                    "list messages",
                    Some("the broker does not track which messages are in flight; list the ready messages instead"),
                )?;
            }
            let mut left = self.limit;
            for &part in self.parts {
                let selects_all = self.conditions == Conditions::default() && self.place.is_none();
                let limit = if selects_all { left } else { usize::MAX };
                let mut judge = |message: Message, key| {
                    let place = place_of(&message, &key);
                    if left > 0
                        && self.place.is_none_or(|wanted| wanted == place)
                        && self.conditions.matches(&message, None, message.last_error())
                    {
                        let (due_at, last_error) = (message.ready_at(), message.last_error().map(Into::into));
                        let message = message.without_origin_header();
                        let fetched_at = if let StorageKey::InFlight(since) = key { since } else { None };
                        let waiting = WaitingMessage {
                            message,
                            is_delayed: part == Part::Delayed,
                            due_at,
                            last_error,
                            fetched_at,
                            place,
                        };
                        left = if visit(waiting, key).is_break() { 0 } else { left - 1 };
                    }
                    if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                };
                let is_named = part == Part::Ready && self.conditions.ids.is_some();
                let reach = if is_named { Reach::Named } else { Reach::Exact };
                let visitor = Visitor::new(part, reach, limit, &mut judge);
                let view = self.broker.view(&self.queue, &self.options)?;
                self.broker.call("list messages", |backend| backend.scan(view, visitor)).await?;
                if left == 0 {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Returns a warning if the broker may count waiting retries as in flight, so that a list of delayed messages lacks
    /// them.
    async fn hidden_retries_caveat(&self) -> Result<Option<String>> {
        if self.broker.live_facts().retries != RetryPlace::InFlight || !self.parts.contains(&Part::Delayed) {
            return Ok(None);
        }
        let survey = self.broker.survey(&self.queue, &self.options).await?;
        Ok(survey.stats.in_flight.filter(|count| survey.hides_retries && *count > 0).map(|count| {
            format!(
                "the list may omit some retries, because the broker counts them among its {count} unacked \
                 messages; to include them, pause the consumers, and try again after the lease has expired (30 s \
                 by default, 60 s on SQS)"
            )
        }))
    }

    /// Returns `Unsupported` if there is a reason.
    fn refuse(&self, operation: &'static str, reason: Option<&str>) -> Result<()> {
        reason.map_or(Ok(()), |reason| Err(self.unsupported(operation, reason)))
    }

    fn unsupported(&self, operation: &'static str, reason: &str) -> Error {
        Error::new(ErrorKind::Unsupported, operation).with_message(reason).with_context("queue", &self.queue)
    }
}

/// Returns the [`place`](WaitingMessage::place) of a message: a hash of its storage key, or else of its attempt and its
/// time.
fn place_of(message: &Message, key: &StorageKey) -> u64 {
    let mut hasher = DefaultHasher::new();
    match key {
        StorageKey::Number(number) => number.hash(&mut hasher),
        StorageKey::Text(text) => text.hash(&mut hasher),
        StorageKey::Fixed(_) => (message.attempt(), message.ready_at()).hash(&mut hasher),
        StorageKey::InFlight(_) => message.attempt().hash(&mut hasher),
    }
    hasher.finish()
}

impl<F> Clone for WaitingMessages<F> {
    fn clone(&self) -> Self {
        WaitingMessages {
            broker: self.broker.clone(),
            queue: self.queue.clone(),
            options: self.options.clone(),
            parts: self.parts,
            conditions: self.conditions.clone(),
            place: self.place,
            takes_all: self.takes_all,
            limit: self.limit,
            filters: PhantomData,
        }
    }
}

impl<F> fmt::Debug for WaitingMessages<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WaitingMessages")
            .field("queue", &self.queue)
            .field("ids", &self.conditions.ids)
            .finish_non_exhaustive()
    }
}
