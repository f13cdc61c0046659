//! Stores the owners of exclusive queues, in the columns of `windlass_queues`.
//!
//! An owner keeps its queue by renewing `expires_at`. The queue of a crashed owner expires, and the next sweep deletes
//! it in steps. `drivers::shared::exclusive` decides when to call these methods.
//!
//! So the row of such a queue is in one of three states:
//!
//! - Live: `expires_at` is in the future.
//! - Expired: that time has passed, and the queue counts as missing. If its source is still open, the next write of that
//!   broker revives it (see `database.rs`).
//! - Being deleted: `expires_at` is 0, and nothing revives it.

use std::sync::Arc;

use rusqlite::OptionalExtension;

use super::clock::millis;
use super::database::{Call, Database};
use super::errors::Outcome;
use super::transaction::{Access, Transaction, repair_owner_times};
use super::{queues, schema};
use crate::drivers::shared::exclusive::{Ownership, Registry};
use crate::error::Result;

/// Creates the queue `?1` for the owner `?2` and the topic `?5`, with a lease of `?3` ms from the time `?4`. Does nothing
/// if the name is taken, so only a following `RENEW` shows who owns it.
const ACQUIRE: &str = "INSERT OR IGNORE INTO windlass_queues (name, owner, lease, expires_at, topic) VALUES (?1, ?2, ?3, ?4 + ?3, ?5)";

/// Extends the queue `?1` until `?4`, if `?2` still owns it at the time `?3`.
const RENEW: &str =
    "UPDATE windlass_queues SET expires_at = ?4 WHERE name = ?1 AND owner = ?2 AND expires_at > ?3";
const IS_OWNER: &str = "SELECT 1 FROM windlass_queues WHERE name = ?1 AND owner = ?2 AND expires_at > ?3";
const EXPIRE: &str = "UPDATE windlass_queues SET expires_at = 0 WHERE name = ?1 AND owner = ?2";
/// Keeps the owner from reviving a queue that has lost a part of its messages.
const BEGIN_DELETION: &str = "UPDATE windlass_queues SET expires_at = 0 WHERE name = ?1";
const EXPIRED: &str = "SELECT name FROM windlass_queues WHERE expires_at <= ?1 LIMIT 1";

pub(super) struct SqliteRegistry(pub(super) Arc<Database>);

fn renew(transaction: &Transaction<'_>, Ownership { queue, owner, lease, .. }: &Ownership) -> Outcome<bool> {
    Ok(transaction.execute(RENEW, (queue, owner, transaction.now, transaction.now + millis(*lease)))? > 0)
}

impl Registry for SqliteRegistry {
    async fn acquire(&self, ownership: &Ownership) -> Result<bool> {
        let call = Call::for_source(ownership.operation(), Access::Create);
        let wanted = ownership.clone();
        let acquired = self.0.run(call, move |transaction| {
            let Ownership { queue, topic, owner, lease } = &wanted;
            schema::apply(transaction.connection)?;
            repair_owner_times(transaction)?;
            queues::delete_if_expired(transaction, queue)?;
            transaction.execute(ACQUIRE, (queue, owner, millis(*lease), transaction.now, topic))?;
            renew(transaction, &wanted)
        });
        acquired.await.inspect(|is_owner| self.0.owners.set(ownership, *is_owner))
    }

    async fn renew(&self, ownership: &Ownership) -> Result<bool> {
        let call = Call::for_source("renew", Access::Write);
        let held = ownership.clone();
        let renewed = self.0.run_if_created(call, move |transaction| renew(transaction, &held)).await?;
        let is_owner = renewed == Some(true);
        self.0.owners.set(ownership, is_owner);
        Ok(is_owner)
    }

    async fn is_owner(&self, Ownership { queue, owner, .. }: &Ownership) -> Result<bool> {
        let (call, queue, owner) = (Call::for_source("receive", Access::Read), queue.clone(), owner.clone());
        self.0
            .run(call, move |transaction| {
                Ok(transaction.prepare(IS_OWNER)?.exists((&queue, &owner, transaction.now))?)
            })
            .await
    }

    /// The queue expires first, so that its name is free while its messages are deleted.
    async fn release(&self, ownership: &Ownership) -> Result<()> {
        self.0.owners.set(ownership, false);
        let call = Call::for_source("close", Access::Write);
        let Ownership { queue, owner, .. } = ownership.clone();
        let released = self.0.run_if_created(call, move |transaction| {
            let is_owner = transaction.execute(EXPIRE, (&queue, &owner))? > 0;
            Ok(is_owner && !queues::delete_step(transaction, &queue)?)
        });
        if released.await? == Some(true) { self.remove_expired().await } else { Ok(()) }
    }

    async fn remove_expired(&self) -> Result<()> {
        // Deletes one batch of an expired queue. Returns `None` if no such queue is left.
        let step = |transaction: &mut Transaction<'_>| {
            repair_owner_times(transaction)?;
            let expired =
                transaction.prepare(EXPIRED)?.query_row([transaction.now], |row| row.get::<_, String>(0));
            let Some(queue) = expired.optional()? else { return Ok(None) };
            transaction.execute(BEGIN_DELETION, [&queue])?;
            queues::delete_step(transaction, &queue).map(Some)
        };
        let call = Call::new("remove expired queues", Access::Write);
        while self.0.run_if_created(call, step).await?.flatten().is_some() {}
        Ok(())
    }
}
