//! Stores the owners of exclusive queues in the columns of `windlass.queues`.
//!
//! An owner keeps its queue by renewing `expires_at`. An expired queue counts as missing, and the next sweep deletes it,
//! unless its source is still open and *revives* it first. `drivers::shared::exclusive` decides when to call these methods.
//! The owner is stored in the row of its queue, so it cannot carry over to a later queue with the same name, whichever
//! program deletes the row.
//!
//! In the statements for one owner, `$1` is the queue, `$2` the owner, `$3` the lease in seconds, and `$4` the topic.

use std::sync::Arc;

use tokio_postgres::types::Type;

use super::connection::Connection;
use super::queues::is_missing;
use super::schema;
use super::session::SETTLING;
use crate::drivers::shared::exclusive::revival::{LiveOwners, warn_of_revival};
use crate::drivers::shared::exclusive::{Ownership, Registry};
use crate::error::{Error, Result};

/// The condition that `$2` owns the live queue `$1`.
macro_rules! is_owned {
    () => {
        "name = $1 AND owner = $2 AND expires_at > clock_timestamp()"
    };
}

/// Returns a row if `$2` owns the queue afterwards. A trigger first deletes an expired queue with that name.
const ACQUIRE: &str = concat!(
    "
WITH renewed AS (
    UPDATE windlass.queues SET expires_at = clock_timestamp() + make_interval(secs => $3) WHERE ",
    is_owned!(),
    " RETURNING name
), created AS (
    INSERT INTO windlass.queues (name, owner, expires_at, topic)
    SELECT $1, $2, clock_timestamp() + make_interval(secs => $3), $4 WHERE NOT EXISTS (SELECT FROM renewed)
    ON CONFLICT DO NOTHING RETURNING name
)
SELECT FROM renewed UNION ALL SELECT FROM created"
);

const RENEW: &str = concat!(
    "UPDATE windlass.queues SET expires_at = clock_timestamp() + make_interval(secs => $3) WHERE ",
    is_owned!(),
    " RETURNING true"
);

/// Renews an expired lease. If a sweep has begun to delete a long queue, the owner keeps the rest.
const REVIVE: &str = "
UPDATE windlass.queues SET expires_at = clock_timestamp() + make_interval(secs => $3)
WHERE name = $1 AND owner = $2 RETURNING true";

const EXPIRED_OWNERS: &str =
    "SELECT owner FROM windlass.queues WHERE owner IS NOT NULL AND expires_at <= now()";

const IS_OWNER: &str = concat!("SELECT FROM windlass.queues WHERE ", is_owned!());

/// Ends the lease. Unlike deleting the queue, this waits for no publisher, and takes the same time for any number of messages.
/// It also clears the owner, so that a late renewal cannot revive the queue.
const EXPIRE: &str = "UPDATE windlass.queues SET owner = '', expires_at = least(expires_at, now()) WHERE name = $1 AND owner = $2";

/// Takes one step in deleting the expired queue `$1`, or all of them for `NULL`. Returns true if another step is needed.
const REMOVE_EXPIRED: &str = "SELECT windlass.remove_expired($1)";

/// Uses the connection of the broker, so an exclusive queue needs no separate one.
pub(super) struct PostgresRegistry {
    connection: Arc<Connection>,
    /// The queues that this broker owns. It revives them if they expire, instead of deleting them.
    live: LiveOwners,
}

impl PostgresRegistry {
    pub(super) fn new(connection: Arc<Connection>) -> Self {
        Self { connection, live: LiveOwners::default() }
    }

    /// Runs a statement with the queue, the owner, the lease and the topic. Returns true if it has returned a row.
    ///
    /// A failover can undo it, which the next renewal notices like any other loss.
    async fn run(&self, operation: &'static str, statement: &str, ownership: &Ownership) -> Result<bool> {
        let (Ownership { queue, topic, owner, .. }, lease) = (ownership, ownership.lease.as_secs_f64());
        let values = [
            (queue as _, Type::TEXT),
            (owner as _, Type::TEXT),
            (&lease as _, Type::FLOAT8),
            (topic as _, Type::TEXT),
        ];
        Ok(!self.connection.query_with(operation, &SETTLING, statement, &values).await?.is_empty())
    }

    /// Deletes the expired queues, or only the named one, in as many steps as the function asks for.
    async fn remove(&self, operation: &'static str, only: Option<&str>) -> Result<()> {
        let values = [(&only as _, Type::TEXT)];
        let remove = || self.connection.query_with(operation, &SETTLING, REMOVE_EXPIRED, &values);
        while remove().await?.first().is_some_and(|row| row.get(0)) {}
        Ok(())
    }

    async fn renew_or_revive(&self, ownership: &Ownership) -> Result<bool> {
        if self.run("renew", RENEW, ownership).await? {
            return Ok(true);
        }
        let is_revived = self.run("renew", REVIVE, ownership).await?;
        if is_revived {
            warn_of_revival(ownership);
        }
        Ok(is_revived)
    }

    /// Revives the expired queues of this connection, whose heartbeats may not have noticed yet.
    async fn revive_own(&self) -> Result<()> {
        // A publisher may lack the grant to read the queues.
        if self.live.is_empty() {
            return Ok(());
        }
        for row in self.connection.query_with("renew", &SETTLING, EXPIRED_OWNERS, &[]).await? {
            if let Some(ownership) = self.live.get(row.get(0)) {
                self.renew_or_revive(&ownership).await?;
            }
        }
        Ok(())
    }

    async fn try_acquire(&self, ownership: &Ownership) -> Result<bool> {
        // The trigger would delete all messages of an expired queue in one statement.
        self.remove(ownership.operation(), Some(&ownership.queue)).await?;
        self.run(ownership.operation(), ACQUIRE, ownership)
            .await
            .inspect(|is_owner| self.live.set(ownership, *is_owner))
    }
}

/// Turns the error for a missing schema, which has no exclusive queues, into the default result.
fn or_default<T: Default>(error: Error) -> Result<T> {
    if is_missing(&error) { Ok(T::default()) } else { Err(error) }
}

impl Registry for PostgresRegistry {
    async fn acquire(&self, ownership: &Ownership) -> Result<bool> {
        match self.try_acquire(ownership).await {
            Err(error) if is_missing(&error) => {
                schema::create(&self.connection, ownership.operation()).await?;
                self.try_acquire(ownership).await
            }
            acquired => acquired,
        }
    }

    async fn renew(&self, ownership: &Ownership) -> Result<bool> {
        let is_owner = self.renew_or_revive(ownership).await.or_else(or_default)?;
        self.live.set(ownership, is_owner);
        Ok(is_owner)
    }

    async fn is_owner(&self, ownership: &Ownership) -> Result<bool> {
        self.run("renew", IS_OWNER, ownership).await.or_else(or_default)
    }

    /// If a publisher or a handler still uses the queue, its row stays as expired until the next sweep.
    async fn release(&self, ownership: &Ownership) -> Result<()> {
        self.live.set(ownership, false);
        self.run("close", EXPIRE, ownership).await.or_else(or_default)?;
        self.remove("close", Some(&ownership.queue)).await.or_else(or_default)
    }

    async fn remove_expired(&self) -> Result<()> {
        self.revive_own().await.or_else(or_default)?;
        self.remove("remove expired queues", None).await.or_else(or_default)
    }
}
