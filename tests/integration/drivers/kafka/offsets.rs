//! The promises about offsets, through quiet times, crashed peers and added partitions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use rdkafka::admin::{AdminOptions, NewPartitions};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer};
use rdkafka::{Offset, TopicPartitionList};
use windlass::clock::{Clock, SystemClock};
use windlass::source::Nack;
use windlass::{ErrorKind, MessageSource, kafka::Record};

use crate::support::LIMIT;
use crate::support::kafka::Kafka;
use crate::support::{Logs, Ports, log_to, receive, until, until_some};
use crate::{ack_next, ack_numbers, number};

/// Writes numbers to one partition, as another program.
pub(crate) async fn fill_partition(
    kafka: &Kafka,
    topic: &str,
    partition: i32,
    numbers: std::ops::Range<u64>,
) {
    // The controller confirms an added partition before the broker knows of it.
    let admin = kafka.admin();
    until("the partition exists", async || {
        let cluster = admin.inner().fetch_metadata(Some(topic), LIMIT).unwrap();
        cluster.topics()[0].partitions().len() > partition as usize
    })
    .await;
    let producer: FutureProducer = kafka.config().set("max.in.flight", "1").create().unwrap();
    let send = |number: u64| {
        let value = number.to_string();
        producer.send_result(FutureRecord::<str, _>::to(topic).partition(partition).payload(&value)).unwrap()
    };
    for confirmed in numbers.map(send).collect::<Vec<_>>() {
        confirmed.await.unwrap().unwrap();
    }
}

/// Returns the state of a group with the classic protocol, and the number of its members.
pub(crate) fn group_state(kafka: &Kafka, group: &str) -> (String, usize) {
    let found = kafka.admin().inner().fetch_group_list(Some(group), LIMIT).unwrap();
    found.groups().first().map_or((String::new(), 0), |group| (group.state().into(), group.members().len()))
}

async fn retry_and_ack(source: &Arc<dyn MessageSource>) {
    source.nack(receive(source).await.receipt, Nack::retry_after(Duration::ZERO, "test")).await.unwrap();
    assert_eq!(ack_next(source).await.attempt(), 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for Kafka to expire offsets"]
async fn a_quiet_time_and_a_restart_neither_repeat_nor_skip_records() {
    let settings = ["offsets.retention.minutes=1", "offsets.retention.check.interval.ms=500"];
    let kafka = Kafka::start(Ports::claim().unwrap(), &settings).await;
    let restart_after_quiet_time = async |group: &str, parameters: &str| {
        let (busy, quiet) = (format!("{group}-busy"), format!("{group}-quiet"));
        let broker = kafka.open(&format!("{group}&{parameters}")).await;
        broker.create_queues([&busy, &quiet]).await.unwrap();
        let (_other, source) = (broker.source(&busy).await.unwrap(), broker.source(&quiet).await.unwrap());
        broker.publish(&quiet, "0").await.unwrap();
        retry_and_ack(&source).await;
        // The times are the input of this test. The group for retries is empty after 30 s, and expires 60 s later.
        SystemClock.sleep(Duration::from_secs(100)).await;
        source.close().await.unwrap();
        broker.publish(&quiet, "1").await.unwrap();
        SystemClock.sleep(Duration::from_secs(3)).await;

        let stats = broker.stats(&quiet).await.unwrap();
        assert_eq!((stats.ready, stats.delayed), (1, Some(0)), "{parameters}");
        let source = broker.source(&quiet).await.unwrap();
        ack_numbers(&source, 1..2).await;
        broker.publish(&quiet, "2").await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::retry_after(Duration::ZERO, "test")).await.unwrap();
        ack_numbers(&source, 2..3).await;
    };
    tokio::join!(
        restart_after_quiet_time("earliest", "auto.offset.reset=earliest"),
        restart_after_quiet_time("latest", "auto.offset.reset=latest"),
        restart_after_quiet_time("new", "group.protocol=consumer"),
    );
}

/// Kafka deletes the commits of a topic with it, and then accepts them again for a new one with its name.
#[tokio::test(flavor = "multi_thread")]
async fn no_old_offset_reaches_a_topic_that_is_created_again_with_both_protocols() {
    create_twice_again("reborn-classic", "classic").await;
    create_twice_again("reborn-new", "consumer").await;
}

/// A fetcher whose log lines shared the queue of its records hung in about one of ten runs.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; `tests/run long` runs it"]
async fn no_fetcher_hangs_when_its_topic_is_created_again() {
    let repeat = async |number| {
        for round in 0..4 {
            create_twice_again(&format!("reborn-{number}-{round}"), "consumer").await;
        }
    };
    futures::future::join_all((0..16).map(repeat)).await;
}

/// The controller confirms a deletion before the broker applies it. Until then, records would go to the old topic.
async fn until_empty(kafka: &Kafka, topic: &str) {
    let is_empty = async || {
        // A client remembers a topic as missing.
        let offsets = kafka.admin().inner().fetch_watermarks(topic, 0, Duration::from_secs(5));
        matches!(offsets, Ok((0, 0)))
    };
    until("the broker has the new topic", is_empty).await;
}

async fn create_twice_again(queue: &str, protocol: &str) {
    let kafka = Kafka::shared().await;
    kafka.queue(queue, 1).await;
    // With this wait, the fetcher is late to notice the new topic.
    let broker = kafka.open(&format!("{queue}&group.protocol={protocol}&fetch.wait.max.ms=2000")).await;
    // With a second topic, the new protocol takes the partitions of the first one away, and returns them.
    let second = format!("{queue}-second");
    broker.create_queue(&second).await.unwrap();
    let (mut source, _second) = tokio::try_join!(broker.source(queue), broker.source(&second)).unwrap();
    kafka.fill(queue, 0..20, 1).await;
    ack_numbers(&source, 0..20).await;
    for (first, restarts) in [(100, true), (200, false)] {
        source.release().await.unwrap();
        kafka.admin().delete_topics(&[queue], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
        kafka.create_topic(queue, 1, &[]).await;
        if restarts {
            source.close().await.unwrap();
        }
        until_empty(kafka, queue).await;
        kafka.fill(queue, first..first * 2 - 50, 1).await;
        if restarts {
            source = broker.source(queue).await.unwrap();
        }
        let mut missing: BTreeSet<_> = (first..first * 2 - 50).collect();
        while !missing.is_empty() {
            let delivery = until_some("a record arrives", async || source.receive().await.ok()).await;
            if source.ack(delivery.receipt).await.is_ok() {
                missing.remove(&number(&delivery.message));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_beyond_the_end_counts_all_records_as_ready() {
    let (kafka, queue) = (Kafka::shared().await, "overshot");
    let broker = kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..5, 1).await;
    kafka.commit(queue, queue, 5_000, "");
    assert_eq!(broker.stats(queue).await.unwrap().ready, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn old_retries_stay_finished_when_their_idle_group_is_gone() {
    let (kafka, group, topic) = (Kafka::shared().await, "lapse.lapse.retry", "lapse.lapse.retry");
    let broker = kafka.queue("lapse", 1).await;
    broker.publish("lapse", "0").await.unwrap();
    let source = broker.source("lapse").await.unwrap();
    retry_and_ack(&source).await;
    source.close().await.unwrap();

    let source = broker.source("lapse").await.unwrap();
    let backup = format!("{group}.offsets");
    until("the offsets have a backup", async || kafka.committed(&backup, topic, 0).await.is_some()).await;
    assert_eq!(group_state(kafka, group).1, 0);
    source.close().await.unwrap();
    kafka.admin().delete_groups(&[group], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
    assert_eq!(broker.stats("lapse").await.unwrap().delayed, Some(0));

    let source = broker.source("lapse").await.unwrap();
    broker.publish("lapse", "1").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry_after(Duration::ZERO, "test")).await.unwrap();
    ack_numbers(&source, 1..2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_added_partition_is_read_although_the_leader_of_the_group_has_another_topic() {
    let kafka = Kafka::shared().await;
    let open = async |queue: &str, parameters: &str| {
        let settings = "partition.assignment.strategy=range&topic.metadata.refresh.interval.ms=1000";
        let broker = kafka.open(&format!("growing&{settings}{parameters}")).await;
        broker.create_queue(queue).await.unwrap();
        broker.source(queue).await.unwrap()
    };
    let _leader = open("growing-leader", "").await;
    for (queue, parameters) in [("growing-dynamic", ""), ("growing-static", "&group.instance.id=one")] {
        let source = open(queue, parameters).await;
        let more = NewPartitions::new(queue, 2);
        kafka.admin().create_partitions([&more], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
        fill_partition(kafka, queue, 1, 0..3).await;
        ack_numbers(&source, 0..3).await;
        source.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_that_stays_goes_on_while_another_waits_for_its_handler_with_both_protocols() {
    let kafka = Kafka::shared().await;
    for (queue, protocol) in [("staying-classic", "classic"), ("staying-new", "consumer")] {
        kafka.queue(queue, 2).await;
        let url = format!("{}&group.protocol={protocol}&revoke_timeout_ms=250000", kafka.url(queue));
        let open = async move || windlass::open(&url).await.unwrap().source(queue).await.unwrap();
        let source = open.clone()().await;
        for partition in 0..2 {
            fill_partition(kafka, queue, partition, 0..2).await;
        }
        let mut held = Vec::new();
        for _ in 0..4 {
            held.push(receive(&source).await);
        }
        // The first record of each partition is the long job, and the second one shows which partition moves.
        let witnesses: Vec<_> = held.iter().filter(|delivery| number(&delivery.message) == 1).collect();
        let joining = tokio::spawn(async move { open().await });
        let stays = |index: usize| source.set_in_use(&witnesses[index].receipt, false);
        until("a partition is moving", async || !(stays(0) && stays(1))).await;
        let staying = witnesses[usize::from(stays(1))].message.metadata::<Record>().unwrap().partition;
        fill_partition(kafka, queue, staying, 2..5).await;
        ack_numbers(&source, 2..5).await;
        source.close().await.unwrap();
        joining.await.unwrap().close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_ends_before_the_group_stops_waiting_for_its_member() {
    let (kafka, queue) = (Kafka::shared().await, "hasty");
    kafka.queue(queue, 1).await.publish(queue, "0").await.unwrap();
    let open = async |name: &str| {
        let times = "session.timeout.ms=6000&max.poll.interval.ms=6000";
        let settings = format!("{queue}&{times}&partition.assignment.strategy=range&client.id={name}");
        kafka.open(&settings).await.source(queue).await.unwrap()
    };
    let old = open("b").await;
    let running = receive(&old).await.receipt;
    let new = open("a").await;
    assert_eq!(receive(&new).await.message.unsettled_deliveries(), 0);
    assert_eq!(old.ack(running).await.unwrap_err().kind(), ErrorKind::Stale);
}

#[tokio::test(flavor = "multi_thread")]
async fn records_behind_an_open_transaction_are_counted_and_a_new_group_does_not_skip_them() {
    let (kafka, queue) = (Kafka::shared().await, "behind");
    let broker = kafka.queue(queue, 1).await;
    let producer: FutureProducer = kafka.config().set("transactional.id", queue).create().unwrap();
    producer.init_transactions(LIMIT).unwrap();
    producer.begin_transaction().unwrap();
    producer.send(FutureRecord::<str, _>::to(queue).payload("0"), LIMIT).await.unwrap();
    kafka.fill(queue, 1..201, 1).await;
    assert_eq!(broker.stats(queue).await.unwrap().ready, 201);

    let source = kafka.open(&format!("{queue}&auto.offset.reset=latest")).await.source(queue).await.unwrap();
    producer.commit_transaction(LIMIT).unwrap();
    ack_numbers(&source, 0..201).await;
}

#[tokio::test]
#[ignore = "waits until a stall counts"]
async fn a_source_warns_while_an_open_transaction_holds_back_its_records() {
    let (kafka, queue, logs) = (Kafka::shared().await, "held-back", Logs::default());
    let _guard = log_to(logs.clone());
    let source = kafka.queue(queue, 2).await.source(queue).await.unwrap();
    let mut config = kafka.config();
    config.set("transactional.id", queue).set("transaction.timeout.ms", "600000");
    let producer: FutureProducer = config.create().unwrap();
    producer.init_transactions(LIMIT).unwrap();
    producer.begin_transaction().unwrap();
    producer.send(FutureRecord::<str, _>::to(queue).partition(1).payload("0"), LIMIT).await.unwrap();
    let commit_after_warning = async {
        until("the source warns", async || logs.count(r#"[1] of topic "held-back" are not delivering"#) == 1)
            .await;
        producer.commit_transaction(LIMIT).unwrap();
    };
    tokio::join!(ack_numbers(&source, 0..1), commit_after_warning);
}

#[tokio::test(flavor = "multi_thread")]
async fn latest_can_apply_to_each_partition_without_a_commit() {
    let (kafka, queue, logs) = (Kafka::shared().await, "partly", Logs::default());
    let _guard = log_to(logs.clone());
    kafka.create_topic(queue, 2, &[]).await;
    fill_partition(kafka, queue, 0, 0..2).await;
    fill_partition(kafka, queue, 1, 10..12).await;
    for (group, expected) in [("partition", vec![1, 12]), ("group", vec![1, 10, 11, 12])] {
        let other: BaseConsumer = kafka.config().set("group.id", group).create().unwrap();
        let commit = TopicPartitionList::from_iter([(queue.to_owned(), 0, Offset::Offset(1))]);
        other.commit(&commit, CommitMode::Sync).unwrap();
        let broker = kafka.open(&format!("{group}&auto.offset.reset=latest&latest_applies_to={group}")).await;
        broker.create_queue(queue).await.unwrap();
        let source = broker.source(queue).await.unwrap();
        if group == "partition" {
            fill_partition(kafka, queue, 1, 12..13).await;
        }
        let mut numbers = BTreeSet::new();
        while !(numbers.contains(&1) && numbers.contains(&12)) {
            numbers.insert(number(&ack_next(&source).await));
        }
        assert_eq!(Vec::from_iter(numbers), expected);
        assert_eq!(logs.count("set `latest_applies_to=partition`"), usize::from(group == "group"));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_record_does_not_wait_for_the_backlog_of_another_partition() {
    let (kafka, queue) = (Kafka::shared().await, "turns");
    let broker = kafka.queue(queue, 2).await;
    fill_partition(kafka, queue, 0, 0..60_000).await;
    let source = broker.source(queue).await.unwrap();
    ack_numbers(&source, 0..1).await;
    fill_partition(kafka, queue, 1, 99_999..100_000).await;
    // At this speed, the backlog would outlast the time limit.
    until("the record arrives", async || number(&ack_next(&source).await) == 99_999).await;
    // The paused partition goes on without a gap.
    let next = number(&ack_next(&source).await);
    ack_numbers(&source, next + 1..60_000).await;
    assert!(source.receive().now_or_never().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_follow_their_interval_and_closing_does_not_wait_for_it() {
    let (kafka, queue) = (Kafka::shared().await, "interval");
    kafka.queue(queue, 1).await;
    let source =
        kafka.open(&format!("{queue}&commit_interval_ms=3600000")).await.source(queue).await.unwrap();
    until("the start is committed", async || kafka.committed(queue, queue, 0).await.is_some()).await;
    kafka.fill(queue, 0..3, 1).await;
    ack_numbers(&source, 0..3).await;
    // The time is the input: several default intervals.
    SystemClock.sleep(Duration::from_secs(1)).await;
    assert_eq!(kafka.committed(queue, queue, 0).await, Some((0, String::new())));
    source.close().await.unwrap();
    assert_eq!(kafka.committed(queue, queue, 0).await, Some((3, String::new())));
}
