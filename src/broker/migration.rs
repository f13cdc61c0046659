//! Updates the schema of a broker that keeps its queues in tables.

use super::Broker;
use crate::error::Result;

/// The result of [`Broker::migrate`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Migration {
    /// The version of the schema before the call, or 0 if there was no schema. If its parts had different versions, the
    /// earliest one.
    pub from: u32,
    /// The version after the call. It equals [`from`](Self::from) if the schema was up to date.
    pub to: u32,
}

impl Broker {
    /// Updates the schema of the broker to this version of windlass, or creates it. Returns `None` if the broker needs no
    /// schema: only PostgreSQL and SQLite have one.
    ///
    /// Other processes can publish and consume meanwhile, also those of earlier versions.
    ///
    /// # Errors
    ///
    /// `Refused` if the user does not own the schema. A [transient](crate::Error::is_transient) error if other
    /// transactions keep the tables locked. Nothing has changed then, so call it again.
    pub async fn migrate(&self) -> Result<Option<Migration>> {
        match self.builtin("migrate")? {
            Some(backend) => backend.migrate().await,
            None => Ok(None),
        }
    }
}
