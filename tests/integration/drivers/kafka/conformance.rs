//! The conformance suite.

use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;
use rdkafka::consumer::{BaseConsumer, Consumer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use windlass::conformance::Harness;
use windlass::message::HeaderValue;
use windlass::source::Capabilities;
use windlass::{Broker, Message, MessageSource, Result};

use crate::support::kafka::Kafka;
use crate::support::{until, until_some};

/// A topic with one partition, and a group with the same name.
struct OnKafka {
    kafka: &'static Kafka,
    broker: Broker,
    name: &'static str,
}

impl OnKafka {
    /// Waits until the group does not rebalance, and returns the ids of its members.
    async fn members(&self, client: &BaseConsumer) -> Vec<String> {
        until_some("the group is stable", async || {
            let found = client.fetch_group_list(Some(self.name), Duration::from_secs(30)).unwrap();
            let group = found.groups().iter().find(|group| group.state() == "Stable")?;
            Some(group.members().iter().map(|member| member.id().to_owned()).collect())
        })
        .await
    }

    /// Removes a member, as the end of its session would. librdkafka has no call for the request `LeaveGroup`.
    async fn remove(&self, member: &str) -> std::io::Result<()> {
        let mut request = vec![0, 13, 0, 0, 0, 0, 0, 1]; // the type, the version and the number of the request
        for text in ["test", self.name, member] {
            request.put_u16(text.len().try_into().unwrap());
            request.put_slice(text.as_bytes());
        }
        let mut stream = TcpStream::connect(self.kafka.address()).await?;
        stream.write_u32(request.len().try_into().unwrap()).await?;
        stream.write_all(&request).await?;
        let (_size_and_number, error) = (stream.read_u64().await?, stream.read_i16().await?);
        assert_eq!(error, 0, "Kafka did not remove {member}");
        Ok(())
    }
}

impl Harness for OnKafka {
    async fn set_up(name: &'static str) -> Result<Self> {
        let kafka = Kafka::shared().await;
        let mut url = format!("{}&heartbeat.interval.ms=100&fetch.wait.max.ms=100", kafka.url(name));
        if name == "a_delivery_that_another_source_took_over_is_stale" {
            // A sticky strategy would return the partition to its last owner.
            url += "&partition.assignment.strategy=range";
        }
        let broker = windlass::open(&url).await?;
        broker.create_queue(name).await?;
        Ok(Self { kafka, broker, name })
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new().with_retries_overtake(true).with_partitioned(true)
    }

    async fn source(&self) -> Result<Arc<dyn MessageSource>> {
        self.broker.source(self.name).await
    }

    async fn publish(&self, message: Message) -> Result<()> {
        self.broker.publish(self.name, message).await
    }

    async fn dead_letters(&self) -> Result<Vec<Message>> {
        self.broker.browse(&format!("{}.dlq", self.name), 1_000).await
    }

    async fn cut_connections(&self) -> Result<()> {
        let client = self.kafka.config().create().unwrap();
        let members = self.members(&client).await;
        for member in &members {
            self.remove(member).await.unwrap();
        }
        // A source ends its deliveries before it joins again.
        until("the sources have joined again", async || self.members(&client).await.len() == members.len())
            .await;
        Ok(())
    }

    fn delay_unit(&self) -> Duration {
        Duration::from_millis(600)
    }

    fn carries(&self, value: &HeaderValue) -> bool {
        use HeaderValue::{Bool, Bytes, F64, I64, Null, Table, Text, Timestamp};
        matches!(value, Null | Bool(_) | I64(_) | F64(_) | Timestamp(_) | Text(_) | Bytes(_) | Table(_))
    }

    async fn tear_down(self) -> Result<()> {
        self.broker.close().await
    }
}

windlass::conformance_tests!(OnKafka, flavor = "multi_thread", worker_threads = 2);
