//! Fetches and settles the messages of one source.

use std::collections::HashSet;
use std::collections::hash_map::{Entry, HashMap};
use std::time::Duration;

use serde_json::{Value, json};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::bookmark::{self, Bookmark, Position};
use super::member::Member;
use super::message::{Token, properties, read};
use super::pool::{FETCHING, SETTLING};
use super::queues;
use crate::backoff::Backoff;
use crate::clock::{Clock, LONGEST_WAIT, SystemClock};
use crate::drivers::common::driver::{BuiltinDriver, Fetch, SourceFacts};
use crate::engine::Action;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::missing;
use crate::source::{Capabilities, SourceOptions};

/// Leases up to `$2` messages, until they have `$4` bytes. Returns no row if the queue does not exist, and one row
/// without a number if it is empty.
///
/// Without `MATERIALIZED`, the planner may run a subquery several times, and lease more messages than its limit.
///
/// Deliveries are counted from a random number. If the tables were created again, the numbers of the messages start
/// again, too, and a late settlement must not find another message.
macro_rules! fetch {
    ($condition:literal, $column:literal) => {
        concat!("
WITH ready AS MATERIALIZED (
    SELECT number, sum(size) OVER (ORDER BY due_at, number ROWS UNBOUNDED PRECEDING) - size AS bytes_before FROM (
        SELECT number, due_at, octet_length(body) + coalesce(octet_length(properties::text), 0) AS size
        FROM windlass.messages WHERE queue = $1 AND due_at <= now() AND leased_until <= now()", $condition, "
        ORDER BY due_at, number LIMIT $2 FOR UPDATE SKIP LOCKED
    ) AS due
), leased AS (
    UPDATE windlass.messages AS message SET
        leased_until = now() + make_interval(secs => $3), unsettled = unsettled + 1,
        delivery = CASE delivery WHEN 0 THEN (random() * 1000000000)::int ELSE delivery + 1 END
    FROM ready WHERE message.number = ready.number AND bytes_before < $4 RETURNING message.*
)
SELECT number, delivery, attempt, unsettled - 1 AS unsettled, id, body, properties::text", $column, "
FROM windlass.queues LEFT JOIN leased ON true WHERE name = $1 ORDER BY due_at, number")
    };
}

const FETCH: &str = fetch!("", "");

/// Starts behind the position `$5`, `$6`.
const FETCH_AFTER: &str =
    fetch!(" AND (due_at, number) > ($5::timestamptz, $6)", ", to_json(due_at) #>> '{}' AS position");

/// Deletes the deliveries that are neither stale nor locked, and returns their numbers. Much cheaper than [`SETTLE`].
const ACK: &str = "
DELETE FROM windlass.messages WHERE number = ANY(ARRAY(
    SELECT free.number FROM unnest($1, $2) AS acked (number, delivery), LATERAL (
        SELECT number FROM windlass.messages WHERE number = acked.number AND delivery = acked.delivery
        FOR UPDATE SKIP LOCKED
    ) AS free
)) RETURNING number, delivery";

/// Settles deliveries. Returns those that it could not settle.
///
/// `remove` deletes the message, `lease` extends its lease, and `delay` updates it for a retry or a dead letter.
/// Without any of them, the message is requeued, which must not count as an unsettled delivery.
///
/// `locked` is true if another transaction has locked the message, false if the delivery is stale, and null if the
/// message is deleted.
const SETTLE: &str = "
WITH settled AS MATERIALIZED (
    SELECT * FROM json_to_recordset($1::json) AS settled (
        number bigint, delivery int, remove bool, lease float8, delay float8, attempt int, queue text, properties text
    )
), free AS MATERIALIZED (
    SELECT settled.* FROM windlass.messages AS message JOIN settled USING (number, delivery)
    FOR UPDATE OF message SKIP LOCKED
), removed AS (
    DELETE FROM windlass.messages AS message USING free WHERE message.number = free.number AND remove
), changed AS (
    UPDATE windlass.messages AS message SET
        leased_until = coalesce(now() + make_interval(secs => lease), '-infinity'),
        due_at = coalesce(now() + make_interval(secs => delay), due_at),
        attempt = coalesce(free.attempt, message.attempt),
        queue = coalesce(free.queue, message.queue),
        properties = coalesce(free.properties::json, message.properties),
        delivery = message.delivery + (lease IS NULL)::int,
        unsettled = CASE
            WHEN lease IS NOT NULL THEN unsettled
            WHEN delay IS NOT NULL THEN 0
            ELSE unsettled - (leased_until > now())::int
        END
    FROM free WHERE message.number = free.number AND remove IS NULL
)
SELECT number, settled.delivery, message.delivery = settled.delivery AS locked
FROM settled LEFT JOIN windlass.messages AS message USING (number)
WHERE (number, settled.delivery) NOT IN (SELECT number, delivery FROM free)";

/// The pauses before a locked message is tried again, in milliseconds. A dropped transaction needs a moment to roll
/// back.
const LOCKED: [u64; 5] = [10, 20, 40, 80, 160];

/// The delays of messages whose handler succeeded and did not commit.
const UNCOMMITTED: Backoff = Backoff::new(Duration::from_secs(1)).with_max(Duration::from_secs(60));

/// Fetches and settles the messages of one queue for one source.
pub(super) struct PostgresDriver {
    pub(super) member: Member,
    pub(super) queue: String,
    pub(super) options: SourceOptions,
    pub(super) lease: Duration,
    /// Only for a dead-letter queue.
    pub(super) bookmark: Option<Bookmark>,
}

/// The state of a delivery after a settlement.
#[derive(Clone, Copy, PartialEq)]
enum State {
    Settled,
    /// The message is deleted.
    Gone,
    /// The message was delivered again, or requeued.
    Stale,
    /// Another transaction has locked the message.
    Locked,
}

impl PostgresDriver {
    async fn lease(&self, max: usize, bytes: usize, start: Option<&Position>) -> Result<Vec<Row>> {
        let [max, bytes] = [max, bytes].map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
        let lease = self.lease.as_secs_f64();
        let mut values = vec![
            (&self.queue as _, Type::TEXT),
            (&max as _, Type::INT8),
            (&lease as _, Type::FLOAT8),
            (&bytes as _, Type::INT8),
        ];
        if let Some((due_at, number)) = start {
            values.extend([(due_at as _, Type::TEXT), (number as _, Type::INT8)]);
        }
        let statement = if start.is_some() { FETCH_AFTER } else { FETCH };
        self.member.connection()?.query_frequent("receive", &FETCHING, statement, &values).await
    }

    /// Starts again at the beginning if no message follows the bookmark.
    async fn lease_behind(&self, bookmark: &Bookmark, max: usize, bytes: usize) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for start in bookmark.get(SystemClock.now()).into_iter().chain([bookmark::start()]) {
            rows = self.lease(max, bytes, Some(&start)).await?;
            if let Some(last) = rows.last().and_then(bookmark::position_of) {
                bookmark.advance(last, SystemClock.now());
                break;
            }
            bookmark.clear();
        }
        Ok(rows)
    }

    /// Returns the arguments of [`SETTLE`] for one action.
    fn change(&self, token: &Token, action: &Action, claimed: bool) -> Result<Value> {
        let mut change = match action {
            // Retries the message, unless the transaction of the handler has deleted it.
            Action::Remove if claimed => {
                json!({ "delay": UNCOMMITTED.delay(token.attempt, 0).as_secs_f64(), "attempt": token.attempt + 1 })
            }
            Action::Remove => json!({ "remove": true }),
            Action::Requeue => json!({}),
            Action::Extend => json!({ "lease": self.lease.as_secs_f64() }),
            // The engine changes only the attempt and the headers of a copy, so the row keeps its id and its body.
            Action::Retry { message, delay } => json!({
                "delay": delay.min(&LONGEST_WAIT).as_secs_f64(),
                "attempt": message.attempt(),
                "properties": properties(message)?,
            }),
            Action::DeadLetter(message) => json!({
                "delay": 0,
                "attempt": 1,
                "queue": self.options.dead_letters_of(&self.queue),
                "properties": properties(message)?,
            }),
        };
        (change["number"], change["delivery"]) = (token.number.into(), token.delivery.into());
        Ok(change)
    }

    /// Deletes the messages of plain acks. Returns `None` if the batch has other actions.
    async fn try_ack(&self, batch: &[(&Token, &Action, bool)]) -> Result<Option<Vec<State>>> {
        if !batch.iter().all(|(_, action, claimed)| matches!(action, Action::Remove) && !claimed) {
            return Ok(None);
        }
        let keys = || batch.iter().map(|(token, ..)| (token.number, token.delivery));
        let (numbers, deliveries): (Vec<_>, Vec<_>) = keys().unzip();
        let values = [(&numbers as _, Type::INT8_ARRAY), (&deliveries as _, Type::INT4_ARRAY)];
        let rows = self.member.connection()?.query_frequent("settle", &SETTLING, ACK, &values).await?;
        let deleted: HashSet<(i64, i32)> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
        // The next try finds out why a message is left.
        Ok(Some(
            keys().map(|key| if deleted.contains(&key) { State::Settled } else { State::Locked }).collect(),
        ))
    }

    /// Carries out each action whose message is not locked.
    async fn try_settle(&self, batch: &[(&Token, &Action, bool)]) -> Result<Vec<State>> {
        let mut changes = HashMap::new();
        for (token, action, claimed) in batch {
            let change = self.change(token, action, *claimed)?;
            match (action, changes.entry((token.number, token.delivery))) {
                // Another action of this batch settles the message, so its lease needs no extension.
                (Action::Extend, Entry::Occupied(_)) => {}
                (_, entry) => drop(entry.insert_entry(change)),
            }
        }
        let changes = Value::from_iter(changes.into_values()).to_string();
        let left = self.member.connection()?.query("settle", SETTLE, &[(&changes, Type::TEXT)]).await?;
        let left = left.iter().map(|row| ((row.get("number"), row.get("delivery")), row.get("locked")));
        let left: HashMap<(i64, i32), Option<bool>> = left.collect();
        let state = |token: &Token| match left.get(&(token.number, token.delivery)) {
            None => State::Settled,
            Some(None) => State::Gone,
            Some(Some(false)) => State::Stale,
            Some(Some(true)) => State::Locked,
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
        for pause in LOCKED {
            let waits =
                |index: &usize| states[*index] == State::Locked && !matches!(batch[*index].1, Action::Extend);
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
        Ok(settled.map(|(state, (_, action, claimed))| result(state, action, claimed)).collect())
    }

    /// Creates the default dead-letter queue again. If that fails, or the user chose the queue, only dead letters fail.
    async fn settle_without_dead_letter_queue(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let queue = self.options.dead_letters_of(&self.queue);
        let mut error = missing("dead-letter", &queue);
        if self.options.dead_letter_queue.is_none() {
            match queues::insert(&*self.member.connection()?, &[&queue]).await {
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

/// Repeats after a deadlock or a failover, and while the server is full or a password is being replaced.
fn is_worth_repeating(error: &Error) -> bool {
    error.is_transient() && matches!(error.kind(), ErrorKind::Refused | ErrorKind::Unauthorized)
}

fn is_dead_letter((_, action): &(Token, Action)) -> bool {
    matches!(action, Action::DeadLetter(_))
}

/// Converts the state of a delivery to the result of its action.
fn result(state: State, action: &Action, claimed: bool) -> Result<()> {
    let stale = Error::new(ErrorKind::Stale, "settle");
    match (state, action) {
        (State::Settled, Action::Remove) if claimed => {
            Err(stale.with_message("the handler claimed the message, and did not commit `windlass.ack`"))
        }
        // The handler has acked the message.
        (State::Gone, _) if claimed => Ok(()),
        // A locked message needs no lease, because no other consumer can receive it.
        (State::Settled, _) | (State::Locked, Action::Extend) => Ok(()),
        (State::Locked, _) => Err(stale.with_message("an open transaction has locked the message")),
        (State::Gone | State::Stale, _) => Err(stale),
    }
}

impl BuiltinDriver for PostgresDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.queue
    }

    fn facts(&self) -> SourceFacts {
        SourceFacts {
            is_worth_repeating,
            // One statement polls for all sources.
            poll_interval: LONGEST_WAIT,
            ..SourceFacts::new("postgresql", Capabilities::new().with_lease(Some(self.lease)))
        }
    }

    async fn fetch(&self, Fetch { max, bytes }: Fetch) -> Result<Vec<(Message, Token)>> {
        self.member.begin_fetch();
        let rows = match &self.bookmark {
            Some(bookmark) => self.lease_behind(bookmark, max, bytes).await,
            None => self.lease(max, bytes, None).await,
        };
        // All errors are transient here. The source had its permissions when it opened, so they may return.
        let rows = rows.map_err(|error| error.with_transient(true))?;
        let messages = read("receive", &rows, &self.queue)?;
        Ok(messages
            .into_iter()
            .map(|(message, token)| (message.with_metadata(token.clone()), token))
            .collect())
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let settled = self.settle_all(batch).await;
        if batch.iter().any(|(_, action)| matches!(action, Action::Requeue)) {
            self.bookmark.iter().for_each(Bookmark::clear);
        }
        match settled {
            Err(error) if queues::is_missing(&error) && batch.iter().any(is_dead_letter) => {
                Box::pin(self.settle_without_dead_letter_queue(batch)).await
            }
            settled => settled,
        }
    }

    async fn wait(&self) {
        self.member.wait().await;
    }

    async fn close(&self) -> Result<()> {
        self.member.close().await;
        Ok(())
    }
}
