//! Lists queues, and counts and reads their messages without a lease.
//!
//! A long queue is read in short transactions. So consumers go on meanwhile, and the write-ahead log can start again.
//!
//! In a keyed queue, a message that waits for its key is *parked*: its `due_at` is [`PARKING`] too large. So the
//! statements run once for each of the two ranges of times. "Urgent" messages are those with a priority above 0.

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

const LIST: &str = "SELECT name FROM windlass_queues WHERE expires_at IS NULL OR expires_at > ?1";

/// Finds the end of the next part of a count.
const BOUNDARY: &str = "
SELECT due_at FROM windlass_messages INDEXED BY windlass_messages_due WHERE queue = ?1 AND due_at > ?2
ORDER BY due_at LIMIT 1 OFFSET 20000";

/// Counts the due, the delayed and the leased messages with a `due_at` above `?2` and up to `?3`, at the time `?4`.
const COUNT: &str = "
SELECT
    (SELECT count(*) FROM windlass_messages INDEXED BY windlass_messages_due
        WHERE queue = ?1 AND due_at > ?2 AND due_at <= min(?3, ?4)),
    (SELECT count(*) FROM windlass_messages INDEXED BY windlass_messages_due
        WHERE queue = ?1 AND due_at > max(?2, ?4) AND due_at <= ?3),
    (SELECT count(*) FROM windlass_leases CROSS JOIN windlass_messages NOT INDEXED USING (number)
        WHERE ends_at > ?4 AND queue = ?1 AND due_at > ?2 AND due_at <= min(?3, ?4))";

const OLDEST: &str = "
SELECT due_at FROM windlass_messages INDEXED BY windlass_messages_due LEFT JOIN windlass_leases USING (number)
WHERE queue = ?1 AND due_at <= ?2 AND coalesce(ends_at, 0) <= ?2 ORDER BY due_at, number LIMIT 1";

const OLDEST_IN_FLIGHT: &str = "
SELECT min(due_at) FROM windlass_leases CROSS JOIN windlass_messages NOT INDEXED USING (number)
WHERE ends_at > ?2 AND queue = ?1";

/// Looks at the messages in flight, and at the first ones that are ready or delayed, because it must read their rows.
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

/// The messages behind the position `?4`, `?5`. With one statement, SQLite would pass all earlier ones of the same time.
/// They are parked by `?3`. Some values are named only so that all statements take the same ones.
const READY: &[&str] = &[
    select_ready!("due_at = ?4 AND number > ?5"),
    select_ready!("due_at > ?4 AND due_at <= ?2 + ?3 AND ?5 = ?5"),
];
const DELAYED: &[&str] = &[READY[0], select_ready!("due_at > max(?2 + ?3, ?4) AND ?5 = ?5")];

/// Those of [`READY`] with the priority `?3`, and those without one.
const URGENT: &[&str] = &[
    select_urgent!("urgent.due_at = ?4 AND urgent.number > ?5"),
    select_urgent!("urgent.due_at > ?4 AND urgent.due_at <= ?2 AND ?5 = ?5"),
];
const OTHERS: &[&str] = &[
    select_ready!("due_at = ?4 AND number > ?5 AND number NOT IN (SELECT number FROM windlass_priorities)"),
    select_ready!(
        "due_at > ?4 AND due_at <= ?2 AND ?5 = ?5 AND number NOT IN (SELECT number FROM windlass_priorities)"
    ),
];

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
/// Parked messages are counted apart, against a time that is just as late. Both counts share a transaction, because they
/// would miss a message that is unparked between them.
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
        // Without a consumer, no message is unparked.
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

/// Visits the messages of some statements, whose `?3` is `range`: a priority, or [`PARKING`] for the parked ones, or else 0.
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
            if range != PARKING && stored.due_at >= PARKING {
                break;
            }
            bytes += stored.size();
            page.push(stored);
        }
    }
    Ok(page)
}
