//! Inserts messages in batches, for queues and for topics.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use tokio_postgres::types::Type;

use super::connection::Connection;
use super::message::properties;
use super::notifier::Notifier;
use super::queues::is_missing;
use super::session::{Profile, Session};
use super::waiters::Waiters;
use crate::clock::LONGEST_WAIT;
use crate::drivers::shared::publishing::batcher::{Item, Limits, Outlet};
use crate::drivers::shared::publishing::size::check_size;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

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

/// A message for a queue, or for a topic.
pub(super) struct NewRow {
    pub(super) queue: String,
    pub(super) message: Message,
    pub(super) properties: Option<String>,
    pub(super) delay: Duration,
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

impl Outlet for Publisher {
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

impl Outlet for Broadcaster {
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

/// Returns an error if a commit that has succeeded may lack its standbys.
pub(super) fn confirm(operation: &'static str, session: &Session) -> Result<()> {
    if session.is_cancelled() {
        let text = "the message is stored on the primary, but may not have reached the synchronous standby, \
                    so a failover could lose it; publishing it again may create a duplicate";
        return Err(Error::new(ErrorKind::Timeout, operation).with_message(text));
    }
    Ok(())
}
