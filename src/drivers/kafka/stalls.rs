//! Finds partitions that have records, but deliver none. The client reports neither an open transaction nor a missing
//! leader as an error.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::feed::Feed;
use super::inspector::{ByPartition, Inspector};
use crate::clock::{Clock, SystemClock, after};
use crate::error::Result;

/// The time between two searches, and that for which a partition must stand still.
const INTERVAL: Duration = Duration::from_secs(10);
const LIMIT: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct Stalls {
    search_at: Option<Instant>,
    /// The time since which each group has awaited an offset that exists, by group, topic, partition and offset.
    since: HashMap<(String, String, i32, i64), Instant>,
}

impl Stalls {
    /// Sets [`Feed::withheld`] if a search is due. Blocks.
    pub(super) fn search(&mut self, inspector: Inspector<'_>, feeds: &[Arc<Feed>]) -> Result<()> {
        let now = SystemClock.now();
        if now < *self.search_at.get_or_insert(after(now, INTERVAL)) {
            return Ok(());
        }
        self.search_at = Some(after(now, INTERVAL));
        let awaited: Vec<_> = feeds.iter().map(|feed| feed.awaited_offsets()).collect();
        let ids: Vec<Vec<_>> = awaited.iter().map(|offsets| offsets.keys().copied().collect()).collect();
        // One request shows that most partitions are at their end. It fails if any of them has no leader.
        let all: Vec<_> = feeds.iter().zip(&ids).map(|(feed, ids)| (&feed.topic, &ids[..])).collect();
        let (ends, mut since) = (inspector.ends(&all).ok(), HashMap::new());
        for (feed, mut offsets) in feeds.iter().zip(awaited) {
            let topic = &feed.topic;
            let ends = ends.as_ref().and_then(|ends| ends.get(&topic.name));
            offsets.retain(|id, offset| ends.and_then(|ends| ends.get(id)).is_none_or(|end| *offset < *end));
            let mut withheld = Vec::new();
            for (id, offset) in confirm(inspector, feed, offsets)? {
                let key = (topic.group.clone(), topic.name.clone(), id, offset);
                let first = self.since.get(&key).copied().unwrap_or(now);
                withheld.extend((after(first, LIMIT) <= now).then_some(id));
                since.insert(key, first);
            }
            *feed.withheld.lock() = withheld;
        }
        self.since = since;
        Ok(())
    }
}

/// Keeps the partitions that have no leader, or records from their offset on.
fn confirm(inspector: Inspector<'_>, feed: &Feed, mut offsets: ByPartition<i64>) -> Result<ByPartition<i64>> {
    if offsets.is_empty() || feed.fault().is_some() {
        return Ok(ByPartition::new());
    }
    let (mut led, _) = inspector.led_partitions(&feed.topic)?;
    led.retain(|id| offsets.contains_key(id));
    let stored = inspector.stored(&feed.topic, &led)?;
    offsets.retain(|id, offset| stored.get(id).is_none_or(|stored| stored.start.max(*offset) < stored.end));
    Ok(offsets)
}
