//! Names the keys of a queue. They have the same hash tag, because a script can use only one slot of a cluster.
//!
//! `docs/reference/redis.md` lists the keys. They hold stored data, so renaming one strands the messages in it.

use std::collections::BTreeSet;

use crate::codec::queue::{dead_letter_queue, is_dead_letter_queue, origin_of};

/// The consumer group that `create_queue` creates.
pub(super) const DEFAULT_GROUP: &str = "windlass";

/// The stream of a queue.
#[derive(Clone)]
pub(super) struct Stream {
    pub(super) key: String,
    /// The start of all other keys of the queue.
    pub(super) prefix: String,
    /// True for a dead-letter queue that is stored beside its queue.
    is_derived: bool,
}

impl Stream {
    /// Returns the stream of a queue at its usual key. A dead-letter queue gets the hash tag of its origin, as in
    /// `{orders}.dlq`.
    pub(super) fn of(queue: &str, in_cluster: bool) -> Self {
        let Some(origin) = origin(queue) else { return Self::at(queue, in_cluster) };
        let key = Self::at(origin, in_cluster).prefix + &queue[origin.len()..];
        Self { prefix: key.clone(), key, is_derived: true }
    }

    /// Returns the stream with exactly this key. The key becomes the hash tag of the others, unless it has one in a cluster.
    pub(super) fn at(key: &str, in_cluster: bool) -> Self {
        let has_tag = || key.split_once('{').is_some_and(|(_, rest)| rest.find('}') > Some(0));
        let prefix = if in_cluster && has_tag() { key.to_owned() } else { format!("{{{key}}}") };
        Self { key: key.to_owned(), prefix, is_derived: false }
    }

    /// Returns the stream of a subscriber, whose `queue` starts with its topic. In a cluster, it has the slot of the
    /// topic, so that one script can reach all subscribers.
    pub(super) fn of_subscriber(queue: &str, topic: &str, in_cluster: bool) -> Self {
        match queue.strip_prefix(topic).filter(|_| in_cluster) {
            Some(suffix) => Self::at(&(Self::of(topic, true).prefix + suffix), true),
            None => Self::at(queue, in_cluster),
        }
    }

    /// Returns the key with the owner of an exclusive queue.
    pub(super) fn owner(&self) -> String {
        format!("{}.owner", self.prefix)
    }

    /// Returns the sorted set with the streams of the subscribers, for the topic with the name of this queue.
    pub(super) fn subscribers(&self) -> String {
        format!("{}.subscribers", self.prefix)
    }

    /// Returns the key that says if windlass deletes acked entries.
    pub(super) fn trim(&self) -> String {
        format!("{}.trim", self.prefix)
    }

    /// Returns the sorted set with the delayed messages for all groups.
    pub(super) fn delayed(&self) -> String {
        format!("{}.delayed", self.prefix)
    }

    /// Returns the sorted set with the keys of `publish_once`, and the ends of their windows.
    pub(super) fn keys(&self) -> String {
        format!("{}.keys", self.prefix)
    }

    /// Returns the key with the limit of a keyed queue.
    pub(super) fn limit(&self) -> String {
        format!("{}.keyed", self.prefix)
    }

    /// Returns that key, and then the others of a keyed queue.
    pub(super) fn keyed(&self) -> [String; 9] {
        ["", ".line", ".ready", ".timers", ".leases", ".sizes", ".copies", ".counter", ".early"]
            .map(|end| self.limit() + end)
    }

    /// Returns the stream that wakes idle sources for a new delayed message.
    pub(super) fn signal(&self) -> String {
        format!("{}.delayed.signal", self.prefix)
    }

    /// Returns the sorted set with the delayed retries of a group.
    pub(super) fn delayed_for(&self, group: &str) -> String {
        format!("{}.delayed@{group}", self.prefix)
    }

    /// Returns the stream with the messages that only this group receives again.
    pub(super) fn retries(&self, group: &str) -> String {
        format!("{}.retries@{group}", self.prefix)
    }

    /// Returns the key that exists for 1 s after each search for expired leases.
    pub(super) fn expiring(&self, group: &str) -> String {
        for_group(format!("{}.expiring", self.prefix), group)
    }

    /// Returns the key with the latest entries whose lease has ended, if they stay in the stream.
    pub(super) fn expired(&self, group: &str) -> String {
        for_group(format!("{}.expired", self.prefix), group)
    }

    /// Returns the key that counts the retries and the dead letters of a group.
    pub(super) fn failures(&self, group: &str) -> String {
        for_group(format!("{}.failures", self.prefix), group)
    }

    /// Returns the key with the state of a group at its last sweep (`sweep.lua`), which `dropped.lua` compares with.
    pub(super) fn swept(&self, group: &str) -> String {
        for_group(format!("{}.swept", self.prefix), group)
    }

    /// Returns the key of a group's default dead-letter queue. For a dead-letter queue, that is its own key.
    pub(super) fn dead_letters(&self, group: &str) -> String {
        match self.is_derived || is_dead_letter_queue(&self.key) {
            true => self.key.clone(),
            false => for_group(dead_letter_queue(&self.prefix), group),
        }
    }
}

/// Returns the default name of a group's dead-letter queue. For a dead-letter queue, this is the same name.
pub(super) fn dead_letters_of(queue: &str, group: &str) -> String {
    if origin(queue).is_some() { queue.to_owned() } else { for_group(dead_letter_queue(queue), group) }
}

/// Returns the name of the queue whose stream has this key. `None` for the other streams of a queue.
///
/// In a cluster, `{orders}.dlq` can belong to `orders` or to `{orders}`. So this needs the `keys` of all streams.
pub(super) fn queue_at(key: &str, keys: &BTreeSet<String>, in_cluster: bool) -> Option<String> {
    let Some((start, end)) = key.rsplit_once('}') else { return Some(key.to_owned()) };
    if end.contains(".retries@") || end.ends_with(".delayed.signal") {
        return None;
    }
    let keeps_braces = in_cluster && origin(key).is_some_and(|queue| keys.contains(queue));
    let name = start.strip_prefix('{').map(|queue| format!("{queue}{end}"));
    Some(
        name.filter(|name| !keeps_braces && Stream::of(name, in_cluster).key == key)
            .unwrap_or(key.to_owned()),
    )
}

fn for_group(name: String, group: &str) -> String {
    if group == DEFAULT_GROUP { name } else { format!("{name}@{group}") }
}

/// Returns `orders` for `orders.dlq` and for `orders.dlq@billing`.
fn origin(queue: &str) -> Option<&str> {
    queue.match_indices('@').find_map(|(at, _)| origin_of(&queue[..at])).or_else(|| origin_of(queue))
}
