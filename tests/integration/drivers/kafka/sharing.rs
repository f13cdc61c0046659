//! Sources and tools that share clients.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use windlass::overview::Overview;
use windlass::source::Nack;
use windlass::{Broker, ErrorKind, MessageSource};

use crate::offsets::group_state;
use crate::secured::{Secured, ack_after_outage, assert_fails};
use crate::support::kafka::Kafka;
use crate::support::{Logs, bounded, log_to, receive, until, until_at_most};
use crate::{ack_next, ack_numbers};

async fn create(broker: &Broker, group: &str, count: usize) -> Vec<String> {
    let queues: Vec<_> = (0..count).map(|number| format!("{group}-{number}")).collect();
    try_join_all(queues.iter().map(|queue| broker.create_queue(queue))).await.unwrap();
    queues
}

async fn assert_works(broker: &Broker, source: &Arc<dyn MessageSource>, number: u64) {
    broker.publish(source.queue_name(), number.to_string()).await.unwrap();
    ack_numbers(source, [number]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sources_share_a_member_and_each_can_close_and_open_again_with_both_protocols() {
    let kafka = Kafka::shared().await;
    let ways = [
        ("one-sticky", "group.protocol=classic"),
        ("one-range", "partition.assignment.strategy=range"),
        ("one-new", "group.protocol=consumer"),
    ];
    for (group, parameter) in ways {
        let broker = kafka.open(&format!("{group}&{parameter}")).await;
        let mut sources = Vec::new();
        for queue in create(&broker, group, 4).await {
            sources.push(broker.source(&queue).await.unwrap());
        }
        for source in &sources {
            assert_works(&broker, source, 0).await;
        }
        if group != "one-new" {
            assert_eq!(group_state(kafka, group), ("Stable".into(), 1));
            assert_eq!(group_state(kafka, &format!("{group}.{group}-0.retry")).1, 0);
        }

        // The member has started with this topic.
        let first = sources.remove(0);
        first.close().await.unwrap();
        assert_eq!(kafka.committed(group, first.queue_name(), 0).await, Some((1, String::new())));
        sources.push(broker.source(first.queue_name()).await.unwrap());
        let dropped = sources.remove(0).queue_name().to_owned();
        sources.push(kafka.open(&format!("{group}&{parameter}")).await.source(&dropped).await.unwrap());
        for source in &sources {
            assert_works(&broker, source, 1).await;
        }
        try_join_all(sources.iter().map(|source| source.close())).await.unwrap();
        assert_eq!(group_state(kafka, group).1, 0);
    }
}

#[tokio::test]
async fn sources_that_open_together_cause_one_rebalance() {
    let (kafka, logs) = (Kafka::shared().await, Logs::default());
    let _guard = log_to(logs.clone());
    // With this strategy, each further rebalance would revoke the partitions of the first.
    let broker = kafka.open("together&partition.assignment.strategy=range").await;
    let queues = create(&broker, "together", 3).await;
    let sources = try_join_all(queues.iter().map(|queue| broker.source(queue))).await.unwrap();
    for source in &sources {
        assert_works(&broker, source, 0).await;
    }
    assert_eq!(["partitions are assigned", "partitions are revoked"].map(|line| logs.count(line)), [3, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_was_created_again_while_its_source_was_closed_keeps_its_new_commits() {
    let (kafka, queue) = (Kafka::shared().await, "again-1");
    let (broker, other) = (kafka.open("again").await, kafka.open("again").await);
    create(&broker, "again", 2).await;
    let _keeps_the_clients = broker.source("again-0").await.unwrap();
    for (number, broker) in [&broker, &other, &broker].into_iter().enumerate() {
        if number == 1 {
            other.delete_queue(queue).await.unwrap();
            other.create_queue(queue).await.unwrap();
        }
        let source = broker.source(queue).await.unwrap();
        assert_works(&other, &source, number as u64).await;
        source.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_source_commits_during_the_rebalance_that_the_one_before_has_started() {
    let kafka = Kafka::shared().await;
    let broker = kafka.open("ending&commit_interval_ms=3600000").await;
    let queues = create(&broker, "ending", 3).await;
    let (first, last) = tokio::try_join!(broker.source(&queues[0]), broker.source(&queues[1])).unwrap();
    // This member is late to notice a rebalance.
    let _peer = kafka.open("ending&heartbeat.interval.ms=1500").await.source(&queues[2]).await.unwrap();
    assert_works(&broker, &last, 0).await;
    first.close().await.unwrap();
    until_at_most(Duration::from_secs(2), async || {
        (group_state(kafka, "ending").0 != "Stable").then_some(())
    })
    .await;
    last.close().await.unwrap();
    assert_eq!(kafka.committed("ending", &queues[1], 0).await, Some((1, String::new())));
}

#[tokio::test(flavor = "multi_thread")]
async fn static_sources_and_those_of_one_topic_have_their_own_members() {
    let kafka = Kafka::shared().await;
    let broker = kafka.open("fixed&group.instance.id=one").await;
    let queues = create(&broker, "fixed", 2).await;
    let _sources = try_join_all(queues.iter().map(|queue| broker.source(queue))).await.unwrap();
    until("each topic has a member", async || group_state(kafka, "fixed") == ("Stable".into(), 2)).await;

    let broker = kafka.queue("twice", 2).await;
    let _sources = tokio::try_join!(broker.source("twice"), broker.source("twice")).unwrap();
    until("each source has a member", async || group_state(kafka, "twice") == ("Stable".into(), 2)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_topic_that_is_full_deleted_or_forbidden_holds_up_no_other() {
    let secured = Secured::shared().await;
    let root = secured.kafka.open("apart").await;
    let queues = create(&root, "apart", 4).await;
    let mut permissions: Vec<_> = queues.iter().map(|queue| format!("Read topic {queue}")).collect();
    permissions.extend(["Write topic *", "Read group *"].map(String::from));
    let broker =
        secured.user("apart", "apart", &Vec::from_iter(permissions.iter().map(String::as_str))).await;
    let sources = try_join_all(queues.iter().map(|queue| broker.source(queue))).await.unwrap();
    let [full, deleted, forbidden, healthy] = &sources[..] else { unreachable!() };

    secured.kafka.fill(full.queue_name(), 0..100_000, 1).await;
    ack_numbers(full, 0..1).await;
    assert_works(&root, healthy, 0).await;

    assert_works(&root, deleted, 0).await;
    root.delete_queue(deleted.queue_name()).await.unwrap();
    assert_fails(bounded("the source fails", deleted.receive()).await, ErrorKind::NotFound, "apart-1");
    assert_works(&root, healthy, 1).await;

    secured.run("withdraw apart Read topic apart-2");
    assert_fails(bounded("the source fails", forbidden.receive()).await, ErrorKind::Refused, "apart-2");
    assert_works(&root, healthy, 2).await;
    healthy.release().await.unwrap();
    assert_eq!(root.stats(healthy.queue_name()).await.unwrap().ready, 0);

    secured.run("allow apart Read topic apart-2");
    root.create_queue(deleted.queue_name()).await.unwrap();
    for source in [deleted, forbidden] {
        root.publish(source.queue_name(), "back").await.unwrap();
        assert_eq!(ack_after_outage(source).await, "back");
    }
    ack_numbers(full, 1..100_000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_finds_the_retries_that_another_process_has_left() {
    let (kafka, queue) = (Kafka::shared().await, "left");
    let broker = kafka.queue(queue, 1).await;
    broker.publish(queue, "0").await.unwrap();
    let first = broker.source(queue).await.unwrap();
    let delivery = receive(&first).await;
    let second = kafka.open(queue).await.source(queue).await.unwrap();
    first.nack(delivery.receipt, Nack::retry_after(Duration::from_secs(1), "test")).await.unwrap();
    first.close().await.unwrap();
    assert_eq!(ack_next(&second).await.attempt(), 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits until the group for retries is idle"]
async fn a_source_leaves_the_idle_group_for_retries_and_joins_it_again() {
    let kafka = Kafka::shared().await;
    let leave_and_join = async |queue: &str, parameter: &str| {
        kafka.queue(queue, 1).await;
        let broker = kafka.open(&format!("{queue}&{parameter}&session.timeout.ms=300000")).await;
        let (source, group) = (broker.source(queue).await.unwrap(), format!("{queue}.{queue}.retry"));
        for number in 0..2 {
            broker.publish(queue, number.to_string()).await.unwrap();
            source
                .nack(receive(&source).await.receipt, Nack::retry_after(Duration::ZERO, "test"))
                .await
                .unwrap();
            ack_numbers(&source, [number]).await;
            assert_eq!(group_state(kafka, &group).1, 1);
            until("the source has left", async || group_state(kafka, &group).1 == 0).await;
        }
    };
    tokio::join!(leave_and_join("lazy", "client.id=a"), leave_and_join("lazy-static", "group.instance.id=a"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connections_of_sources_and_tools_do_not_grow_with_the_topics() {
    let secured = Secured::shared().await;
    let root = secured.kafka.open("many").await;
    let queues = create(&root, "many", 12).await;
    let sources = try_join_all(queues.iter().map(|queue| root.source(queue))).await.unwrap();
    // Each queue gets a finished retry, a dead letter and a record that waits.
    let fill = async |source: &Arc<dyn MessageSource>| {
        root.publish(source.queue_name(), "lamp").await?;
        for nack in [Nack::retry_after(Duration::ZERO, "test"), Nack::dead_letter("test")] {
            source.nack(receive(source).await.receipt, nack).await?;
        }
        source.close().await?;
        root.publish(source.queue_name(), "desk").await
    };
    try_join_all(sources.iter().map(fill)).await.unwrap();

    let (url, proxy) = (secured.url("counted", "", "group=many"), secured.proxy("counted"));
    let broker = windlass::open(&url).await.unwrap();
    for status in Overview::new(&broker).queues(&queues).read().await.unwrap() {
        let counts = status.counts.unwrap();
        let values = [counts.ready(), counts.delayed(), counts.dead_letters()].map(|count| count.value());
        assert_eq!(values, [1, 0, 1].map(Some));
        assert!(counts.oldest.is_some());
    }
    let for_status = proxy.counts().accepted;
    assert!(for_status <= 10, "{for_status}");
    let mut sources = Vec::new();
    for queue in &queues {
        sources.push(broker.source(queue).await.unwrap());
    }
    for source in &sources {
        assert_eq!(ack_next(source).await.body(), "desk");
    }
    assert!(proxy.counts().accepted - for_status <= 15, "{}", proxy.counts().accepted);
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_beyond_the_limit_share_members() {
    let kafka = Kafka::shared().await;
    assert_fails(windlass::open(&kafka.url("capped&max_members=0")).await, ErrorKind::Invalid, "max_members");
    for number in 0..3 {
        kafka.create_topic(&format!("capped-{number}"), 2, &[]).await;
    }
    let broker = kafka.open("capped&max_members=2").await;
    let queues = create(&broker, "capped", 3).await;
    let sources = try_join_all(queues.iter().map(|queue| broker.source(queue))).await.unwrap();
    for source in &sources {
        assert_works(&broker, source, 0).await;
    }
    assert_eq!(group_state(kafka, "capped").1, 2);
}
