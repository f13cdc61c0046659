//! Three Kafka brokers, each with a controller and with a replica of every partition.

use std::time::Duration;

use futures::future::join_all;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::metadata::Metadata;
use rdkafka::{Offset, TopicPartitionList};
use tokio::process::Command;
use tokio::task::spawn_blocking;

use super::Kafka;
use crate::processes::{Process, terminate};
use crate::{Ports, bounded, until, until_some};

const REQUEST_LIMIT: Duration = Duration::from_secs(2);

pub struct Cluster {
    pub nodes: Vec<Kafka>,
}

impl Cluster {
    /// Starts the brokers. `settings` returns further lines for each of them.
    pub async fn start(mut settings: impl FnMut(&Ports) -> String) -> Self {
        let ports = [(); 3].map(|()| Ports::claim().unwrap());
        let voter = |ports: &Ports| format!("{}@127.0.0.1:{}", ports.plain, ports.distribution);
        let shared = format!(
            "controller.quorum.voters={}
             default.replication.factor=3
             offsets.topic.replication.factor=3
             min.insync.replicas=2",
            ports.each_ref().map(voter).join(",")
        );
        let nodes = ports.map(|ports| {
            let (shared, own) = (&shared, settings(&ports));
            async move { Kafka::start(ports, &[shared, &own]).await }
        });
        Self { nodes: join_all(nodes).await }
    }

    /// Returns the addresses of all brokers, for a URL.
    pub fn hosts(&self) -> String {
        Vec::from_iter(self.nodes.iter().map(Kafka::address)).join(",")
    }

    /// Runs a tool of Kafka, such as `org.apache.kafka.tools.AclCommand --list`.
    pub async fn run(&self, command: &str) {
        let mut tool = Command::new(std::env::var("KAFKA_SERVER").unwrap());
        tool.arg("java").args(command.split_whitespace()).args(["--bootstrap-server", &self.hosts()]);
        let output = bounded(command, Box::pin(tool.kill_on_drop(true).output())).await.unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
    }
}

/// The steps for one broker of a cluster. None blocks its thread.
impl Kafka {
    pub fn id(&self) -> i32 {
        self.server.port().into()
    }

    /// Ends the broker in order, so that it first hands over the partitions that it leads.
    pub async fn shut_down(&self) {
        let pid = std::fs::read_to_string(self.server.data().join("pid")).unwrap();
        let pid: u32 = pid.trim().parse().unwrap();
        terminate(pid);
        until("the broker has shut down", async || Process::alive(pid).is_none()).await;
        self.server.kill();
    }

    /// Waits until this broker reports a leader and this number of replicas in sync for each partition.
    pub async fn until_in_sync(&self, replicas: usize) {
        self.until_metadata("the replicas are in sync", move |cluster| {
            let mut partitions = cluster.topics().iter().flat_map(|topic| topic.partitions());
            partitions.all(|each| each.isr().len() == replicas && each.leader() >= 0).then_some(())
        })
        .await;
    }

    /// Returns the id of the broker that leads partition 0.
    pub async fn leader(&self, topic: &str) -> i32 {
        let topic = topic.to_owned();
        self.until_metadata("the topic has a leader", move |cluster| {
            let topic = cluster.topics().iter().find(|each| each.name() == topic)?;
            Some(topic.partitions().first()?.leader()).filter(|leader| *leader >= 0)
        })
        .await
    }

    /// Waits until the coordinator of a group replies. Returns true if the group has a commit in partition 0.
    pub async fn has_commit(&self, group: &str, topic: &str) -> bool {
        let topic = topic.to_owned();
        self.until_reply("the coordinator replies", group, move |client| {
            let asked = TopicPartitionList::from_iter([(topic.clone(), 0, Offset::Invalid)]);
            let found = client.committed_offsets(asked, REQUEST_LIMIT).ok()?;
            Some(found.find_partition(&topic, 0)?.offset() != Offset::Invalid)
        })
        .await
    }

    pub async fn until_has_records(&self, topic: &str, partition: i32) {
        let topic = topic.to_owned();
        self.until_reply("the partition has records", "none", move |client| {
            client.fetch_watermarks(&topic, partition, REQUEST_LIMIT).ok().filter(|(_, end)| *end > 0)
        })
        .await;
    }

    async fn until_metadata<T: Send + 'static>(
        &self,
        what: &str,
        find: impl Fn(&Metadata) -> Option<T> + Clone + Send + 'static,
    ) -> T {
        self.until_reply(what, "none", move |client| find(&client.fetch_metadata(None, REQUEST_LIMIT).ok()?))
            .await
    }

    /// Asks with a new client each time, because an older one can turn to a broker that is frozen.
    async fn until_reply<T: Send + 'static>(
        &self,
        what: &str,
        group: &str,
        ask: impl Fn(&BaseConsumer) -> Option<T> + Clone + Send + 'static,
    ) -> T {
        until_some(what, async || {
            let (mut config, ask) = (self.config(), ask.clone());
            config.set("group.id", group);
            spawn_blocking(move || ask(&config.create().unwrap())).await.unwrap()
        })
        .await
    }
}
