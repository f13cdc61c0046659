//! Lists queues, and counts and reads their messages without a lease, for the tools.
//!
//! In a keyed queue, a message that waits for its key is *parked*: [`PARKING`] is added to its `due_at`, so that no fetch
//! sees it (see `keyed.rs`). It still counts as ready or delayed. So a scan makes a second pass over the parked times, and
//! `STATS` compares them with `now() + PARKING`. A *level* is a priority above 0.

use std::ops::Range;
use std::time::Duration;

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::connection::Connection;
use super::keyed::{self, PARKING};
use super::message::read;
use super::policies::{self, without_policy};
use super::priorities::{Index, levels, priority, with_priority};
use super::queues::{as_missing_queue, is_missing, live_queues};
use super::{head, progress};
use crate::broker::backend::{KeyCounts, Part, Presence, Remark, StorageKey, Survey, View, Visitor};
use crate::broker::{ListedQueue, QueueStats};
use crate::codec::queue::missing;
use crate::error::Result;

const CONVERTING: &str = "the queue is being converted, so consumers receive no messages; if the conversion was \
     interrupted, run `windlass convert` again";

const LIST: &str = concat!("SELECT name FROM ", live_queues!());

/// Counts the messages of the queue `$1`, and returns the ages of the oldest ones in seconds. `$2` is `PARKING` in seconds.
///
/// A message `is_in_line` if it is parked and its real time has come, so that it waits only for its key. One counts as a
/// retry if it has a later attempt, or was delivered before and is delayed again.
const STATS: &str = concat!(
    "
SELECT
    max_per_key, is_converting,
    count(*) FILTER (WHERE (due_at <= now() OR is_in_line) AND leased_until <= now()) AS ready,
    count(*) FILTER (WHERE due_at > now() AND NOT is_in_line) AS delayed,
    count(*) FILTER (WHERE leased_until > now()) AS in_flight,
    date_part('epoch', now()) - date_part('epoch', min(due_at) FILTER (WHERE leased_until > now())) AS oldest_in_flight,
    date_part('epoch', now()) + $2 - date_part('epoch', min(due_at) FILTER (WHERE is_in_line)) AS oldest_in_line,
    date_part('epoch', now() - min(stored_at) FILTER (WHERE attempt > 1 OR delivery <> 0 AND due_at > now())) AS oldest_retry,
    ",
    without_policy!("{windlass.messages}", "{r}"),
    " FROM ",
    live_queues!(),
    " LEFT JOIN windlass.messages ON queue = name,
    LATERAL (SELECT due_at BETWEEN to_timestamp($2) AND now() + make_interval(secs => $2) AS is_in_line) AS parking
WHERE name = $1 GROUP BY name, max_per_key, is_converting"
);

const OLDEST: &str = "
SELECT extract(epoch FROM now())::float8 - extract(epoch FROM due_at)::float8 FROM windlass.messages
WHERE queue = $1 AND due_at <= now() AND leased_until <= now() ORDER BY due_at, number LIMIT 1";

/// Returns the next page of the messages that meet the conditions. `Section::scan` binds the same values to each variant:
///
/// - `$1`: the queue.
/// - `$2` and `$5`: the number of messages, and of body bytes, at which the page ends.
/// - `$3` and `$4`: the `due_at` and the `number` of the last row of the previous page.
/// - `$6`: the offset of the times in this pass, in seconds: 0 or `PARKING`.
/// - `$7`: the latest `due_at` of this pass, in seconds since the Unix epoch.
/// - `$8`: the priorities that earlier sections have listed. The column `is_listed` is true for their messages.
/// - `$9`: the priority for `READY_AT_LEVEL`.
macro_rules! page {
    ($($condition:expr),+; is_listed: $is_listed:expr) => {
        concat!("
SELECT
    number, delivery, attempt, unsettled, id, body, properties::text, date_part('epoch', due_at) - $6 AS ready_at,
    to_json(due_at) #>> '{}' AS position, ", $is_listed, " AS is_listed, ", without_policy!("{windlass.messages}", "{r}"), "
FROM ", live_queues!(), " LEFT JOIN (
    SELECT *, sum(octet_length(body)) OVER (ORDER BY due_at, number ROWS UNBOUNDED PRECEDING) AS bytes
    FROM windlass.messages
    WHERE ", $($condition, " AND ",)+ "(due_at, number) > ($3::timestamptz, $4) AND due_at <= to_timestamp($7)
    ORDER BY due_at, number LIMIT $2
) AS message ON bytes - octet_length(body) < $5 WHERE name = $1 ORDER BY due_at, number")
    };
}

macro_rules! is_due {
    () => {
        "due_at <= now() + make_interval(secs => $6)"
    };
}

/// Marks the messages that are already listed, for the caller to skip. Filtering them out here could make one statement
/// read a whole queue.
const READY: &str = page!(
    "queue = $1", is_due!(), "leased_until <= now()";
    is_listed: concat!("cardinality($8) > 0 AND (", priority!(), " = ANY($8)) IS TRUE")
);
/// Returns the messages of the priority `$9`.
const READY_AT_LEVEL: &str =
    page!(with_priority!("= $9"), is_due!(), "leased_until <= now()"; is_listed: "false");
const IN_FLIGHT: &str = page!("queue = $1", is_due!(), "leased_until > now()"; is_listed: "false");
const DELAYED: &str = page!("queue = $1", "due_at > now() + make_interval(secs => $6)"; is_listed: "false");

const LEVELS: &str = concat!("WITH ", levels!(), " SELECT level FROM levels WHERE head_due_at <= now()");

/// The smallest size of the next page if all messages of a page were already listed, so that skipping them is quick.
const SKIPPING_PAGE: usize = 1_000;

pub(super) async fn list(connection: &Connection) -> Result<Vec<ListedQueue>> {
    match connection.query("list queues", LIST, &[]).await {
        // The first queue creates the schema.
        Err(error) if is_missing(&error) => Ok(Vec::new()),
        rows => Ok(rows?.iter().map(|row| ListedQueue::new(row.get::<_, &str>(0))).collect()),
    }
}

pub(super) async fn survey(connection: &Connection, queue: &str) -> Result<Survey> {
    let mut survey = count(connection, queue).await?;
    survey.totals = progress::read(connection, queue).await?;
    if let Some(keys) = &mut survey.keys {
        keys.busiest = keyed::busiest(connection, queue).await?;
        if keys.max_per_key == 1 && keys.oldest.is_some() {
            keys.retrying = keyed::retrying(connection, queue).await?;
        }
        // Without a consumer, no message is unparked, so a keyed queue can have a backlog in which `OLDEST` finds nothing.
        // That shows as overdue notes while messages wait for their key. Both must hold: `None` is less than any `Some`, so
        // `min` returns `None` if either is missing, or else the shorter wait.
        survey.oldest_other =
            survey.oldest_other.max(keyed::unattended_for(connection, queue).await?.min(keys.oldest));
    }
    Ok(survey)
}

/// Returns a survey without the totals and the names of keys.
pub(super) async fn count(connection: &Connection, queue: &str) -> Result<Survey> {
    let values = [(&queue as _, Type::TEXT), (&PARKING.as_secs_f64() as _, Type::FLOAT8)];
    let rows = connection.query("stats", STATS, &values).await.map_err(as_missing_queue(queue))?;
    let row = rows.first().ok_or_else(|| missing("stats", queue))?;
    policies::check("stats", row)?;
    let count = |column| row.get::<_, i64>(column).unsigned_abs();
    let stats = QueueStats {
        ready: count("ready"),
        delayed: Some(count("delayed")),
        in_flight: Some(count("in_flight")),
    };
    let oldest = age(row, "oldest_in_line");
    let keys = keyed::Settings::of(row).max_per_key.map(|max_per_key| KeyCounts {
        max_per_key,
        busiest: Vec::new(),
        oldest,
        retrying: None,
    });
    Ok(Survey {
        presence: Presence::by_leases(&stats),
        oldest_other: age(row, "oldest_in_flight"),
        oldest_retry: age(row, "oldest_retry"),
        remark: row.get::<_, bool>("is_converting").then(|| Remark::Other(CONVERTING.into())),
        keys,
        ..stats.into()
    })
}

fn age(row: &Row, column: &str) -> Option<Duration> {
    Duration::try_from_secs_f64(row.get::<_, Option<f64>>(column)?).ok()
}

pub(super) async fn age_of_oldest(connection: &Connection, queue: &str) -> Result<Option<Duration>> {
    let rows =
        connection.query("stats", OLDEST, &[(&queue, Type::TEXT)]).await.map_err(as_missing_queue(queue))?;
    Ok(rows.first().and_then(|row| Duration::try_from_secs_f64(row.get(0)).ok()))
}

/// Visits the ready messages of each priority, then the other messages, and last those that wait for their key.
pub(super) async fn scan(
    connection: &Connection,
    View { queue, options }: View<'_>,
    mut visitor: Visitor<'_>,
) -> Result<()> {
    let has_keys = keyed::Settings::read(connection, "browse", queue).await?.needs_promotion();
    let (page, levels) = match visitor.part() {
        Part::Delayed => (DELAYED, Vec::new()),
        Part::InFlight => (IN_FLIGHT, Vec::new()),
        // A dead-letter queue is listed in the order of arrival, whatever the priorities are.
        _ if options.dead_letters_of(queue) == queue => (READY, Vec::new()),
        _ => (READY, ready_levels(connection, queue).await?),
    };
    let end = if has_keys { PARKING.as_secs_f64() - 1.0 } else { f64::INFINITY };
    let unparked = Section { page, times: 0.0..end, level: None, listed_levels: &levels };
    for level in &levels {
        let section = Section { page: READY_AT_LEVEL, level: Some(*level), ..unparked.clone() };
        section.scan(connection, queue, &mut visitor).await?;
    }
    unparked.scan(connection, queue, &mut visitor).await?;
    if has_keys {
        let parked = Section { times: PARKING.as_secs_f64()..f64::INFINITY, listed_levels: &[], ..unparked };
        parked.scan(connection, queue, &mut visitor).await?;
    }
    Ok(())
}

/// Returns the priorities that have a ready message, from the highest one down.
async fn ready_levels(connection: &Connection, queue: &str) -> Result<Vec<i32>> {
    if Index::read(connection, "browse").await? != Index::Searchable {
        return Ok(Vec::new());
    }
    let rows = connection.query("browse", LEVELS, &[(&queue, Type::TEXT)]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// The messages that one statement lists, in the order of their times.
#[derive(Clone)]
struct Section<'a> {
    page: &'static str,
    /// Seconds since the Unix epoch, which select the parked messages or the others.
    times: Range<f64>,
    level: Option<i32>,
    listed_levels: &'a [i32],
}

impl Section<'_> {
    async fn scan(&self, connection: &Connection, queue: &str, visitor: &mut Visitor<'_>) -> Result<()> {
        // Parked times begin 5,000 years after 1970, so the year 6900 lies just before all of them.
        let (mut due_at, mut number) =
            if self.times.start > 0.0 { ("6900-01-01Z".to_owned(), 0) } else { head::start_position() };
        let mut smallest_page = 0;
        while visitor.wanted() > 0 {
            let wanted = visitor.wanted().max(smallest_page);
            let values = [
                (&queue as _, Type::TEXT),
                (&(wanted as i64) as _, Type::INT8),
                (&due_at as _, Type::TEXT),
                (&number as _, Type::INT8),
                (&(Visitor::PAGE_BYTES as i64) as _, Type::INT8),
                (&self.times.start as _, Type::FLOAT8),
                (&self.times.end as _, Type::FLOAT8),
                (&self.listed_levels as _, Type::INT4_ARRAY),
                (&self.level as _, Type::INT4),
            ];
            let rows =
                connection.query("browse", self.page, &values).await.map_err(as_missing_queue(queue))?;
            rows.first().map_or(Ok(()), |row| policies::check("browse", row))?;
            smallest_page = SKIPPING_PAGE;
            for ((message, token), row) in read("browse", &rows, queue)?.into_iter().zip(&rows) {
                if !row.get::<_, bool>("is_listed") {
                    visitor.visit_at(message, StorageKey::Number(token.number));
                    smallest_page = 0;
                }
            }
            let Some(next) = rows.last().and_then(head::position_of) else { break };
            (due_at, number) = next;
        }
        Ok(())
    }
}
