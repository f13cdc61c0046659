//! Finds the streams that are queues, and their groups.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use redis::cmd;
use redis::streams::StreamInfoGroupsReply;

use super::names::{DEFAULT_GROUP, queue_at};
use crate::broker::ListedQueue;
use crate::drivers::common::redis::connection::Connection;
use crate::drivers::common::redis::errors::is_denial;
use crate::error::{ErrorKind, Result};

/// The number of streams that are inspected at once.
const MAX_CONCURRENT: usize = 64;

pub(super) async fn list(connection: &Connection, in_cluster: bool) -> Result<Vec<ListedQueue>> {
    let keys = BTreeSet::from_iter(connection.search("stream", "*", in_cluster).await?);
    let queues =
        keys.iter().filter_map(|key| Some(entries(connection, key, queue_at(key, &keys, in_cluster)?)));
    stream::iter(Vec::from_iter(queues)).buffered(MAX_CONCURRENT).try_concat().await
}

/// Returns an entry for each group of a stream.
async fn entries(connection: &Connection, key: &str, name: String) -> Result<Vec<ListedQueue>> {
    let groups = match connection.run("list queues", key, cmd("XINFO").arg("GROUPS").arg(key)).await {
        // `SCAN` also returns the keys of other users.
        Err(error) if is_denial(&error) || error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        reply => reply.map(|reply: StreamInfoGroupsReply| reply.groups)?,
    };
    // BullMQ keeps its logs in such streams.
    if groups.is_empty() && !key.ends_with(":events") {
        return Ok(vec![ListedQueue::new(name)]);
    }
    let groups = groups.into_iter().map(|group| Some(group.name).filter(|group| group != DEFAULT_GROUP));
    Ok(groups.map(|group| ListedQueue { group, ..ListedQueue::new(&name) }).collect())
}
