//! Stops a partition at a record batch that fails its checksum or cannot be decompressed.
//!
//! librdkafka reports such a batch and reads on, in version 2.16 from a wrong place. The error that rdkafka passes on
//! names neither the partition nor the end of the batch, so a [`Reader`] searches for both. Each function here blocks.
//!
//! The fetcher calls [`locate`] after such an error, and then skips the partition. The watcher calls [`recheck`] until
//! the batch can be read. Both keep their result in the [`Feed`], the state of the consumed topic, from which the
//! driver warns the user.

use std::sync::Arc;
use std::time::Duration;

use super::browse::Reader;
use super::clients::Inspector;
use super::feed::{Corruption, Feed, Ownership};
use super::options::Start;
use super::signals::BadBatch;
use crate::clock::{Clock, SystemClock, after};
use crate::error::Result;

/// The time between two reads of a corrupt batch. Another replica may have become the leader.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);

/// A snapshot of an assigned partition, with the offset of its next record, so that no lock is held during a read.
struct Cursor<'a> {
    feed: &'a Feed,
    ownership: Arc<Ownership>,
    position: i64,
    corruption: Option<Corruption>,
}

impl Cursor<'_> {
    fn read_at(&self, inspector: Inspector<'_>, offset: i64) -> Result<Option<BadBatch>> {
        Reader { inspector, topic: &self.feed.topic }.bad_batch_at(self.ownership.partition, offset)
    }

    /// Stores the result, unless the partition was reassigned since the snapshot.
    fn set(&self, corruption: Option<Corruption>) {
        if let Some(partition) = self.feed.assignment().partitions.get_mut(&self.ownership.partition)
            && Arc::ptr_eq(&partition.ownership, &self.ownership)
        {
            partition.corruption = corruption;
        }
    }

    /// Finds the first offset at which a read does not begin with this batch, by binary search.
    fn end_of(&self, inspector: Inspector<'_>, batch: &BadBatch) -> Result<i64> {
        let ends = inspector.bounds(&self.feed.topic, &[self.ownership.partition], Start::Latest)?;
        let mut inside = self.position.max(batch.offset);
        let mut beyond = ends.into_values().next().unwrap_or(inside);
        while beyond - inside > 1 {
            let middle = inside.midpoint(beyond);
            if self.read_at(inspector, middle)?.as_ref() == Some(batch) {
                inside = middle;
            } else {
                beyond = middle;
            }
        }
        Ok(beyond)
    }
}

fn cursors(feed: &Feed) -> Vec<Cursor<'_>> {
    let assignment = feed.assignment();
    let cursors = assignment.partitions.values().map(|partition| Cursor {
        feed,
        ownership: Arc::clone(&partition.ownership),
        position: partition.position(),
        corruption: partition.corruption.clone(),
    });
    cursors.collect()
}

/// Stops the partition that has reached a bad batch. Returns false if there is none, as after a fault of the network.
pub(super) fn locate<'a>(
    inspector: Inspector<'_>,
    feeds: impl Iterator<Item = &'a Feed>,
    reported: &BadBatch,
) -> Result<bool> {
    let mut suspects = Vec::from_iter(feeds.flat_map(cursors).filter(|cursor| cursor.corruption.is_none()));
    suspects.sort_by_key(|cursor| cursor.position.abs_diff(reported.offset));
    let mut result = Ok(false);
    for cursor in suspects {
        match cursor.read_at(inspector, cursor.position) {
            Ok(Some(batch)) => {
                cursor.set(Some(Corruption { batch, end: None, recheck_at: SystemClock.now() }));
                return Ok(true);
            }
            Ok(None) => {}
            // A partition without a leader must not hide the corrupt one.
            Err(error) => result = Err(error),
        }
    }
    result
}

/// Finds the ends of the bad batches of a feed, and resumes the partitions that can be read again.
pub(super) fn recheck(inspector: Inspector<'_>, feed: &Feed) -> Result<()> {
    for cursor in cursors(feed) {
        let now = SystemClock.now();
        let Some(known) = cursor.corruption.as_ref().filter(|known| known.recheck_at <= now) else {
            continue;
        };
        let recheck_at = after(now, RECHECK_INTERVAL);
        // A failed read also waits for the next interval.
        cursor.set(Some(Corruption { recheck_at, ..known.clone() }));
        match cursor.read_at(inspector, cursor.position)? {
            None => cursor.set(None),
            Some(batch) if batch == known.batch && known.end.is_some() => {}
            Some(batch) => {
                let end = Some(cursor.end_of(inspector, &batch)?);
                cursor.set(Some(Corruption { batch, end, recheck_at }));
            }
        }
    }
    Ok(())
}
