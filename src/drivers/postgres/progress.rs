//! Writes and reads the counters of settled messages, from which the tools learn if a queue makes progress.
//!
//! The counters are optional: without the functions or the grant for them, nothing is counted.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio_postgres::types::Type;

use super::connection::Connection;
use super::watcher::{WatcherHandle, closed};
use crate::broker::backend::{Retries, Totals};
use crate::drivers::shared::progress::{ProgressWriter, Settlements};
use crate::error::Result;

const OPERATION: &str = "count settlements";

/// Returns a row if the user may call a function. Without the grant, the call itself would fill the log of the server.
const MAY_CALL: &str = "SELECT WHERE has_function_privilege(to_regproc($1), 'EXECUTE')";

/// No counter is worth a wait for the disk.
const ADD: &str =
    "SELECT set_config('synchronous_commit', 'off', true), windlass.add_progress($1, $2, $3, $4)";
const READ: &str = "SELECT * FROM windlass.progress_of($1)";

/// The destination of one source's counts.
struct Target {
    watcher_handle: Weak<WatcherHandle>,
    queue: String,
    /// True if the last write has succeeded, so that the next one need not ask for the grant.
    has_function: AtomicBool,
}

impl Target {
    /// Returns false if the user may not call the function.
    async fn add(
        self: Arc<Self>,
        Settlements { settled, retried, dead_lettered }: Settlements,
    ) -> Result<bool> {
        let connection = self.watcher_handle.upgrade().ok_or_else(closed)?.connection()?;
        if !self.has_function.swap(false, Ordering::Relaxed)
            && !may_call(&connection, "windlass.add_progress").await?
        {
            return Ok(false);
        }
        let values = [
            (&self.queue as _, Type::TEXT),
            (&settled as _, Type::INT8),
            (&retried as _, Type::INT8),
            (&dead_lettered as _, Type::INT8),
        ];
        connection.query(OPERATION, ADD, &values).await?;
        self.has_function.store(true, Ordering::Relaxed);
        Ok(true)
    }
}

pub(super) fn writer(watcher_handle: &Arc<WatcherHandle>, queue: &str) -> ProgressWriter {
    let target = Arc::new(Target {
        watcher_handle: Arc::downgrade(watcher_handle),
        queue: queue.to_owned(),
        has_function: false.into(),
    });
    ProgressWriter::new(queue, move |settlements| Arc::clone(&target).add(settlements))
}

/// Returns `None` until a source of this version has received a message, because earlier ones count nothing.
pub(super) async fn read(connection: &Connection, queue: &str) -> Result<Option<Totals>> {
    if !may_call(connection, "windlass.progress_of").await? {
        return Ok(None);
    }
    let rows = connection.query("stats", READ, &[(&queue, Type::TEXT)]).await?;
    Ok(rows.first().map(|row| {
        let retries = Retries::Counted(row.get::<_, i64>("retried").unsigned_abs());
        Totals {
            is_partial: true,
            dead_lettered: Some(row.get::<_, i64>("dead_lettered").unsigned_abs()),
            published: row.get::<_, Option<i64>>("published").map(i64::unsigned_abs),
            quiet_for: Duration::try_from_secs_f64(row.get("quiet_seconds")).ok(),
            ..Totals::new(row.get::<_, i64>("settled").unsigned_abs(), retries)
        }
    }))
}

async fn may_call(connection: &Connection, function: &str) -> Result<bool> {
    Ok(!connection.query(OPERATION, MAY_CALL, &[(&function, Type::TEXT)]).await?.is_empty())
}
