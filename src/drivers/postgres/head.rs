//! Lets fetches and polls skip the dead rows that an old snapshot keeps in the index.
//!
//! While any transaction may still see a deleted message, each scan from the start of its queue reads the row again. So
//! a source *probes* its queue from time to time: it scans up to the first ready message, and counts the dead rows. If
//! it finds many, it remembers a [`Head`] behind them, where later scans start. A *full* probe starts at the beginning
//! of the queue, and any other at the current head.
//!
//! A message can become ready before the head in two ways. If it was leased during the probe, the head has its number,
//! so the next fetch or poll finds it. If it was not committed yet, and is older than the margin of the
//! [`ProbeTiming`], only the next full probe finds it. So a source that must keep an order skips nothing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join;
use parking_lot::{Mutex, MutexGuard};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::connection::Connection;
use super::errors::classify;
use super::priorities::{Index, levels, with_priority};
use crate::clock::{Clock, SystemClock, after};
use crate::error::Result;

/// The number of dead rows that are worth skipping. A source also probes after it has fetched so many messages.
const MANY_DEAD_ROWS: u32 = 2000;

/// The shortest time between two full probes.
const FULL_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The pause between two full probes, for each dead row. Reading the row takes a few percent of that.
const PAUSE_PER_ROW: Duration = Duration::from_micros(10);

/// Scans the rows of a condition in an index up to the first ready message, or the 1,000th live one, but not into the last
/// `$5` seconds. Returns the position before that, and the leased messages on the way (`passed`).
///
/// No statement can see dead rows. But the server counts the index entries that it reads, so their number is `read_after`
/// minus `read_before`, less the live rows. That works because the server computes the columns from left to right, and
/// reads `live` only as far as they need it.
macro_rules! probe {
    ($index:literal, $condition:expr) => {
        concat!("
WITH live AS MATERIALIZED (
    SELECT number, due_at, leased_until <= now() AS is_ready, row_number() OVER (ROWS UNBOUNDED PRECEDING) AS place
    FROM (
        SELECT number, due_at, leased_until FROM windlass.messages
        WHERE ", $condition, " AND due_at < now() - make_interval(secs => $5)
        ORDER BY due_at, number
    ) AS message
), head AS MATERIALIZED (
    SELECT * FROM live WHERE is_ready OR place = 1000 LIMIT 1
)
SELECT
    pg_stat_get_xact_tuples_returned(to_regclass('windlass.", $index, "')) AS read_before,
    to_json(coalesce((SELECT due_at FROM head), now() - make_interval(secs => $5))) #>> '{}' AS position,
    coalesce((SELECT number - 1 FROM head), 0) AS number,
    ARRAY(SELECT number FROM live LIMIT (SELECT place - 1 FROM head)) AS passed,
    pg_stat_get_xact_tuples_returned(to_regclass('windlass.", $index, "')) AS read_after")
    };
}

/// Probes the queue `$1` from the position `$2`, `$3`. `$4` has the leased messages of the previous head, and `remaining`
/// returns those that still exist.
const PROBE: &str = concat!(
    probe!("messages_due", "queue = $1 AND (due_at, number) > ($2::timestamptz, $3)"),
    ", ARRAY(SELECT number FROM windlass.messages WHERE number = ANY($4) ORDER BY number) AS remaining"
);

const OPERATION: &str = "receive";

/// Counts the entries that a fetch without [`LevelHeads`] reads to find the priorities of the queue `$1`.
const COUNT_LEVEL_ENTRIES: &str = concat!(
    "WITH ",
    levels!(),
    "
SELECT
    pg_stat_get_xact_tuples_returned(to_regclass('windlass.messages_priority')) AS read_before,
    (SELECT count(*) FROM levels),
    pg_stat_get_xact_tuples_returned(to_regclass('windlass.messages_priority')) AS read_after"
);

/// Like `PROBE`, with a row for each priority (or *level*) from 255 down. Starts each from its position in `$2` and `$3`, or
/// from its beginning if those are empty. Only the first row has `remaining`, so that no message is returned twice.
const PROBE_LEVELS: &str = concat!(
    "
SELECT surveyed.*, ARRAY(
    SELECT number FROM windlass.messages WHERE level = 255 AND number = ANY($4) ORDER BY number
) AS remaining
FROM ROWS FROM (generate_series(255, 1, -1), unnest($2), unnest($3)) AS earlier (level, head_due_at, head_number), LATERAL (",
    probe!(
        "messages_priority",
        concat!(
            with_priority!("= level"),
            " AND (due_at, number) > (coalesce(head_due_at::timestamptz, '-infinity'), coalesce(head_number, 0))"
        )
    ),
    "
) AS surveyed"
);

/// A place in the index `messages_due`: the `due_at` of a row as text, and its number.
pub(super) type Position = (String, i64);

/// Returns the position before all rows.
pub(super) fn start_position() -> Position {
    ("-infinity".to_owned(), i64::MIN)
}

/// Reads the columns `position` and `number`. As JSON, a time is exact with any `DateStyle`.
pub(super) fn position_of(row: &Row) -> Option<Position> {
    row.get::<_, Option<_>>("position").zip(row.get("number"))
}

/// How closely a head follows the fetches. Each fetch reads the rows that have died since the position of the head.
#[derive(Clone, Copy)]
pub(super) struct ProbeTiming {
    /// The time between two probes.
    interval: Duration,
    /// The time by which a head stays behind, for transactions that are still committing.
    margin: Duration,
}

impl ProbeTiming {
    pub(super) const PLAIN: Self = Self { interval: FULL_PROBE_INTERVAL, margin: Duration::from_secs(1) };

    /// A queue with few keys needs a fetch for every few messages. Its margin can be short, because a message with a key
    /// gets its time from `promote`, which commits at once. One without a key may wait for the next full probe.
    const KEYED: Self = Self { interval: Duration::from_millis(200), margin: Duration::from_millis(100) };
}

/// The place where the scans of a queue start.
pub(super) struct Head {
    pub(super) position: Position,
    /// The numbers of the messages before the position. They were leased during the probe.
    pub(super) leased: Vec<i64>,
    /// `None` while few of the dead rows have a priority.
    pub(super) levels: Option<LevelHeads>,
}

impl Head {
    /// Returns the head before all rows.
    pub(super) fn start() -> Self {
        Self::at(start_position())
    }

    pub(super) fn at(position: Position) -> Self {
        Self { position, leased: Vec::new(), levels: None }
    }

    /// Returns the next head, and the number of dead rows between the two.
    pub(super) async fn probe(
        &self,
        connection: &Connection,
        operation: &'static str,
        queue: &str,
        timing: ProbeTiming,
    ) -> Result<(Self, u32)> {
        let margin = timing.margin.as_secs_f64();
        let values = [
            (&queue as _, Type::TEXT),
            (&self.position.0 as _, Type::TEXT),
            (&self.position.1 as _, Type::INT8),
            (&self.leased as _, Type::INT8_ARRAY),
            (&margin as _, Type::FLOAT8),
        ];
        let rows = connection.query(operation, PROBE, &values).await?;
        let Some(row) = rows.first() else { return Ok((Self::start(), 0)) };
        Self::read(row).map_err(|error| classify(operation, error))
    }

    /// Also probes the priorities, in the same round trip.
    async fn probe_with_levels(
        &self,
        connection: &Connection,
        queue: &str,
        timing: ProbeTiming,
        index: Index,
    ) -> Result<(Self, u32)> {
        let by_time = self.probe(connection, "receive", queue, timing);
        if index != Index::Searchable {
            return by_time.await;
        }
        let by_level = LevelHeads::probe(self.levels.as_ref(), connection, queue, timing);
        let ((head, dead), (levels, dead_in_levels)) = try_join(by_time, by_level).await?;
        Ok((Self { levels, ..head }, dead.saturating_add(dead_in_levels)))
    }

    /// Reads the result of a probe: a head, and the number of dead rows before it.
    fn read(row: &Row) -> Result<(Self, u32), tokio_postgres::Error> {
        let mut leased: Vec<i64> = row.try_get("passed")?;
        let dead = entries_read(row)?.saturating_sub(leased.len() as u32);
        leased.extend(row.try_get::<_, Vec<i64>>("remaining")?);
        let position = (row.try_get("position")?, row.try_get("number")?);
        Ok((Self { position, leased, levels: None }, dead))
    }
}

/// Returns the number of index entries that a statement has read, from the server's counters before and after.
fn entries_read(row: &Row) -> Result<u32, tokio_postgres::Error> {
    let count = |column| row.try_get::<_, Option<i64>>(column).map(Option::unwrap_or_default);
    Ok(u32::try_from(count("read_after")? - count("read_before")?).unwrap_or_default())
}

/// Keeps the head of one source up to date. The lock is never held during a statement.
#[derive(Default)]
pub(super) struct HeadTracker(Mutex<TrackerState>);

#[derive(Default)]
struct TrackerState {
    /// `None` while the queue has few dead rows. Fetches then find each message in its order.
    head: Option<Arc<Head>>,
    /// The number of messages that were fetched since the last probe.
    fetched: usize,
    /// The earliest time of the next probe, unless many messages are fetched.
    next: Option<Instant>,
    /// The earliest time of the next probe from the start of the queue, while there is a head.
    next_full: Option<Instant>,
    /// True if a probe may be useful: the last fetch has found a message, or a check has found dead rows.
    is_wanted: bool,
    /// True for a source that must keep an order, and so never has a head.
    must_not_skip: bool,
    is_keyed: bool,
}

impl TrackerState {
    /// Without a head, probes only look for dead rows, which is not urgent.
    fn timing(&self) -> ProbeTiming {
        if self.is_keyed && self.head.is_some() { ProbeTiming::KEYED } else { ProbeTiming::PLAIN }
    }

    /// Returns the start of the probe that is due, and true if that is the start of the queue.
    ///
    /// A probe is due if the head needs its regular full probe, if many messages were fetched since the last probe, or if
    /// one `is_wanted` and the interval has passed. Without a head, each probe is a full one.
    fn begin(&mut self, now: Instant) -> Option<(Arc<Head>, bool)> {
        if self.must_not_skip {
            self.head = None;
            return None;
        }
        let has_come = |time: Option<Instant>| time.is_none_or(|time| time <= now);
        let is_full_due = self.head.is_some() && has_come(self.next_full);
        if !(is_full_due || self.fetched >= MANY_DEAD_ROWS as usize || self.is_wanted && has_come(self.next))
        {
            return None;
        }
        (self.fetched, self.next) = (0, Some(after(now, self.timing().interval)));
        match self.head.clone().filter(|_| !is_full_due) {
            Some(head) => Some((head, false)),
            None => {
                // If the probe exceeds its timeout, fetches go on behind the old head meanwhile.
                self.next_full = Some(after(now, FULL_PROBE_INTERVAL * 30));
                Some((Arc::new(Head::start()), true))
            }
        }
    }
}

impl HeadTracker {
    fn lock(&self) -> MutexGuard<'_, TrackerState> {
        self.0.lock()
    }

    /// Probes the queue if that is due. Returns the head for a fetch.
    pub(super) async fn refresh(
        &self,
        connection: &Connection,
        queue: &str,
        index: Index,
    ) -> Result<Option<Arc<Head>>> {
        let due = self.lock().begin(SystemClock.now());
        if let Some((start, is_full)) = due {
            let timing = self.lock().timing();
            let (head, dead) = Box::pin(start.probe_with_levels(connection, queue, timing, index)).await?;
            let mut state = self.lock();
            // Only a full probe counts all dead rows, so only it can show that no head is needed.
            state.head = (!is_full || dead >= MANY_DEAD_ROWS).then(|| Arc::new(head));
            if is_full {
                state.next_full =
                    Some(after(SystemClock.now(), FULL_PROBE_INTERVAL.max(PAUSE_PER_ROW * dead)));
            }
        }
        Ok(self.lock().head.clone())
    }

    pub(super) fn set_skipping(&self, may_skip: bool) {
        self.lock().must_not_skip = !may_skip;
    }

    pub(super) fn set_keyed(&self, is_keyed: bool) {
        self.lock().is_keyed = is_keyed;
    }

    pub(super) fn note_fetched(&self, count: usize) {
        let mut state = self.lock();
        state.fetched += count;
        state.is_wanted = count > 0;
    }

    /// Notes the dead rows that a check has counted. Returns true if a fetch should start, to probe the queue.
    pub(super) fn note_dead_rows(&self, count: u32) -> bool {
        let mut state = self.lock();
        let is_new_finding = count >= MANY_DEAD_ROWS && state.head.is_none();
        if is_new_finding {
            (state.is_wanted, state.next) = (true, None);
        }
        is_new_finding
    }

    /// Returns the head for polls, and the time at which a fetch must check it.
    pub(super) fn head(&self) -> Option<(Arc<Head>, Instant)> {
        let state = self.lock();
        state.head.clone().zip(state.next_full)
    }
}

/// A head for each priority from 255 down to 1, because the dead rows of each one have their own place in
/// `messages_priority`. `times` and `numbers` are the two halves of their positions.
///
/// A priority whose rows are all dead cannot be found without reading them. So there are heads for all 255, or for
/// none.
#[derive(Default)]
pub(super) struct LevelHeads {
    pub(super) times: Vec<String>,
    pub(super) numbers: Vec<i64>,
    /// The numbers of the messages before those positions. They were leased during the probe.
    pub(super) leased: Vec<i64>,
}

impl LevelHeads {
    /// Returns the heads that follow `earlier`, and the number of dead rows between the two. Starts to keep heads only if
    /// there are many such rows.
    async fn probe(
        earlier: Option<&Self>,
        connection: &Connection,
        queue: &str,
        timing: ProbeTiming,
    ) -> Result<(Option<Self>, u32)> {
        if let Some(earlier) = earlier {
            return earlier.advance(connection, queue, timing).await.map(|(heads, dead)| (Some(heads), dead));
        }
        let rows = connection.query(OPERATION, COUNT_LEVEL_ENTRIES, &[(&queue, Type::TEXT)]).await?;
        let entries = rows.first().map_or(Ok(0), entries_read).map_err(|error| classify(OPERATION, error))?;
        if entries < MANY_DEAD_ROWS {
            return Ok((None, 0));
        }
        let (heads, dead) = Self::default().advance(connection, queue, timing).await?;
        Ok(((dead >= MANY_DEAD_ROWS).then_some(heads), dead))
    }

    async fn advance(
        &self,
        connection: &Connection,
        queue: &str,
        timing: ProbeTiming,
    ) -> Result<(Self, u32)> {
        let margin = timing.margin.as_secs_f64();
        let values = [
            (&queue as _, Type::TEXT),
            (&self.times as _, Type::TEXT_ARRAY),
            (&self.numbers as _, Type::INT8_ARRAY),
            (&self.leased as _, Type::INT8_ARRAY),
            (&margin as _, Type::FLOAT8),
        ];
        let (mut heads, mut all_dead) = (Self::default(), 0_u32);
        for row in connection.query(OPERATION, PROBE_LEVELS, &values).await? {
            let (head, dead) = Head::read(&row).map_err(|error| classify(OPERATION, error))?;
            heads.times.push(head.position.0);
            heads.numbers.push(head.position.1);
            heads.leased.extend(head.leased);
            all_dead = all_dead.saturating_add(dead);
        }
        Ok((heads, all_dead))
    }
}
