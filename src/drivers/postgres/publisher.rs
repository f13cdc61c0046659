//! Inserts messages in batches: for queues ([`Publisher`]), for topics ([`Broadcaster`]), and with deduplication keys
//! ([`OncePublisher`]).
//!
//! A shared [`Batcher`] collects concurrent publishes, and each batch is one statement in one transaction. After the
//! commit, the sources of this broker are woken directly, and those of other processes through the [`Notifier`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures::future::join;
use tokio_postgres::types::Type;

use super::connection::Connection;
use super::errors::{LOCKED_KEY, classify};
use super::message::properties;
use super::notifier::Notifier;
use super::priorities::Index;
use super::queues::is_missing;
use super::schema;
use super::session::{Profile, Server, Session, TIMEOUT};
use super::waiters::Waiters;
use crate::broker::backend::PublishOnce;
use crate::broker::{Once, Published};
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, after};
use crate::drivers::shared::publishing::batcher::{BatchSink, Batcher, Item, Limits};
use crate::drivers::shared::publishing::size::check_size;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::DeadLetter;

/// Faster than `windlass.publish`, whose body the server reads again for each call.
const INSERT: &str = "
INSERT INTO windlass.messages (queue, body, id, properties, due_at)
SELECT unnest($1), unnest($2), unnest($3), unnest($4)::json, now() + make_interval(secs => unnest($5))";

/// Copies each message for each subscriber of its topic `$1`, and returns their queues. Only positions are sorted, because
/// the bodies can be large.
const BROADCAST: &str = "
WITH subscribers AS MATERIALIZED (
    SELECT * FROM windlass.subscribers($1)
), copies AS MATERIALIZED (
    SELECT queue, position::int FROM unnest($1) WITH ORDINALITY AS message (topic, position)
    JOIN subscribers USING (topic) ORDER BY position
), inserted AS (
    INSERT INTO windlass.messages (queue, body, id, properties, due_at)
    SELECT queue, ($2)[position], ($3)[position], ($4)[position]::json, now() FROM copies
)
SELECT queue FROM subscribers";

/// The server closes the connection at a larger request, and has no setting for that.
const MAX_BYTES: usize = 1 << 30;

const PUBLISH_ONCE: &str = "publish once";

/// Returns true for each message that is new, in their order.
const INSERT_ONCE: &str = "
SELECT windlass.publish_once(queue, key, window_seconds, body, id, properties, delay_seconds)
FROM unnest($1, $2, $3, $4, $5, $6, $7) AS message (queue, key, window_seconds, body, id, properties, delay_seconds)";

/// The pauses while another transaction has the key.
const LOCKED_KEY_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(5)).with_max(Duration::from_millis(500));

/// The number of calls after which a publisher deletes the expired keys.
const CALLS_PER_SWEEP: u32 = 256;

/// The time after which a sweep leaves the remaining keys to the next one.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(1);

/// A message for a queue, or for a topic.
pub(super) struct NewRow {
    queue: String,
    message: Message,
    properties: Option<String>,
    delay: Duration,
}

impl NewRow {
    pub(super) fn new(queue: &str, message: Message, delay: Duration) -> Result<Self> {
        let properties = properties(&message)?;
        let size = message.body().len() + message.id().len() + properties.as_ref().map_or(0, String::len);
        check_size(
            "publish",
            size,
            MAX_BYTES,
            "send a smaller message, because PostgreSQL cannot be configured to allow more",
        )
        .map_err(|error| error.with_context("queue", queue))?;
        Ok(Self { queue: queue.to_owned(), properties, message, delay: delay.min(LONGEST_WAIT) })
    }
}

impl Item for NewRow {
    fn bytes(&self) -> usize {
        self.message.size()
    }
}

#[derive(Clone)]
pub(super) struct Publisher {
    pub(super) connection: Arc<Connection>,
    pub(super) profile: Profile,
    pub(super) notifier: Arc<Notifier>,
    /// The sources of this broker. Behind a pooler, they get no notifications.
    pub(super) waiters: Arc<Waiters>,
}

impl BatchSink for Publisher {
    type Item = NewRow;
    type Link = Arc<Session>;

    const LIMITS: Limits = Limits { messages: 1_000, bytes: 512 << 10, batches: 8, first_capacity: 32 };

    async fn connect(&self) -> Result<Arc<Session>> {
        self.connection.session().await
    }

    async fn send(&self, session: &Arc<Session>, rows: &[NewRow]) -> Result<Vec<Result<()>>> {
        let queues = Vec::from_iter(rows.iter().map(|row| &*row.queue));
        let bodies = Vec::from_iter(rows.iter().map(|row| &**row.message.body()));
        let ids = Vec::from_iter(rows.iter().map(|row| row.message.id()));
        let properties = Vec::from_iter(rows.iter().map(|row| row.properties.as_deref()));
        let delays = Vec::from_iter(rows.iter().map(|row| row.delay.as_secs_f64()));
        let values = [
            (&queues as _, Type::TEXT_ARRAY),
            (&bodies as _, Type::BYTEA_ARRAY),
            (&ids as _, Type::TEXT_ARRAY),
            (&properties as _, Type::TEXT_ARRAY),
            (&delays as _, Type::FLOAT8_ARRAY),
        ];
        let insert = Box::pin(session.run_frequent("publish", &self.profile, INSERT, &values));
        let ready = BTreeSet::from_iter(rows.iter().filter(|row| row.delay.is_zero()).map(|row| &*row.queue));
        // The first poll of `insert` sends its commit, so the notification follows that without a round trip.
        let (inserted, ()) = join(insert, async { self.notifier.announce(session, &ready) }).await;
        inserted.map_err(|error| match error.kind() {
            ErrorKind::NotFound => Error::new(ErrorKind::Unroutable, "publish"),
            _ => error,
        })?;
        ready.into_iter().for_each(|queue| self.waiters.wake(queue));
        confirm("publish", session).map(|()| vec![Ok(()); rows.len()])
    }

    /// A constraint, a trigger or a policy can cause any error for a single row.
    fn may_concern_some(error: &Error, rows: &[NewRow]) -> bool {
        error.kind() != ErrorKind::Unroutable || rows.windows(2).any(|pair| pair[0].queue != pair[1].queue)
    }

    fn abandon(&self, session: &Arc<Session>) {
        self.connection.abandon("publish", Arc::clone(session));
    }
}

/// Sends each batch in one transaction, so that all subscribers get a message, or none.
pub(super) struct Broadcaster(pub(super) Publisher);

impl BatchSink for Broadcaster {
    type Item = NewRow;
    type Link = Arc<Session>;

    /// Smaller than for a queue, because each subscriber multiplies the work.
    const LIMITS: Limits = Limits { messages: 64, bytes: 64 << 10, batches: 4, first_capacity: 8 };

    async fn connect(&self) -> Result<Arc<Session>> {
        self.0.connect().await
    }

    async fn send(&self, session: &Arc<Session>, rows: &[NewRow]) -> Result<Vec<Result<()>>> {
        let topics = Vec::from_iter(rows.iter().map(|row| &*row.queue));
        let bodies = Vec::from_iter(rows.iter().map(|row| &**row.message.body()));
        let ids = Vec::from_iter(rows.iter().map(|row| row.message.id()));
        let properties = Vec::from_iter(rows.iter().map(|row| row.properties.as_deref()));
        let values = [
            (&topics as _, Type::TEXT_ARRAY),
            (&bodies as _, Type::BYTEA_ARRAY),
            (&ids as _, Type::TEXT_ARRAY),
            (&properties as _, Type::TEXT_ARRAY),
        ];
        let found = Box::pin(session.run_frequent("broadcast", &self.0.profile, BROADCAST, &values)).await?;
        let queues = BTreeSet::from_iter(found.iter().map(|row| row.get::<_, &str>(0)));
        self.0.notifier.announce(session, &queues);
        queues.into_iter().for_each(|queue| self.0.waiters.wake(queue));
        confirm("broadcast", session).map(|()| vec![Ok(()); rows.len()])
    }

    fn may_concern_some(error: &Error, _: &[NewRow]) -> bool {
        !is_missing(error)
    }

    fn abandon(&self, session: &Arc<Session>) {
        self.0.abandon(session);
    }
}

/// Returns an error if a commit that has succeeded may not have reached the synchronous standbys.
fn confirm(operation: &'static str, session: &Session) -> Result<()> {
    if session.is_cancelled() {
        let text = "the message is stored on the primary, but may not have reached the synchronous standby, \
                    so a failover could lose it; publishing it again may create a duplicate";
        return Err(Error::new(ErrorKind::Timeout, operation).with_message(text));
    }
    Ok(())
}

/// Publishes messages with their deduplication keys.
///
/// A batch keeps its keys locked until its commit, so it never waits for a lock: two could deadlock. It fails instead,
/// and is split until only the message with the locked key is left. Publishers and sources delete expired keys in
/// separate transactions.
pub(super) struct OncePublisher {
    /// Not that of `publish`, which must not wait behind these slower batches.
    pub(super) connection: Arc<Connection>,
    batcher: Batcher<OnceSender>,
    timeout: Duration,
    /// Counts the publishes, for [`CALLS_PER_SWEEP`].
    calls: AtomicU32,
}

impl OncePublisher {
    pub(super) fn new(server: &Arc<Server>, publisher: Publisher) -> Self {
        let connection = Arc::new(Connection::new(server, PUBLISH_ONCE, Profile::new(TIMEOUT)));
        let profile = publisher.profile.clone().without_lock_waits();
        let timeout = profile.timeout;
        let sender = OnceSender { connection: Arc::clone(&connection), profile, publisher };
        Self { connection, batcher: Batcher::new(sender, timeout), timeout, calls: AtomicU32::new(0) }
    }

    /// If another transaction has the key, waits for its end without occupying the connection.
    pub(super) async fn publish(
        &self,
        PublishOnce { queue, message, once }: PublishOnce<'_>,
    ) -> Result<Published> {
        let row = NewRow::new(queue, message, once.delay())?;
        let row = Arc::new(OnceRow { row, once: once.clone(), is_new: AtomicBool::new(false) });
        let (end, mut tries) = (after(SystemClock.now(), self.timeout), 0);
        while let Err(error) = self.batcher.publish(Arc::clone(&row)).await {
            if error.message() != Some(LOCKED_KEY) || end <= SystemClock.now() {
                return Err(error);
            }
            tries += 1;
            SystemClock.sleep(LOCKED_KEY_BACKOFF.delay(tries, 0)).await;
        }
        if self.calls.fetch_add(1, Ordering::Relaxed) % CALLS_PER_SWEEP == CALLS_PER_SWEEP - 1 {
            remove_expired_keys(&self.connection).await;
        }
        Ok(if row.is_new.load(Ordering::Relaxed) { Published::New } else { Published::Duplicate })
    }
}

struct OnceRow {
    row: NewRow,
    once: Once,
    /// Set when the message is stored.
    is_new: AtomicBool,
}

impl Item for Arc<OnceRow> {
    fn bytes(&self) -> usize {
        self.row.bytes()
    }
}

struct OnceSender {
    connection: Arc<Connection>,
    profile: Profile,
    publisher: Publisher,
}

impl OnceSender {
    /// Wakes the consumers of these queues. If the connection for notifications is closed, those of other brokers must poll.
    fn wake(&self, queues: &BTreeSet<&str>) {
        let Publisher { connection, notifier, waiters, .. } = &self.publisher;
        // A merged notification must follow the commits of that connection, too.
        if let Some(session) = connection.current() {
            notifier.announce(&session, queues);
        }
        queues.iter().for_each(|queue| waiters.wake(queue));
    }
}

impl BatchSink for OnceSender {
    type Item = Arc<OnceRow>;
    type Link = Arc<Session>;

    /// An expired key takes a subtransaction, and more than 64 of them in one transaction slow down the whole server.
    const LIMITS: Limits = Limits { messages: 64, bytes: 512 << 10, batches: 4, first_capacity: 32 };

    async fn connect(&self) -> Result<Arc<Session>> {
        self.connection.session().await
    }

    async fn send(&self, session: &Arc<Session>, rows: &[Arc<OnceRow>]) -> Result<Vec<Result<()>>> {
        let queues = Vec::from_iter(rows.iter().map(|new| &*new.row.queue));
        let keys = Vec::from_iter(rows.iter().map(|new| new.once.key()));
        let windows = Vec::from_iter(rows.iter().map(|new| new.once.window().as_secs_f64()));
        let bodies = Vec::from_iter(rows.iter().map(|new| &**new.row.message.body()));
        let ids = Vec::from_iter(rows.iter().map(|new| new.row.message.id()));
        let properties = Vec::from_iter(rows.iter().map(|new| new.row.properties.as_deref()));
        let delays = Vec::from_iter(rows.iter().map(|new| new.row.delay.as_secs_f64()));
        let values = [
            (&queues as _, Type::TEXT_ARRAY),
            (&keys as _, Type::TEXT_ARRAY),
            (&windows as _, Type::FLOAT8_ARRAY),
            (&bodies as _, Type::BYTEA_ARRAY),
            (&ids as _, Type::TEXT_ARRAY),
            (&properties as _, Type::TEXT_ARRAY),
            (&delays as _, Type::FLOAT8_ARRAY),
        ];
        let published =
            Box::pin(session.run_frequent(PUBLISH_ONCE, &self.profile, INSERT_ONCE, &values)).await;
        let published = published.map_err(|error| match is_missing(&error) {
            true => Error::new(ErrorKind::Unroutable, "publish"),
            false => error,
        })?;
        confirm(PUBLISH_ONCE, session)?;
        let mut ready = BTreeSet::new();
        for (new, result) in rows.iter().zip(&published) {
            let is_new = result.try_get(0).map_err(|error| classify(PUBLISH_ONCE, error))?;
            new.is_new.store(is_new, Ordering::Relaxed);
            ready.extend((is_new && new.row.delay.is_zero()).then_some(&*new.row.queue));
        }
        self.wake(&ready);
        Ok(vec![Ok(()); published.len()])
    }

    fn may_concern_some(error: &Error, rows: &[Arc<OnceRow>]) -> bool {
        error.kind() != ErrorKind::Unroutable
            || rows.windows(2).any(|pair| pair[0].row.queue != pair[1].row.queue)
    }

    fn abandon(&self, session: &Arc<Session>) {
        self.connection.abandon(PUBLISH_ONCE, Arc::clone(session));
    }
}

/// Deletes expired keys. A failure leaves them to the next sweep.
pub(super) async fn remove_expired_keys(connection: &Connection) {
    let end = after(SystemClock.now(), SWEEP_TIMEOUT);
    while SystemClock.now() < end {
        match connection.query("remove keys", "SELECT WHERE windlass.remove_expired_keys()", &[]).await {
            Ok(rows) if rows.is_empty() => return,
            Ok(_) => {}
            Err(error) if error.is_for_missing_permission() => {
                return tracing::warn!(
                    target: "windlass::postgres",
                    "the user lacks the privilege to delete expired deduplication keys, so they will \
                     accumulate; grant it with `GRANT EXECUTE ON FUNCTION windlass.remove_expired_keys`"
                );
            }
            Err(error) => {
                let error = Chain(&error);
                return tracing::debug!(target: "windlass::postgres", error = %Escaped(&error), "could not delete expired keys");
            }
        }
    }
}

/// Refuses priorities while the schema lacks their index. `windlass.publish` does the same.
pub(super) struct PriorityGuard {
    lacks_index: AtomicBool,
}

impl PriorityGuard {
    pub(super) fn new(lacks_index: bool) -> Self {
        Self { lacks_index: lacks_index.into() }
    }

    /// Asks the server again before it refuses, so that a migration needs no restart. Never refuses a copy or
    /// a dead letter, whose priority nobody could remove.
    pub(super) async fn check(
        &self,
        connection: &Connection,
        operation: &'static str,
        message: &Message,
    ) -> Result<()> {
        if !self.lacks_index.load(Ordering::Relaxed) || message.priority_in_queue() == 0 {
            return Ok(());
        }
        if message.is_copy() || DeadLetter::of(message).is_some() {
            return Ok(());
        }
        if Box::pin(Index::read(connection, operation)).await? == Index::Missing {
            return Err(schema::lacks_index(operation, "priorities"));
        }
        self.lacks_index.store(false, Ordering::Relaxed);
        Ok(())
    }
}
