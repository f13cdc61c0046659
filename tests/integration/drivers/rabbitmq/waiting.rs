//! Retries and delayed messages return on time, to their own queue, with their routing key and their priority.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use lapin::BasicProperties;
use serde_json::json;
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::DeadLetters;
use windlass::live::Plan;
use windlass::message::Route;
use windlass::rabbitmq::Properties;
use windlass::source::{Nack, SourceOptions};
use windlass::transfer::Transfer;
use windlass::{Broker, ErrorKind, Message, MessageSource};

use crate::foreign::{ALL, Foreign, NO_CONFIGURE};
use crate::support::rabbit::creation::{self, beside_a_failing_creation, own_objects};
use crate::support::rabbit::{Node, Raw, Series};
use crate::support::{Logs, log_to, receive, until, until_some};
use crate::{broker_with, until_ready};

const HOUR: Duration = Duration::from_secs(3_600);

/// A source takes a message that is this early for one from a host with another clock.
const CLOCK_SKEW: Duration = Duration::from_millis(100);

/// Passes two wait queues.
const SOON: Duration = Duration::from_millis(40);

fn with_priority(priority: u8) -> Message {
    Message::new("").with_metadata(Properties::default().with_priority(priority))
}

/// Returns the queue `billing`, which gets `order.paid` from `shop`, and the queue that parks what it dead-letters.
async fn billing(ttl_millis: u32) -> [Foreign<'static>; 2] {
    let arguments = json!({"x-dead-letter-exchange": "failed", "x-message-ttl": ttl_millis});
    let (queue, parked) = (Foreign::new("billing", arguments).await, Foreign::new("parked", json!({})).await);
    queue.bind("shop", "order.paid").await;
    parked.bind("failed", "order.paid").await;
    [queue, parked]
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn retries_that_expire_in_their_queue_reach_its_dead_letter_exchange() {
    let [queue, parked] = billing(8_000).await;
    let source = queue.connect(ALL).await.source("billing").await.unwrap();
    let mut deliveries = Vec::new();
    for _ in 0..10 {
        queue.publish_to("shop", "order.paid", BasicProperties::default()).await;
        deliveries.push(receive(&source).await);
    }
    source.release().await.unwrap();
    for delivery in deliveries {
        source.nack(delivery.receipt, Nack::retry_after(Duration::from_secs(1), "test")).await.unwrap();
    }
    source.close().await.unwrap();
    parked.until_counts(10, 0).await;
}

#[tokio::test]
async fn each_copy_keeps_its_routing_key_and_its_priority_and_reaches_no_other_queue() {
    let [queue, parked] = billing(600_000).await;
    let (namesake, audit) =
        (Foreign::new("order.paid", json!({})).await, Foreign::new("audit", json!({})).await);
    audit.bind("shop", "order.paid").await;
    let broker = queue.connect(ALL).await;
    for nack in [
        Nack::retry_after(SOON, "test"),
        Nack::retry("test"),
        Nack::retry_after(HOUR, "test"),
        Nack::dead_letter("test"),
    ] {
        queue.publish_to("shop", "order.paid", BasicProperties::default().with_priority(7)).await;
        let source = broker.source("billing").await.unwrap();
        let receipt = receive(&source).await.receipt;
        source.release().await.unwrap();
        source.nack(receipt, nack.clone()).await.unwrap();
        source.close().await.unwrap();
        match nack {
            Nack::Retry { delay: Some(HOUR), .. } => {
                let waiting = windlass::live::WaitingMessages::new(&broker, "billing");
                assert_eq!(waiting.plan_run_now().await.unwrap().run().await.unwrap(), 1);
            }
            Nack::DeadLetter { .. } => {
                assert_eq!(DeadLetters::new(&broker, "billing").redrive().await.unwrap().done, 1)
            }
            _ => {}
        }

        let channel = queue.raw.channel().await;
        let get = async || channel.basic_get("billing".into(), Default::default()).await.unwrap();
        let copy = until_some("the copy arrives", get).await.delivery;
        assert_eq!(
            (copy.routing_key.as_str(), *copy.properties.priority()),
            ("order.paid", Some(7)),
            "{nack:?}"
        );
        copy.reject(Default::default()).await.unwrap();
        let source = broker.source("parked").await.unwrap();
        let letter = receive(&source).await;
        assert_eq!(letter.message.route(), Some(&Route::new("shop", "order.paid")), "{nack:?}");
        source.ack(letter.receipt).await.unwrap();
        source.close().await.unwrap();
    }
    for (other, messages) in [(namesake, 0), (audit, 4), (parked, 0)] {
        other.until_counts(messages, 0).await;
    }
}

#[tokio::test]
async fn a_move_and_a_redrive_keep_the_order_of_messages_with_and_without_a_routing_key() {
    let (from, to) = (Foreign::new("from", json!({})).await, Foreign::new("to", json!({})).await);
    from.bind("shop", "order.paid").await;
    let broker = from.connect(ALL).await;
    for number in 0..20 {
        let message = Message::new("").with_id(number.to_string());
        match number % 5 {
            0..3 => broker.publish("from", message).await.unwrap(),
            _ => broker.publish_to("shop", "order.paid", message).await.unwrap(),
        }
    }
    assert_eq!(Transfer::new(&broker, "from", &broker, "to").run().await.unwrap().moved, 20);
    let source = broker.source("to").await.unwrap();
    for _ in 0..20 {
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    }
    source.close().await.unwrap();
    assert_eq!(DeadLetters::new(&broker, "to").redrive().await.unwrap().done, 20);
    for number in 0..20 {
        let moved = to.raw.get("to").await.unwrap();
        assert_eq!(
            (moved.id(), &*moved.routing_key),
            (&*number.to_string(), if number % 5 < 3 { "to" } else { "order.paid" })
        );
    }
}

#[tokio::test]
async fn a_handler_sees_nothing_of_the_wait() {
    let (node, broker) = broker_with("plain").await;
    let source = broker.source("plain").await.unwrap();
    broker.publish("plain", "").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    for kind in ["queues", "exchanges"] {
        assert_eq!(own_objects(node, kind).await, [""; 0], "no message has failed");
    }

    broker.publish_after("plain", "", SOON).await.unwrap();
    let message = receive(&source).await.message;
    let properties = message.metadata::<Properties>().unwrap();
    assert_eq!((message.route(), &*properties.exchange, &*properties.routing_key), (None, "", "plain"));
    assert!(message.headers().names().all(|name| name.starts_with("x-")), "{:?}", message.headers());
}

/// Returns the time from the confirmation of each message to its arrival, and that from the start of its publish.
async fn time_delays(
    broker: &Broker,
    source: &Arc<dyn MessageSource>,
    delays: &[Duration],
) -> Vec<[Duration; 2]> {
    let mut sent = Vec::new();
    for (number, delay) in delays.iter().enumerate() {
        let start = SystemClock.now();
        broker.publish_after("timed", Message::new("").with_id(number.to_string()), *delay).await.unwrap();
        sent.push([SystemClock.now(), start]);
    }
    let mut times = vec![[Duration::ZERO; 2]; delays.len()];
    for _ in delays {
        let delivery = source.receive().await.unwrap();
        let number: usize = delivery.message.id().parse().unwrap();
        times[number] = sent[number].map(|time| SystemClock.now() - time);
        source.ack(delivery.receipt).await.unwrap();
    }
    times
}

#[tokio::test]
async fn a_message_passes_each_of_its_wait_queues() {
    let (_, broker) = broker_with("timed").await;
    let source = broker.source("timed").await.unwrap();
    // The first round creates the wait queues, which takes longer than the delay.
    for _ in 0..2 {
        let delay = Duration::from_millis(470);
        let waited = time_delays(&broker, &source, &[delay]).await[0][1];
        assert!(waited >= delay, "{waited:?}");
    }
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn delays_end_within_a_second_or_an_eighth() {
    let (_, broker) = broker_with("timed").await;
    let source = broker.source("timed").await.unwrap();
    let delays = [33_000, 31_501, 21_000, 17_250, 11_000, 7_001, 5_000].map(Duration::from_millis);
    let times = crate::support::bounded("the delays end", time_delays(&broker, &source, &delays)).await;
    for (delay, [since_confirm, since_start]) in delays.into_iter().zip(times) {
        let latest = delay + (delay / 8).min(Duration::from_secs(1));
        assert!(since_start >= delay && since_confirm <= latest, "{delay:?}: {since_confirm:?}");
    }
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_thousand_random_delays_of_up_to_a_year_share_26_wait_queues() {
    let (node, broker) = broker_with("reminders").await;
    let delay =
        |number: u64| Duration::from_millis(number.wrapping_mul(0x9e37_79b9_7f4a_7c15) % 31_536_000_000);
    try_join_all((1..=1_000).map(|number| broker.publish_after("reminders", "", delay(number))))
        .await
        .unwrap();
    assert_eq!(own_objects(node, "queues").await.len(), 26);
    let plan = Plan::delete_queue(&broker, "reminders", &SourceOptions::default()).await.unwrap();
    assert_eq!(plan.count(), 1_000);
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_priority_holds_no_other_message_back() {
    const DELAY: Duration = Duration::from_secs(3);
    let (node, broker) = broker_with("mixed").await;
    if node.series() < Series(4, 0) {
        let error = broker.publish_after("mixed", with_priority(5), DELAY).await.unwrap_err();
        return assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    }
    let source = broker.source("mixed").await.unwrap();
    for priority in [5, 0] {
        broker.publish_after("mixed", with_priority(priority), DELAY).await.unwrap();
    }
    try_join_all((0..99).map(|_| broker.publish_after("mixed", with_priority(0), DELAY))).await.unwrap();
    let (mut ordinary, mut urgent) = (0, 1);
    let start = SystemClock.now();
    while ordinary < 100 {
        tokio::select! {
            delivery = source.receive() => {
                let delivery = delivery.unwrap();
                ordinary += usize::from(delivery.message.metadata::<Properties>().unwrap().priority == Some(0));
                source.ack(delivery.receipt).await.unwrap();
            }
            () = SystemClock.sleep_until(start + Duration::from_secs(urgent)) => {
                urgent += 1;
                assert!(urgent < 6, "{ordinary} of 100 have returned");
                broker.publish_after("mixed", with_priority(5), DELAY).await.unwrap();
            }
        }
    }
}

#[tokio::test]
async fn emptying_and_deleting_a_queue_reach_its_delayed_messages_without_the_management_api() {
    let (node, broker) = broker_with("doomed").await;
    let options = SourceOptions::default();
    Foreign::new("doomed.wait.v2.5s", json!({})).await.fill(0..1, 1).await;
    let highest = if node.series() < Series(4, 0) { 0 } else { 9 };
    for message in [Message::new(""), with_priority(highest)] {
        broker.publish_after("doomed", message, HOUR).await.unwrap();
    }
    for count in [2, 0] {
        assert_eq!(Plan::empty_queue(&broker, "doomed", &options).await.unwrap().run().await.unwrap(), count);
    }
    broker.publish_after("doomed", "", HOUR).await.unwrap();
    broker.delete_queue("doomed").await.unwrap();
    assert_eq!(own_objects(node, "queues").await, ["doomed.wait.v2.5s"], "another program's queue stays");
    assert_eq!(own_objects(node, "exchanges").await, [""; 0]);

    let error = broker.publish_after("doomed", "", HOUR).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unroutable, "{error}");
    assert_eq!(own_objects(node, "exchanges").await, [""; 0]);
}

#[tokio::test]
async fn a_source_binds_a_queue_that_another_program_has_replaced() {
    let queue = Foreign::new("replaced", json!({})).await;
    queue.connect(ALL).await.publish_after("replaced", "", HOUR).await.unwrap();
    queue.raw.channel().await.queue_delete("replaced".into(), Default::default()).await.unwrap();
    let queue = Foreign::new("replaced", json!({"x-max-priority": 5})).await;
    queue.fill(0..1, 1).await;

    let source = queue.connect(ALL).await.source("replaced").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    let path = queue.node.api_path("exchanges", "replaced.wait.v2.back") + "/bindings/source";
    let is_bound =
        async || queue.node.management().try_get(&path).await.is_some_and(|found| found != json!([]));
    until("the way is whole", is_bound).await;
    queue
        .publish_to("replaced.wait.v2.back", "any", BasicProperties::default().with_message_id("due".into()))
        .await;
    assert_eq!(receive(&source).await.message.id(), "due");
}

#[tokio::test]
async fn an_alternate_exchange_from_a_policy_takes_no_delayed_message() {
    let (node, broker) = broker_with("strict").await;
    let unrouted = Foreign::new("unrouted", json!({})).await;
    unrouted.bind("unrouted", "strict").await;
    let policy =
        json!({"pattern": ".*", "definition": {"alternate-exchange": "unrouted"}, "apply-to": "exchanges"});
    node.management().request("PUT", &node.api_path("policies", "unrouted"), Some(&policy)).await;
    broker.publish_after("strict", "", HOUR).await.unwrap();
    for count in 1..=2 {
        broker.publish_after("strict", "", Duration::from_millis(10)).await.unwrap();
        until_ready(&broker, "strict", count).await;
        broker.delete_queue("strict.wait.v2.10ms").await.unwrap();
    }
    unrouted.until_counts(0, 0).await;
}

#[tokio::test]
async fn replicas_that_create_the_same_wait_queues_at_once_lose_no_time() {
    let (_, broker) = broker_with("shared").await;
    let replicas = join_all((0..3).map(|_| broker_with("shared"))).await;
    try_join_all(replicas.iter().map(|(_, replica)| replica.publish_after("shared", "", SOON)))
        .await
        .unwrap();
    until_ready(&broker, "shared", 3).await;
}

#[tokio::test]
async fn a_queue_that_another_process_fails_to_create_loses_nothing() {
    let (node, broker) = broker_with("any").await;
    creation::a_queue_that_another_process_fails_to_create_loses_nothing(node, &broker).await;
}

#[tokio::test]
async fn a_wait_queue_that_another_process_fails_to_create_loses_nothing() {
    let (node, broker) = broker_with("orders").await;
    let publish = broker.publish_after("orders", "", Duration::from_millis(10));
    beside_a_failing_creation(node, "orders", "orders.wait.v2.10ms", publish).await.unwrap();
    until_ready(&broker, "orders", 1).await;
}

#[tokio::test]
async fn a_creation_that_is_cancelled_at_any_moment_keeps_no_lock() {
    let node = Node::shared().await;
    creation::a_creation_that_is_cancelled_at_any_moment_keeps_no_lock(node, |port| node.uri_at(port)).await;
}

#[tokio::test]
async fn exclusive_queues_leave_no_exchange_behind() {
    let (node, broker) = broker_with("any").await;
    creation::exclusive_queues_leave_no_exchange_behind(node, &broker).await;
}

#[tokio::test]
async fn the_exclusive_queue_of_another_program_takes_a_delayed_message() {
    let (node, broker) = broker_with("any").await;
    let raw = Raw::connect(&node.uri()).await;
    let exclusive = lapin::options::QueueDeclareOptions { exclusive: true, ..Default::default() };
    raw.channel().await.queue_declare("private".into(), exclusive, Default::default()).await.unwrap();
    broker.publish_after("private", "", SOON).await.unwrap();
    until_some("the message arrives", || raw.get("private")).await;
    assert_eq!(own_objects(node, "exchanges").await, [""; 0]);
}

/// Publishes a message with a delay under a policy that sets a TTL for all queues. Returns a source and the start.
async fn publish_under_policy(ttl_millis: u32, delay: Duration) -> (Arc<dyn MessageSource>, Instant) {
    let (node, broker) = broker_with("timed").await;
    let policy = json!({"pattern": ".*", "definition": {"message-ttl": ttl_millis}, "apply-to": "queues"});
    node.management().request("PUT", &node.api_path("policies", "ttl"), Some(&policy)).await;
    let (source, start) = (broker.source("timed").await.unwrap(), SystemClock.now());
    broker.publish_after("timed", "", delay).await.unwrap();
    (source, start)
}

#[tokio::test]
async fn a_policy_with_a_short_ttl_ends_no_delay_early() {
    let (source, start) = publish_under_policy(900, Duration::from_secs(3)).await;
    assert_eq!(receive(&source).await.message.attempt(), 1);
    assert!(SystemClock.now() - start >= Duration::from_secs(3) - CLOCK_SKEW);
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn an_hour_does_not_end_after_the_five_seconds_of_a_policy() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (source, _) = publish_under_policy(5_000, HOUR).await;
    tokio::select! {
        early = source.receive() => panic!("{early:?}"),
        () = until("the source warns", async || logs.count("has arrived early") == 1) => {}
    }
    let raw = Raw::connect(&Node::shared().await.uri()).await;
    until("the message waits again", async || raw.count("timed.wait.v2.2048s").await == Some((1, 0))).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_deleted_wait_queue_ends_no_delay_early() {
    let (_, broker) = broker_with("timed").await;
    let (source, start) = (broker.source("timed").await.unwrap(), SystemClock.now());
    broker.publish_after("timed", "", Duration::from_secs(7)).await.unwrap();
    broker.delete_queue("timed.wait.v2.2s").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    assert!(SystemClock.now() - start >= Duration::from_secs(7) - CLOCK_SKEW);
}

#[tokio::test]
async fn the_first_refusal_of_a_delay_has_the_missing_grant() {
    let broker = Foreign::new("orders", json!({})).await.connect(NO_CONFIGURE).await;
    let error = broker.publish_after("orders", "", SOON).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Refused && !error.is_transient(), "{error}");
    // RabbitMQ 3.10 does not say which one it is.
    let is_named = Node::shared().await.series() >= Series(4, 0);
    let lacks = if is_named { "lacks the `configure` permission" } else { "lacks a permission" };
    for part in [lacks, "set_permissions", r"'CONFIGURE|^orders\.wait\.'"] {
        assert!(error.to_string().contains(part), "{error}");
    }
}

#[tokio::test]
async fn a_user_with_the_permissions_of_the_last_release_loses_nothing_and_gets_a_command_that_works() {
    let present = [r"^old\.wait\.", r"^amq\.default$", r"^old($|\.wait\.)"];
    let queue = Foreign::new("old", json!({})).await;
    queue.fill(0..1, 1).await;
    let (broker, logs) = (queue.connect(present).await, Logs::default());
    let _guard = log_to(logs.clone());
    let source = broker.source("old").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry_after(SOON, "test")).await.unwrap();
    assert_eq!(receive(&source).await.message.attempt(), 2);
    let has_command = |line: &&str| line.starts_with("WARN") && line.contains("rabbitmqctl set_permissions");
    assert_eq!(logs.text().lines().filter(has_command).count(), 1, "{}", logs.text());
    source.close().await.unwrap();
    queue.until_counts(1, 0).await;

    let error = broker.publish_after("old", "", SOON).await.unwrap_err().to_string();
    let words = Vec::from_iter(error.split_once(" USER ").unwrap().1.split('\''));
    let fill = |index: usize, word| words[2 * index + 1].replace(word, present[index]);
    let broker = queue.connect([&fill(0, "CONFIGURE"), &fill(1, "WRITE"), &fill(2, "READ")]).await;
    broker.publish_after("old", "", SOON).await.unwrap();
    queue.until_counts(2, 0).await;
}

/// `docs/reference/rabbitmq.md` describes this entry.
#[tokio::test]
async fn another_client_sees_only_the_last_wait_in_the_history_of_a_retry() {
    let (node, broker) = broker_with("billing").await;
    broker.publish("billing", "{}").await.unwrap();
    let source = broker.source("billing").await.unwrap();
    let first = receive(&source).await;
    source.nack(first.receipt, Nack::retry_after(Duration::from_millis(500), "test")).await.unwrap();
    let second = receive(&source).await;
    source.nack(second.receipt, Nack::retry_after(Duration::from_millis(500), "test")).await.unwrap();
    source.close().await.unwrap();

    let raw = Raw::connect(&node.uri()).await;
    let retry = until_some("the retry returns", || raw.get("billing")).await;
    let [death] = retry.header("x-death").unwrap().as_array().unwrap().as_slice() else {
        panic!("one entry")
    };
    let field = |name: &str| &death.as_field_table().unwrap().inner()[name];
    let text = |name| field(name).as_long_string().unwrap().to_string();
    assert_eq!([text("queue"), text("reason")], ["billing.wait.v2.500ms", "expired"]);
    assert_eq!(field("count").as_long_long_int(), Some(1));
}
