//! Creates and deletes the topics behind a queue.

use std::sync::Arc;

use super::LOG;
use super::admin::{SETTINGS_LIMIT, Settings, Shape};
use super::checks::unless_missing;
use super::clients::Clients;
use super::connection::Change;
use super::names::{Names, Role, marker_of, topic_of};
use super::options::REQUEST_LIMIT;
use super::other_groups::check_deletion;
use super::replicas::{Replicas, Replication};
use super::threads::TICK;
use crate::clock::{Clock, SystemClock, within};
use crate::codec::queue::{is_dead_letter_queue, origin_of};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::source::SourceOptions;

/// The changes to the topics of one cluster.
#[derive(Clone, Copy)]
pub(super) struct Lifecycle<'a> {
    pub(super) clients: &'a Arc<Clients>,
}

impl Lifecycle<'_> {
    fn names(&self) -> &Names {
        &self.clients.cluster.options.names
    }

    /// Returns the topics of a queue. A program without a group only publishes, and needs none for copies.
    pub(super) fn managed_topics(&self, queue: &str) -> Result<Vec<(String, Role)>> {
        let mut options = SourceOptions::default();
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

    async fn exists(&self, topic: &str, role: Role) -> Result<bool> {
        self.clients.copies.producer.forget(topic);
        match self.clients.publisher.look_up(topic, role).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Waits until a broker knows that a topic was created or deleted. The controller confirms it earlier.
    async fn until_exists(&self, topic: &str, role: Role, expected: bool) -> Result<()> {
        let known = within(&SystemClock, REQUEST_LIMIT, async {
            while self.exists(topic, role).await? != expected {
                SystemClock.sleep(TICK / 4).await;
            }
            Ok(())
        });
        known
            .await
            .ok_or_else(|| Error::new(ErrorKind::Timeout, "change topics").with_context("topic", topic))?
    }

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
                    tokio::join!(admin.settings(origin), Replicas::of(self.clients, topics.first()))
                }
                None => (Settings::default(), None),
            };
            let replications = Replication::candidates(&defaults, &main, replicas);
            admin.create(Shape::new(&topic, role), &main, &replications).await?;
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
        Ok(within(&SystemClock, SETTINGS_LIMIT, admin.broker_settings(id)).await.unwrap_or_default())
    }

    /// Creates a queue with its [marker](super::keyed). The marker comes first, so that no source finds a new topic without it.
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
        admin.create(Shape::marker(marker), &none, &replications).await?;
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
