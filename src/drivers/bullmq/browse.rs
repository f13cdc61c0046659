//! Finds queues and reads their jobs, without a lock.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::message::{Failure, Stored};
use super::queue::{Part, Queue};
use super::scripts;
use crate::broker::{ListedQueue, Visitor};
use crate::drivers::common::redis::connection::Connection;
use crate::error::Result;

/// The number of jobs that one script reads.
const PAGE: usize = 100;

pub(super) async fn list(
    connection: &Connection,
    prefix: &str,
    in_cluster: bool,
) -> Result<Vec<ListedQueue>> {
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
    if queue.part == Part::All {
        let mut list = queue.script(&scripts::LIST);
        list.arg(visitor.left().clamp(1, u32::MAX as usize));
        return read(queue, &queue.ask::<Vec<Bytes>>("browse", &list).await?, &mut visitor).await;
    }
    let mut score = None;
    loop {
        let ids;
        (ids, score) = queue.failed_after("browse", score).await?;
        read(queue, &ids, &mut visitor).await?;
        if ids.is_empty() || visitor.wanted() == 0 {
            return Ok(());
        }
    }
}

async fn read(queue: &Arc<Queue>, mut ids: &[Bytes], visitor: &mut Visitor<'_>) -> Result<()> {
    while let Some(page @ [_, ..]) = ids.split_off(..visitor.wanted().min(PAGE).min(ids.len())) {
        let mut browse = queue.script(&scripts::BROWSE);
        page.iter().for_each(|id| _ = browse.arg(&id[..]));
        for (job, failure) in queue.run::<Vec<(Stored, Failure)>>("browse", &browse).await? {
            match queue.part {
                Part::Failed => visitor.visit(job.into_letter(&failure, queue, "".into()).0),
                Part::All if job.exists() => visitor.visit(job.into_message(queue, "".into()).0),
                Part::All => {}
            }
        }
    }
    Ok(())
}
