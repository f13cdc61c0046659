//! Partitions that move between the sources of a group.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::admin::AdminOptions;
use tokio::sync::{Semaphore, mpsc};
use windlass::source::Nack;
use windlass::{Context, ErrorKind, HandlerError, Message, MessageSource, QueueConsumer, kafka};

use crate::support::kafka::Kafka;
use crate::support::{bounded, receive, until};
use crate::{ack_numbers, number};

const NO_WAIT: u64 = 0;
const LONG_WAIT: u64 = 250_000;

#[derive(Debug, Clone, Copy)]
enum Protocol {
    Classic,
    Consumer,
}

/// Opens a source. The strategy `range` gives a single partition to the first name in the alphabet.
async fn member(
    protocol: Protocol,
    queue: &str,
    name: &str,
    revoke_timeout_ms: u64,
) -> Arc<dyn MessageSource> {
    let settings = match protocol {
        Protocol::Classic => "partition.assignment.strategy=range&heartbeat.interval.ms=100&client.id",
        Protocol::Consumer => "group.protocol=consumer&group.remote.assignor=range&group.instance.id",
    };
    let url = Kafka::shared().await.url(queue);
    let url = format!("{url}&{settings}={name}&fetch.wait.max.ms=50&revoke_timeout_ms={revoke_timeout_ms}");
    windlass::open(&url).await.unwrap().source(queue).await.unwrap()
}

async fn filled(queue: &'static str, count: u64, keys: u64) -> &'static str {
    let kafka = Kafka::shared().await;
    kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..count, keys).await;
    queue
}

macro_rules! with_both_protocols {
    ($($(#[$speed:meta])? $case:ident,)+) => {$(
        mod $case {
            #[tokio::test(flavor = "multi_thread")]
            $(#[$speed])?
            async fn classic() {
                super::$case(super::Protocol::Classic).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "slow; see `tests/run long`"]
            async fn new_protocol() {
                super::$case(super::Protocol::Consumer).await;
            }
        }
    )+};
}

with_both_protocols! {
    the_next_owner_handles_the_records_that_were_fetched_and_not_started,
    a_rebalance_waits_for_a_running_handler_and_starts_no_waiting_record,
    a_rebalance_does_not_wait_for_a_retry_in_place,
    a_handler_that_outlasts_the_rebalance_is_cancelled_and_commits_nothing,
    a_source_with_a_full_buffer_gives_up_its_partition_despite_many_logs,
    #[ignore = "slow; see `tests/run long`"]
    a_paused_partition_delivers_each_time_that_it_returns,
    #[ignore = "slow; see `tests/run long`"]
    a_source_that_receives_nothing_stays_in_its_group,
}

async fn the_next_owner_handles_the_records_that_were_fetched_and_not_started(protocol: Protocol) {
    // The backlog also fills the buffer of the client, behind which the rebalance must not wait.
    let queue = filled(format!("prefetched-{protocol:?}").leak(), 40_000, 1).await;
    let old = member(protocol, queue, "b", LONG_WAIT).await;
    ack_numbers(&old, 0..500).await;
    let new = member(protocol, queue, "a", LONG_WAIT).await;
    let first = receive(&new).await.message;
    assert_eq!((number(&first), first.unsettled_deliveries()), (500, 0));
    ack_numbers(&new, 501..2_000).await;
}

async fn a_rebalance_waits_for_a_running_handler_and_starts_no_waiting_record(protocol: Protocol) {
    let queue = filled(format!("running-{protocol:?}").leak(), 50, 1).await;
    let (old, proceed) = (member(protocol, queue, "b", LONG_WAIT).await, Arc::new(Semaphore::new(0)));
    let (witness, permits) = (receive(&old).await.receipt, Arc::clone(&proceed));
    let handle = move |_: u64, _: Context| {
        let permits = Arc::clone(&permits);
        async move { permits.acquire().await.map(drop).map_err(HandlerError::failed) }
    };
    let consumer = QueueConsumer::new(Arc::clone(&old), handle).max_concurrent(4);
    let consumer = consumer.ordered_by(kafka::record_key).start().unwrap();
    until("all records wait for their key", async || consumer.in_flight() == 49).await;

    let joining = tokio::spawn(member(protocol, queue, "a", LONG_WAIT));
    until("the partition is moving", async || !old.set_in_use(&witness, false)).await;
    proceed.add_permits(1);
    ack_numbers(&joining.await.unwrap(), [0].into_iter().chain(2..50)).await;
    until("the old owner has no records", async || consumer.in_flight() == 0).await;
    let stats = consumer.stop().await.stats;
    assert_eq!((stats.acked, stats.requeued, stats.not_settled), (1, 48, 0));
}

async fn a_rebalance_does_not_wait_for_a_retry_in_place(protocol: Protocol) {
    let queue = filled(format!("resting-{protocol:?}").leak(), 5, 1).await;
    let consumer =
        QueueConsumer::new(member(protocol, queue, "b", LONG_WAIT).await, |_: u64, _: Context| async {
            Ok::<_, HandlerError>(())
        });
    let consumer = consumer.on_result(|_, _| Nack::retry_after(Duration::from_secs(3_600), "test").into());
    let consumer = consumer.ordered_by(kafka::record_key).start().unwrap();
    until("the first record waits", async || consumer.stats().retried == 1).await;
    ack_numbers(&member(protocol, queue, "a", LONG_WAIT).await, 0..5).await;
    assert!(consumer.stop().await.error.is_none());
}

async fn a_handler_that_outlasts_the_rebalance_is_cancelled_and_commits_nothing(protocol: Protocol) {
    let (queue, (started, mut starts)) =
        (filled(format!("overdue-{protocol:?}").leak(), 5, 1).await, mpsc::unbounded_channel());
    let handle = move |number: u64, context: Context| {
        started.send(number).unwrap();
        async move {
            context.cancellation().cancelled().await;
            Ok::<_, HandlerError>(())
        }
    };
    let consumer = QueueConsumer::new(member(protocol, queue, "b", NO_WAIT).await, handle).start().unwrap();
    assert_eq!(bounded("a handler starts", starts.recv()).await, Some(0));
    let new = member(protocol, queue, "a", NO_WAIT).await;
    ack_numbers(&new, 0..5).await;
    new.release().await.unwrap();
    until("the ack is stale", async || consumer.stats().not_settled == 1).await;
    consumer.stop().await;
    assert_eq!(Kafka::shared().await.committed(queue, queue, 0).await, Some((5, String::new())));
}

async fn a_paused_partition_delivers_each_time_that_it_returns(protocol: Protocol) {
    let kafka = Kafka::shared().await;
    let queue = &format!("paused-{protocol:?}");
    kafka.create_topic(queue, 1, &[("max.message.bytes", "3000000")]).await;
    let broker = windlass::open(&format!("{}&compression.type=lz4", kafka.url(queue))).await.unwrap();
    broker.create_queue(queue).await.unwrap();
    // Two of these records fill the buffer.
    for id in 0..26 {
        broker.publish(queue, Message::new(vec![0; 2_200_000]).with_id(id.to_string())).await.unwrap();
    }
    let source = member(protocol, queue, "b", NO_WAIT).await;
    // With the new protocol, the visitor is a static member, which keeps the partition for a session after it has closed.
    let rounds = if matches!(protocol, Protocol::Classic) { 20 } else { 3 };
    for round in 0..rounds {
        let held = receive(&source).await;
        let visitor = member(protocol, queue, "a", NO_WAIT).await;
        let again = receive(&visitor).await;
        assert_eq!([held.message.id(), again.message.id()], [&round.to_string(); 2]);
        visitor.ack(again.receipt).await.unwrap();
        visitor.close().await.unwrap();
        assert_eq!(source.ack(held.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
    }
}

async fn a_source_that_receives_nothing_stays_in_its_group(protocol: Protocol) {
    let kafka = Kafka::shared().await;
    let queue = filled(format!("idle-member-{protocol:?}").leak(), 30_000, 1).await;
    let settings = match protocol {
        Protocol::Classic => "session.timeout.ms=6000",
        Protocol::Consumer => "group.protocol=consumer",
    };
    let url = format!("{}&{settings}&max.poll.interval.ms=6000", kafka.url(queue));
    let source = windlass::open(&url).await.unwrap().source(queue).await.unwrap();
    let slow = receive(&source).await;
    // The time is the input of this test.
    source.clock().sleep(Duration::from_secs(8)).await;
    source.ack(slow.receipt).await.unwrap();
    ack_numbers(&source, 1..30_000).await;
}

/// Waits until the group is in this state, with this number of members.
async fn until_group(group: &str, state: &str, members: usize) {
    let admin = Kafka::shared().await.admin();
    until(&format!("{group} is {state} with {members} members"), async || {
        let found = admin.inner().fetch_group_list(Some(group), Duration::from_secs(30)).unwrap();
        found.groups().iter().any(|group| (group.state(), group.members().len()) == (state, members))
    })
    .await;
}

/// Otherwise the next rebalance would wait for the end of its session, as in each deploy with a spare process.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_partitions_leaves_its_group_when_it_closes() {
    let kafka = Kafka::shared().await;
    for (queue, strategy) in [("spare-cooperative", "cooperative-sticky"), ("spare-range", "range")] {
        kafka.queue(queue, 1).await;
        let settings = format!("partition.assignment.strategy={strategy}&session.timeout.ms=300000");
        let open = async |name: &str, heartbeat_ms: u32| {
            let url = format!("{}&{settings}&client.id={name}", kafka.url(queue));
            let broker =
                windlass::open(&format!("{url}&heartbeat.interval.ms={heartbeat_ms}")).await.unwrap();
            broker.source(queue).await.unwrap()
        };
        // The owner notices each rebalance late, so the second spare member closes in the middle of one.
        let _owner = open("a", 1_500).await;
        let (first, second) = tokio::join!(open("b", 50), open("c", 50));
        until_group(queue, "Stable", 3).await;
        first.close().await.unwrap();
        second.close().await.unwrap();
        until_group(queue, "Stable", 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_without_partitions_leave_their_group_with_the_new_protocol() {
    let kafka = Kafka::shared().await;
    let queue = filled("spare-new", 1, 1).await;
    let open = async || kafka.open("spare-new&group.protocol=consumer").await.source(queue).await.unwrap();
    let owner = open().await;
    let (first, second) = tokio::join!(open(), open());
    ack_numbers(&owner, [0]).await;
    for source in [first, second, owner] {
        source.close().await.unwrap();
    }
    // Kafka deletes only a group without members.
    let deleted = kafka.admin().delete_groups(&[queue], &AdminOptions::new()).await.unwrap();
    assert_eq!(deleted, [Ok(queue.to_owned())]);
}

/// The client serves its log lines before a rebalance. A topic with many partitions causes many, and so does `debug`.
async fn a_source_with_a_full_buffer_gives_up_its_partition_despite_many_logs(protocol: Protocol) {
    let kafka = Kafka::shared().await;
    let queue = filled(format!("talkative-{protocol:?}").leak(), 30_000, 1).await;
    let settings = match protocol {
        Protocol::Classic => {
            "partition.assignment.strategy=range&heartbeat.interval.ms=5&client.id=b&debug=all"
        }
        Protocol::Consumer => {
            "group.protocol=consumer&group.remote.assignor=range&group.instance.id=b&debug=all"
        }
    };
    let broker = windlass::open(&format!("{}&{settings}", kafka.url(queue))).await.unwrap();
    let old = broker.source(queue).await.unwrap();
    ack_numbers(&old, 0..1).await;
    ack_numbers(&member(protocol, queue, "a", LONG_WAIT).await, 1..5).await;
}
