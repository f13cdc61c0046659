//! Finds the workers of a queue, and the age of their jobs.

use std::collections::HashSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use redis::cmd;

use super::queue::{Part, Queue};
use super::scripts;
use crate::broker::backend::{Presence, Remark, Retries, Survey, Totals};
use crate::drivers::redis::client::errors::optional;
use crate::drivers::shared::memo::Memo;
use crate::error::Result;

/// The names of the clients of a server, without those of single workers. Empty if the user may not list them.
pub(super) type ClientNames = Memo<Result<HashSet<String>>>;

/// The reply of `activity.lua`.
type Activity = (Option<u64>, bool, bool, bool, Option<u64>, Option<u64>, Option<u64>);

impl Queue {
    /// Returns the name of the connection of a worker. BullMQ can append `:w:` and a name.
    pub(super) fn worker_name(&self) -> String {
        format!("{}:{}", self.prefix, STANDARD.encode(&self.name))
    }
}

pub(super) async fn survey(queue: &Queue, names: &ClientNames, in_cluster: bool) -> Result<Survey> {
    let stats = queue.count().await?;
    if queue.part == Part::Failed {
        return Ok(stats.into());
    }
    let activity = queue.run::<Activity>("stats", &queue.script(&scripts::ACTIVITY)).await;
    let Some((oldest, is_locked, is_paused, is_limited, finished, failed, quiet)) = optional(activity)?
    else {
        return Ok(stats.into());
    };
    // In a cluster, each queue can have another server.
    let server = if in_cluster { &queue.meta } else { "" };
    let is_present = is_locked
        || names
            .get(server, list(queue))
            .await
            .as_ref()
            .as_ref()
            .map_err(Clone::clone)?
            .contains(&queue.worker_name());
    // A worker may lack the permission to name its connection, and a proxy can hide the name.
    let presence = match (is_present, is_paused || is_limited) {
        (true, _) => Presence::Present,
        (false, true) => Presence::Unknown,
        (false, false) => Presence::Silent,
    };
    Ok(Survey {
        presence,
        oldest_other: oldest.map(Duration::from_millis),
        remark: is_paused.then_some(Remark::Paused),
        totals: finished.map(|count| Totals {
            quiet_for: quiet.map(Duration::from_millis),
            ..Totals::new(count, Retries::Last(failed.map(Duration::from_millis)))
        }),
        ..stats.into()
    })
}

async fn list(queue: &Queue) -> Result<HashSet<String>> {
    let clients = optional(queue.run::<Bytes>("stats", cmd("CLIENT").arg("LIST")).await)?.unwrap_or_default();
    let clients = String::from_utf8_lossy(&clients);
    let names = clients.split_ascii_whitespace().filter_map(|field| field.strip_prefix("name="));
    Ok(names.map(|name| name.split_once(":w:").map_or(name, |(queue, _)| queue).to_owned()).collect())
}
