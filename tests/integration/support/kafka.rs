//! Kafka brokers for tests, and plain clients of librdkafka as the other program.
//!
//! The plain clients block their thread, so use a runtime with several threads.

pub mod cluster;

use std::ops::Range;
use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{DefaultProducerContext, FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use tokio::sync::OnceCell;
use windlass::Broker;

use super::wait::{LIMIT, until, until_some};
use super::{Ports, Server};

/// Returns the settings of a plain client for the broker at this port.
pub fn client_config(port: u16) -> ClientConfig {
    keep_openssl_at_exit();
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", format!("127.0.0.1:{port}"));
    config
}

pub fn mock_cluster(brokers: i32) -> MockCluster<'static, DefaultProducerContext> {
    keep_openssl_at_exit();
    MockCluster::new(brokers).unwrap()
}

/// Prevents a crash at the exit of the process. windlass does the same, but only the first use of OpenSSL counts.
fn keep_openssl_at_exit() {
    openssl_sys::init();
}

pub struct Kafka {
    pub server: Server,
}

impl Kafka {
    /// Returns the broker that tests share, because a start takes several seconds. Each needs its own topics and groups.
    pub async fn shared() -> &'static Self {
        static SHARED: OnceCell<Kafka> = OnceCell::const_new();
        SHARED.get_or_init(|| Self::start(Ports::claim().unwrap(), &[])).await
    }

    /// Starts a broker on `ports.plain`, with its controller on `ports.distribution`. The other ports are free.
    pub async fn start(ports: Ports, settings: &[&str]) -> Self {
        let kafka = Self { server: Server::start_on(ports, "KAFKA_SERVER", settings).await };
        // The first request for a group creates the topic of all commits.
        kafka.committed("none", "none", 0).await;
        kafka
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.server.port())
    }

    /// Returns a URL, to which `&name=value` can be added.
    pub fn url(&self, group: &str) -> String {
        format!("kafka://{}?group={group}", self.address())
    }

    pub async fn open(&self, group: &str) -> Broker {
        windlass::open(&self.url(group)).await.unwrap()
    }

    /// Creates a topic as another program, and then its queue for the group with the same name.
    pub async fn queue(&self, name: &str, partitions: i32) -> Broker {
        self.create_topic(name, partitions, &[]).await;
        let broker = self.open(name).await;
        broker.create_queue(name).await.unwrap();
        broker
    }

    pub fn config(&self) -> ClientConfig {
        client_config(self.server.port())
    }

    pub fn admin(&self) -> AdminClient<DefaultClientContext> {
        self.config().create().unwrap()
    }

    pub async fn create_topic(&self, name: &str, partitions: i32, settings: &[(&str, &str)]) {
        let topic = NewTopic {
            config: settings.into(),
            ..NewTopic::new(name, partitions, TopicReplication::Fixed(-1))
        };
        let admin = self.admin();
        admin.create_topics([&topic], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
        let exists =
            async || admin.inner().fetch_metadata(Some(name), LIMIT).unwrap().topics()[0].error().is_none();
        until("the topic exists", exists).await;
    }

    /// Publishes each number as text. Its key is the remainder of a division by `keys`.
    pub async fn fill(&self, topic: &str, numbers: Range<u64>, keys: u64) {
        let mut config = self.config();
        config.set("max.in.flight", "1").set("queue.buffering.max.messages", "0");
        let producer: FutureProducer = config.create().unwrap();
        let send = |number: u64| {
            let (key, value) = ((number % keys).to_string(), number.to_string());
            producer.send_result(FutureRecord::to(topic).key(&key).payload(&value)).unwrap()
        };
        for confirmed in numbers.map(send).collect::<Vec<_>>() {
            confirmed.await.unwrap().unwrap();
        }
    }

    /// Returns the offset and the metadata of the last commit.
    pub async fn committed(&self, group: &str, topic: &str, partition: i32) -> Option<(i64, String)> {
        let consumer: BaseConsumer = self.config().set("group.id", group).create().unwrap();
        until_some("the group answers", async || {
            let asked = TopicPartitionList::from_iter([(topic.to_owned(), partition, Offset::Invalid)]);
            let found = consumer.committed_offsets(asked, Duration::from_secs(2)).ok()?;
            let commit = found.find_partition(topic, partition)?;
            Some(
                commit
                    .offset()
                    .to_raw()
                    .filter(|offset| *offset >= 0)
                    .map(|at| (at, commit.metadata().into())),
            )
        })
        .await
    }

    /// Commits for partition 0, as an operator would. The group must have no members.
    pub fn commit(&self, group: &str, topic: &str, offset: i64, metadata: &str) {
        let consumer: BaseConsumer = self.config().set("group.id", group).create().unwrap();
        let commit = TopicPartitionList::from_iter([(topic.to_owned(), 0, Offset::Offset(offset))]);
        commit.elements()[0].set_metadata(metadata);
        consumer.commit(&commit, CommitMode::Sync).unwrap();
    }
}
