//! Updates the schema of a broker that keeps its queues in tables.

use std::time::Duration;

use super::Broker;
use crate::error::Result;

const LOCK_WAIT: Duration = Duration::from_secs(2);

/// The result of [`Broker::migrate`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Migration {
    /// The version of the schema before the call, or 0 if there was no schema. It is 1 if the tables of PostgreSQL lacked
    /// triggers, because all migrations have then run again.
    pub from: u32,
    /// The version after the call. It equals [`from`](Self::from) if the schema was up to date.
    pub to: u32,
    /// True if the call has changed the schema. SQLite keeps its version, so that earlier releases still open the file.
    pub has_changed: bool,
    /// A sentence for each step that is left to you, such as adding the new tables to a publication.
    pub remaining_steps: Vec<String>,
}

/// # Schema migrations
impl Broker {
    /// Updates the schema of the broker to this version of windlass, or creates it. Returns `None` if the broker needs no
    /// schema: only PostgreSQL and SQLite have one.
    ///
    /// Other processes can publish and consume meanwhile, also those of earlier versions. [`open`](crate::open) already
    /// migrates where that is quick, but this call waits longer, for 2 s at a time, and builds the indexes of large tables.
    ///
    /// # Errors
    ///
    /// `Refused` if the user does not own the schema. A [transient](crate::Error::is_transient) error if other
    /// transactions keep the tables locked. Then call it again, or [wait longer](crate::Connector::migrate).
    pub async fn migrate(&self) -> Result<Option<Migration>> {
        self.migrate_with_lock_wait(LOCK_WAIT).await
    }

    pub(crate) async fn migrate_with_lock_wait(&self, lock_wait: Duration) -> Result<Option<Migration>> {
        self.call("migrate", |backend| backend.migrate(lock_wait)).await
    }
}
