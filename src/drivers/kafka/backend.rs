//! The methods of [`Broker`].

use std::sync::Arc;
use std::time::Duration;

use super::admin::{Admin, Settings};
use super::browse::{scan, with_reader};
use super::checks::inspect;
use super::connection::Cluster;
use super::copies::Copies;
use super::driver::KafkaDriver;
use super::message::{Outgoing, caveats};
use super::names::{Role, Topics, check_topic};
use super::options::REQUEST_LIMIT;
use super::publisher::Producer;
use super::record::Record;
use super::threads::TICK;
use super::timestamps::Timestamps;
use crate::broker::{Broker, ListedQueue, QueueStats, Visitor};
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::common::backend::{BrokerFacts, BuiltinBackend, Publish, View};
use crate::drivers::common::driver::BuiltinDriver;
use crate::drivers::common::endpoint::Endpoint;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::{is_dead_letter_queue, origin_of};
use crate::source::{MessageSource, SourceOptions};

struct Kafka {
    cluster: Arc<Cluster>,
    publisher: Producer,
    copies: Arc<Copies>,
    timestamps: Timestamps,
}

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    let cluster = Cluster::new(endpoint)?;
    let publisher =
        Producer::new(&cluster, "publish", cluster.options.publish_limit, cluster.options.publisher());
    cluster.dialer.start(|| publisher.connect()).await?;
    let copies = Arc::new(Copies::new(&cluster));
    Ok(Kafka { cluster, publisher, copies, timestamps: Timestamps::default() }.into_broker())
}

impl Kafka {
    fn topics(&self, queue: &str, options: &SourceOptions) -> Result<Topics> {
        self.cluster.options.names.topics(queue, options)
    }

    /// Returns the topics of a queue. A program without a group only publishes, and needs none for copies.
    fn managed_topics(&self, queue: &str) -> Result<Vec<(String, Role)>> {
        if self.cluster.options.names.group.is_none() && !is_dead_letter_queue(queue) {
            return check_topic(queue).map(|()| vec![(queue.into(), Role::Main)]);
        }
        Ok(self
            .topics(queue, &SourceOptions::default())?
            .all()
            .iter()
            .map(|topic| (topic.name.clone(), topic.role))
            .collect())
    }

    async fn exists(&self, topic: &str, role: Role) -> Result<bool> {
        self.copies.producer.forget(topic);
        Ok(unless_missing(self.publisher.look_up(topic, role).await)?.is_some())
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

    async fn create(&self, queue: &str) -> Result<()> {
        let mut missing = Vec::new();
        for (topic, role) in self.managed_topics(queue)? {
            if !self.exists(&topic, role).await? {
                missing.push((topic, role));
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let names = missing.iter().map(|(topic, _)| &**topic).collect::<Vec<_>>().join(", ");
        let admin = Admin::open(&self.cluster).await.map_err(|error| error.with_context("missing", names))?;
        for (topic, role) in missing {
            let main = if role == Role::Main {
                Settings::default()
            } else {
                admin.settings(origin_of(queue).unwrap_or(queue)).await
            };
            admin.create(&topic, role, &main).await?;
            self.until_exists(&topic, role, true).await?;
        }
        Ok(())
    }

    async fn delete(&self, queue: &str) -> Result<()> {
        let mut topics = self.managed_topics(queue)?;
        topics.retain(|(_, role)| match role {
            Role::Main => true,
            // Other queues may share a topic that the user has named.
            Role::Retries => self.cluster.options.names.retry_topic.is_none(),
            Role::DeadLetters => is_dead_letter_queue(queue),
        });
        let admin = Admin::open(&self.cluster).await?;
        for (topic, role) in topics {
            admin.delete(&topic, role).await?;
            self.until_exists(&topic, role, false).await?;
        }
        Ok(())
    }

    async fn send(&self, queue: &str, message: Message) -> Result<()> {
        if is_dead_letter_queue(queue) {
            return self.republish(View { queue, options: &SourceOptions::default() }, message).await;
        }
        check_topic(queue)?;
        let (mut record, first) =
            (Outgoing::original(&message)?, message.metadata::<Record>().filter(|_| message.is_copy()));
        if let Some(time) = first.and_then(|first| first.timestamp) {
            record.set_first_time(time, self.timestamps.can_keep(&self.cluster, queue, time).await);
        }
        // Records without a key have only the order of their partition.
        let partition = first.filter(|_| record.key.is_none()).map(|first| first.partition);
        self.publisher.send(queue, Role::Main, &record, |count| partition?.checked_rem_euclid(count)).await
    }
}

impl BuiltinBackend for Kafka {
    const FACTS: BrokerFacts = BrokerFacts { has_groups: true, caveats, ..BrokerFacts::new("kafka") };

    fn explain(&self, error: Error) -> Error {
        self.cluster.explain(error)
    }

    async fn source(&self, View { queue, options }: View<'_>) -> Result<Arc<dyn MessageSource>> {
        let topics = self.topics(queue, options)?;
        tokio::try_join!(inspect(&self.cluster, &topics), self.copies.producer.connect())?;
        let driver = KafkaDriver::join(&self.cluster, queue, topics, Arc::clone(&self.copies)).await?;
        driver.open().await
    }

    async fn publish(&self, Publish { queue, message, .. }: Publish<'_>) -> Result<()> {
        self.send(queue, message).await.map_err(|error| match error.kind() {
            ErrorKind::NotFound => Error::new(ErrorKind::Unroutable, "publish"),
            _ => error,
        })
    }

    async fn republish(&self, View { queue, options }: View<'_>, message: Message) -> Result<()> {
        self.copies.write(self.topics(queue, options)?.retries(), &message, Duration::ZERO).await
    }

    async fn check_queue_name(&self, queue: &str) -> Result<()> {
        self.managed_topics(queue).map(drop)
    }

    async fn create_queue(&self, queue: &str) -> Result<()> {
        self.create(queue).await
    }

    async fn delete_queue(&self, queue: &str) -> Result<()> {
        self.delete(queue).await
    }

    async fn stats(&self, View { queue, options }: View<'_>) -> Result<QueueStats> {
        let topics = self.topics(queue, options)?;
        let count = |topic| with_reader(&self.cluster, "stats", topic, |reader| reader.count());
        // In this order, a record that becomes a retry meanwhile is not missed.
        let (ready, delayed) = match &topics {
            Topics::Queue { main, retries, .. } => {
                (count(main).await?, unless_missing(count(retries).await)?)
            }
            Topics::DeadLetters(topic) => {
                let counted =
                    with_reader(&self.cluster, "stats", topic, |reader| reader.count_dead_letters());
                counted.await.map(|(ready, delayed)| (ready, Some(delayed)))?
            }
        };
        Ok(QueueStats { ready, delayed, in_flight: None })
    }

    async fn scan(&self, View { queue, options }: View<'_>, mut visitor: Visitor<'_>) -> Result<()> {
        for topic in self.topics(queue, options)?.consumed() {
            let scanned = scan(&self.cluster, topic, &mut visitor).await;
            if topic.role == Role::Retries { unless_missing(scanned).map(drop)? } else { scanned? }
        }
        Ok(())
    }

    async fn list_queues(&self) -> Result<Vec<ListedQueue>> {
        let queues = self.cluster.options.names.queues_among(&self.publisher.list_topics().await?);
        Ok(queues.into_iter().map(ListedQueue::new).collect())
    }

    async fn age_of_oldest(&self, View { queue, options }: View<'_>) -> Result<Option<Duration>> {
        let Topics::Queue { main, .. } = self.topics(queue, options)? else { return Ok(None) };
        let oldest = with_reader(&self.cluster, "stats", &main, |reader| reader.oldest()).await?;
        Ok(oldest.map(|time| SystemClock.wall().duration_since(time).unwrap_or_default()))
    }

    async fn dead_letter_queue(&self, View { queue, options }: View<'_>) -> Result<String> {
        self.cluster.options.names.dead_letter_queue(queue, options)
    }

    async fn close(&self) {
        self.publisher.close();
        self.copies.producer.close();
        self.cluster.threads.close().await;
    }
}

fn unless_missing<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
