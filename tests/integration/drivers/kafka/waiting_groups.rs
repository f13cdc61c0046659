//! Groups whose rebalance waits for a silent member. A join then holds up each commit that follows it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::types::RDKafkaRespErr;
use rdkafka::{ClientContext, TopicPartitionList};
use windlass::MessageSource;
use windlass::clock::{Clock, SystemClock};

use crate::ack_numbers;
use crate::offsets::group_state;
use crate::secured::Secured;
use crate::support::kafka::Kafka;
use crate::support::{Direction, receive, until};

/// With this pause, a repeated commit is always behind the next join. That also happens with a broker that is very near.
const LATE_COMMITS: &str = "retry.backoff.ms=500";

/// The context of a member that is polled only while it is dropped, so it takes part in no second rebalance.
///
/// The drop finds two events: the pending assignment, and its own revocation. librdkafka ends the member after the first
/// answer. The default context also answers the second event, and about one such call in 1,000 never returns.
#[derive(Default)]
struct Silent {
    has_answered: AtomicBool,
}

impl Silent {
    fn join(kafka: &Kafka, queue: &str) -> BaseConsumer<Self> {
        let mut config = kafka.config();
        config.set("group.id", queue).set("partition.assignment.strategy", "cooperative-sticky");
        let consumer: BaseConsumer<Self> = config.create_with_context(Self::default()).unwrap();
        consumer.subscribe(&[queue]).unwrap();
        consumer
    }
}

impl ClientContext for Silent {}

impl ConsumerContext for Silent {
    fn rebalance(&self, consumer: &BaseConsumer<Self>, _: RDKafkaRespErr, _: &mut TopicPartitionList) {
        if !self.has_answered.swap(true, SeqCst) {
            consumer.incremental_unassign(&TopicPartitionList::new()).unwrap();
        }
    }
}

/// A source that has handled 100 records since its group began to wait.
struct Waiting<'a> {
    kafka: &'static Kafka,
    queue: &'a str,
    source: Arc<dyn MessageSource>,
    silent: BaseConsumer<Silent>,
    _newcomer: BaseConsumer<Silent>,
}

impl<'a> Waiting<'a> {
    async fn start(kafka: &'static Kafka, queue: &'a str, url: &str) -> Self {
        kafka.queue(queue, 1).await;
        let source = windlass::open(url).await.unwrap().source(queue).await.unwrap();
        let silent = Silent::join(kafka, queue);
        until("both have joined", async || group_state(kafka, queue) == ("Stable".into(), 2)).await;
        let _newcomer = Silent::join(kafka, queue);
        until("the group waits", async || group_state(kafka, queue) == ("PreparingRebalance".into(), 3))
            .await;
        // The time is the input: the source learns of the rebalance from its next heartbeat.
        SystemClock.sleep(Duration::from_millis(1_500)).await;
        kafka.fill(queue, 0..100, 1).await;
        ack_numbers(&source, 0..100).await;
        Self { kafka, queue, source, silent, _newcomer }
    }

    async fn with_late_commits(queue: &'a str, parameters: &str) -> Self {
        let kafka = Kafka::shared().await;
        Self::start(kafka, queue, &format!("{}&{LATE_COMMITS}{parameters}", kafka.url(queue))).await
    }

    async fn is_committed(&self) -> bool {
        self.kafka.committed(self.queue, self.queue, 0).await == Some((100, String::new()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_goes_on_and_commits_while_its_group_waits() {
    let secured = Secured::shared().await;
    secured.proxy("waiting").delay(Direction::ToClient, Duration::from_millis(20));
    let url = secured.url("waiting", "", "group=waiting-far");
    let group = Waiting::start(&secured.kafka, "waiting-far", &url).await;
    until("a commit passes", async || group.is_committed().await).await;
    assert_eq!(group_state(group.kafka, group.queue), ("PreparingRebalance".into(), 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_commits_and_leaves_while_its_group_waits() {
    let group = Waiting::with_late_commits("waiting-dynamic", "").await;
    group.source.close().await.unwrap();
    assert!(group.is_committed().await);
    assert_eq!(group_state(group.kafka, group.queue), ("PreparingRebalance".into(), 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_static_member_commits_and_keeps_its_place_while_its_group_waits() {
    let group = Waiting::with_late_commits("waiting-static", "&group.instance.id=one").await;
    group.source.close().await.unwrap();
    assert!(group.is_committed().await);
    assert_eq!(group_state(group.kafka, group.queue), ("PreparingRebalance".into(), 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_commits_if_the_wait_ends_while_it_closes() {
    tokio::join!(
        end_wait_during_close("waiting-ends", false),
        end_wait_during_close("waiting-ends-static", true)
    );
}

/// A callback that called the client after its last answer hung in about one of ten runs.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; `tests/run long` runs it"]
async fn no_member_hangs_if_the_wait_ends_while_it_closes() {
    let repeat = async |number| {
        for round in 0..6 {
            end_wait_during_close(&format!("waiting-{number}-{round}"), number % 2 == 0).await;
        }
    };
    futures::future::join_all((0..10).map(repeat)).await;
}

async fn end_wait_during_close(queue: &str, is_static: bool) {
    // The client keeps its connection, so the join gets its reply.
    let parameters =
        format!("&socket.timeout.ms=60000{}", if is_static { "&group.instance.id=one" } else { "" });
    let Waiting { kafka, source, silent, _newcomer, .. } =
        Waiting::with_late_commits(queue, &parameters).await;
    let end_wait = async {
        // The time is the input: the source has stopped polling by then.
        SystemClock.sleep(Duration::from_millis(500)).await;
        tokio::task::spawn_blocking(move || drop(silent)).await.unwrap();
    };
    tokio::join!(source.close(), end_wait).0.unwrap();
    assert_eq!(kafka.committed(queue, queue, 0).await, Some((100, String::new())));
    assert_eq!(group_state(kafka, queue).1, 1 + usize::from(is_static));
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_that_a_join_holds_up_are_no_outage() {
    let group = Waiting::with_late_commits("waiting-long", "").await;
    // The time is the input: a coordinator counts as away after 15 s, and an idle source looks every 5 s.
    tokio::select! {
        received = group.source.receive() => panic!("{received:?}"),
        () = SystemClock.sleep(Duration::from_secs(22)) => {}
    }
}

/// This protocol has no join. Only the partition that a member keeps for its running handler has to wait.
#[tokio::test(flavor = "multi_thread")]
async fn a_source_commits_and_closes_while_its_group_waits_with_the_new_protocol() {
    let kafka = Kafka::shared().await;
    for (queue, id) in [("waiting-new", ""), ("waiting-new-static", "&group.instance.id=one")] {
        let quiet = &format!("{queue}-quiet");
        kafka.queue(queue, 2).await.create_queue(quiet).await.unwrap();
        kafka.fill(queue, 0..20, 20).await;
        let parameters = format!("{queue}&group.protocol=consumer&revoke_timeout_ms=250000&max_members=1");
        let slow = kafka.open(&parameters).await.source(queue).await.unwrap();
        let mut held = Vec::new();
        for _ in 0..20 {
            held.push(receive(&slow).await);
        }
        let broker = kafka.open(&format!("{parameters}{id}")).await;
        let source = broker.source(quiet).await.unwrap();
        let waiting = broker.source(queue).await.unwrap();
        kafka.fill(quiet, 0..100, 1).await;
        ack_numbers(&source, 0..100).await;
        tokio::try_join!(source.close(), waiting.close()).unwrap();
        assert_eq!(kafka.committed(queue, quiet, 0).await, Some((100, String::new())), "{queue}");
        for delivery in held {
            slow.ack(delivery.receipt).await.unwrap();
        }
        slow.close().await.unwrap();
    }
}

/// A slow commit looks like one that waits behind a join, so the member unsubscribes for both.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_slow_last_commit_only_a_static_member_keeps_its_place() {
    let secured = Secured::shared().await;
    let (kafka, proxy) = (&secured.kafka, secured.proxy("slow"));
    for (queue, parameters, members) in [
        ("slow-dynamic", "partition.assignment.strategy=cooperative-sticky", 0),
        ("slow-static", "partition.assignment.strategy=cooperative-sticky&group.instance.id=one", 1),
        ("slow-eager", "partition.assignment.strategy=range", 0),
        ("slow-eager-static", "partition.assignment.strategy=range&group.instance.id=one", 1),
    ] {
        kafka.queue(queue, 1).await;
        kafka.fill(queue, 0..1, 1).await;
        let url = secured.url("slow", "", &format!("group={queue}&{parameters}"));
        let source = windlass::open(&url).await.unwrap().source(queue).await.unwrap();
        let delivery = receive(&source).await;
        proxy.delay(Direction::ToClient, Duration::from_millis(300));
        source.ack(delivery.receipt).await.unwrap();
        source.close().await.unwrap();
        proxy.delay(Direction::ToClient, Duration::ZERO);
        assert_eq!(kafka.committed(queue, queue, 0).await, Some((1, String::new())), "{queue}");
        assert_eq!(group_state(kafka, queue).1, members, "{queue}");
    }
}
