//! Dead letters: list them, redrive them to their queue, or purge them.
//!
//! The dead letters of the queue `orders` are in the queue `orders.dlq`, unless its consumers have other
//! [options](DeadLetters::options). The same code works on every broker.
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
//! # Guarantees
//!
//! [`redrive`](DeadLetters::redrive) and [`purge`](DeadLetters::purge) look at each dead letter once, and end when they
//! have seen as many as the queue had at the start. So a message that fails again at once is redriven only once. SQS
//! updates its counts with a delay, so a run there can leave recent dead letters for the next one.
//!
//! They [end early](Summary::ended_early) if no dead letter arrives for 10 s, or for a quarter of the lease if that is
//! shorter, because another consumer has the rest. They can be stopped at any time, and started again. A redriven
//! message is published and confirmed before its dead letter is deleted, so a crash can leave a duplicate, but loses
//! nothing.
//!
//! Dead letters that the filter does not select stay in the queue. Some move to its end, for example if there are more
//! than 1,000.
//!
//! Several queues can share a dead-letter queue that is not named `<queue>.dlq`. There, the dead letters of other queues
//! are [counted](DeadLetters::count), but not listed, redriven or deleted. A run ends early after 10,000 of them. A
//! message that names no queue is listed, and is deleted only if its [id](DeadLetters::id) is selected.

mod neighbours;

use std::collections::{HashSet, VecDeque};
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::{BoxFuture, FutureExt, Shared, join_all};
use futures::stream::{FuturesUnordered, StreamExt};

use self::neighbours::Neighbours;
use crate::broker::Broker;
use crate::clock::{after, within};
use crate::error::{ErrorKind, Result};
use crate::message::Message;
use crate::queue::{dead_letter_queue, origin_of};
use crate::source::{DeadLetter, Delivery, MessageSource, Nack, SourceOptions};

/// The number of dead letters that are redriven or deleted at once.
const MAX_CONCURRENT: usize = 64;

/// Limits for dead letters that stay. They are held, so that the broker does not deliver them again during the run.
const MAX_HELD: usize = 1_000;
const MAX_HELD_TIME: Duration = Duration::from_secs(600);

/// A run ends early if no dead letter arrives for this time, because another consumer took the rest.
const IDLE_LIMIT: Duration = Duration::from_secs(10);

/// The number of dead letters that `list` looks at.
const MAX_BROWSED: usize = 10_000;

/// The dead letters of one queue, or those that match a filter.
#[derive(Clone)]
#[must_use = "this only selects dead letters; call `list`, `redrive` or `purge`"]
pub struct DeadLetters {
    broker: Broker,
    queue: String,
    options: SourceOptions,
    causes: Vec<String>,
    ids: Vec<String>,
    older_than: Duration,
    newer_than: Duration,
    limit: usize,
    interval: Duration,
    stop: Shared<BoxFuture<'static, ()>>,
    on_progress: Arc<dyn Fn(&Summary) + Send + Sync>,
}

impl DeadLetters {
    /// Selects all dead letters of a queue. Takes the name of the queue or of its dead-letter queue.
    pub fn new(broker: &Broker, queue: &str) -> Self {
        Self {
            broker: broker.clone(),
            queue: origin_of(queue).unwrap_or(queue).to_owned(),
            options: SourceOptions::default(),
            causes: Vec::new(),
            ids: Vec::new(),
            older_than: Duration::ZERO,
            newer_than: Duration::MAX,
            limit: usize::MAX,
            interval: Duration::ZERO,
            stop: pending().boxed().shared(),
            on_progress: Arc::new(|_| {}),
        }
    }

    /// Sets the options with which the queue is consumed. They decide where its dead letters are, and which group
    /// receives them after a redrive.
    pub fn options(mut self, options: SourceOptions) -> Self {
        self.options = options;
        self
    }

    /// Selects dead letters with this [code](crate::source::Cause::code). Call it again to add another code.
    ///
    /// The part after a colon can be left out: `retry_exhausted` also selects `retry_exhausted:4`.
    pub fn cause(mut self, code: impl Into<String>) -> Self {
        self.causes.push(code.into());
        self
    }

    /// Selects the message with this id. Call it again to add another id.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.ids.push(id.into());
        self
    }

    /// Selects messages that were dead-lettered at least this long ago.
    pub fn older_than(mut self, age: Duration) -> Self {
        self.older_than = age;
        self
    }

    /// Selects messages that were dead-lettered less than this long ago.
    pub fn newer_than(mut self, age: Duration) -> Self {
        self.newer_than = age;
        self
    }

    /// Sets how many dead letters are listed, redriven or deleted. Default: all.
    pub fn limit(mut self, count: usize) -> Self {
        self.limit = count;
        self
    }

    /// Sets how many dead letters are redriven or deleted per second. Default: as many as the broker can take.
    pub fn rate(mut self, per_second: u32) -> Self {
        self.interval = Duration::from_secs(1) / per_second.max(1);
        self
    }

    /// Ends a redrive or a purge early when `stop` completes, such as [`shutdown_signal()`](crate::shutdown_signal).
    ///
    /// Dropping the future of the run is safe, too, but can leave duplicates.
    pub fn until(mut self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        self.stop = stop.boxed().shared();
        self
    }

    /// Sets a function that receives the progress of a redrive or a purge, at least once per dead letter.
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
        self.count_in(&self.find().await?).await
    }

    async fn find(&self) -> Result<Location> {
        self.options.check(&self.queue)?;
        let queue = self.broker.backend("find queue")?.dead_letter_queue(&self.queue, &self.options).await?;
        let options =
            SourceOptions::default().with_dead_letter_queue(&queue).with_body(self.options.body.clone());
        Ok(Location { may_be_shared: queue != dead_letter_queue(&self.queue), queue, options })
    }

    async fn count_in(&self, location: &Location) -> Result<u64> {
        let stats = self.broker.stats_with(&location.queue, &location.options).await?;
        Ok(stats.ready + stats.in_flight.unwrap_or(0))
    }

    /// Returns the selected dead letters, and leaves them in the queue.
    ///
    /// [`DeadLetter::of`] returns the reason of each. This looks at the first 10,000 dead letters only.
    ///
    /// # Errors
    ///
    /// The errors of [`Broker::browse`].
    pub async fn list(&self) -> Result<Vec<Message>> {
        let filtered = !self.ids.is_empty() || !self.causes.is_empty() || self.filters_by_age();
        let count = if filtered { MAX_BROWSED } else { MAX_BROWSED.min(self.limit) };
        let Location { queue, options, may_be_shared } = self.find().await?;
        let is_foreign = |message: &Message| may_be_shared && self.is_origin_of(message) == Some(false);
        let mut messages = self.broker.browse_with(&queue, &options, count).await?;
        if count < MAX_BROWSED && messages.len() == count && messages.iter().any(is_foreign) {
            messages = self.broker.browse_with(&queue, &options, MAX_BROWSED).await?;
        }
        messages.retain(|message| !is_foreign(message) && self.selects(message));
        messages.truncate(self.limit);
        Ok(messages)
    }

    /// Publishes the selected dead letters to their queue again, as first attempts, and deletes them from the
    /// dead-letter queue.
    ///
    /// Keeps dead letters that have no readable reason, or come from another queue. [`Summary::foreign`] counts them.
    ///
    /// # Errors
    ///
    /// The first error of the broker. `Stale` if the connection was lost. Call this again to continue. `Unroutable` if
    /// the queue does not exist, or is a topic. The dead letters of a topic can only be listed and deleted.
    pub async fn redrive(&self) -> Result<Summary> {
        self.run(Action::Redrive).await
    }

    /// Deletes the selected dead letters. Without a filter, this includes all messages in `<queue>.dlq`.
    ///
    /// # Errors
    ///
    /// The first error of the broker. `Stale` if the connection was lost. Call this again to continue.
    pub async fn purge(&self) -> Result<Summary> {
        self.run(Action::Delete).await
    }

    async fn run(&self, action: Action) -> Result<Summary> {
        let location = self.find().await?;
        let mut summary = Summary { total: self.count_in(&location).await?, ..Summary::default() };
        let source = self.broker.open_source(&location.queue, &location.options).await?;
        let result = self.process(&*source, &location, action, &mut summary).await;
        let closed = source.close().await;
        result.and(closed).map(|()| summary)
    }

    /// Receives each dead letter once, and settles it or holds it.
    async fn process(
        &self,
        source: &dyn MessageSource,
        location: &Location,
        action: Action,
        summary: &mut Summary,
    ) -> Result<()> {
        let clock = &*self.broker.clock();
        let lease = source.capabilities().lease;
        let max_held_time = lease.map_or(MAX_HELD_TIME, |lease| MAX_HELD_TIME.min(lease / 2));
        let (mut held, mut settling) = (VecDeque::<(Delivery, _)>::new(), FuturesUnordered::new());
        let (mut unseen, mut selected, mut next_at) = (summary.total, 0, clock.now());
        // The dead letters that were moved to the end, and how many of them have arrived again in a row. Several can
        // have the same id, for example if a message has failed twice.
        let (mut moved, mut again) = (HashSet::new(), 0);
        let (mut neighbours, mut result) = (Neighbours::new(clock.now()), Ok(()));
        loop {
            result = result.and(neighbours.renew(source, max_held_time / 2, clock.now()).await);
            let is_late = |since| after(since, max_held_time) <= clock.now();
            let late = held.iter().take_while(|(_, since)| is_late(*since)).count();
            for (delivery, _) in held.drain(..late.max(held.len().saturating_sub(MAX_HELD))) {
                moved.insert(identity(&delivery.message));
                settling.push(self.settle(source, location, delivery, Action::MoveToEnd));
            }
            let receives = result.is_ok() && !summary.ended_early && unseen > 0 && selected < self.limit;
            // Dead letters that stay must return before their leases end.
            let lease = lease.filter(|_| held.len() + neighbours.held.len() > 0);
            let idle_limit = lease.map_or(IDLE_LIMIT, |lease| IDLE_LIMIT.min(lease / 4));
            let next = async {
                if clock.now() < next_at {
                    clock.sleep_until(next_at).await;
                }
                within(clock, idle_limit, source.receive()).await
            };
            tokio::select! {
                biased;
                Some(settled) = settling.next() => match settled {
                    Ok(Action::MoveToEnd) => {}
                    Ok(_) => summary.done += 1,
                    Err(error) => result = result.and(Err(error)),
                },
                () = self.stop.clone(), if receives => summary.ended_early = true,
                next = next, if receives && settling.len() < MAX_CONCURRENT => match next {
                    Some(Ok(delivery)) if location.may_be_shared && !self.owns(&delivery.message) => {
                        (unseen, summary.foreign) = (unseen - 1, summary.foreign + 1);
                        neighbours.held.push(delivery);
                        summary.ended_early = unseen > 0 && neighbours.is_full();
                    }
                    Some(Ok(delivery)) => {
                        let is_new = !moved.remove(&identity(&delivery.message));
                        let is_foreign = action == Action::Redrive && self.is_origin_of(&delivery.message) != Some(true);
                        unseen -= u64::from(is_new);
                        again = if is_new { 0 } else { again + 1 };
                        if is_new && !is_foreign && self.selects(&delivery.message) {
                            selected += 1;
                            next_at = after(clock.now(), self.interval);
                            settling.push(self.settle(source, location, delivery, action));
                        } else {
                            summary.foreign += u64::from(is_new && is_foreign);
                            summary.kept += u64::from(is_new && !is_foreign);
                            summary.ended_early = again > summary.total; // another consumer took the rest
                            held.push_back((delivery, clock.now()));
                        }
                    }
                    Some(Err(error)) => result = Err(error),
                    None => summary.ended_early = true,
                },
                else => break,
            }
            (self.on_progress)(summary);
        }
        // Fails if the connection was lost. Then the held dead letters have arrived again, and others never arrived.
        let requeue = |delivery: Delivery| source.nack(delivery.receipt, Nack::requeue_now("kept"));
        let held = held.into_iter().map(|(delivery, _)| delivery).chain(neighbours.held);
        result.and(join_all(held.map(requeue)).await.into_iter().collect())
    }

    async fn settle(
        &self,
        source: &dyn MessageSource,
        location: &Location,
        delivery: Delivery,
        action: Action,
    ) -> Result<Action> {
        let Delivery { message, receipt } = delivery;
        match action {
            Action::Redrive => {
                let headers = DeadLetter::remove_from(message.headers());
                let published =
                    self.broker.republish(&self.queue, &self.options, message.with_headers(headers));
                published.await.map_err(|error| match error.kind() {
                    ErrorKind::Unroutable => error.with_message(format!(
                        "queue \"{}\" does not exist; if it is a topic, its dead letters cannot be redriven",
                        self.queue
                    )),
                    _ => error,
                })?;
            }
            Action::MoveToEnd => self.broker.republish(&location.queue, &location.options, message).await?,
            Action::Delete => {}
        }
        source.ack(receipt).await?;
        Ok(action)
    }

    /// Returns true if a message in a shared dead-letter queue is from this queue, or has no origin and a selected id.
    fn owns(&self, message: &Message) -> bool {
        self.is_origin_of(message).unwrap_or_else(|| self.ids.iter().any(|id| id == message.id()))
    }

    /// Returns `None` if the message does not name its queue.
    fn is_origin_of(&self, message: &Message) -> Option<bool> {
        let is_ours = |queue: &str| origin_of(queue).unwrap_or(queue) == self.queue;
        DeadLetter::of(message).filter(|letter| !letter.queue.is_empty()).map(|letter| is_ours(&letter.queue))
    }

    fn selects(&self, message: &Message) -> bool {
        let letter = DeadLetter::of(message);
        let has_cause = |code: &String| {
            let rest = letter.as_ref().and_then(|letter| letter.cause.code().strip_prefix(code.as_str()));
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
        };
        let is_in_range = |letter: &DeadLetter| {
            let age = self.broker.clock().wall().duration_since(letter.at).unwrap_or_default();
            letter.at > SystemTime::UNIX_EPOCH && self.older_than <= age && age < self.newer_than
        };
        (self.ids.is_empty() || self.ids.iter().any(|id| id == message.id()))
            && (self.causes.is_empty() || self.causes.iter().any(has_cause))
            && (!self.filters_by_age() || letter.as_ref().is_some_and(is_in_range))
    }

    fn filters_by_age(&self) -> bool {
        (self.older_than, self.newer_than) != (Duration::ZERO, Duration::MAX)
    }
}

impl fmt::Debug for DeadLetters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeadLetters")
            .field("queue", &self.queue)
            .field("causes", &self.causes)
            .field("ids", &self.ids)
            .finish_non_exhaustive()
    }
}

/// A dead-letter queue, and the options for reading it.
struct Location {
    queue: String,
    options: SourceOptions,
    /// True if other queues may have their dead letters there, too.
    may_be_shared: bool,
}

/// Returns a key that separates dead letters with the same id. Those with the same key match the same filters.
fn identity(message: &Message) -> (String, Option<DeadLetter>) {
    (message.id().to_owned(), DeadLetter::of(message))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Redrive,
    Delete,
    /// Makes room for dead letters that are still to be seen.
    MoveToEnd,
}

/// The progress and the result of a redrive or a purge.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// Dead letters in the queue at the start.
    pub total: u64,
    /// Dead letters that were redriven or deleted.
    pub done: u64,
    /// Dead letters that stay, because they do not match the filter.
    pub kept: u64,
    /// Dead letters that stay, because they come from another queue, or have no readable reason.
    pub foreign: u64,
    /// True if the run ended before it had seen all dead letters. Start it again to continue.
    pub ended_early: bool,
}
