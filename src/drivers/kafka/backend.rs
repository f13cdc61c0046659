//! Implements [`Backend`] and [`Tools`] for Kafka, and so the methods of [`Broker`].
//!
//! A queue is a main topic with a retry topic and a dead-letter topic (see `names`). Its backlog is the lag of its
//! consumer group. The methods here resolve the name, and pass the work on: to `driver` for a source, `publisher` for a
//! publish, `lifecycle` for creating and deleting, and `browse` for reading records.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::activity::{self, Subscriptions};
use super::browse::{Reader, scan};
use super::checks::{is_missing, unless_missing};
use super::clients::Clients;
use super::connection::Cluster;
use super::consumers::Consumers;
use super::driver::KafkaDriver;
use super::lifecycle::Lifecycle;
use super::message::{Outgoing, Record, caveats};
use super::names::{Names, Role, Selection, Topics, topic_of};
use super::timestamps::Timestamps;
use super::{LOG, signals};
use crate::broker::backend::{
    Backend, BrokerFacts, Estimates, Part, Presence, Publish, Purpose, Retries, Survey, Tools, Totals, View,
    Visitor,
};
use crate::broker::{Broker, ListedQueue, QueueStats};
use crate::clock::{Clock, SystemClock, within};
use crate::codec::queue::is_dead_letter_queue;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::facts::BrokerKind;
use crate::drivers::shared::open_source;
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{MessageSource, SourceOptions, describe};

/// The timeout for finding out if a topic has the name of a dead-letter queue. That only causes a warning.
const COLLISION_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

struct Kafka {
    clients: Arc<Clients>,
    consumers: Arc<Consumers>,
    timestamps: Timestamps,
    /// The dead-letter queue names that [`Self::warn_of_name_collision`] has already checked.
    compared: Mutex<HashSet<String>>,
    subscriptions: Subscriptions,
}

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    let clients = Clients::new(&Cluster::new(endpoint)?);
    if let Some(warning) = signals::warning_for(&rdkafka::util::get_rdkafka_version().1) {
        tracing::warn!(target: LOG, "{}", Escaped(&warning));
    }
    clients.cluster.dialer.start(|| clients.publisher.connect()).await?;
    let (timestamps, compared, subscriptions) = Default::default();
    Ok(Broker::new(Kafka {
        consumers: Consumers::new(&clients),
        clients,
        timestamps,
        compared,
        subscriptions,
    }))
}

impl Kafka {
    fn names(&self) -> &Names {
        &self.clients.cluster.options.names
    }

    fn lifecycle(&self) -> Lifecycle<'_> {
        Lifecycle { clients: &self.clients }
    }

    /// Returns the queues that a name, a list or a pattern stands for now.
    async fn queues(&self, name: &str, options: &SourceOptions) -> Result<BTreeSet<String>> {
        self.consumers.patterns.select(&self.clients, &Selection::read(name)?, options).await
    }

    /// Returns the topics of each queue that a name stands for.
    async fn select(&self, View { queue, options }: View<'_>) -> Result<Vec<Topics>> {
        self.warn_of_name_collision(queue).await;
        let queues = self.queues(queue, options).await?;
        queues.iter().map(|queue| self.names().topics(queue, options)).collect()
    }

    /// Warns once if a name such as `pay.dlq` is also that of a topic, which the user may mean.
    async fn warn_of_name_collision(&self, queue: &str) {
        // `is_open` is true while no lookup has answered the question for this name.
        let is_open =
            is_dead_letter_queue(queue) && topic_of(queue).is_ok() && !self.compared.lock().contains(queue);
        if !is_open {
            return;
        }
        match within(&SystemClock, COLLISION_CHECK_TIMEOUT, self.clients.publisher.look_up(queue, Role::Main))
            .await
        {
            Some(Ok(_)) => tracing::warn!(
                target: LOG, queue,
                "windlass treats a name that ends with `.dlq` as the dead-letter queue of a consumer group, but a \
                 topic with exactly this name also exists; to use that topic instead, append the suffix `:topic` \
                 to the name"
            ),
            Some(Err(error)) if is_missing(&error) => {}
            // The call itself reports an outage.
            _ => return,
        }
        self.compared.lock().insert(queue.into());
    }

    /// Publishes a message. A moved or imported record keeps its timestamp if that is safe, and its partition if it has
    /// no key.
    async fn send(&self, queue: &str, message: Message) -> Result<()> {
        if is_dead_letter_queue(queue) {
            // The rare paths are boxed, because they would otherwise enlarge the future of every publish.
            let republish =
                async { self.republish(View { queue, options: &SourceOptions::default() }, message).await };
            return Box::pin(republish).await;
        }
        let queue = topic_of(queue)?;
        let (mut record, first) =
            (Outgoing::original(&message)?, message.metadata::<Record>().filter(|_| message.is_copy()));
        if let Some(time) = first.and_then(|first| first.timestamp) {
            let can_keep = Box::pin(self.timestamps.can_keep(&self.clients.cluster, queue, time)).await;
            record.set_first_time(time, can_keep);
        }
        // Records without a key have only the order of their partition.
        let partition = first.filter(|_| record.key.is_none()).map(|first| first.partition);
        self.clients
            .publisher
            .send(queue, Role::Main, &record, |count| partition?.checked_rem_euclid(count))
            .await
    }

    /// Adds up the lag of the queues. All unfinished retries count as delayed, because only their records show which
    /// are due.
    async fn count_all(&self, all: &[Topics]) -> Result<Survey> {
        let mut survey = Survey::from(QueueStats::default());
        // The totals over all queues: finished records, retries ever written, and the groups' `Offsets::position`.
        let mut settled = 0;
        let mut retried = 0;
        let mut position = 0;
        for topics in all.iter().cloned() {
            let (ready, delayed) = match topics {
                Topics::Queue { main, retries, .. } => {
                    // In this order, a record that becomes a retry meanwhile is not missed.
                    let counted = self.clients.inspect("stats", move |inspector| {
                        Ok((inspector.count(&main)?, unless_missing(inspector.count(&retries))?))
                    });
                    let (main, retries) = counted.await?;
                    settled += retries
                        .iter()
                        .chain([&main])
                        .map(|topic| topic.written.saturating_sub(topic.unfinished))
                        .sum::<u64>();
                    retried += retries.map_or(0, |retries| retries.written);
                    position += main.position + retries.map_or(0, |retries| retries.position);
                    survey.totals = Some(Totals {
                        position: Some(position),
                        ..Totals::new(settled, Retries::Counted(retried))
                    });
                    // The lag also has the records in flight, and those whose commit is still to come.
                    survey.estimates = Estimates::ALL;
                    (main.unfinished, retries.map(|retries| retries.unfinished))
                }
                Topics::DeadLetters(topic) => {
                    let counted = self.clients.inspect("stats", move |inspector| {
                        Reader { inspector, topic: &topic }.count_dead_letters()
                    });
                    counted.await.map(|(ready, delayed)| (ready, Some(delayed)))?
                }
            };
            survey.stats.ready += ready;
            survey.stats.delayed = survey.stats.delayed.into_iter().chain(delayed).reduce(|a, b| a + b);
        }
        Ok(survey)
    }
}

impl Backend for Kafka {
    fn facts(&self) -> BrokerFacts {
        BrokerFacts { caveats, ..BrokerKind::KAFKA.facts }
    }

    fn explain(&self, error: Error) -> Error {
        self.clients.cluster.explain(error)
    }

    fn source<'a>(
        &'a self,
        View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            self.warn_of_name_collision(queue).await;
            let source =
                open_source(Box::pin(KafkaDriver::join(&self.consumers, queue, options)).await?).await?;
            // `Broker` sees only the group of the options, which replaces that of the URL.
            if let (None, Some(group)) = (&options.group, &self.names().group) {
                describe(&*source, |state| state.set_group(group));
            }
            Ok(source)
        })
    }

    fn publish<'a>(&'a self, Publish { queue, message, .. }: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.send(queue, message).await.map_err(|error| match error.kind() {
                ErrorKind::NotFound => Error::new(ErrorKind::Unroutable, "publish"),
                _ => error,
            })
        })
    }

    fn republish<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let topics = self.names().topics(queue, options)?;
            let written = self.clients.copies.write(topics.retries(), &message, Duration::ZERO).await;
            self.warn_of_name_collision(queue).await;
            written
        })
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match Selection::read(queue)? {
                Selection::List(queues) => {
                    queues.iter().try_for_each(|queue| self.lifecycle().managed_topics(queue).map(drop))
                }
                Selection::Pattern(_) => Ok(()),
            }
        })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check_queue_name(queue).await?;
            self.warn_of_name_collision(queue).await;
            for queue in self.queues(queue, &SourceOptions::default()).await? {
                self.lifecycle().create(&queue).await?;
            }
            Ok(())
        })
    }

    fn create_keyed_queue<'a>(
        &'a self,
        queue: &'a str,
        max_per_key: u32,
    ) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(async move {
            BrokerKind::KAFKA.keying.check_creation(queue, max_per_key)?;
            self.check_queue_name(queue).await?;
            for queue in self.queues(queue, &SourceOptions::default()).await? {
                self.lifecycle().create_keyed(&queue).await?;
            }
            Ok(Some(1))
        })
    }

    fn convert_queue<'a>(&'a self, queue: &'a str, max_per_key: Option<u32>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { BrokerKind::KAFKA.keying.check_conversion(queue, max_per_key) })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.warn_of_name_collision(queue).await;
            self.lifecycle().delete(queue).await
        })
    }

    fn stats<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move { Ok(self.count_all(&self.select(view).await?).await?.stats) })
    }

    fn ping(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // The list of all topics could have megabytes.
            match self.clients.publisher.look_up("__consumer_offsets", Role::Main).await {
                Err(error) if is_missing(&error) => Ok(()),
                found => found.map(drop),
            }
        })
    }

    fn scan<'a>(&'a self, view: View<'a>, mut visitor: Visitor<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for topics in self.select(view).await? {
                for topic in topics.consumed() {
                    if topic.role == Role::Main && visitor.part() == Part::Delayed {
                        continue;
                    }
                    let scanned = scan(&self.clients, topic, &mut visitor).await;
                    if topic.role == Role::Retries { unless_missing(scanned).map(drop)? } else { scanned? }
                }
            }
            Ok(())
        })
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(async move {
            let queues = self.names().queues_among(&self.clients.publisher.list_topics().await?);
            Ok(queues.into_iter().map(ListedQueue::new).collect())
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.clients.close().await;
        })
    }

    fn tools(&self) -> &dyn Tools {
        self
    }
}

impl Tools for Kafka {
    fn max_per_key<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(async move { Ok(self.clients.is_keyed(topic_of(queue)?).await?.then_some(1)) })
    }

    /// Unlike `stats`, counts the retries that are due as ready, which needs their records.
    fn survey<'a>(&'a self, view: View<'a>) -> Option<BoxFuture<'a, Result<Survey>>> {
        Some(Box::pin(async move {
            let all = self.select(view).await?;
            let (mut survey, mut presences) = (self.count_all(&all).await?, Vec::new());
            for topics in all {
                let Topics::Queue { main, retries, .. } = topics else { continue };
                let presence = activity::presence(&self.clients, &self.subscriptions, &main).await;
                if presence != Presence::Present && survey.remark.is_none() {
                    survey.remark = activity::remark(&self.clients, main, survey.stats.ready > 0).await?;
                }
                presences.push(presence);
                let Some(delayed @ 1..) = survey.stats.delayed else { continue };
                let due = self
                    .clients
                    .inspect("stats", move |inspector| Reader { inspector, topic: &retries }.due_retries());
                // If the user may not read them, all count as due. Otherwise an autoscaler could stop all consumers
                // while retries wait.
                let (due, earliest) = unless_missing(due.await)?.unwrap_or((delayed, None));
                survey.stats.ready += due.min(delayed);
                survey.stats.delayed = Some(delayed.saturating_sub(due));
                let age = earliest.map(|time| SystemClock.wall().duration_since(time).unwrap_or_default());
                survey.oldest_other = survey.oldest_other.max(age);
            }
            let common =
                presences.into_iter().reduce(|one, other| if one == other { one } else { Presence::Unknown });
            let purpose = if survey.remark.is_some() { Purpose::Unread } else { Purpose::Work };
            Ok(Survey { presence: common.unwrap_or(Presence::Unknown), purpose, ..survey })
        }))
    }

    fn age_of_oldest<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<Option<Duration>>> {
        Box::pin(async move {
            let mut times = Vec::new();
            for topics in self.select(view).await? {
                let Topics::Queue { main, .. } = topics else { continue };
                let oldest = self
                    .clients
                    .inspect("stats", move |inspector| Reader { inspector, topic: &main }.oldest());
                times.extend(oldest.await?);
            }
            Ok(times
                .into_iter()
                .min()
                .map(|time| SystemClock.wall().duration_since(time).unwrap_or_default()))
        })
    }

    fn dead_letter_queue<'a>(&'a self, View { queue, options }: View<'a>) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move { self.names().dead_letter_queue(queue, options) })
    }
}
