//! Finds "orphans": partitions that were added to a topic, and that the group has assigned to no member.
//!
//! With the classic protocol, the leader of a group watches only its own topics for new partitions. Another member
//! notices them and joins again, but with an unchanged request, so the coordinator starts no rebalance
//! (librdkafka#4533). A member that leaves first does start one.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::Group;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::kafka::LOG;
use crate::drivers::kafka::clients::{Inspector, without};
use crate::drivers::kafka::feed::Feed;
use crate::drivers::kafka::names::Role;
use crate::error::{Chain, Escaped, Result};

/// The time that a group gets to assign a partition by itself, and its new owner to commit.
const GRACE: Duration = Duration::from_secs(5);

/// The search of one member, which outlasts its consumers.
#[derive(Default)]
pub(super) struct Orphans {
    search_at: Option<Instant>,
    /// True if the last search found an orphan. A second search after [`GRACE`] must confirm it.
    has_found: bool,
    /// For each topic, the number of partitions for which the member has joined again. It does so only once, because
    /// the owner may be another program that commits nothing.
    rejoined_for: HashMap<String, usize>,
}

impl Orphans {
    /// Returns true if the member must leave the group, and join it again. Blocks if a search is due.
    pub(super) fn needs_rebalance(&mut self, group: &Group, inspector: Inspector<'_>) -> bool {
        let interval = inspector.clients.cluster.options.refresh_interval();
        if SystemClock.now() < *self.search_at.get_or_insert(after(SystemClock.now(), interval.min(GRACE))) {
            return false;
        }
        let mut found = Vec::new();
        for feed in
            group.shared.feeds().iter().filter(|feed| feed.topic.role == Role::Main && !feed.is_closed())
        {
            match self.search(group, inspector.once(), feed) {
                Ok(count) => found.extend(count.map(|count| (feed.topic.name.clone(), count))),
                // The fetcher and the watcher report faults.
                Err(error) => {
                    tracing::debug!(target: LOG, error = %Escaped(Chain(&error)), "cannot look for new partitions");
                    // Without a fault of this topic, the cause is probably an outage, which would hold up each further
                    // one.
                    if error.is_transient() && feed.fault().is_none() {
                        break;
                    }
                }
            }
        }
        let is_confirmed = self.has_found && !found.is_empty();
        self.has_found = !is_confirmed && !found.is_empty();
        self.search_at = Some(after(SystemClock.now(), if self.has_found { GRACE } else { interval }));
        for (topic, count) in found.into_iter().filter(|_| is_confirmed) {
            tracing::info!(
                target: LOG, topic,
                "a partition appears to be unassigned; rejoining the consumer group to trigger a rebalance"
            );
            self.rejoined_for.insert(topic, count);
        }
        is_confirmed
    }

    /// Returns the topic's partition count if a partition that this member does not own has records, but no commit.
    fn search(&self, group: &Group, inspector: Inspector<'_>, feed: &Feed) -> Result<Option<usize>> {
        let (topic, owned) = (&feed.topic, group.owned(feed));
        let mut others = inspector.partitions(topic)?;
        let count = others.len();
        others.retain(|id| !owned.contains(id) && self.rejoined_for.get(&topic.name) != Some(&count));
        let uncommitted = without(&others, &inspector.commits(topic, &others)?);
        Ok(inspector.stored(topic, &uncommitted)?.values().any(|stored| !stored.is_empty()).then_some(count))
    }
}
