//! Continues a fetch of large entries with plain `XREADGROUP` commands.
//!
//! Lua copies and hashes each string that it sees, so a large body costs the server several times as much in a script.
//! But a script also ensures that the queue is neither keyed nor claimed when it reads. Here, `WATCH` does that.

use bytes::Bytes;
use redis::{Pipeline, pipe};

use super::message::Entry;
use super::queue::Queue;
use crate::engine::Fetch;
use crate::error::{Error, ErrorKind, Result};

/// The size from which an entry is cheaper to read without a script.
pub(super) const DIRECT_MIN_SIZE: usize = 2_048;

/// The most entries in one reply, as in `read.lua`. `XREADGROUP` has no limit in bytes, and the next ones may be larger.
const DIRECT_MAX_COUNT: usize = 32;

/// The reply of `XREADGROUP` for one stream: its key, and its entries.
type GroupRead = Option<((Bytes, Vec<Entry>),)>;

/// Adds entries until the stream has no more, or `room` is used up. `size` is that of the previous entry.
///
/// The entries that were added before an error are valid deliveries.
pub(super) async fn read_without_script(
    queue: &Queue,
    mut limits: Fetch,
    mut size: usize,
    entries: &mut Vec<Entry>,
) -> Result<()> {
    // A watch belongs to its connection, so all steps must use the same one.
    let link = queue.connection.link(&queue.stream.key).await?;
    // The empty transaction ends an earlier watch. It also fails for a user whose read would run outside of one.
    let mut first = pipe();
    first.cmd("MULTI").ignore().cmd("EXEC").ignore();
    let (mut obstacles,): (usize,) = link.send_all("receive", watch_obstacles(&mut first, queue)).await?;

    while limits.max > 0 && limits.bytes > 0 && size >= DIRECT_MIN_SIZE {
        if obstacles > 0 {
            return Err(
                Error::new(ErrorKind::Refused, "receive").with_message("the queue has keys or an owner")
            );
        }
        let count = limits.bytes.div_ceil(size).min(limits.max).min(DIRECT_MAX_COUNT);
        let executed: Option<(GroupRead,)>;
        (executed, obstacles) =
            link.send_all("receive", watch_obstacles(&mut read_transaction(queue, count), queue)).await?;
        let Some((Some(((_, read),)),)) = executed else { break };

        let received = read.len();
        let bytes: usize =
            read.iter().flat_map(|(_, fields)| fields).map(|(name, value)| name.len() + value.len()).sum();
        entries.extend(read);
        if received < count {
            break;
        }
        limits = limits.minus(received, bytes);
        size = bytes / received;
    }
    Ok(())
}

fn read_transaction(queue: &Queue, count: usize) -> Pipeline {
    let mut commands = pipe();
    commands.cmd("MULTI").ignore();
    commands.cmd("XREADGROUP").arg("GROUP").arg(&queue.group).arg(queue.consumer());
    commands.arg("COUNT").arg(count).arg("STREAMS").arg(&queue.stream.key).arg(">").ignore();
    commands.cmd("EXEC");
    commands
}

/// Counts the keys that forbid a plain read, and aborts the next transaction if one appears.
fn watch_obstacles<'a>(commands: &'a mut Pipeline, queue: &Queue) -> &'a Pipeline {
    let mut keys = vec![queue.stream.limit()];
    keys.extend((!queue.is_owner).then(|| queue.stream.owner()));
    commands.cmd("WATCH").arg(&keys).ignore().cmd("EXISTS").arg(&keys)
}
