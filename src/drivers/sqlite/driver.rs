//! Implements [`Driver`]: fetches and settles the messages of one source.
//!
//! [`SqliteDriver`] is the async half. It sends jobs to the worker thread, where the methods of [`Source`] run in a
//! transaction. A job can run twice, if a transaction that it shares is rolled back.
//!
//! A lease is a row in `windlass_leases`, with the random `delivery` of its fetch. A settlement takes effect only if
//! that is still the one of its [`Token`], so a late one cannot touch a message that was delivered again.
//!
//! `migrations/1_tables.sql` describes the columns. A message is *claimed* if its handler has called `sqlite::claim`, to
//! ack it in its own transaction.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rusqlite::Params;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;
use uuid::Uuid;

use super::clock::millis;
use super::database::{Call, Database};
use super::errors::{Failure, Outcome};
use super::message::{Mark, Stored, Token, select_ready};
use super::priorities::{self, select_urgent};
use super::transaction::{Access, Transaction};
use super::worker::Jobs;
use super::{checks, keyed, progress, queues, retention};
use crate::broker::backend::View;
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, after};
use crate::codec::queue::{missing, taken};
use crate::drivers::shared::exclusive::Ownership;
use crate::drivers::shared::progress::ProgressWriter;
use crate::drivers::shared::retention::Retention;
use crate::drivers::shared::retention::trimmer::Trimmer;
use crate::engine::{Action, Check, Driver, Fetch, Findings, RetryStore, SourceFacts};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{Capabilities, Destination, LastKeyFacts, Nack, Settlement, json};

/// The number of messages for one job, which then holds the write lock for a few milliseconds.
const LARGEST_JOB: usize = 1_000;

/// The retry delays of messages whose handler called `claim` and succeeded, but did not commit the ack.
const UNCOMMITTED: Backoff = Backoff::new(Duration::from_secs(1)).with_max(Duration::from_secs(60));

/// Selects the messages of the queue `?1` that are ready at the time `?2`. `URGENT` selects those with the priority `?3`.
const READY: &str = select_ready!("due_at <= ?2");

const URGENT: &str = select_urgent!("urgent.due_at <= ?2");

const LEASE: &str =
    "INSERT OR REPLACE INTO windlass_leases (number, delivery, ends_at, unsettled) VALUES (?1, ?2, ?3, ?4)";

const EXTEND: &str = "UPDATE windlass_leases SET ends_at = ?3 WHERE number = ?1 AND delivery = ?2";

const END_LEASE: &str = "DELETE FROM windlass_leases WHERE number = ?1 AND delivery = ?2";

const DELETE: &str = "DELETE FROM windlass_messages WHERE number = ?1";

/// Ends the delivery `?2` of the message `?1` at the time `?3`.
///
/// The fetch has counted the delivery as unsettled, and a requeue within the lease takes that back. `?4` is the `ends_at`
/// of a lease that this source still holds according to `InFlight`, even if that time has passed, or else `NULL`.
const REQUEUE: &str = "
UPDATE windlass_leases SET delivery = NULL, ends_at = 0, unsettled = unsettled - (ends_at > ?3 OR ends_at IS ?4)
WHERE number = ?1 AND delivery = ?2";

/// Stores a [`Mark`], unless the row has it already. Each renewal repeats it, and SQLite would write the whole row
/// again.
const MARK: &str = "
UPDATE windlass_messages SET attempt = ?2, properties = ?3
WHERE number = ?1 AND (attempt IS NOT ?2 OR properties IS NOT ?3)";

/// Turns the message `?1` into a retry or a dead letter: puts it in the queue `?2`, due `?4` ms after the time `?3`, with
/// the attempt `?5`. Its properties become `?7`, unless `?6` is true.
const MOVE: &str = "
UPDATE windlass_messages
SET queue = ?2, due_at = ?3 + ?4, delay = ?4, attempt = ?5, properties = CASE WHEN ?6 THEN properties ELSE ?7 END
WHERE number = ?1";

pub(super) struct SqliteDriver {
    database: Arc<Database>,
    source: Arc<Source>,
    trimmer: Trimmer,
    progress: ProgressWriter,
}

impl SqliteDriver {
    pub(super) fn new(database: &Arc<Database>, source: Source, limits: Retention) -> Self {
        let source = Arc::new(source);
        let shared = (Arc::clone(database), Arc::clone(&source));
        let trimmer = Trimmer::new(limits, &source.queue, &source.dead_letters, move |trim| {
            let ((database, source), call) = (shared.clone(), Call::for_source("trim", Access::Write));
            async move {
                database
                    .run(call, move |transaction| retention::trim(transaction, &source.dead_letters, trim))
                    .await
            }
        });
        let progress = progress::writer(database, &source.queue);
        Self { database: Arc::clone(database), source, trimmer, progress }
    }
}

impl Driver for SqliteDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.source.queue
    }

    fn dead_letter_destination(&self, _: &Message) -> Destination {
        Destination::Queue(self.source.dead_letters.clone())
    }

    fn facts(&self) -> SourceFacts {
        SourceFacts {
            largest_fetch: LARGEST_JOB,
            // The worker polls for all sources.
            poll_interval: LONGEST_WAIT,
            needs_checks: true,
            retry_store: RetryStore::Message,
            keys: self.source.keys.get(),
            ..SourceFacts::new("sqlite", Capabilities::new().with_lease(Some(self.source.lease)))
        }
    }

    async fn fetch(&self, request: Fetch) -> Result<Vec<(Message, Token)>> {
        // Random, so that a late settlement finds no message after a backup was restored.
        let (source, delivery) =
            (Arc::clone(&self.source), (Uuid::new_v4().as_u64_pair().1 >> 2).cast_signed());
        let lease = move |transaction: &mut Transaction<'_>| source.lease(transaction, request, delivery);
        let rows = self.database.run(Call::for_source("receive", Access::Write), lease).await?;
        self.progress.note_fetch(rows.len());
        let convert = |stored: Stored| {
            let token = Token::new(&stored, delivery);
            (stored.into_message(&self.source.queue).with_metadata(token.clone()), token)
        };
        Ok(rows.into_iter().map(convert).collect())
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let mut results = Vec::with_capacity(batch.len());
        for part in batch.chunks(LARGEST_JOB) {
            let changes = Vec::from_iter(
                part.iter().map(|(token, action)| (token.clone(), Change::new(token, action))),
            );
            let source = Arc::clone(&self.source);
            let settled = self.database.run(Call::for_source("settle", Access::Write), move |transaction| {
                let settle = |(token, change): &(Token, Result<Change>)| match change {
                    Ok(change) => source.settle(transaction, token, change),
                    Err(error) => Ok(Err(error.clone())),
                };
                changes.iter().map(settle).collect::<Outcome<Vec<_>>>()
            });
            match settled.await {
                Ok(settled) => results.extend(settled),
                Err(error) if results.is_empty() => return Err(error),
                Err(error) => {
                    results.resize(batch.len(), Err(error));
                    break;
                }
            }
        }
        if batch.iter().any(|(_, action)| matches!(action, Action::DeadLetter(_))) {
            self.trimmer.wake();
        }
        self.progress.note_batch(batch, &results);
        Ok(results)
    }

    fn prolongs_lease(&self, end: Instant) -> bool {
        SystemClock.now() < self.database.jobs.lock_waits().prolong(end, self.source.lease)
    }

    fn note_settlement(&self, token: &Token, _: u32, settlement: &Settlement) {
        if matches!(settlement, Settlement::Nack(Nack::DeadLetter { .. })) {
            token.note_dead_letter();
        }
    }

    fn note_mark(&self, token: &Token, marked: &Message) {
        token.set_mark(marked);
    }

    async fn wait(&self) {
        self.source.woken.notified().await;
    }

    async fn check(&self, check: Check) -> Result<Findings> {
        let source = Arc::clone(&self.source);
        // Takes the write lock, so that a source on a read-only file fails when it opens.
        let call = if check.is_first { Call::new } else { Call::for_source }(check.operation, Access::Write);
        let findings = self.database.run(call, move |transaction| {
            source.check_queue(transaction, check.operation)?;
            checks::check(
                transaction,
                &source.queue,
                &source.dead_letters,
                source.creates_dead_letters,
                check,
            )
        });
        let findings = findings.await?;
        self.trimmer.wake();
        Ok(findings)
    }

    async fn close(&self) -> Result<()> {
        self.progress.close();
        self.trimmer.close().await;
        Ok(())
    }
}

/// The messages that one fetch has leased so far.
struct Batch {
    request: Fetch,
    delivery: i64,
    messages: Vec<Stored>,
    bytes: usize,
}

impl Batch {
    fn has_room(&self) -> bool {
        self.messages.len() < self.request.max
            && (self.bytes < self.request.bytes || self.messages.is_empty())
    }
}

/// An action in the form in which the worker carries it out.
enum Change {
    Remove,
    Requeue(Option<Mark>),
    Extend(Option<Mark>),
    /// The engine changes only the attempt and the headers of a copy, so the row keeps its id and its body.
    Retry {
        delay: Duration,
        attempt: u32,
        properties: Option<String>,
    },
    DeadLetter {
        properties: Option<String>,
    },
    /// Retries a claimed message, unless the transaction of the handler has deleted it.
    RetryUncommitted,
}

impl Change {
    fn new(token: &Token, action: &Action) -> Result<Self> {
        Ok(match action {
            Action::Remove if token.needs_commit() => Self::RetryUncommitted,
            Action::Remove => Self::Remove,
            Action::Requeue => Self::Requeue(token.mark()?),
            Action::Extend => Self::Extend(token.mark()?),
            Action::Retry { message, delay } => {
                let properties = json::write(&message.with_error_header())?;
                Self::Retry { delay: *delay, attempt: message.attempt(), properties }
            }
            Action::DeadLetter(message) => Self::DeadLetter { properties: json::write(message)? },
        })
    }
}

/// The part of a driver that its jobs use.
pub(super) struct Source {
    queue: String,
    dead_letters: String,
    /// False if the user has chosen the dead-letter queue.
    creates_dead_letters: bool,
    /// True for the source of an exclusive queue.
    is_owner: bool,
    lease: Duration,
    /// Notified by the worker when a fetch may find a message.
    woken: Arc<Notify>,
    keys: LastKeyFacts,
    in_flight: Mutex<InFlight>,
}

impl Source {
    pub(super) fn new(database: &Database, View { queue, options }: View<'_>, lease: Duration) -> Self {
        Self {
            queue: queue.to_owned(),
            dead_letters: options.dead_letters_of(queue),
            creates_dead_letters: options.dead_letter_queue.is_none(),
            is_owner: false,
            lease,
            woken: Arc::default(),
            keys: LastKeyFacts::default(),
            in_flight: Mutex::new(InFlight::new(Arc::clone(&database.jobs), lease)),
        }
    }

    pub(super) fn exclusive(database: &Database, ownership: &Ownership) -> Self {
        let source = Self::new(
            database,
            View { queue: &ownership.queue, options: &Default::default() },
            ownership.lease,
        );
        Self { dead_letters: ownership.dead_letter_queue(), is_owner: true, ..source }
    }

    fn in_flight(&self) -> MutexGuard<'_, InFlight> {
        self.in_flight.lock()
    }

    fn new_lease(&self, transaction: &Transaction<'_>, delivery: i64) -> Lease {
        Lease {
            delivery,
            stored_end: transaction.now + millis(self.lease),
            end: after(SystemClock.now(), self.lease),
        }
    }

    /// Stores the new end of a lease. Returns the number of changed rows.
    fn extend(&self, transaction: &Transaction<'_>, number: i64, lease: Lease) -> Outcome<usize> {
        let rows = transaction.execute(EXTEND, (number, lease.delivery, lease.stored_end))?;
        if rows > 0 {
            self.in_flight().insert(number, lease);
        }
        Ok(rows)
    }

    /// Returns a lease with a corrected `stored_end` if a message looks ready in the file, although this source still holds
    /// it (see `InFlight`). The fetch then stores that lease, instead of delivering the message a second time.
    fn running_lease(&self, transaction: &Transaction<'_>, stored: &Stored) -> Option<Lease> {
        let ends_at = stored.ends_at?;
        let now = SystemClock.now();
        let lease = self.in_flight().get(stored.number, now).filter(|lease| lease.stored_end == ends_at)?;
        Some(Lease { stored_end: transaction.now + millis(lease.end - now), ..lease })
    }

    /// Fails if the queue is missing, or belongs to another source.
    fn check_queue(&self, transaction: &mut Transaction<'_>, operation: &'static str) -> Outcome<()> {
        if !self.is_owner && transaction.has_owner(&self.queue)? {
            // An open source goes on when its queue is back.
            return Err(Failure::Rejected(taken(operation, &self.queue).with_transient(operation != "open")));
        }
        transaction.check_queue(operation, &self.queue)
    }

    /// Leases the first ready messages, by priority. If there are none, the worker wakes this source when there may be one.
    fn lease(
        &self,
        transaction: &mut Transaction<'_>,
        request: Fetch,
        delivery: i64,
    ) -> Outcome<Vec<Stored>> {
        let (queue, now) = (&*self.queue, transaction.now);
        self.check_queue(transaction, "receive")?;
        transaction.repair_times_once(queue)?;
        let (keys, may_fetch) = keyed::promote(transaction, queue)?;
        self.keys.set(keys);
        // A conversion is under way. Each fetch takes one step of it, so the next one must start at once.
        if !may_fetch {
            self.woken.notify_one();
            return Ok(Vec::new());
        }
        self.in_flight().clean_up(SystemClock.now());
        let mut batch = Batch { request, delivery, messages: Vec::new(), bytes: 0 };
        let mut level = priorities::highest(transaction, queue)?;
        while let Some(priority) = level.filter(|_| batch.has_room()) {
            self.fill(transaction, &mut batch, URGENT, (queue, now, priority))?;
            level = priorities::next_below(transaction, queue, priority)?;
        }
        // `READY` does not exclude priorities. But if the batch still has room, all such ready messages are leased by now.
        self.fill(transaction, &mut batch, READY, (queue, now))?;
        if batch.messages.is_empty() {
            transaction.waiters.add(transaction.connection, queue, &self.woken, now)?;
        }
        Ok(batch.messages)
    }

    /// Leases the messages that a statement selects, and adds them to the batch until that is full.
    fn fill(
        &self,
        transaction: &Transaction<'_>,
        batch: &mut Batch,
        statement: &str,
        values: impl Params,
    ) -> Outcome<()> {
        let (first, mut running) = (batch.messages.len(), Vec::new());
        let mut select = transaction.prepare(statement)?;
        let mut rows = select.query(values)?;
        while batch.has_room()
            && let Some(row) = rows.next()?
        {
            let stored = Stored::read(row)?;
            if let Some(lease) = self.running_lease(transaction, &stored) {
                running.push((stored.number, lease));
            } else {
                batch.bytes += stored.size();
                batch.messages.push(stored);
            }
        }
        drop(rows);
        for (number, lease) in running {
            self.extend(transaction, number, lease)?;
        }
        let mut insert = transaction.prepare(LEASE)?;
        let lease = self.new_lease(transaction, batch.delivery);
        for stored in &batch.messages[first..] {
            insert.execute((
                stored.number,
                lease.delivery,
                lease.stored_end,
                stored.unsettled.saturating_add(1),
            ))?;
            self.in_flight().insert(stored.number, lease);
        }
        Ok(())
    }

    /// Carries out one change. The outer error fails the transaction, and the inner one only this settlement.
    fn settle(
        &self,
        transaction: &mut Transaction<'_>,
        token: &Token,
        change: &Change,
    ) -> Outcome<Result<()>> {
        let (&Token { number, delivery, .. }, now) = (token, transaction.now);
        if matches!(change, Change::DeadLetter { .. }) && !transaction.has_queue(&self.dead_letters)? {
            if !self.creates_dead_letters {
                return Ok(Err(missing("dead-letter", &self.dead_letters)));
            }
            queues::insert(transaction, &self.dead_letters)?;
        }
        let leases = match change {
            Change::Extend(_) => self.extend(transaction, number, self.new_lease(transaction, delivery))?,
            Change::Requeue(_) => {
                let own_end = self.in_flight().get(number, SystemClock.now()).map(|lease| lease.stored_end);
                transaction.execute(REQUEUE, (number, delivery, now, own_end))?
            }
            _ => transaction.execute(END_LEASE, (number, delivery))?,
        };
        let stale = || Error::new(ErrorKind::Stale, "settle");
        // The delivery has ended. That is a success only if the handler's own transaction has deleted the message.
        if leases == 0 {
            let exists = "SELECT 1 FROM windlass_messages WHERE number = ?1";
            let has_handler_acked = token.is_claimed() && !transaction.prepare(exists)?.exists([number])?;
            return Ok(if has_handler_acked { Ok(()) } else { Err(stale()) });
        }
        if let Change::Extend(Some(mark)) | Change::Requeue(Some(mark)) = change {
            transaction.execute(MARK, (number, mark.attempt, &mark.properties))?;
        }
        if !matches!(change, Change::Extend(_)) {
            self.in_flight().remove(number);
            // The key may be free now, and only a fetch lets its next message through.
            if self.keys.get().max_per_key.is_some() {
                transaction.waiters.wake_at(&self.queue, now);
            }
        }
        let mut move_to = |queue: &str, delay, attempt: u32, properties: Option<&Option<String>>| {
            let (delay, keeps_properties) = (millis(delay), properties.is_none());
            transaction.waiters.wake_at(queue, now + delay);
            transaction.execute(MOVE, (number, queue, now, delay, attempt, keeps_properties, properties))
        };
        match change {
            Change::Extend(_) => {}
            Change::Retry { delay, attempt, properties } => {
                _ = move_to(&self.queue, *delay, *attempt, Some(properties))?
            }
            Change::DeadLetter { properties } => {
                _ = move_to(&self.dead_letters, Duration::ZERO, 1, Some(properties))?
            }
            Change::RetryUncommitted => {
                move_to(
                    &self.queue,
                    UNCOMMITTED.delay(token.attempt, 0),
                    token.attempt.saturating_add(1),
                    None,
                )?;
                let text = "the handler called `sqlite::claim`, but did not commit the ack; insert into \
                            `windlass_ack` in your transaction, and commit before the handler returns";
                return Ok(Err(stale().with_message(text)));
            }
            Change::Requeue(_) => transaction.waiters.wake_at(&self.queue, now),
            Change::Remove => _ = transaction.execute(DELETE, [number])?,
        }
        Ok(Ok(()))
    }
}

/// A lease that this source holds, with its end on both clocks.
#[derive(Clone, Copy)]
struct Lease {
    delivery: i64,
    /// The `ends_at` that this source has written. Another value shows that an operator has ended the lease.
    stored_end: i64,
    /// The end on the monotonic clock, before `LockWaits` prolongs it.
    end: Instant,
}

/// The leases of one source, so that it does not take its own running messages again.
///
/// The file has their ends by the wall clock, which jumps when a laptop wakes up. Renewals follow the monotonic clock.
struct InFlight {
    jobs: Arc<Jobs>,
    length: Duration,
    /// The leases by the numbers of their messages.
    leases: FxHashMap<i64, Lease>,
    next_cleanup: Option<Instant>,
}

impl InFlight {
    fn new(jobs: Arc<Jobs>, length: Duration) -> Self {
        Self { jobs, length, leases: FxHashMap::default(), next_cleanup: None }
    }

    fn insert(&mut self, number: i64, lease: Lease) {
        self.leases.insert(number, lease);
    }

    fn remove(&mut self, number: i64) {
        self.leases.remove(&number);
    }

    /// Returns the lease of a message with its real end, unless that has passed.
    fn get(&self, number: i64, now: Instant) -> Option<Lease> {
        let lease = self.leases.get(&number)?;
        let end = self.jobs.lock_waits().prolong(lease.end, self.length);
        (now < end).then_some(Lease { end, ..*lease })
    }

    /// Forgets the leases that have ended without a settlement.
    fn clean_up(&mut self, now: Instant) {
        if self.next_cleanup.is_none_or(|due| due <= now) {
            self.next_cleanup = Some(after(now, self.length));
            let waits = self.jobs.lock_waits();
            self.leases.retain(|_, lease| now < waits.prolong(lease.end, self.length));
        }
    }
}
