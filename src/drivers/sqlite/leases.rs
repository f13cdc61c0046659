//! Leases and settles the messages of one source. Runs on the thread of the worker.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::errors::{Failure, Outcome};
use super::message::{Stored, Token, select_ready};
use super::queues;
use super::transaction::{Transaction, millis};
use crate::backoff::Backoff;
use crate::drivers::contract::backend::View;
use crate::drivers::contract::driver::Fetch;
use crate::drivers::exclusive::Ownership;
use crate::engine::{Action, json};
use crate::error::{Error, ErrorKind, Result};
use crate::queue::{missing, taken};

/// The delays of messages whose handler succeeded and did not commit.
const UNCOMMITTED: Backoff = Backoff::new(Duration::from_secs(1)).with_max(Duration::from_secs(60));

const READY: &str = select_ready!("due_at <= ?2");
const LEASE: &str =
    "INSERT OR REPLACE INTO windlass_leases (number, delivery, ends_at, unsettled) VALUES (?1, ?2, ?3, ?4)";
const EXTEND: &str = "UPDATE windlass_leases SET ends_at = ?3 WHERE number = ?1 AND delivery = ?2";
const END_LEASE: &str = "DELETE FROM windlass_leases WHERE number = ?1 AND delivery = ?2";
const MARK: &str = "UPDATE windlass_messages SET properties = ?2 WHERE number = ?1";
const DELETE: &str = "DELETE FROM windlass_messages WHERE number = ?1";

/// A requeue within the lease does not count as an unsettled delivery.
const REQUEUE: &str = "
UPDATE windlass_leases SET delivery = NULL, ends_at = 0, unsettled = unsettled - (ends_at > ?3)
WHERE number = ?1 AND delivery = ?2";

const MOVE: &str = "
UPDATE windlass_messages
SET queue = ?2, due_at = ?3 + ?4, delay = ?4, attempt = ?5, properties = CASE WHEN ?6 THEN properties ELSE ?7 END
WHERE number = ?1";

/// The part of a driver that its jobs use.
pub(super) struct Source {
    pub(super) queue: String,
    pub(super) dead_letters: String,
    /// False if the user has chosen the dead-letter queue.
    pub(super) creates_dead_letters: bool,
    is_owner: bool,
    pub(super) lease: Duration,
    pub(super) woken: Arc<Notify>,
}

/// An action in the form in which the worker carries it out.
pub(super) enum Change {
    Remove,
    Requeue {
        properties: Option<String>,
    },
    Extend,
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
    pub(super) fn new(token: &Token, action: &Action) -> Result<Self> {
        Ok(match action {
            Action::Remove if token.is_claimed() => Self::RetryUncommitted,
            Action::Remove => Self::Remove,
            Action::Requeue => Self::Requeue { properties: token.marked_properties()? },
            Action::Extend => Self::Extend,
            Action::Retry { message, delay } => {
                let properties = json::write(&message.with_error_header())?;
                Self::Retry { delay: *delay, attempt: message.attempt(), properties }
            }
            Action::DeadLetter(message) => Self::DeadLetter { properties: json::write(message)? },
        })
    }
}

impl Source {
    pub(super) fn new(View { queue, options }: View<'_>, lease: Duration) -> Self {
        Self {
            queue: queue.to_owned(),
            dead_letters: options.dead_letters_of(queue),
            creates_dead_letters: options.dead_letter_queue.is_none(),
            is_owner: false,
            lease,
            woken: Arc::default(),
        }
    }

    pub(super) fn exclusive(ownership: &Ownership) -> Self {
        let source =
            Self::new(View { queue: &ownership.queue, options: &Default::default() }, ownership.lease);
        Self { dead_letters: ownership.dead_letter_queue(), is_owner: true, ..source }
    }

    /// Fails if the queue is missing, or belongs to another source.
    pub(super) fn check_queue(
        &self,
        transaction: &mut Transaction<'_>,
        operation: &'static str,
    ) -> Outcome<()> {
        if !self.is_owner && transaction.has_owner(&self.queue)? {
            // An open source goes on when its queue is back.
            return Err(Failure::Rejected(taken(operation, &self.queue).with_transient(operation != "open")));
        }
        transaction.check_queue(operation, &self.queue)
    }

    /// Leases the first ready messages. If there are none, the worker wakes this source when there may be one.
    pub(super) fn lease(
        &self,
        transaction: &mut Transaction<'_>,
        request: Fetch,
        delivery: i64,
    ) -> Outcome<Vec<Stored>> {
        let (queue, now) = (&*self.queue, transaction.now);
        self.check_queue(transaction, "receive")?;
        transaction.follow_clock(queue)?;
        let (mut found, mut bytes) = (Vec::new(), 0);
        let mut select = transaction.prepare(READY)?;
        let mut rows = select.query((queue, now))?;
        while found.len() < request.max
            && (bytes < request.bytes || found.is_empty())
            && let Some(row) = rows.next()?
        {
            let stored = Stored::read(row)?;
            bytes += stored.size();
            found.push(stored);
        }
        drop(rows);
        let (mut lease, ends_at) = (transaction.prepare(LEASE)?, now + millis(self.lease));
        for stored in &found {
            lease.execute((stored.number, delivery, ends_at, stored.unsettled.saturating_add(1)))?;
        }
        if found.is_empty() {
            transaction.waiters.add(transaction.connection, queue, &self.woken, now)?;
        }
        Ok(found)
    }

    pub(super) fn settle(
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
            Change::Extend => transaction.execute(EXTEND, (number, delivery, now + millis(self.lease)))?,
            Change::Requeue { .. } => transaction.execute(REQUEUE, (number, delivery, now))?,
            _ => transaction.execute(END_LEASE, (number, delivery))?,
        };
        let stale = || Error::new(ErrorKind::Stale, "settle");
        if leases == 0 {
            let exists = "SELECT 1 FROM windlass_messages WHERE number = ?1";
            let has_handler_acked = token.is_claimed() && !transaction.prepare(exists)?.exists([number])?;
            return Ok(if has_handler_acked { Ok(()) } else { Err(stale()) });
        }
        let mut move_to = |queue: &str, delay, attempt: u32, properties: Option<&Option<String>>| {
            let (delay, keeps_properties) = (millis(delay), properties.is_none());
            transaction.waiters.expect(queue, now + delay);
            transaction.execute(MOVE, (number, queue, now, delay, attempt, keeps_properties, properties))
        };
        match change {
            Change::Extend => {}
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
                let text = "the handler claimed the message, and did not commit `windlass_ack`";
                return Ok(Err(stale().with_message(text)));
            }
            Change::Requeue { properties } => {
                if let Some(properties) = properties {
                    transaction.execute(MARK, (number, properties))?;
                }
                transaction.waiters.expect(&self.queue, now);
            }
            Change::Remove => _ = transaction.execute(DELETE, [number])?,
        }
        Ok(Ok(()))
    }
}
