//! Finds out whether a consumer group is reading a topic, without joining the group.
//!
//! The backend adds the result to the survey of a queue, which tools such as the overview show.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::consumer::Consumer;
use rdkafka::groups::GroupList;

use super::LOG;
use super::clients::Clients;
use super::errors::Request;
use super::names::Topic;
use crate::broker::backend::{Presence, Remark};
use crate::drivers::shared::memo::Memo;
use crate::error::{Chain, Escaped, Result};

/// The timeout for describing a group. The request waits for all brokers, so it fails while one is down.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A cache, by group, of the raw subscription metadata of each member. `None` if the group could not be described.
pub(super) type Subscriptions = Memo<Option<Vec<Vec<u8>>>>;

/// Returns whether a member of the topic's group subscribes to the topic.
pub(super) async fn presence(clients: &Arc<Clients>, known: &Subscriptions, topic: &Topic) -> Presence {
    let subscriptions = known.get(&topic.group, describe(clients, topic.clone())).await;
    let is_read = |all: &[Vec<u8>]| all.iter().any(|subscription| has_topic(subscription, &topic.name));
    subscriptions.as_deref().map_or(Presence::Unknown, |all| Presence::known(is_read(all)))
}

/// Returns true if a member's raw subscription metadata names a topic.
///
/// The protocol writes each name after its length as a big-endian `u16`. This searches for those bytes instead of
/// parsing.
pub(super) fn has_topic(subscription: &[u8], topic: &str) -> bool {
    let name = [&(topic.len() as u16).to_be_bytes(), topic.as_bytes()].concat();
    subscription.windows(name.len()).any(|bytes| bytes == name)
}

/// Explains why a group without a commit in the topic shows no backlog (it starts at the end), or the whole topic as
/// its backlog. Returns `None` if the group has a commit.
pub(super) async fn remark(
    clients: &Arc<Clients>,
    topic: Topic,
    has_backlog: bool,
) -> Result<Option<Remark>> {
    let skips = clients.cluster.options.skips_uncommitted(&topic, false);
    if !skips && !has_backlog {
        return Ok(None);
    }
    let commits =
        clients.inspect("stats", move |inspector| inspector.commits(&topic, &inspector.partitions(&topic)?));
    let remark = if skips { Remark::NoStart } else { Remark::NewGroup(Vec::new()) };
    Ok(commits.await?.is_empty().then_some(remark))
}

async fn describe(clients: &Arc<Clients>, topic: Topic) -> Option<Vec<Vec<u8>>> {
    let described = clients.inspect("stats", move |inspector| {
        inspector.once().ask(&topic, |client, _| {
            let list = client.fetch_group_list(Some(&topic.group), TIMEOUT);
            list.map(|list| read(&list)).map_err(|error| Request::read("stats", &topic).failed(error))
        })
    });
    described.await.unwrap_or_else(|error| {
        tracing::debug!(target: LOG, error = %Escaped(Chain(&error)), "the members of the group are unknown");
        None
    })
}

fn read(list: &GroupList) -> Option<Vec<Vec<u8>>> {
    let Some(group) = list.groups().first() else { return Some(Vec::new()) };
    // Subscriptions are missing during a rebalance. A group with the new protocol is `Dead` for this request.
    matches!(group.state(), "Empty" | "Stable").then(|| {
        group.members().iter().map(|member| member.metadata().unwrap_or_default().to_vec()).collect()
    })
}
