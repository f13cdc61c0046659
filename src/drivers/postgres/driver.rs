//! Implements [`Driver`]: fetches and settles the messages of one source.
//!
//! A message is a row of `windlass.messages`. A fetch leases it by setting `leased_until` and changing `delivery`. A
//! settlement takes effect only if `delivery` is still that of its [`Token`], so a late one cannot touch a message that
//! was delivered again.
//!
//! The statements that lease messages are here, and follow the rules in [`statements`](super::statements), which has
//! those that settle. A fetch may start behind dead rows ([`head`](super::head)), takes higher priorities first
//! ([`priorities`](super::priorities)), and in a keyed queue first promotes parked messages ([`keyed`]).
//!
//! # The parameters of a fetch
//!
//! The macros here are parts of the five `BY_*` statements, to which `FetchQuery::run` binds these values:
//!
//! - `$1`: the queue.
//! - `$2` and `$4`: the number of messages, and of bytes, at which the fetch ends.
//! - `$3`: the lease in seconds.
//! - `$5`: true if the source owns an exclusive queue.
//! - `$6`: true if the index for priorities may be used.
//! - `$7` to `$9`, for all but `BY_TIME`: the `Head`, which is the place behind the dead rows where the scan starts. They
//!   are its `due_at`, its `number`, and the numbers of the messages before it that were leased, and may have returned.
//! - `$10` to `$12`, only for `BY_LEVEL_AFTER_HEADS`: the same as arrays, with a position for each priority (or *level*)
//!   from 255 down to 1.

use std::cmp::Reverse;
use std::collections::hash_map::{Entry, HashMap};
use std::collections::{BTreeSet, HashSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::join;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::checks::{Access, Checks};
use super::connection::Connection;
use super::head::{Head, HeadTracker, LevelHeads, Position, position_of};
use super::keyed::{self, Promotion};
use super::message::{Mark, Token, properties, read};
use super::priorities::{Index, levels, priority, with_priority};
use super::progress;
use super::publisher::remove_expired_keys;
use super::queues::{self, live_queues};
use super::session::{FETCHING, SETTLING};
use super::statements::{ACK, RowKey, SETTLE, Statement};
use super::watcher::{WatcherHandle, closed};
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, after};
use crate::codec::queue::{missing, taken};
use crate::drivers::shared::progress::ProgressWriter;
use crate::drivers::shared::retention::Retention;
use crate::drivers::shared::retention::trimmer::Trimmer;
use crate::engine::{Action, Check, Credit, Driver, Fetch, Findings, RetryStore, SourceFacts};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{Capabilities, Destination, KeyFacts, LastKeyFacts, Nack, Settlement};

/// The pauses before a locked message is tried again, in milliseconds. A dropped transaction needs a moment to roll
/// back.
const LOCKED_PAUSES_MS: [u64; 5] = [10, 20, 40, 80, 160];

/// The retry delays of messages whose handler called `claim` and succeeded, but did not commit the ack.
const UNCOMMITTED: Backoff = Backoff::new(Duration::from_secs(1)).with_max(Duration::from_secs(60));

/// Leases up to `$2` of the messages that `$due` locks, until they have `$4` bytes. Returns no row if the queue does not
/// exist, and one row without a number if it is empty.
///
/// `$5` is true for the owner of an exclusive queue. Other sources get no message of such a queue, and `is_taken`, because
/// a claim can take the name of their deleted queue at any time.
///
/// Without `MATERIALIZED`, the planner may run a subquery several times, and lease more messages than its limit.
///
/// A lease cannot be renewed while the transaction of a handler has locked the message. After a rollback, `xmax` still
/// names that transaction. Such a lease gets one more second, so that its consumer can settle the failed attempt.
///
/// Deliveries are counted from a random number. If the tables were created again, the numbers of the messages start
/// again, too, and a late settlement must not find another message.
macro_rules! fetch {
    (with: [$($table:expr),+], due: $due:expr, columns: $columns:expr) => {
        Statement::new(concat!("
WITH target AS MATERIALIZED (
    SELECT is_exclusive AND NOT $5 AS is_taken, max_per_key, is_converting FROM ", live_queues!(), " WHERE name = $1
), ", $($table, ", ",)+ "ready AS MATERIALIZED (
    SELECT place, was_locked, sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size AS bytes_before FROM (", $due, ") AS due
), extended AS (
    UPDATE ONLY windlass.messages SET leased_until = now() + interval '1 s'
    WHERE ctid = ANY(ARRAY(SELECT place FROM ready WHERE was_locked))
), leased AS (
    UPDATE ONLY windlass.messages SET
        leased_until = now() + make_interval(secs => $3), unsettled = unsettled + 1,
        delivery = CASE delivery WHEN 0 THEN (random() * 1000000000)::int ELSE delivery + 1 END
    WHERE ctid = ANY(ARRAY(SELECT place FROM ready WHERE bytes_before < $4 AND NOT was_locked))
    RETURNING number, delivery, attempt, unsettled, id, body, properties, due_at
)
SELECT is_taken, max_per_key, is_converting, number, delivery, attempt, unsettled - 1 AS unsettled, id, body, properties::text,
    date_part('epoch', due_at) AS ready_at, ", $columns, "
FROM target LEFT JOIN leased ON true ORDER BY due_at, number"))
    };
}

/// Locks the first ready messages among those of a condition. The server locks each one only when it is read.
///
/// `was_locked` is true if the lease of a message has expired, and another transaction has locked the row since it was
/// written. `fetch` extends such a lease by a second, instead of delivering the message.
macro_rules! lock {
    ($($condition:expr),+ $(; order: $order:expr)?) => {
        concat!("
        SELECT ctid AS place, number, octet_length(body) + coalesce(octet_length(properties::text), 0) AS size,
            leased_until > '-infinity' AND NOT (xmax = '0' OR xmax = xmin) AS was_locked
        FROM ONLY windlass.messages WHERE ", $($condition, " AND ",)+ "due_at <= now() AND leased_until <= now()
            AND NOT (SELECT is_taken OR is_converting FROM target)
        ORDER BY ", $($order, ", ",)? "due_at, number LIMIT $2 FOR UPDATE SKIP LOCKED")
    };
}

/// The table `top` has a row if a message with a priority is not leased. If `$6` is false, the planner removes its scan.
macro_rules! top {
    () => {
        concat!(
            "top AS MATERIALIZED (SELECT FROM windlass.messages WHERE $6 AND ",
            with_priority!("IS NOT NULL"),
            " AND leased_until <= now() ORDER BY ",
            priority!(),
            " DESC LIMIT 1)"
        )
    };
}

/// The table `start` has the position `$7`, `$8`, or that before the first of the messages `$9` that is ready.
macro_rules! start {
    () => {
        "start AS MATERIALIZED (
    SELECT least(min(due_at), $7::timestamptz) AS due_at, least(min(number) - 1, $8) AS number FROM (
        SELECT queue, due_at, number, leased_until FROM ONLY windlass.messages WHERE number = ANY($9)
        ORDER BY number OFFSET 0
    ) AS earlier WHERE queue = $1 AND due_at <= now() AND leased_until <= now()
)"
    };
}

/// The condition for the messages of the queue behind the position in `start`.
macro_rules! after_start {
    () => {
        "queue = $1 AND (due_at, number) > ((SELECT due_at FROM start), (SELECT number FROM start))"
    };
}

/// Leases in the order of the times, but nothing if it finds a priority.
static BY_TIME: Statement = fetch!(
    with: [top!()],
    due: lock!("queue = $1", "NOT EXISTS (SELECT FROM top)"),
    columns: "EXISTS (SELECT FROM top) AS has_priorities"
);

static BY_TIME_AFTER_HEAD: Statement = fetch!(
    with: [top!(), start!()],
    due: lock!(after_start!(), "NOT EXISTS (SELECT FROM top)"),
    columns: "EXISTS (SELECT FROM top) AS has_priorities, to_json(due_at) #>> '{}' AS position"
);

/// Leases the messages that `$urgent` locks, and then others in the order of their times.
macro_rules! fetch_urgent_first {
    (with: $table:expr, urgent: $urgent:expr, has_priorities: $has_priorities:literal) => {
        fetch!(
            with: [start!(), $table, concat!("urgent AS MATERIALIZED (", $urgent, ")")],
            due: concat!(
                "SELECT * FROM urgent UNION ALL SELECT * FROM (",
                lock!(after_start!(), "number NOT IN (SELECT number FROM urgent)"),
                ") AS other LIMIT $2"
            ),
            columns: concat!($has_priorities, " AS has_priorities")
        )
    };
}

/// Gives each of the `levels` a scan of its own, which ends at the first message that is not due.
macro_rules! lock_each_level {
    () => {
        concat!(
            "SELECT message.* FROM levels, LATERAL (",
            lock!(with_priority!("= level"), "(due_at, number) > (head_due_at, head_number)"),
            ") AS message LIMIT $2"
        )
    };
}

static BY_LEVEL: Statement = fetch_urgent_first!(
    with: levels!(),
    urgent: lock_each_level!(),
    has_priorities: "EXISTS (SELECT FROM levels)"
);

/// Starts each priority behind its position in `$10` and `$11`, or at the first of its messages in `$12` that is ready.
static BY_LEVEL_AFTER_HEADS: Statement = fetch_urgent_first!(
    with: concat!("returned AS MATERIALIZED (
    SELECT ", priority!(), " AS priority, due_at, number FROM (
        SELECT queue, properties, due_at, number, leased_until FROM ONLY windlass.messages WHERE number = ANY($12)
        ORDER BY number OFFSET 0
    ) AS earlier WHERE queue = $1 AND due_at <= now() AND leased_until <= now()
), levels AS MATERIALIZED (
    SELECT level, earliest.*
    FROM ROWS FROM (generate_series(255, 1, -1), unnest($10), unnest($11)) AS head (level, level_due_at, level_number), LATERAL (
        SELECT least(min(due_at), level_due_at::timestamptz) AS head_due_at, least(min(number) - 1, level_number) AS head_number
        FROM returned WHERE priority = level
    ) AS earliest
)"),
    urgent: lock_each_level!(),
    has_priorities: "true"
);

/// Passes the index entries of higher priorities that are not due, so it is only for [`Index::OnlyOrdered`].
static BY_PRIORITY: Statement = fetch_urgent_first!(
    with: top!(),
    urgent: lock!(with_priority!("IS NOT NULL"); order: concat!(priority!(), " DESC")),
    has_priorities: "EXISTS (SELECT FROM top)"
);

/// The time after which a fetch ignores its [`Bookmark`], to find the messages that others have returned.
const BOOKMARK_LIFETIME: Duration = Duration::from_secs(1);

/// The state of a delivery after a settlement.
#[derive(Clone, Copy, PartialEq)]
enum DeliveryState {
    Settled,
    /// The message is deleted.
    Gone,
    /// The message was delivered again, or requeued.
    Stale,
    /// Another transaction has locked the message.
    Locked,
}

/// Fetches and settles the messages of one queue for one source.
pub(super) struct PostgresDriver {
    watcher_handle: Arc<WatcherHandle>,
    progress: ProgressWriter,
    queue: String,
    access: Access,
    lease: Duration,
    /// Only for a source that reads a dead-letter queue.
    bookmark: Option<Bookmark>,
    head_tracker: HeadTracker,
    priorities: Priorities,
    /// The number of fetches since the last message.
    empty_fetches: AtomicU32,
    /// Chosen by the last check.
    row_key: Mutex<RowKey>,
    /// The connection of the broker, for the first check. A source chooses its own ones when it first receives.
    opener: Weak<Connection>,
    trimmer: Trimmer,
    keys: LastKeyFacts,
    /// True if the last fetch has found a keyed queue, or a conversion.
    promotes: AtomicBool,
    /// True if the last fetch has taken all that a keyed queue had to give. The next fetch then skips the server.
    is_drained: AtomicBool,
}

impl PostgresDriver {
    /// Creates a driver. It runs its first check on the connection `opener`, and trims dead letters on `counting`.
    pub(super) fn new(
        queue: &str,
        access: Access,
        watcher_handle: WatcherHandle,
        lease: Duration,
        retention: Retention,
        opener: &Arc<Connection>,
        counting: &Arc<Connection>,
    ) -> Self {
        let (connection, dead_letters) = (Arc::clone(counting), access.dead_letters.clone());
        let trimmer = Trimmer::new(retention, queue, &access.dead_letters, move |request| {
            let (connection, queue) = (Arc::clone(&connection), dead_letters.clone());
            async move { queues::trim(&connection, &queue, request).await }
        });
        let watcher_handle = Arc::new(watcher_handle);
        Self {
            progress: progress::writer(&watcher_handle, queue),
            watcher_handle,
            queue: queue.to_owned(),
            lease,
            bookmark: (access.dead_letters == queue).then(Bookmark::default),
            access,
            head_tracker: HeadTracker::default(),
            priorities: Priorities::default(),
            empty_fetches: 0.into(),
            row_key: Mutex::default(),
            opener: Arc::downgrade(opener),
            trimmer,
            keys: LastKeyFacts::default(),
            promotes: false.into(),
            is_drained: false.into(),
        }
    }

    fn row_key(&self) -> MutexGuard<'_, RowKey> {
        self.row_key.lock()
    }

    /// Leases by priority if the queue has any. A source of dead letters goes by its bookmark instead.
    async fn lease(&self, connection: &Connection, max: usize, bytes: usize) -> Result<Vec<Row>> {
        let index = if self.bookmark.is_some() { Index::Missing } else { self.priorities.index() };
        let head = self.head_tracker.refresh(connection, &self.queue, index).await?;
        let (head, row_key) = (head.as_deref(), *self.row_key());
        let (queue, lease, is_owner) = (&*self.queue, self.lease, self.access.is_owner);
        let request = FetchQuery { connection, queue, max, bytes, lease, is_owner, row_key, index };
        if let Some(bookmark) = &self.bookmark {
            return lease_behind(bookmark, &request, head).await;
        }
        // Tries the cheaper statement unless priorities are known to be in use. If it finds one, it leases nothing, and
        // the statement for priorities follows.
        if !self.priorities.are_in_use() && head.is_none_or(|head| head.levels.is_none()) {
            let rows = request.by_time(head).await?;
            if !self.priorities.note_fetch(&rows) {
                return Ok(rows);
            }
        }
        let rows = Box::pin(request.by_priority(head)).await?;
        self.priorities.note_fetch(&rows);
        Ok(rows)
    }

    async fn promote(&self, connection: &Connection) -> Result<Promotion> {
        match self.promotes.load(Relaxed) {
            true => Box::pin(keyed::promote(connection, "receive", &self.queue, false)).await,
            false => Ok(Promotion::default()),
        }
    }

    /// Stores what a fetch has found out about the keys. Makes the next fetch start at once if there is more to promote, or
    /// if this fetch has promoted nothing, because the source did not know yet that the queue needs it.
    fn follow_keys(&self, settings: keyed::Settings, promotion: &Promotion) {
        self.keys.set(KeyFacts::of_broker(settings.max_per_key, promotion.has_waiting));
        self.head_tracker.set_keyed(settings.max_per_key.is_some());
        let has_promoted = self.promotes.swap(settings.needs_promotion(), Relaxed);
        if settings.needs_promotion() && (promotion.has_more || !has_promoted) {
            self.watcher_handle.note_keyed_queue();
            self.watcher_handle.wake();
        }
    }

    /// Leases and reads messages, unless another source has claimed the name of a deleted queue.
    async fn take(&self, max: usize, bytes: usize) -> Result<Vec<(Message, Token)>> {
        let connection = self.watcher_handle.connection()?;
        // Both statements share a round trip. The server runs them in this order.
        let (promotion, rows) = join(self.promote(&connection), self.lease(&connection, max, bytes)).await;
        let rows = rows?;
        if let Some(row) = rows.first() {
            let is_empty = row.get::<_, Option<i64>>("number").is_none();
            self.follow_keys(keyed::Settings::of(row), promotion.as_ref().unwrap_or(&Promotion::default()));
            // Leased messages must reach the engine. If the error lasts, the queue runs dry, and a later fetch reports it.
            if is_empty {
                promotion?;
            }
        }
        if rows.first().is_some_and(|row| row.get("is_taken")) {
            return Err(taken("receive", &self.queue));
        }
        let mut messages = read("receive", &rows, &self.queue)?;
        if self.priorities.are_in_use() {
            sort_by_priority(&mut messages);
        }
        Ok(messages)
    }

    /// Returns the argument of [`SETTLE`] for one action.
    fn change(&self, token: &Token, action: &Action, claimed: bool) -> Result<Value> {
        Ok(match action {
            // Retries the message, unless the transaction of the handler has deleted it.
            Action::Remove if claimed && token.needs_commit() => {
                json!({ "delay": UNCOMMITTED.delay(token.attempt, 0).as_secs_f64(), "attempt": token.attempt + 1 })
            }
            Action::Remove => json!({ "remove": true }),
            Action::Requeue => with_mark(token, json!({}))?,
            Action::Extend => with_mark(token, json!({ "lease": self.lease.as_secs_f64() }))?,
            // The engine changes only the attempt and the headers of a copy, so the row keeps its id and its body.
            Action::Retry { message, delay } => json!({
                "delay": delay.min(&LONGEST_WAIT).as_secs_f64(),
                "attempt": message.attempt(),
                "properties": properties(&message.with_error_header())?,
            }),
            Action::DeadLetter(message) => json!({
                "delay": 0,
                "attempt": 1,
                "queue": self.access.dead_letters,
                "properties": properties(message)?,
            }),
        })
    }

    /// Deletes the messages of plain acks. Returns `None` if the batch has other actions.
    ///
    /// The flag of each item is true if the handler has called `claim`. It is read once, so that all steps agree.
    async fn try_ack(&self, batch: &[(&Token, &Action, bool)]) -> Result<Option<Vec<DeliveryState>>> {
        if !batch.iter().all(|(_, action, claimed)| matches!(action, Action::Remove) && !claimed) {
            return Ok(None);
        }
        let keys = || batch.iter().map(|(token, ..)| (token.number, token.delivery));
        let (numbers, deliveries): (Vec<_>, Vec<_>) = BTreeSet::from_iter(keys()).into_iter().unzip();
        let values = [(&numbers as _, Type::INT8_ARRAY), (&deliveries as _, Type::INT4_ARRAY)];
        let statement = ACK.by(*self.row_key());
        let rows =
            self.watcher_handle.connection()?.query_frequent("settle", &SETTLING, statement, &values).await?;
        let deleted: HashSet<(i64, i32)> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
        // The next try finds out why a message is left.
        Ok(Some(
            keys()
                .map(
                    |key| if deleted.contains(&key) { DeliveryState::Settled } else { DeliveryState::Locked },
                )
                .collect(),
        ))
    }

    /// Carries out each action whose message is not locked.
    async fn try_settle(&self, batch: &[(&Token, &Action, bool)]) -> Result<Vec<DeliveryState>> {
        let mut changes = HashMap::new();
        for (token, action, claimed) in batch {
            let change = self.change(token, action, *claimed)?;
            match (action, changes.entry(format!("{}.{}", token.number, token.delivery))) {
                // Another action of this batch settles the message, so its lease needs no extension.
                (Action::Extend, Entry::Occupied(_)) => {}
                (_, entry) => drop(entry.insert_entry(change)),
            }
        }
        let changes = Value::from_iter(changes).to_string();
        let numbers: Vec<_> = batch.iter().map(|(token, ..)| token.number).collect();
        let values = [(&numbers as _, Type::INT8_ARRAY), (&changes as _, Type::TEXT)];
        let (mut found, mut settled) = (HashMap::new(), HashSet::new());
        let statement = SETTLE.by(*self.row_key());
        for row in self.watcher_handle.connection()?.query("settle", statement, &values).await? {
            let number: i64 = row.get("number");
            match row.get::<_, Option<i32>>("delivery") {
                Some(delivery) => _ = found.insert(number, delivery),
                None => _ = settled.insert(number),
            }
        }
        let state = |token: &Token| match found.get(&token.number) {
            None => DeliveryState::Gone,
            Some(delivery) if *delivery != token.delivery => DeliveryState::Stale,
            Some(_) if settled.contains(&token.number) => DeliveryState::Settled,
            Some(_) => DeliveryState::Locked,
        };
        Ok(batch.iter().map(|(token, ..)| state(token)).collect())
    }

    /// Carries out all actions. Waits a moment for messages that are locked.
    async fn settle_all(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let batch: Vec<_> = batch.iter().map(|(token, action)| (token, action, token.is_claimed())).collect();
        let mut states = match self.try_ack(&batch).await? {
            Some(states) => states,
            None => self.try_settle(&batch).await?,
        };
        for pause in LOCKED_PAUSES_MS {
            // A renewal is not repeated, because no other consumer can receive a locked message.
            let waits = |index: &usize| {
                states[*index] == DeliveryState::Locked && !matches!(batch[*index].1, Action::Extend)
            };
            let locked: Vec<_> = (0..batch.len()).filter(waits).collect();
            if locked.is_empty() {
                break;
            }
            SystemClock.sleep(Duration::from_millis(pause)).await;
            let again: Vec<_> = locked.iter().map(|index| batch[*index]).collect();
            for (index, state) in locked.into_iter().zip(self.try_settle(&again).await?) {
                states[index] = state;
            }
        }
        let settled = states.into_iter().zip(batch);
        Ok(settled.map(|(state, (token, action, claimed))| result(state, token, action, claimed)).collect())
    }

    /// Creates the default dead-letter queue again. If that fails, or the user chose the queue, only dead letters fail.
    async fn settle_without_dead_letter_queue(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let queue = &self.access.dead_letters;
        let mut error = missing("dead-letter", queue);
        if !self.access.is_chosen {
            match queues::insert(&*self.watcher_handle.connection()?, &[queue]).await {
                Ok(()) => return self.settle_all(batch).await,
                Err(cause) => error = error.with_source(cause),
            }
        }
        let others: Vec<_> = batch.iter().filter(|item| !is_dead_letter(item)).cloned().collect();
        let mut others = self.settle_all(&others).await?.into_iter();
        let result = |item| if is_dead_letter(item) { Some(Err(error.clone())) } else { others.next() };
        Ok(batch.iter().filter_map(result).collect())
    }
}

/// Adds the mark of a delivery to a change, if it has one.
fn with_mark(token: &Token, mut change: Value) -> Result<Value> {
    if let Some(Mark { attempt, properties }) = token.mark()? {
        change["attempt"] = attempt.into();
        change["properties"] = properties.into();
    }
    Ok(change)
}

/// Starts behind the bookmark. If there is none, or no message follows it, starts at the head.
async fn lease_behind(
    bookmark: &Bookmark,
    request: &FetchQuery<'_>,
    head: Option<&Head>,
) -> Result<Vec<Row>> {
    let (marked, first) = (bookmark.get(SystemClock.now()).map(Head::at), Head::start());
    let mut rows = Vec::new();
    for start in marked.iter().chain([head.unwrap_or(&first)]) {
        rows = request.by_time(Some(start)).await?;
        if let Some(last) = rows.last().and_then(position_of) {
            bookmark.advance(last, SystemClock.now());
            break;
        }
        bookmark.clear();
    }
    Ok(rows)
}

/// Repeats after a deadlock or a failover, and while the server is full or a password is being replaced.
fn is_worth_repeating(error: &Error) -> bool {
    error.is_transient() && matches!(error.kind(), ErrorKind::Refused | ErrorKind::Unauthorized)
}

fn is_dead_letter((_, action): &(Token, Action)) -> bool {
    matches!(action, Action::DeadLetter(_))
}

/// Converts the state of a delivery to the result of its action.
fn result(state: DeliveryState, token: &Token, action: &Action, claimed: bool) -> Result<()> {
    let stale = Error::new(ErrorKind::Stale, "settle");
    match (state, action) {
        (DeliveryState::Settled, Action::Remove) if claimed && token.needs_commit() => Err(stale.with_message(
            "the handler called `postgres::claim`, but did not commit the ack; run `windlass.ack` in your \
             transaction, and commit before the handler returns",
        )),
        // The handler has acked the message.
        (DeliveryState::Gone, _) if claimed => Ok(()),
        // A locked message needs no lease, because no other consumer can receive it.
        (DeliveryState::Settled, _) | (DeliveryState::Locked, Action::Extend) => Ok(()),
        (DeliveryState::Locked, _) => Err(stale.with_message(
            "an open transaction has locked the message's row; if this persists, find that transaction in \
             `pg_stat_activity` and end it",
        )),
        (DeliveryState::Gone | DeliveryState::Stale, _) => Err(stale),
    }
}

impl Driver for PostgresDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.queue
    }

    fn dead_letter_destination(&self, _: &Message) -> Destination {
        Destination::Queue(self.access.dead_letters.clone())
    }

    fn facts(&self) -> SourceFacts {
        SourceFacts {
            is_worth_repeating,
            // One statement polls for all sources.
            poll_interval: LONGEST_WAIT,
            needs_checks: true,
            retry_store: RetryStore::Message,
            keys: self.keys.get(),
            lost_connections: self.watcher_handle.lost_connections(),
            ..SourceFacts::new("postgresql", Capabilities::new().with_lease(Some(self.lease)))
        }
    }

    async fn fetch(&self, Fetch { max, bytes }: Fetch) -> Result<Vec<(Message, Token)>> {
        // After a keyed queue was drained, this fetch would find nothing, and only delay the acks that free the keys. No
        // message is missed, because each settlement or new message ends the wait that follows.
        if self.is_drained.swap(false, Relaxed) {
            return Ok(Vec::new());
        }
        self.watcher_handle.begin_fetch();
        // All errors are transient here. The source had its permissions when it opened, so they may return.
        let messages = self.take(max, bytes).await.map_err(|error| error.with_transient(true))?;
        // Fewer messages than requested, and far fewer bytes: so neither limit has ended this fetch.
        if self.promotes.load(Relaxed) && (1..max).contains(&messages.len()) {
            let size: usize = messages.iter().map(|(message, _)| message.size()).sum();
            self.is_drained.store(size < bytes / 2, Relaxed);
        }
        self.head_tracker.note_fetched(messages.len());
        self.progress.note_fetch(messages.len());
        let empty_fetches = self.empty_fetches.load(Relaxed).saturating_add(1);
        self.empty_fetches.store(if messages.is_empty() { empty_fetches } else { 0 }, Relaxed);
        Ok(messages
            .into_iter()
            .map(|(message, token)| (message.with_metadata(token.clone()), token))
            .collect())
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let settled = self.settle_all(batch).await;
        // A requeued message keeps its place, which is before the bookmark.
        if batch.iter().any(|(_, action)| matches!(action, Action::Requeue)) {
            self.bookmark.iter().for_each(Bookmark::clear);
        }
        let has_dead_letters = batch.iter().any(is_dead_letter);
        let settled = match settled {
            Err(error) if queues::is_missing(&error) && has_dead_letters => {
                Box::pin(self.settle_without_dead_letter_queue(batch)).await
            }
            settled => settled,
        };
        // A settlement may have freed a key, and only a fetch promotes its next message.
        if self.promotes.load(Relaxed) {
            self.watcher_handle.wake();
        }
        if let Ok(results) = &settled {
            self.progress.note_batch(batch, results);
        }
        if has_dead_letters && settled.is_ok() {
            self.trimmer.wake();
        }
        settled
    }

    async fn prefetch(&self, Credit { limits, .. }: Credit) -> Result<()> {
        // A fetch that starts at a head can miss a message for a while, so an ordered source must not skip dead rows. It
        // may in a keyed queue, where a missed message still blocks its key, and is only late. A source of dead letters
        // skips rows with its bookmark anyway.
        self.head_tracker
            .set_skipping(!limits.ordered || self.keys.get().keeps_order() || self.bookmark.is_some());
        Ok(())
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
        match self.head_tracker.head() {
            None => self.watcher_handle.wait(None).await,
            Some((head, end)) => tokio::select! {
                () = self.watcher_handle.wait(Some(head)) => {}
                () = SystemClock.sleep_until(end) => {}
            },
        }
    }

    async fn check(&self, check: Check) -> Result<Findings> {
        let connection = match check.is_first {
            true => self.opener.upgrade().ok_or_else(closed)?,
            false => self.watcher_handle.connection()?,
        };
        let checks = Checks { connection: &connection, check, queue: &self.queue };
        let mut findings = Findings::default();
        let (row_key, index) = checks.check_access(&self.access, &mut findings).await?;
        *self.row_key() = row_key;
        self.priorities.set_index(index);
        self.trimmer.wake();
        if !check.is_first {
            remove_expired_keys(&connection).await;
        }
        if self.promotes.load(Relaxed)
            && let Some(cause) = keyed::recheck(&connection, check.operation, &self.queue).await?
        {
            findings.block("conversion", cause);
        }
        if self.head_tracker.note_dead_rows(checks.check_dead_rows(&mut findings).await?) {
            self.watcher_handle.wake();
        }
        checks.check_locks(&self.empty_fetches, &mut findings).await?;
        Ok(findings)
    }

    async fn close(&self) -> Result<()> {
        self.progress.close();
        self.trimmer.close().await;
        self.watcher_handle.close().await;
        Ok(())
    }
}

/// The arguments of the statements that lease messages. [`run`](Self::run) gives their order.
struct FetchQuery<'a> {
    connection: &'a Connection,
    queue: &'a str,
    max: usize,
    bytes: usize,
    lease: Duration,
    is_owner: bool,
    row_key: RowKey,
    index: Index,
}

impl FetchQuery<'_> {
    /// Leases nothing if the queue has priorities and their index, and returns `has_priorities` instead.
    async fn by_time(&self, head: Option<&Head>) -> Result<Vec<Row>> {
        self.run(if head.is_some() { &BY_TIME_AFTER_HEAD } else { &BY_TIME }, head, None).await
    }

    async fn by_priority(&self, head: Option<&Head>) -> Result<Vec<Row>> {
        let start = Head::start();
        let levels = head.and_then(|head| head.levels.as_ref());
        let (statement, levels) = match (self.index, levels) {
            (Index::Missing, _) => return self.by_time(head).await,
            (Index::OnlyOrdered, _) => (&BY_PRIORITY, None),
            (Index::Searchable, None) => (&BY_LEVEL, None),
            (Index::Searchable, Some(levels)) => (&BY_LEVEL_AFTER_HEADS, Some(levels)),
        };
        self.run(statement, Some(head.unwrap_or(&start)), levels).await
    }

    async fn run(
        &self,
        statement: &'static Statement,
        head: Option<&Head>,
        levels: Option<&LevelHeads>,
    ) -> Result<Vec<Row>> {
        let [max, bytes] = [self.max, self.bytes].map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
        let (lease, has_index) = (self.lease.as_secs_f64(), self.index != Index::Missing);
        let mut values = vec![
            (&self.queue as _, Type::TEXT),
            (&max as _, Type::INT8),
            (&lease as _, Type::FLOAT8),
            (&bytes as _, Type::INT8),
            (&self.is_owner as _, Type::BOOL),
            (&has_index as _, Type::BOOL),
        ];
        if let Some(Head { position: (due_at, number), leased, .. }) = head {
            values.extend([
                (due_at as _, Type::TEXT),
                (number as _, Type::INT8),
                (leased as _, Type::INT8_ARRAY),
            ]);
        }
        if let Some(LevelHeads { times, numbers, leased }) = levels {
            values.extend([
                (times as _, Type::TEXT_ARRAY),
                (numbers as _, Type::INT8_ARRAY),
                (leased as _, Type::INT8_ARRAY),
            ]);
        }
        self.connection.query_frequent("receive", &FETCHING, statement.by(self.row_key), &values).await
    }
}

/// Lets a source of dead letters continue behind its last fetch. Has that position, and the end of its lifetime.
///
/// Until the next vacuum, the index keeps an entry for each deleted message. A fetch from the start of the queue passes
/// all of them, so a long redrive would get slower with each one. Other sources have no bookmark, because it can change
/// the order.
#[derive(Default)]
struct Bookmark(Mutex<Option<(Position, Instant)>>);

impl Bookmark {
    fn lock(&self) -> MutexGuard<'_, Option<(Position, Instant)>> {
        self.0.lock()
    }

    /// Returns `None` if the next fetch must start at the beginning.
    fn get(&self, now: Instant) -> Option<Position> {
        let mut mark = self.lock();
        mark.take_if(|(_, end)| *end <= now);
        mark.as_ref().map(|(position, _)| position.clone())
    }

    fn advance(&self, position: Position, now: Instant) {
        let mut mark = self.lock();
        *mark = Some((position, mark.as_ref().map_or(after(now, BOOKMARK_LIFETIME), |(_, end)| *end)));
    }

    fn clear(&self) {
        *self.lock() = None;
    }
}

/// What one source knows about the priorities in its queue.
#[derive(Default)]
struct Priorities {
    /// Found by the last check.
    index: Mutex<Index>,
    /// False while the queue has none, so that fetches use the statement that is quicker to plan.
    are_in_use: AtomicBool,
}

impl Priorities {
    fn index(&self) -> Index {
        *self.index.lock()
    }

    fn set_index(&self, index: Index) {
        *self.index.lock() = index;
    }

    fn are_in_use(&self) -> bool {
        self.are_in_use.load(Relaxed)
    }

    /// Follows the column `has_priorities` of a fetch, and returns it. An empty queue changes nothing, because its next
    /// message is likely to resemble the last one.
    fn note_fetch(&self, rows: &[Row]) -> bool {
        let Some(row) = rows.first() else { return false };
        let has_priorities = row.get("has_priorities");
        if has_priorities || row.get::<_, Option<i64>>("number").is_some() {
            self.are_in_use.store(has_priorities, Relaxed);
        }
        has_priorities
    }
}

/// Sorts fetched messages, which the server returns in the order of their times.
fn sort_by_priority(messages: &mut [(Message, Token)]) {
    messages.sort_by_cached_key(|(message, _)| Reverse(message.priority_in_queue()));
}
