//! shove on each broker, with the settings that its authors advise for speed.
//!
//! One consumer runs with concurrent processing and a high prefetch, which is also its limit of concurrent handlers.
//! RabbitMQ transactions, metrics and audits are off. See `docs/pages/ops/performance.mdx` and `examples/*/stress.rs`
//! in <https://github.com/zannis/shove>. `BatchConsumer` is left out, because the bench compares single-message handlers.

use std::time::Duration;

use async_nats::jetstream;
use lapin::options::{QueueDeclareOptions, QueueDeleteOptions};
use lapin::types::FieldTable;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use redis::AsyncCommands;
use redis::streams::StreamInfoGroupsReply;
use shove::kafka::KafkaConfig;
use shove::nats::{NatsConfig, NatsConsumerGroupConfig};
use shove::rabbitmq::{RabbitMqConfig, RabbitMqConsumerGroupConfig};
use shove::redis::{RedisConfig, RedisConsumerGroupConfig, RedisMode};
use shove::{
    Backend, Broker, ConsumerGroupConfig, ConsumerOptions, HasCoordinatedGroups, Kafka, Nats, Publisher,
    RabbitMq, Redis, Topic,
};
use tokio::task::JoinSet;

use crate::Queue;
use crate::handler::Handler;
use crate::meter::Measurement;

const PARTITIONS: i32 = 4;
const TIMEOUT: Duration = Duration::from_secs(30);

pub trait Driver: Backend + Sized {
    /// A plain client, so that the checks do not depend on shove.
    type Admin;

    fn config(port: u16) -> Self::Config;

    async fn admin(port: u16) -> Self::Admin;

    async fn create(broker: &Broker<Self>, _: &Self::Admin) {
        broker.topology().declare::<Queue>().await.unwrap();
    }

    /// Adds messages to the backlog of a drain.
    async fn fill(publisher: &Publisher<Self>, messages: Vec<String>) {
        publisher.publish_batch::<Queue>(&messages).await.unwrap();
    }

    /// Consumes the backlog, and measures from the first handler call.
    async fn drain(broker: &Broker<Self>, prefetch: u16, handler: &Handler) -> Measurement;

    /// Counts the messages that are waiting or unacked.
    async fn count_unfinished(admin: &Self::Admin) -> usize;

    async fn delete(admin: &Self::Admin);
}

fn queue_name() -> &'static str {
    Queue::topology().queue()
}

/// Runs a consumer group, as shove's own benchmark does.
///
/// Stopping the group waits only for the acks in flight. The 500 ms grace period is in `Broker::close`.
async fn drain_with_group<B: HasCoordinatedGroups>(
    broker: &Broker<B>,
    config: B::ConsumerGroupConfig,
    handler: &Handler,
) -> Measurement {
    let mut group = broker.consumer_group();
    let shared = handler.clone();
    group.register::<Queue, _>(ConsumerGroupConfig::new(config), move || shared.clone()).await.unwrap();
    let outcome = group.run_until_timeout(handler.clone().finished(), TIMEOUT).await;
    assert!(outcome.is_clean(), "the consumer failed: {outcome:?}");
    handler.until_now()
}

pub struct KafkaAdmin {
    topics: AdminClient<DefaultClientContext>,
    /// Reads the offsets of shove's group without joining it.
    offsets: BaseConsumer,
}

impl Driver for Kafka {
    type Admin = KafkaAdmin;

    /// Lingers as long as windlass does. With the default, each batch would wait 5 ms.
    fn config(port: u16) -> KafkaConfig {
        KafkaConfig::new(format!("127.0.0.1:{port}")).with_producer_linger_ms(1)
    }

    async fn admin(port: u16) -> KafkaAdmin {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", format!("127.0.0.1:{port}"));
        let topics = config.create().unwrap();
        let offsets = config.set("group.id", format!("{}-consumer", queue_name())).create().unwrap();
        KafkaAdmin { topics, offsets }
    }

    /// Creates the topic without shove, which would give it 8 partitions.
    async fn create(_: &Broker<Self>, admin: &KafkaAdmin) {
        let topic = NewTopic::new(queue_name(), PARTITIONS, TopicReplication::Fixed(1));
        admin.topics.create_topics([&topic], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
    }

    /// Runs the consumer under a supervisor. A group would expand the topic to 8 partitions unless it is `external`, and
    /// the consumer of an external topic is slower: it pauses and fetches again when all handlers are busy.
    ///
    /// shove cannot set `fetch.queue.backoff.ms`, so librdkafka stops fetching for a second whenever its buffer is full.
    async fn drain(broker: &Broker<Self>, prefetch: u16, handler: &Handler) -> Measurement {
        let options = ConsumerOptions::new().with_prefetch_count(prefetch).with_concurrent_processing(true);
        let mut supervisor = broker.consumer_supervisor();
        supervisor.register::<Queue, _>(handler.clone(), options).unwrap();
        let outcome = supervisor.run_until_timeout(handler.clone().finished(), TIMEOUT).await;
        assert!(outcome.is_clean(), "the consumer failed: {outcome:?}");
        handler.until_last_call()
    }

    async fn count_unfinished(admin: &KafkaAdmin) -> usize {
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_range(queue_name(), 0, PARTITIONS - 1);
        let mut lag = 0;
        for commit in admin.offsets.committed_offsets(partitions, TIMEOUT).unwrap().elements() {
            let (start, end) =
                admin.offsets.fetch_watermarks(queue_name(), commit.partition(), TIMEOUT).unwrap();
            lag += match commit.offset() {
                Offset::Offset(offset) => end - offset,
                _ => end - start,
            };
        }
        lag.try_into().unwrap()
    }

    async fn delete(admin: &KafkaAdmin) {
        admin.topics.delete_topics(&[queue_name()], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
    }
}

impl Driver for Nats {
    type Admin = jetstream::Context;

    fn config(port: u16) -> NatsConfig {
        NatsConfig::new(format!("nats://127.0.0.1:{port}"))
    }

    async fn admin(port: u16) -> Self::Admin {
        let mut context = jetstream::new(async_nats::connect(Self::config(port).url()).await.unwrap());
        context.set_timeout(TIMEOUT);
        context
    }

    /// Measures until the client has queued the last ack. shove does not ask the server to confirm acks.
    async fn drain(broker: &Broker<Self>, prefetch: u16, handler: &Handler) -> Measurement {
        let config = NatsConsumerGroupConfig::new(1..=1).with_prefetch_count(prefetch);
        drain_with_group(broker, config.with_concurrent_processing(true), handler).await
    }

    /// Counts all messages, because a work queue stream deletes the acked ones.
    async fn count_unfinished(admin: &Self::Admin) -> usize {
        admin.get_stream(queue_name()).await.unwrap().cached_info().state.messages.try_into().unwrap()
    }

    async fn delete(admin: &Self::Admin) {
        admin.delete_stream(queue_name()).await.unwrap();
    }
}

fn amqp_url(port: u16) -> String {
    format!("amqp://guest:guest@127.0.0.1:{port}/%2f")
}

impl Driver for RabbitMq {
    type Admin = lapin::Connection;

    fn config(port: u16) -> RabbitMqConfig {
        RabbitMqConfig::new(amqp_url(port))
    }

    async fn admin(port: u16) -> Self::Admin {
        lapin::Connection::connect(&amqp_url(port), lapin::ConnectionProperties::default()).await.unwrap()
    }

    async fn drain(broker: &Broker<Self>, prefetch: u16, handler: &Handler) -> Measurement {
        let config = RabbitMqConsumerGroupConfig::new(1..=1).with_prefetch_count(prefetch);
        let measurement = drain_with_group(broker, config.with_concurrent_processing(true), handler).await;
        // RabbitMQ counts an unacked message only after the close has requeued it.
        broker.close().await;
        measurement
    }

    async fn count_unfinished(admin: &Self::Admin) -> usize {
        let channel = admin.create_channel().await.unwrap();
        let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        let queue = channel.queue_declare(queue_name().into(), passive, FieldTable::default()).await.unwrap();
        queue.message_count().try_into().unwrap()
    }

    async fn delete(admin: &Self::Admin) {
        let channel = admin.create_channel().await.unwrap();
        channel.queue_delete(queue_name().into(), QueueDeleteOptions::default()).await.unwrap();
    }
}

fn redis_url(port: u16) -> String {
    format!("redis://127.0.0.1:{port}")
}

impl Driver for Redis {
    type Admin = redis::aio::MultiplexedConnection;

    /// Keeps the default of trimming the stream every 30 s, so a shorter drain does not pay for deleting its entries.
    fn config(port: u16) -> RedisConfig {
        RedisConfig::new(RedisMode::Standalone { url: redis_url(port) })
    }

    async fn admin(port: u16) -> Self::Admin {
        let client = redis::Client::open(redis_url(port)).unwrap();
        let config = redis::AsyncConnectionConfig::new().set_response_timeout(Some(TIMEOUT));
        client.get_multiplexed_async_connection_with_config(&config).await.unwrap()
    }

    /// Publishes concurrently, because `publish_batch` takes a round trip for each message.
    async fn fill(publisher: &Publisher<Self>, messages: Vec<String>) {
        let mut calls = JoinSet::new();
        for message in messages {
            let publisher = publisher.clone();
            calls.spawn(async move { publisher.publish::<Queue>(&message).await.unwrap() });
        }
        calls.join_all().await;
    }

    async fn drain(broker: &Broker<Self>, prefetch: u16, handler: &Handler) -> Measurement {
        let config = RedisConsumerGroupConfig::new(1..=1).with_prefetch_count(prefetch);
        drain_with_group(broker, config.with_concurrent_processing(true), handler).await
    }

    async fn count_unfinished(admin: &Self::Admin) -> usize {
        let reply: StreamInfoGroupsReply = admin.clone().xinfo_groups(queue_name()).await.unwrap();
        let group = &reply.groups[0];
        group.pending + group.lag.expect("Redis 7 or later reports the lag")
    }

    async fn delete(admin: &Self::Admin) {
        let () = admin.clone().del(queue_name()).await.unwrap();
    }
}
