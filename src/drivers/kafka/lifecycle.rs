//! Creates and deletes the topics behind a queue.
//!
//! A queue has a main topic, a retry topic and a dead-letter topic (see `names`), and a marker topic if it is keyed.
//! `admin` sends the requests for each. Brokers learn of a change after the controller has confirmed it, so each step
//! waits until one has.

use std::ops::Range;
use std::sync::Arc;

use rdkafka::consumer::Consumer as _;
use uuid::Uuid;

use super::LOG;
use super::activity::has_topic;
use super::admin::{Replication, SETTINGS_TIMEOUT, Settings, TopicSpec};
use super::checks::unless_missing;
use super::clients::{Clients, Inspector};
use super::connection::Change;
use super::errors::Request;
use super::names::{Names, Role, Topic, marker_of, topic_of};
use super::options::REQUEST_TIMEOUT;
use super::threads::TICK;
use crate::clock::{Clock, SystemClock, within};
use crate::codec::queue::{is_dead_letter_queue, origin_of};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::source::SourceOptions;

const OPERATION: &str = "delete queue";

/// The changes to the topics of one cluster.
#[derive(Clone, Copy)]
pub(super) struct Lifecycle<'a> {
    pub(super) clients: &'a Arc<Clients>,
}

impl Lifecycle<'_> {
    fn names(&self) -> &Names {
        &self.clients.cluster.options.names
    }

    /// Returns the topics of a queue. A program without a group only publishes, and needs no retry or dead-letter
    /// topic.
    pub(super) fn managed_topics(&self, queue: &str) -> Result<Vec<(String, Role)>> {
        let mut options = SourceOptions::default();
        // `Names::topics` accepts a name such as `dead@billing` only as its own dead-letter queue.
        if queue.contains('@') {
            options = options.with_dead_letter_queue(queue);
        } else if self.names().group.is_none() && !is_dead_letter_queue(queue) {
            return Ok(vec![(topic_of(queue)?.into(), Role::Main)]);
        }
        Ok(self
            .names()
            .topics(queue, &options)?
            .all()
            .iter()
            .map(|topic| (topic.name.clone(), topic.role))
            .collect())
    }

    /// Asks a broker whether a topic exists. Both producers forget what they have cached about it.
    async fn exists(&self, topic: &str, role: Role) -> Result<bool> {
        self.clients.copies.producer.forget(topic);
        match self.clients.publisher.look_up(topic, role).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Waits until a broker knows that a topic was created or deleted. The controller confirms it earlier.
    async fn until_exists(&self, topic: &str, role: Role, expected: bool) -> Result<()> {
        let known = within(&SystemClock, REQUEST_TIMEOUT, async {
            while self.exists(topic, role).await? != expected {
                SystemClock.sleep(TICK / 4).await;
            }
            Ok(())
        });
        known
            .await
            .ok_or_else(|| Error::new(ErrorKind::Timeout, "change topics").with_context("topic", topic))?
    }

    /// Creates the missing topics of a queue, and leaves the existing ones as they are.
    pub(super) async fn create(&self, queue: &str) -> Result<()> {
        let mut missing = Vec::new();
        for (topic, role) in self.managed_topics(queue)? {
            // A broker that lags would still list a deleted topic.
            if self.clients.cluster.is_recent(&topic, Change::Deleted) || !self.exists(&topic, role).await? {
                missing.push((topic, role));
            }
        }
        let Some((first, _)) = missing.first() else { return Ok(()) };
        let names = missing.iter().map(|(topic, _)| &**topic).collect::<Vec<_>>().join(", ");
        let admin = self.clients.admin().await.map_err(|error| error.with_context("missing", names))?;
        let defaults = self.defaults(first).await?;
        // A topic such as `dead@billing` belongs to no single queue.
        let origin = topic_of(origin_of(queue).unwrap_or(queue)).ok();
        for (topic, role) in missing {
            let (main, replicas) = match origin.filter(|_| role != Role::Main) {
                Some(origin) => {
                    let topics =
                        self.names().topics(origin_of(queue).unwrap_or(queue), &SourceOptions::default())?;
                    tokio::join!(admin.settings(origin), self.clients.replicas(topics.first()))
                }
                None => (Settings::default(), None),
            };
            let replications = Replication::candidates(&defaults, &main, replicas);
            admin.create(TopicSpec::new(&topic, role), &main, &replications).await?;
            self.until_exists(&topic, role, true).await?;
            self.clients.cluster.note_topic(&topic, Change::Created);
        }
        Ok(())
    }

    /// Returns the defaults of the cluster for a new topic, if the user may read them.
    async fn defaults(&self, topic: &str) -> Result<Settings> {
        let Some(id) = self.clients.publisher.any_broker(topic).await? else {
            return Ok(Settings::default());
        };
        let admin = self.clients.admin().await?;
        Ok(within(&SystemClock, SETTINGS_TIMEOUT, admin.broker_settings(id)).await.unwrap_or_default())
    }

    /// Creates a queue with its [marker topic](Clients::is_keyed). The marker comes first, so that no source finds a
    /// new topic without it.
    pub(super) async fn create_keyed(&self, queue: &str) -> Result<()> {
        let topic = topic_of(queue)?;
        let refusal = match self.create_marker(&marker_of(topic)).await {
            Err(error) if error.kind() == ErrorKind::Refused => Some(error),
            created => created.map(|()| None)?,
        };
        self.create(queue).await?;
        self.clients.keyed.insert(topic);
        if let Some(error) = refusal {
            tracing::warn!(
                target: LOG, topic, error = %Escaped(Chain(&error)),
                "consumers in programs that do not call `create_keyed_queue` may not keep the order of this topic, \
                 because its marker topic is missing or hidden; create the marker, and grant `Describe` on it (see \
                 `docs/reference/kafka.md`)"
            );
        }
        Ok(())
    }

    async fn create_marker(&self, marker: &str) -> Result<()> {
        if !self.clients.cluster.is_recent(marker, Change::Deleted) && self.exists(marker, Role::Main).await?
        {
            return Ok(());
        }
        let (admin, none) = (self.clients.admin().await?, Settings::default());
        let replications = Replication::candidates(&self.defaults(marker).await?, &none, None);
        admin.create(TopicSpec::marker(marker), &none, &replications).await?;
        self.until_exists(marker, Role::Main, true).await?;
        self.clients.cluster.note_topic(marker, Change::Created);
        Ok(())
    }

    /// Returns the marker of a topic, if the user can see that it has one.
    async fn find_marker(&self, topic: &str) -> Result<Option<String>> {
        let marker = marker_of(topic);
        let exists = unless_missing(self.exists(&marker, Role::Main).await)?;
        Ok((exists == Some(true)).then_some(marker))
    }

    /// Deletes the topics of a queue. The dead-letter topic stays, unless `queue` names it.
    pub(super) async fn delete(&self, queue: &str) -> Result<()> {
        let mut topics = self.managed_topics(queue)?;
        topics.retain(|(_, role)| match role {
            Role::Main => true,
            // Other queues may share a topic that the user has named.
            Role::Retries => self.names().retry_topic.is_none(),
            Role::DeadLetters => is_dead_letter_queue(queue) || queue.contains('@'),
        });
        if let Some((topic, role)) = topics.first() {
            check_deletion(self.clients, topic, *role).await?;
        }
        if let Some((main, Role::Main)) = topics.first().cloned() {
            self.clients.keyed.remove(&main);
            topics.extend(self.find_marker(&main).await?.map(|marker| (marker, Role::Main)));
        }
        let admin = self.clients.admin().await?;
        for (topic, role) in topics {
            admin.delete(&topic, role).await?;
            self.clients.cluster.note_topic(&topic, Change::Deleted);
            self.until_exists(&topic, role, false).await?;
        }
        Ok(())
    }
}

/// Returns an error if a group other than that of the URL has unread records in a topic, or if that is unknown.
///
/// Kafka records neither who owns a topic nor who reads it, so this asks each group of the cluster.
async fn check_deletion(clients: &Arc<Clients>, name: &str, role: Role) -> Result<()> {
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

/// Returns the first group other than `own` that has unread records, with the number of its unread records.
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
