//! Moves messages from one queue to another, on the same broker or on two.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> windlass::Result<()> {
//! use windlass::transfer::Transfer;
//!
//! let (old, new) = (windlass::open("memory:").await?, windlass::open("memory:").await?);
//! # old.create_queue("orders").await?;
//! # old.publish("orders", "{}").await?;
//! new.create_queue("orders").await?;
//! let progress = Transfer::new(&old, "orders", &new, "orders").run().await?;
//! assert_eq!((progress.moved, progress.left), (1, 0));
//! # Ok(())
//! # }
//! ```
//!
//! Each copy is confirmed before its original is acked. So a transfer can be killed and run again, and loses nothing. A
//! kill can leave a few thousand duplicates, which have the same ids as their originals.
//!
//! A copy is the message that was sent, except for the [caveats](Transfer::caveats), and starts with its first attempt.
//! Copies keep the order in which they are received. Delayed messages move only if they are due during the transfer.
//!
//! On RabbitMQ, a message moves only once, even if it fails in the destination and returns ahead of the others because of
//! its priority. It then goes behind them, and keeps its priority in a header.
//!
//! A transfer is a consumer of its queue. So other groups keep their messages, and BullMQ marks each job as completed.

use std::fmt;
use std::future::pending;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::channel::mpsc;
use futures::future::{BoxFuture, Either, FutureExt, Shared, ready};
use futures::{SinkExt, StreamExt};
use tokio_util::sync::CancellationToken;

use super::pacer::Pacer;
use super::partial_failure::BulkChange;
use crate::broker::{Admission, Broker, Copying};
use crate::clock::within;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::message::amqp::Mark;
use crate::precompiled::Precompiled;
use crate::source::{BackgroundKeeper, Delivery, MessageSource, Prefetch, Receipt, SourceOptions, key_facts};

/// The limit for unconfirmed copies, for unconfirmed acks, and for refused messages.
const MAX_UNSETTLED: usize = 1_000;

/// The limit for unconfirmed copies of the messages that are [demoted](Transfer::demote).
const MAX_DEMOTING: usize = 100;

/// The time without a message after which the queue is counted.
const QUIET: Duration = Duration::from_secs(2);

/// The time to wait for messages that others hold, beyond their lease. A killed transfer returns them by then.
const LEASE_MARGIN: Duration = Duration::from_secs(10);

/// If the count lags, a transfer goes beyond it until this many messages in a row are newer than its start.
const NEW_IN_A_ROW: u32 = 10;

const MOVE: BulkChange =
    BulkChange { operation: "move", things: "messages", participle: "moved", copies: true };

/// A move of the messages of one queue to another.
#[derive(Clone)]
#[must_use = "nothing moves until the transfer runs"]
pub struct Transfer {
    from: Broker,
    queue: String,
    options: SourceOptions,
    to: Broker,
    destination: String,
    limit: u64,
    rate: Option<u32>,
    stop: Shared<BoxFuture<'static, ()>>,
    on_progress: Arc<dyn Fn(&Progress) + Send + Sync>,
}

/// The progress and the result of a transfer.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Progress {
    /// Messages that are to be moved, with those that were.
    pub total: u64,
    /// Messages that were copied and acked.
    pub moved: u64,
    /// The errors of messages that stay, because the destination refuses them. Each names its message.
    pub refused: Vec<Error>,
    /// Messages in the queue at the end, also delayed ones and those in flight.
    pub left: u64,
    /// True if messages are left, and not because of the limit.
    pub ended_early: bool,
}

/// The marks by which a transfer recognizes the messages that return to a queue that is sorted by priority.
///
/// A moved message can fail in the destination, and be dead-lettered to the queue that it came from. Its priority can
/// then put it ahead of the messages that are yet to move.
struct Marks {
    /// On each copy in the destination.
    moved: Mark,
    /// On a message that has returned, and was republished behind all others.
    demoted: Mark,
}

/// One pass over the messages that were counted, with the state that receiving and copying share. A transfer repeats it
/// while the queue shrinks.
struct Round<'a> {
    /// `None` unless the first queue is sorted by priority.
    marks: Option<&'a Marks>,
    /// True if the count of this round has no message that the transfer has moved before.
    is_first: bool,
    source: Arc<dyn MessageSource>,
    /// The number of messages that the destination has refused. They stay in flight until the round ends.
    refused: AtomicU64,
    /// Ends the receiving after an error.
    halt: CancellationToken,
}

impl Round<'_> {
    fn copy_of(&self, message: &Message) -> Message {
        let mut copy = message.clone().into_copy();
        if let Some(marks) = self.marks {
            copy = marks.moved.put_on(copy);
        }
        if key_facts(&*self.source).max_per_key.is_some() { copy.grouped_by_key() } else { copy }
    }
}

impl Transfer {
    /// Describes a transfer from `queue` on the broker `from` to the existing queue `destination` on the broker `to`.
    pub fn new(from: &Broker, queue: &str, to: &Broker, destination: &str) -> Self {
        Self {
            from: from.clone(),
            queue: queue.to_owned(),
            options: SourceOptions::default(),
            to: to.clone(),
            destination: destination.to_owned(),
            limit: u64::MAX,
            rate: None,
            stop: pending().boxed().shared(),
            on_progress: Arc::new(|_| {}),
        }
    }

    /// Sets the options with which the first queue is consumed.
    pub fn options(mut self, options: SourceOptions) -> Self {
        self.options = options;
        self
    }

    /// Sets how many messages are taken. Default: all.
    pub fn limit(mut self, count: usize) -> Self {
        self.limit = count as u64;
        self
    }

    /// Sets how many messages are moved per second. Default: as many as the brokers can take.
    pub fn rate(mut self, per_second: u32) -> Self {
        self.rate = Some(per_second);
        self
    }

    /// Ends the transfer early and without duplicates when `stop` completes.
    pub fn until(mut self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        self.stop = stop.boxed().shared();
        self
    }

    /// Sets a function that receives the progress, at least once per message.
    pub fn on_progress(mut self, observe: impl Fn(&Progress) + Send + Sync + 'static) -> Self {
        self.on_progress = Arc::new(observe);
        self
    }

    /// Returns the [caveats](Broker::caveats) of both queues. [`run`](Self::run) logs them before it moves a message.
    pub fn caveats(&self) -> Vec<String> {
        if self.from.system() != self.to.system() {
            return vec![
                "moved messages will lose their job options and other properties, because the destination \
                 is a different kind of broker; they keep only their id, body, headers, content type, \
                 content encoding and correlation id"
                    .into(),
            ];
        }
        let mut caveats = self.from.caveats(Copying::Move, &self.queue);
        let mut others = self.to.caveats(Copying::Move, &self.destination);
        others.retain(|caveat| !caveats.contains(caveat));
        caveats.append(&mut others);
        caveats
    }

    /// Moves messages until the queue is empty, or no longer shrinks because of its publishers.
    ///
    /// If another consumer holds the last messages, this waits until their lease is over. It ends early after 1,000
    /// refused messages.
    ///
    /// # Errors
    ///
    /// The first error of either broker, unless it is about a single message. Call this again to continue.
    pub async fn run(&self) -> Result<Progress> {
        self.run_boxed().await
    }

    #[inline(never)]
    fn run_boxed(&self) -> Precompiled<'_, Result<Progress>> {
        Box::pin(async move {
            let mut progress = Progress { left: self.count().await?, ..Progress::default() };
            let lags = self.has_lagging_count().await?;
            if progress.left > 0 || lags {
                self.from.warn_of(self.caveats(), &self.queue);
                let limits = self.to.find_limits(&self.destination, &SourceOptions::default()).await;
                self.to.warn_of(limits, &self.destination);
                self.warn_about_order().await;
            }
            let marks = (self.from.live_facts().sorts_by_priority)
                .then(|| Marks { moved: Mark::random(), demoted: Mark::random() });
            while progress.moved < self.limit && (progress.left > 0 || lags) {
                let allowed = self.limit - progress.moved;
                let counted = progress.left.min(allowed);
                // A count that lags can be too low, so the round may then go beyond it, up to the limit.
                let wanted = counted..=if lags { allowed } else { counted };
                progress.total = progress.moved + counted;
                progress.refused.clear();
                (self.on_progress)(&progress);
                let round = self.run_round(wanted, marks.as_ref(), &mut progress).await;
                let has_received_all = round.map_err(|error| MOVE.explain(error, progress.moved))?;
                let before = std::mem::replace(&mut progress.left, self.count().await?);
                let refused = progress.refused.len() as u64;
                // Another round needs messages other than the refused ones, and a queue that publishers do not refill.
                let is_shrinking = refused < progress.left && progress.left < before;
                if !has_received_all || !is_shrinking || progress.moved + refused >= self.limit {
                    break;
                }
            }
            // On RabbitMQ, `count` lacks the delayed messages: those in wait queues, and those that the queue delays itself.
            let report = self.from.report(&self.queue).await?;
            let waits = self.from.wait_queues(&self.queue, report.as_ref()).await?;
            progress.left += waits.iter().flatten().map(|queue| queue.messages).sum::<u64>();
            progress.left += report.and_then(|report| report.stats?.delayed).unwrap_or(0);
            progress.ended_early = progress.left > 0 && progress.moved < self.limit;
            Ok(progress)
        })
    }

    async fn warn_about_order(&self) {
        let caveat = if self.to.keeps_order(&self.destination).await {
            "moved messages join the end of the destination queue, so they will run after any messages with \
             the same key that are already there, even newer ones"
        } else if self.from.keeps_order(&self.queue).await {
            "moved messages may be handled out of order, because the destination is not ordered by key; to \
             keep their order, move them to a keyed queue"
        } else {
            return;
        };
        self.to.warn_of(vec![caveat.to_owned()], &self.destination);
    }

    async fn has_lagging_count(&self) -> Result<bool> {
        Ok(self.from.live_facts().has_partial_stats
            && !self.from.survey(&self.queue, &self.options).await?.ready().is_exact())
    }

    async fn count(&self) -> Result<u64> {
        let stats = self.from.stats_with(&self.queue, &self.options).await?;
        Ok(stats.ready + stats.delayed.unwrap_or(0) + stats.in_flight.unwrap_or(0))
    }

    /// Moves messages with a new source. `wanted` starts at the number that was counted, and ends at the most that may move.
    /// Returns true if the round has received that many.
    async fn run_round(
        &self,
        wanted: RangeInclusive<u64>,
        marks: Option<&Marks>,
        progress: &mut Progress,
    ) -> Result<bool> {
        let source = self.from.source_with(&self.queue, &self.options).await?;
        source.set_prefetch(Prefetch::default().with_ordered(true));
        let round = Round {
            marks,
            is_first: progress.moved == 0,
            source,
            refused: AtomicU64::new(0),
            halt: CancellationToken::new(),
        };
        let (sender, deliveries) = mpsc::channel(8);
        let (to_demote, returned) = mpsc::channel(8);
        let receiving = async {
            tokio::select! {
                biased;
                () = self.stop.clone() => Ok(false),
                () = round.halt.cancelled() => Ok(false),
                received = self.receive(&round, wanted, sender, to_demote) => received,
            }
        };
        let (received, copied, demoted) =
            tokio::join!(receiving, self.copy(&round, deliveries, progress), self.demote(&round, returned));
        // Release first, because `close` allows less time for the messages that a copy must replace.
        let released = round.source.release().await;
        let closed = released.and(round.source.close().await);
        copied.and(demoted).and(received).and_then(|has_received_all| closed.map(|()| has_received_all))
    }

    /// Passes the messages to move to `sender`. Returns true if it has received `wanted.end()` of them.
    ///
    /// Cancel safe, because closing the source requeues the messages that were not passed on.
    async fn receive(
        &self,
        round: &Round<'_>,
        wanted: RangeInclusive<u64>,
        mut sender: mpsc::Sender<Delivery>,
        mut to_demote: mpsc::Sender<Delivery>,
    ) -> Result<bool> {
        let clock = &*self.from.clock();
        let mut pacer = Pacer::new(self.rate, clock.now());
        let start = clock.wall();
        let mut new_in_a_row = 0;
        for received in 0..*wanted.end() {
            if received >= *wanted.start() && new_in_a_row >= NEW_IN_A_ROW {
                return Ok(false);
            }
            pacer.ready(clock).await;
            let Some(delivery) = self.next_unmoved(round, &mut to_demote).await? else { return Ok(false) };
            pacer.count(clock.now());
            let is_new = delivery.message.ready_at().is_none_or(|time| time > start);
            new_in_a_row = if is_new { new_in_a_row + 1 } else { 0 };
            sender.feed(delivery).await.map_err(|_| Error::new(ErrorKind::Closed, "move"))?;
        }
        Ok(true)
    }

    /// Like [`next`](Self::next), but passes the messages that have returned to the queue to `to_demote`.
    async fn next_unmoved(
        &self,
        round: &Round<'_>,
        to_demote: &mut mpsc::Sender<Delivery>,
    ) -> Result<Option<Delivery>> {
        while let Some(Delivery { message, receipt }) = self.next(round).await? {
            match round.marks {
                Some(marks) if marks.moved.is_on(&message) && round.is_first => {
                    let message = marks.demoted.put_on(message).behind_all();
                    let passed = to_demote.feed(Delivery { message, receipt }).await;
                    passed.map_err(|_| Error::new(ErrorKind::Closed, "move"))?;
                }
                // All messages from before the start have been received, so the round is over.
                Some(marks) if marks.moved.is_on(&message) || marks.demoted.is_on(&message) => break,
                _ => return Ok(Some(Delivery { message, receipt })),
            }
        }
        Ok(None)
    }

    /// Replaces each returned message with a copy behind all others in the same queue. After an error, completes the
    /// copies that have started.
    async fn demote(&self, round: &Round<'_>, returned: mpsc::Receiver<Delivery>) -> Result<()> {
        let replace = |Delivery { message, receipt }| async move {
            self.from.republish(&self.queue, &self.options, message).await?;
            round.source.ack(receipt).await
        };
        let (mut outcomes, mut result) = (returned.map(replace).buffered(MAX_DEMOTING), Ok(()));
        while let Some(outcome) = outcomes.next().await {
            // After a lost connection, the message arrives again.
            if let Some(error) = outcome.err().filter(|error| error.kind() != ErrorKind::Stale) {
                result = result.and(Err(error));
                round.halt.cancel();
            }
        }
        result
    }

    /// Returns `None` if no further message is to be expected.
    async fn next(&self, Round { source, refused, .. }: &Round<'_>) -> Result<Option<Delivery>> {
        let timeout = source.capabilities().lease.unwrap_or_default().saturating_add(LEASE_MARGIN);
        // Here, `round` counts the quiet periods.
        for round in 0..timeout.as_secs() / QUIET.as_secs() {
            if let Some(delivery) = within(&*self.from.clock(), QUIET, source.receive()).await {
                return delivery.map(Some);
            }
            let stats = self.from.stats_with(&self.queue, &self.options).await?;
            // Only the refused messages are left, which this round holds itself.
            if stats.ready + stats.in_flight.unwrap_or(0) <= refused.load(Ordering::Relaxed) {
                break;
            }
            // Warns once, after the third quiet period.
            if round == 2 && key_facts(&**source).has_waiting {
                tracing::warn!(
                    target: "windlass::transfer", queue = self.queue, limit = ?timeout,
                    "some messages cannot be moved yet, because an earlier message with the same key is in flight \
                     or delayed; stop the source queue's consumers, and release any delayed messages with \
                     `windlass messages run-now`"
                );
            } else if round == 2 {
                tracing::warn!(
                    target: "windlass::transfer", queue = self.queue, limit = ?timeout,
                    "the move is waiting for messages that another consumer is holding; stop the source \
                     queue's consumers so that the move can finish"
                );
            }
        }
        Ok(None)
    }

    /// Publishes each message, and acks it only after the confirmation, so that a crash loses nothing. After an error,
    /// completes the copies that have started.
    async fn copy(
        &self,
        round: &Round<'_>,
        deliveries: mpsc::Receiver<Delivery>,
        progress: &mut Progress,
    ) -> Result<()> {
        let split = |Delivery { message, receipt }| {
            (self.to.carry_priority(round.copy_of(&message), &self.destination), (message, receipt))
        };
        let ack = |((message, receipt), copied): ((Message, Receipt), Result<()>)| match copied {
            Ok(()) => Either::Left(round.source.ack(receipt).map(Outcome::Copied)),
            Err(error) => {
                Either::Right(ready(Outcome::Failed(error.with_context("message", message.id()), receipt)))
            }
        };
        let admission = Admission::new(&self.to, &self.destination, MAX_UNSETTLED);
        let copies = self.to.publish_stream(admission, deliveries.map(split), None);
        let keeper = BackgroundKeeper::new(Arc::clone(&round.source));
        let (mut outcomes, mut held, mut result) =
            (copies.map(ack).buffered(MAX_UNSETTLED), Vec::new(), Ok(()));
        while let Some(outcome) = outcomes.next().await {
            match outcome {
                Outcome::Copied(Ok(())) => progress.moved += 1,
                // The message arrives again, and is copied again.
                Outcome::Copied(Err(error)) if error.kind() == ErrorKind::Stale => {}
                Outcome::Failed(error, receipt) if error.is_about_message() => {
                    held.push(keeper.add(receipt));
                    progress.refused.push(error);
                    round.refused.fetch_add(1, Ordering::Relaxed);
                }
                Outcome::Copied(Err(error)) | Outcome::Failed(error, _) => result = result.and(Err(error)),
            }
            if result.is_err() || held.len() >= MAX_UNSETTLED {
                round.halt.cancel();
            }
            progress.total = progress.total.max(progress.moved);
            (self.on_progress)(progress);
        }
        result
    }
}

/// The result of moving one message.
enum Outcome {
    /// The copy is confirmed. Has the result of the ack.
    Copied(Result<()>),
    /// The copy has failed, and the original is still unsettled.
    Failed(Error, Receipt),
}

impl fmt::Debug for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transfer")
            .field("queue", &self.queue)
            .field("destination", &self.destination)
            .finish_non_exhaustive()
    }
}
