//! Refuses to delete a topic whose records another consumer group has not read yet.
//!
//! Kafka records neither who owns a topic nor who reads it, so this asks each group of the cluster.

use std::ops::Range;
use std::sync::Arc;

use rdkafka::consumer::Consumer as _;
use uuid::Uuid;

use super::activity::has_topic;
use super::clients::Clients;
use super::errors::Request;
use super::inspector::Inspector;
use super::names::{Role, Topic};
use crate::error::{Error, ErrorKind, Result};

const OPERATION: &str = "delete queue";

/// Returns an error if a group other than that of the URL has unread records in a topic, or if that is unknown.
pub(super) async fn check_deletion(clients: &Arc<Clients>, name: &str, role: Role) -> Result<()> {
    let own = clients.cluster.options.names.group.clone();
    // The client needs some group, although it joins none.
    let group = own.clone().unwrap_or_else(|| "windlass".into());
    let topic = Topic { name: name.into(), role, owner: group.clone(), group, origin: "".into() };
    let found = clients.inspect(OPERATION, move |inspector| find_reader(inspector, &topic, own.as_deref()));
    let (group, unread) = match found.await {
        Ok(Some(reader)) => reader,
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => return Ok(()),
    };
    let text = format!(
        "the consumer group {group:?} has not read {unread} of the records in topic {name:?}, so windlass will \
         not delete it; let that group catch up, set it as `group` in the URL if it is yours, or use \
         `kafka-topics.sh --delete`"
    );
    Err(Error::new(ErrorKind::Unsupported, OPERATION).with_message(text))
}

/// Returns the first such group, with the number of its unread records.
fn find_reader(inspector: Inspector<'_>, topic: &Topic, own: Option<&str>) -> Result<Option<(String, u64)>> {
    let partitions = inspector.partitions(topic)?;
    let stored = inspector.stored(topic, &partitions)?;
    if stored.values().all(Range::is_empty) {
        return Ok(None);
    }
    let commits_of =
        |group: &str| inspector.commits(&Topic { group: group.into(), ..topic.clone() }, &partitions);
    // The list silently leaves out the groups that the user may not describe. Only a wildcard matches a random name.
    commits_of(&Uuid::new_v4().to_string()).map_err(explain_hidden_groups)?;
    for (group, is_subscribed) in list_groups(inspector, topic)? {
        // The group that consumes our own dead letters has the name of their topic after ours.
        if own.is_some_and(|own| group == own || group == format!("{own}.{}", topic.name)) {
            continue;
        }
        let commits = commits_of(&group).map_err(explain_hidden_groups)?;
        let unread_in = |(id, all): (&i32, &Range<i64>)| match commits.get(id) {
            Some(checkpoint) => checkpoint.unfinished_in(all),
            None => all.end.abs_diff(all.start),
        };
        let unread: u64 = stored.iter().map(unread_in).sum();
        if unread > 0 && (is_subscribed || !commits.is_empty()) {
            return Ok(Some((group, unread)));
        }
    }
    Ok(None)
}

/// Returns each group, and true if a member is known to subscribe to the topic. A new one may have no commit yet.
fn list_groups(inspector: Inspector<'_>, topic: &Topic) -> Result<Vec<(String, bool)>> {
    inspector.ask(topic, |client, limit| {
        let list = client.fetch_group_list(None, limit);
        let list = list.map_err(|error| Request::read(OPERATION, topic).failed(error))?;
        let groups = list.groups().iter().map(|group| {
            let mut subscriptions = group.members().iter().filter_map(|member| member.metadata());
            (group.name().to_owned(), subscriptions.any(|subscription| has_topic(subscription, &topic.name)))
        });
        Ok(groups.collect())
    })
}

fn explain_hidden_groups(error: Error) -> Error {
    if !error.is_for_missing_permission() {
        return error;
    }
    error.with_message(
        "permission denied; grant `Describe` on all groups, so that windlass can check that no other group \
         still needs the topic's records",
    )
}
