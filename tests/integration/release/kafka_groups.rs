//! Both versions read several queues in one Kafka group. They can differ in which queues share a member.

use std::collections::BTreeSet;
use std::time::Duration;

use rdkafka::admin::{AdminOptions, NewPartitions};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer};

use super::Process;
use super::Version::{self, New, Released};
use super::peer::Request;
use crate::support::kafka::Kafka;
use crate::support::{until, until_at_most};

const PARTITIONS: i32 = 4;

/// A group with three queues, and the numbers that are published to them.
struct Group {
    kafka: &'static Kafka,
    url: String,
    queues: [String; 3],
    producer: FutureProducer,
    published: u32,
}

impl Group {
    async fn new(name: &str, parameters: &str) -> Self {
        let kafka = Kafka::shared().await;
        let queues = ["orders", "parcels", "refunds"].map(|queue| format!("{name}-{queue}"));
        let broker = kafka.open(name).await;
        for queue in &queues {
            kafka.create_topic(queue, PARTITIONS, &[]).await;
            broker.create_queue(queue).await.unwrap();
        }
        broker.close().await.unwrap();
        let producer = kafka.config().create().unwrap();
        Self { kafka, url: format!("{}&{parameters}", kafka.url(name)), queues, producer, published: 0 }
    }

    /// Starts a process that reads the first `count` queues.
    async fn join(&self, version: Version, count: usize) -> Process {
        let process = Process::start(version, &self.url).await;
        process.ask(Request::Proceed).await;
        for queue in &self.queues[..count] {
            process.ask(Request::StartConsumer(queue.clone())).await;
        }
        process
    }

    async fn publish(&mut self, queue: usize, partition: i32) {
        let body = self.published.to_string();
        let record = FutureRecord::<(), _>::to(&self.queues[queue]).partition(partition).payload(&body);
        self.producer.send(record, Duration::ZERO).await.unwrap();
        self.published += 1;
    }

    /// Publishes a number to each partition, and waits until these processes have called a handler for each one.
    async fn publish_round(&mut self, processes: &[&Process]) {
        let first = self.published;
        for queue in 0..self.queues.len() {
            for partition in 0..PARTITIONS {
                self.publish(queue, partition).await;
            }
        }
        until("each partition is read", async || {
            let mut called = BTreeSet::new();
            for process in processes {
                called.extend([process.handled().await, failed(process).await].concat());
            }
            (first..self.published).all(|number| called.contains(&number))
        })
        .await;
    }

    /// Publishes until both processes have a share of one round.
    async fn until_shared(&mut self, both: [&Process; 2]) {
        for _ in 0..500 {
            let first = self.published;
            self.publish_round(&both).await;
            let has_share =
                async |process: &Process| process.handled().await.iter().any(|each| *each >= first);
            if has_share(both[0]).await && has_share(both[1]).await {
                return;
            }
        }
        panic!("one process has all partitions");
    }

    /// Lets a process write retries, and stops it while they wait. Returns their numbers.
    async fn leave_retries(&mut self, writer: &Process, others: &[&Process]) -> Vec<u32> {
        writer.ask(Request::FailFirstAttempts).await;
        self.publish_round(&[&[writer], others].concat()).await;
        writer.ask(Request::StopConsumers).await;
        let (waiting, handled) = (failed(writer).await, writer.handled().await);
        assert!(!waiting.is_empty() && waiting.iter().all(|number| !handled.contains(number)), "{waiting:?}");
        waiting
    }

    /// Checks that these stopped processes have handled each number once, and have committed all.
    async fn finish(self, processes: &[&Process]) {
        let mut numbers = Vec::new();
        for process in processes {
            numbers.extend(process.handled().await);
        }
        numbers.sort_unstable();
        assert_eq!(numbers, Vec::from_iter(0..self.published));
        let broker = windlass::open(&self.url).await.unwrap();
        for queue in &self.queues {
            let (stats, letters) = (broker.stats(queue).await, broker.stats(&format!("{queue}.dlq")).await);
            let stats = stats.unwrap();
            assert_eq!((stats.ready, stats.delayed, letters.unwrap().ready), (0, Some(0), 0), "{queue}");
        }
    }
}

async fn failed(process: &Process) -> Vec<u32> {
    serde_json::from_value(process.ask(Request::Failed).await).unwrap()
}

/// Waits for a minute at most, because a longer wait would be a silent stall.
async fn expect_handled(processes: &[&Process], numbers: &[u32]) {
    let has_all = async || {
        let mut handled = Vec::new();
        for process in processes {
            handled.extend(process.handled().await);
        }
        numbers.iter().all(|number| handled.contains(number)).then_some(())
    };
    assert!(
        until_at_most(Duration::from_secs(60), has_all).await.is_some(),
        "not all are handled: {numbers:?}"
    );
}

/// The version that starts the group is replaced, and later returns.
async fn take_turns(strategy: &str, [one, other]: [Version; 2]) {
    let parameters = format!("partition.assignment.strategy={strategy}");
    let mut group = Group::new(&format!("{strategy}-{one:?}"), &parameters).await;
    let first = group.join(one, 3).await;
    group.publish_round(&[&first]).await;
    let second = group.join(other, 3).await;
    group.until_shared([&first, &second]).await;

    // A process that runs finds retries, although it has written none.
    let waiting = group.leave_retries(&first, &[&second]).await;
    expect_handled(&[&second], &waiting).await;

    // A process that starts finds those that already wait.
    let waiting = group.leave_retries(&second, &[]).await;
    let third = group.join(one, 3).await;
    expect_handled(&[&third], &waiting).await;
    group.publish_round(&[&third]).await;
    third.ask(Request::StopConsumers).await;
    group.finish(&[&first, &second, &third]).await;
}

/// The first member leads the group. With librdkafka, it watches only its own topic, which is the first one.
async fn add_partition(released_queues: usize) {
    let parameters = "partition.assignment.strategy=range&topic.metadata.refresh.interval.ms=1000";
    let mut group = Group::new(&format!("grown-{released_queues}"), parameters).await;
    let released = group.join(Released, released_queues).await;
    let new = group.join(New, 3).await;
    group.until_shared([&released, &new]).await;

    let added = NewPartitions::new(&group.queues[1], PARTITIONS as usize + 1);
    group.kafka.admin().create_partitions([&added], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
    // The producer refuses a partition that it does not know.
    until("the producer knows the partition", async || {
        let cluster = group.producer.client().fetch_metadata(Some(&group.queues[1]), Duration::from_secs(5));
        cluster.is_ok_and(|cluster| cluster.topics()[0].partitions().len() > PARTITIONS as usize)
    })
    .await;
    group.publish(1, PARTITIONS).await;
    expect_handled(&[&released, &new], &[group.published - 1]).await;
    tokio::join!(released.ask(Request::StopConsumers), new.ask(Request::StopConsumers));
    group.finish(&[&released, &new]).await;
}

macro_rules! cases {
    ($($name:ident => $case:expr;)+) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            $case.await;
        }
    )+};
}

cases! {
    an_upgrade_with_cooperative_rebalances_finds_all_retries => take_turns("cooperative-sticky", [Released, New]);
    a_rollback_with_cooperative_rebalances_finds_all_retries => take_turns("cooperative-sticky", [New, Released]);
    an_upgrade_with_eager_rebalances_finds_all_retries => take_turns("range", [Released, New]);
    a_rollback_with_eager_rebalances_finds_all_retries => take_turns("range", [New, Released]);
    an_added_partition_is_read_if_the_released_leader_reads_another_queue => add_partition(1);
    an_added_partition_is_read_if_the_released_leader_reads_all_queues => add_partition(3);
}
