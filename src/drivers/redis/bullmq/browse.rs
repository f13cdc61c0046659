//! Lists queues, reports their workers and progress, and reads and changes their jobs without locking them.
//!
//! A scan first lists the ids of the jobs, and then reads them in pages. Workers go on meanwhile, so a listed job can
//! be gone.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use redis::cmd;

use super::message::{Failure, Stored};
use super::queue::{Part, Queue};
use super::scripts;
use crate::broker::ListedQueue;
use crate::broker::backend::{self, Change, Presence, Remark, Retries, StorageKey, Survey, Totals, Visitor};
use crate::clock::{Clock, SystemClock};
use crate::drivers::redis::client::connection::Connection;
use crate::drivers::redis::client::errors::optional;
use crate::drivers::shared::memo::Memo;
use crate::error::Result;
use crate::message::Message;

/// The number of jobs that one script reads or changes.
const PAGE: usize = 100;

/// The id of a job, and a time in milliseconds since the Unix epoch. From `list.lua`, that is the due time of a delayed
/// job, or 0 for a flow parent that waits for its children. From `active.lua`, it is the start of the attempt.
type Listed = (Bytes, Option<u64>);

/// The cached names of the clients of each server, as `client_names` returns them. Empty if the user may not list them.
pub(super) type ClientNames = Memo<Result<HashSet<String>>>;

/// The reply of `activity.lua`, whose first comment lists the fields. [`survey`] names them.
type Activity = (Option<u64>, bool, bool, bool, Option<u64>, Option<u64>, Option<u64>);

pub(super) async fn list(
    connection: &Connection,
    prefix: &str,
    in_cluster: bool,
) -> Result<Vec<ListedQueue>> {
    // Escapes each character, because the prefix becomes part of a glob pattern.
    let literal: String = prefix.chars().flat_map(|character| ['\\', character]).collect();
    let keys = connection.search("hash", &format!("{literal}:*:meta"), in_cluster).await?;
    let names =
        keys.iter().filter_map(|key| key.strip_prefix(prefix)?.strip_prefix(':')?.strip_suffix(":meta"));
    // A name with a colon belongs to a longer prefix, or to a job with the id `meta`.
    Ok(names.filter(|name| !name.contains(':')).map(ListedQueue::new).collect())
}

pub(super) async fn age_of_oldest(queue: &Queue) -> Result<Option<Duration>> {
    if queue.part == Part::Failed {
        return Ok(None);
    }
    let age: Option<u64> = queue.run("stats", &queue.script(&scripts::OLDEST)).await?;
    Ok(age.map(Duration::from_millis))
}

pub(super) async fn scan(queue: &Arc<Queue>, mut visitor: Visitor<'_>) -> Result<()> {
    let is_delayed = visitor.part() == backend::Part::Delayed;
    let is_in_flight = visitor.part() == backend::Part::InFlight;
    if queue.part == Part::All {
        let mut list = queue.script(if is_in_flight { &scripts::ACTIVE } else { &scripts::LIST });
        list.arg(visitor.left().clamp(1, u32::MAX as usize)).arg(is_delayed);
        return read(queue, &queue.run_or_missing::<Vec<Listed>>("browse", &list).await?, &mut visitor).await;
    }
    if is_delayed || is_in_flight {
        return Ok(());
    }
    let mut score = None;
    loop {
        let ids;
        (ids, score) = queue.failed_after("browse", score).await?;
        let ids = Vec::from_iter(ids.into_iter().map(|id| (id, None)));
        read(queue, &ids, &mut visitor).await?;
        if ids.is_empty() || visitor.wanted() == 0 {
            return Ok(());
        }
    }
}

/// Reads the listed jobs in pages, and passes them to `visitor` while it wants more. They get no lock, so no token.
async fn read(queue: &Arc<Queue>, mut listed: &[Listed], visitor: &mut Visitor<'_>) -> Result<()> {
    while let Some(page @ [_, ..]) = listed.split_off(..visitor.wanted().min(PAGE).min(listed.len())) {
        let mut browse = queue.script(&scripts::BROWSE);
        page.iter().for_each(|(id, _)| _ = browse.arg(&id[..]));
        let jobs: Vec<(Stored, Failure)> = queue.run("browse", &browse).await?;
        for ((job, failure), (_, due)) in jobs.into_iter().zip(page) {
            if queue.part == Part::Failed {
                visitor.visit(job.into_dead_letter(&failure, queue, "".into()).0);
            } else if job.exists() && visitor.part() == backend::Part::InFlight {
                let since = due.and_then(|millis| UNIX_EPOCH.checked_add(Duration::from_millis(millis)));
                visitor.visit_at(job.into_message(queue, "".into()).0, StorageKey::InFlight(since));
            } else if job.exists() {
                let (key, (message, _)) = (key(&job, *due), job.into_message(queue, "".into()));
                // A promoted job keeps the delay in its options, and has no record of its promotion.
                let ready_at = message.ready_at().filter(|time| *time <= SystemClock.wall());
                let message = if due.is_some() {
                    message.with_ready_at_millis(*due)
                } else {
                    message.with_ready_at(ready_at)
                };
                visitor.visit_at(failure.reason().into_iter().fold(message, Message::with_last_error), key);
            }
        }
    }
    Ok(())
}

/// Returns the storage key of a waiting job, which `change.lua` parses. `due` is 0 for a parent that waits for its
/// children.
fn key(job: &Stored, due: Option<u64>) -> StorageKey {
    match (&job.scheduler, due) {
        (_, Some(0)) => StorageKey::Fixed(
            "a flow parent cannot be changed while it waits for its children; finish or delete the children first",
        ),
        // Taking that job adds the next one, so its deletion would end the schedule.
        (Some(_), _) if job.is_first_attempt() => StorageKey::Fixed(
            "windlass does not change the next job of a job scheduler; edit or remove the scheduler in BullMQ",
        ),
        // A later job can have the same custom id.
        _ => {
            StorageKey::Text([format!("{} ", job.added_at.unwrap_or(0)).as_bytes(), &job.id].concat().into())
        }
    }
}

/// Deletes or promotes the jobs with these keys, and returns how many have changed.
pub(super) async fn change(queue: &Queue, change: Change, keys: &[StorageKey]) -> Result<u64> {
    let mut changed = 0;
    for page in keys.chunks(PAGE) {
        let mut script = queue.script(&scripts::CHANGE);
        script.arg(change == Change::RunNow);
        page.iter().filter_map(StorageKey::text).for_each(|key| _ = script.arg(key));
        changed += queue.run_or_missing::<u64>("change messages", &script).await?;
    }
    Ok(changed)
}

/// Returns the counts of a queue, whether it has workers, and their progress.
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
            .get(server, client_names(queue))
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

/// Returns the names in `CLIENT LIST`, each without the `:w:` suffix of a named worker.
async fn client_names(queue: &Queue) -> Result<HashSet<String>> {
    let clients = optional(queue.run::<Bytes>("stats", cmd("CLIENT").arg("LIST")).await)?.unwrap_or_default();
    let clients = String::from_utf8_lossy(&clients);
    let names = clients.split_ascii_whitespace().filter_map(|field| field.strip_prefix("name="));
    Ok(names.map(|name| name.split_once(":w:").map_or(name, |(queue, _)| queue).to_owned()).collect())
}
