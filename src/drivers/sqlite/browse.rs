//! Lists queues, and counts and reads their messages without a lease, for the tools.
//!
//! A long queue is read in short transactions. So consumers go on meanwhile, and the write-ahead log can start again.
//!
//! In a keyed queue, a message that waits for its key is *parked*: [`PARKING`] is added to its `due_at`, so that no fetch
//! sees it (see `keyed.rs`). It still counts as ready or delayed. So counts and scans make two passes: one over the times
//! below `PARKING`, and one over the parked times, which they compare with `now + PARKING`. The `OLDEST*` statements run
//! once, with the real time.
//!
//! An *urgent* message has a priority above 0, and a row in `windlass_priorities`.
//!
//! # The statements of a scan
//!
//! `READY`, `DELAYED`, `URGENT`, `OTHERS` and `IN_FLIGHT` read the next page, in the order of `due_at` and `number`. Most
//! have two statements: one for the remaining rows with the last `due_at`, and one for later times. With a single one,
//! SQLite would read all earlier rows of that `due_at` again for each page. `page` binds the same values to all of them:
//!
//! - `?1`: the queue.
//! - `?2`: the current time.
//! - `?3`, called `range` in the code: for `URGENT`, the priority. For the others, the offset of the times in this pass,
//!   which is 0 or `PARKING`.
//! - `?4` and `?5`: the `due_at` and the `number` of the last row of the previous page.
//!
//! A statement accepts five values only if it mentions `?5`, which is the only purpose of `?5 = ?5`.

use std::sync::Arc;
use std::time::Duration;

use rusqlite::OptionalExtension;

use super::clock::PARKING;
use super::database::{Call, Database};
use super::errors::{Failure, Outcome};
use super::message::{Stored, select_ready};
use super::priorities::{self, select_urgent};
use super::transaction::{Access, Transaction};
use super::{keyed, progress};
use crate::broker::backend::{Part, Presence, StorageKey, Survey, Visitor};
use crate::broker::{ListedQueue, QueueStats};
use crate::error::Result;

/// Selects the queues that have not expired by the time `?1`.
const LIST: &str = "SELECT name FROM windlass_queues WHERE expires_at IS NULL OR expires_at > ?1";

/// Returns the `due_at` that lies 20,000 messages after `?2` in the queue `?1`. One transaction counts up to there.
const BOUNDARY: &str = "
SELECT due_at FROM windlass_messages INDEXED BY windlass_messages_due WHERE queue = ?1 AND due_at > ?2
ORDER BY due_at LIMIT 1 OFFSET 20000";

/// Counts the due, the delayed and the leased messages of the queue `?1` with a `due_at` above `?2` and up to `?3`, at the
/// time `?4`. The due ones include the leased ones.
const COUNT: &str = "
SELECT
    (SELECT count(*) FROM windlass_messages INDEXED BY windlass_messages_due
        WHERE queue = ?1 AND due_at > ?2 AND due_at <= min(?3, ?4)),
    (SELECT count(*) FROM windlass_messages INDEXED BY windlass_messages_due
        WHERE queue = ?1 AND due_at > max(?2, ?4) AND due_at <= ?3),
    (SELECT count(*) FROM windlass_leases CROSS JOIN windlass_messages NOT INDEXED USING (number)
        WHERE ends_at > ?4 AND queue = ?1 AND due_at > ?2 AND due_at <= min(?3, ?4))";

/// Returns the `due_at` of the oldest message in the queue `?1` that a fetch could take at the time `?2`.
const OLDEST: &str = "
SELECT due_at FROM windlass_messages INDEXED BY windlass_messages_due LEFT JOIN windlass_leases USING (number)
WHERE queue = ?1 AND due_at <= ?2 AND coalesce(ends_at, 0) <= ?2 ORDER BY due_at, number LIMIT 1";

/// Returns the earliest `due_at` among the messages of the queue `?1` that are leased at the time `?2`.
const OLDEST_IN_FLIGHT: &str = "
SELECT min(due_at) FROM windlass_leases CROSS JOIN windlass_messages NOT INDEXED USING (number)
WHERE ends_at > ?2 AND queue = ?1";

/// Returns the earliest publish time among the retried messages of the queue `?1`. No index has `attempt`, so it reads
/// only a sample of rows: those with a lease, the first 100 that are due at the time `?2`, and the first 1,000 later ones.
const OLDEST_RETRY: &str = "
SELECT min(stored_at) FROM windlass_messages NOT INDEXED WHERE queue = ?1 AND attempt > 1 AND number IN (
    SELECT number FROM windlass_leases
    UNION ALL SELECT * FROM (
        SELECT number FROM windlass_messages INDEXED BY windlass_messages_due
        WHERE queue = ?1 AND due_at <= ?2 ORDER BY due_at LIMIT 100
    )
    UNION ALL SELECT * FROM (
        SELECT number FROM windlass_messages INDEXED BY windlass_messages_due
        WHERE queue = ?1 AND due_at > ?2 ORDER BY due_at LIMIT 1000
    )
)";

/// The messages that are due and not leased, whatever their priority is.
const READY: &[&str] = &[
    select_ready!("due_at = ?4 AND number > ?5"),
    select_ready!("due_at > ?4 AND due_at <= ?2 + ?3 AND ?5 = ?5"),
];

/// The messages that are not due yet. The second statement has no upper bound, so `page` stops it at the parked times.
const DELAYED: &[&str] = &[READY[0], select_ready!("due_at > max(?2 + ?3, ?4) AND ?5 = ?5")];

/// The ready messages with the priority `?3`, except for parked ones.
const URGENT: &[&str] = &[
    select_urgent!("urgent.due_at = ?4 AND urgent.number > ?5"),
    select_urgent!("urgent.due_at > ?4 AND urgent.due_at <= ?2 AND ?5 = ?5"),
];

/// The ready messages without a priority. Replaces `READY` in the first pass if `URGENT` has listed the rest.
const OTHERS: &[&str] = &[
    select_ready!("due_at = ?4 AND number > ?5 AND number NOT IN (SELECT number FROM windlass_priorities)"),
    select_ready!(
        "due_at > ?4 AND due_at <= ?2 AND ?5 = ?5 AND number NOT IN (SELECT number FROM windlass_priorities)"
    ),
];

/// The leased messages. Because of `?3 = 0`, the pass over the parked times returns none.
const IN_FLIGHT: &[&str] = &["
SELECT number, due_at, attempt, unsettled, id, properties, body, ends_at
FROM windlass_messages JOIN windlass_leases USING (number) WHERE number IN (
    SELECT number FROM windlass_leases CROSS JOIN windlass_messages NOT INDEXED USING (number)
    WHERE queue = ?1 AND ends_at > ?2 AND (due_at > ?4 OR due_at = ?4 AND number > ?5) AND ?3 = 0
    ORDER BY due_at, number LIMIT 100
) ORDER BY due_at, number"];

const BROWSE: Call = Call::new("browse", Access::Read);
const STATS: Call = Call::new("stats", Access::Read);

pub(super) async fn list(database: &Database) -> Result<Vec<ListedQueue>> {
    let call = Call::new("list queues", Access::Read);
    let listed = database.try_run(call, |transaction| {
        let mut list = transaction.prepare(LIST)?;
        let names = list.query_map([transaction.now], |row| row.get::<_, String>(0).map(ListedQueue::new))?;
        Ok(names.collect::<Result<_, _>>()?)
    });
    match listed.await {
        // A missing file stays an error, because its path may be mistyped.
        Err(Failure::NoSchema) => Ok(Vec::new()),
        listed => listed.map_err(|failure| database.explain(call, failure)),
    }
}

/// Counts a queue in ranges of `due_at`, each in its own transaction. So the result is no snapshot of a busy queue.
pub(super) async fn stats(database: &Database, queue: &str) -> Result<QueueStats> {
    let (queue, mut start) = (Arc::<str>::from(queue), i64::MIN);
    let (mut ready, mut delayed, mut in_flight) = (0, 0, 0);
    while start < i64::MAX {
        let queue = Arc::clone(&queue);
        let counted = database.run(STATS, move |transaction| {
            transaction.check_queue("stats", &queue)?;
            let end =
                transaction.prepare(BOUNDARY)?.query_row((&*queue, start), |row| row.get(0)).optional()?;
            let end = end.unwrap_or(i64::MAX);
            Ok((end, count_part(transaction, &queue, start, end)?))
        });
        let (end, (due, later, leased)) = counted.await?;
        ready += (due - leased).unsigned_abs();
        delayed += later.unsigned_abs();
        in_flight += leased.unsigned_abs();
        start = end;
    }
    Ok(QueueStats { ready, delayed: Some(delayed), in_flight: Some(in_flight) })
}

/// Counts the due, the delayed and the leased messages with a `due_at` above `start` and up to `end`.
///
/// Runs `COUNT` for the unparked and for the parked times in that range. Both runs share a transaction, because they would
/// miss a message that is unparked between them.
fn count_part(transaction: &Transaction<'_>, queue: &str, start: i64, end: i64) -> Outcome<(i64, i64, i64)> {
    let mut count = transaction.prepare(COUNT)?;
    let free = (queue, start, end.min(PARKING), transaction.now);
    let parked = (queue, start.max(PARKING), end, transaction.now + PARKING);
    let free: (i64, i64, i64) = count.query_row(free, |row| row.try_into())?;
    let parked: (i64, i64, i64) = count.query_row(parked, |row| row.try_into())?;
    Ok((free.0 + parked.0, free.1 + parked.1, free.2 + parked.2))
}

pub(super) async fn survey(database: &Database, queue: &str) -> Result<Survey> {
    let (stats, queue) = (stats(database, queue).await?, queue.to_owned());
    let survey = database.run(STATS, move |transaction| {
        let now = transaction.now;
        let in_flight: Option<i64> =
            transaction.prepare(OLDEST_IN_FLIGHT)?.query_row((&queue, now), |row| row.get(0))?;
        let keys = keyed::count(transaction, &queue)?;
        // Only a fetch unparks messages. So without a consumer, a keyed queue can have a backlog in which `OLDEST` finds
        // nothing. That shows as overdue work for a fetch (`next_due`) while messages wait for their key (`oldest`). Both
        // must hold: `None` is less than any `Some`, so `min` returns `None` if either is missing, or else the shorter wait.
        let unattended = age(keyed::next_due(transaction.connection, &queue)?, now)
            .min(keys.as_ref().and_then(|keys| keys.oldest));
        let oldest_other = age(in_flight, now).max(unattended);
        let retry = transaction.prepare(OLDEST_RETRY)?.query_row((&queue, now), |row| row.get(0))?;
        Ok(Survey {
            presence: Presence::by_leases(&stats),
            oldest_other,
            oldest_retry: age(retry, now),
            totals: progress::read(transaction, &queue)?,
            keys,
            ..stats.into()
        })
    });
    survey.await
}

/// Returns the time since `time`, or `None` if that is missing or in the future.
fn age(time: Option<i64>, now: i64) -> Option<Duration> {
    now.checked_sub(time?)?.try_into().ok().map(Duration::from_millis)
}

pub(super) async fn age_of_oldest(database: &Database, queue: &str) -> Result<Option<Duration>> {
    let queue = queue.to_owned();
    let age = database.run(STATS, move |transaction| {
        transaction.check_queue("stats", &queue)?;
        let now = transaction.now;
        let due_at = transaction.prepare(OLDEST)?.query_row((&queue, now), |row| row.get(0)).optional()?;
        Ok(due_at.map(|due_at| Duration::from_millis(now.abs_diff(due_at))))
    });
    age.await
}

/// Visits the ready messages in the order of their delivery, and the others by their times. The parked ones come last.
pub(super) async fn scan(database: &Database, queue: &str, mut visitor: Visitor<'_>) -> Result<()> {
    let statements = match visitor.part() {
        Part::Delayed => DELAYED,
        Part::InFlight => IN_FLIGHT,
        _ => READY,
    };
    let has_urgent =
        matches!(visitor.part(), Part::Ready) && scan_urgent(database, queue, &mut visitor).await?;
    scan_range(database, queue, if has_urgent { OTHERS } else { statements }, 0, &mut visitor).await?;
    scan_range(database, queue, statements, PARKING, &mut visitor).await
}

/// Visits the ready messages that have a priority. Returns false if the queue has no message with one.
async fn scan_urgent(database: &Database, queue: &str, visitor: &mut Visitor<'_>) -> Result<bool> {
    let name = queue.to_owned();
    let find_highest = move |transaction: &mut Transaction<'_>| {
        transaction.check_queue(BROWSE.operation, &name)?;
        priorities::highest(transaction, &name)
    };
    let highest = database.run(BROWSE, find_highest).await?;
    let mut level = highest;
    while let Some(priority) = level.filter(|_| visitor.wanted() > 0) {
        scan_range(database, queue, URGENT, priority, visitor).await?;
        let name = queue.to_owned();
        level = database
            .run(BROWSE, move |transaction| priorities::next_below(transaction, &name, priority))
            .await?;
    }
    Ok(highest.is_some())
}

/// Visits all messages that `statements` select, with one transaction for each page. `range` is their `?3`: a priority
/// for `URGENT`, and otherwise 0, or [`PARKING`] for the pass over the parked times.
async fn scan_range(
    database: &Database,
    queue: &str,
    statements: &'static [&str],
    range: i64,
    visitor: &mut Visitor<'_>,
) -> Result<()> {
    let name = Arc::<str>::from(queue);
    let mut position = (if range == PARKING { PARKING } else { i64::MIN }, i64::MIN);
    loop {
        let (name, wanted) = (Arc::clone(&name), visitor.wanted());
        let read = move |transaction: &mut Transaction<'_>| {
            page(transaction, statements, &name, range, position, wanted)
        };
        let rows = database.run(BROWSE, read).await?;
        let Some(last) = rows.last() else { return Ok(()) };
        position = (last.due_at, last.number);
        for row in rows {
            let key = StorageKey::Number(row.number);
            visitor.visit_at(row.into_message(queue), key);
        }
    }
}

/// Reads up to `wanted` rows after a position, and stops early once they have `PAGE_BYTES`. An empty page ends the pass.
fn page(
    transaction: &mut Transaction<'_>,
    statements: &[&str],
    queue: &str,
    range: i64,
    (due_at, number): (i64, i64),
    wanted: usize,
) -> Outcome<Vec<Stored>> {
    transaction.check_queue(BROWSE.operation, queue)?;
    let (mut page, mut bytes) = (Vec::new(), 0);
    for statement in statements {
        let mut select = transaction.prepare(statement)?;
        let mut rows = select.query((queue, transaction.now, range, due_at, number))?;
        while page.len() < wanted
            && bytes < Visitor::PAGE_BYTES
            && let Some(row) = rows.next()?
        {
            let stored = Stored::read(row)?;
            // The rows are sorted by time, so all further ones are parked, too, and do not belong to this pass.
            if range != PARKING && stored.due_at >= PARKING {
                break;
            }
            bytes += stored.size();
            page.push(stored);
        }
    }
    Ok(page)
}
