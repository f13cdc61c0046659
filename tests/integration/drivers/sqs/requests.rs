//! The number of requests for publishing, for a backlog and for an empty queue.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, TryStreamExt};
use serde_json::json;
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;
use windlass::{ErrorKind, Message, MessageSource};

use crate::gateway::{Call, Gateway, Rule, error};
use crate::plain::Plain;
use crate::support::{receive, until};
use crate::{broker, shared_server, url};

/// Returns the time for which each receive has asked to wait.
fn waits(gateway: &Gateway) -> Vec<u64> {
    gateway
        .calls("ReceiveMessage")
        .iter()
        .map(|call| call.input["WaitTimeSeconds"].as_u64().unwrap())
        .collect()
}

/// Lets a source wait until it has sent this many receives.
async fn idle(source: &Arc<dyn MessageSource>, gateway: &Gateway, receives: usize) {
    tokio::select! {
        received = source.receive() => panic!("{received:?}"),
        () = until("the source polls", async || waits(gateway).len() >= receives) => {}
    }
}

#[tokio::test]
async fn concurrent_publishes_share_requests() {
    let (queue, gateway) = (Plain::new("together").await, Gateway::start(|_| Rule::Pass).await);
    let broker = gateway.broker();
    join_all((0..300).map(|_| broker.publish(&queue.name, "{}"))).await.into_iter().for_each(Result::unwrap);
    assert!(gateway.calls("SendMessage").len() + gateway.calls("SendMessageBatch").len() <= 40);
    assert_eq!(queue.count().await, 300);
}

/// The server needs 12 s for all of them, and each try of a request has 3 s.
#[tokio::test]
async fn a_burst_waits_for_a_slow_server() {
    let (queue, mut free_at) = (Plain::new("slow-server").await, SystemClock.now());
    let (waited, waits) = std::sync::mpsc::channel();
    let gateway = Gateway::start(move |_| {
        free_at = free_at.max(SystemClock.now()) + Duration::from_millis(120);
        waited.send(free_at - SystemClock.now()).unwrap();
        Rule::PassAt(free_at)
    });
    let broker = gateway.await.broker();
    let bodies: HashSet<_> = (0..1_000).map(|number| number.to_string()).collect();
    broker.publish_all(&queue.name, bodies.clone()).try_collect::<()>().await.unwrap();
    let longest = waits.try_iter().max().unwrap();
    assert!(longest < Duration::from_secs(3), "a request has waited for {longest:?}");
    // Other tests can hold up the simulator for the rest of a try. The next try then stores its messages again.
    assert_eq!(queue.take_bodies().await, bodies);
}

/// The server needs 10 s for all of them, and each try of a request has 3 s.
#[tokio::test]
async fn a_scan_returns_its_messages_to_a_slow_server() {
    let (queue, mut free_at) = (Plain::new("slow-scan-dlq").await, SystemClock.now());
    let gateway = Gateway::start(move |call| {
        if call.action != "ChangeMessageVisibilityBatch" {
            return Rule::Pass;
        }
        free_at = free_at.max(SystemClock.now()) + Duration::from_millis(250);
        Rule::PassAt(free_at)
    });
    let broker = gateway.await.broker();
    broker.publish_all(&queue.name, ["{}"; 400]).try_collect::<()>().await.unwrap();
    let letters = DeadLetters::new(&broker, "slow-scan");
    assert_eq!(letters.scan(|_| ControlFlow::Continue(())).await.unwrap().done, 400);
    assert_eq!(broker.stats(&queue.name).await.unwrap().ready, 400);
}

/// Each further round would wait as long as the first.
#[tokio::test]
async fn a_scan_stops_returning_its_messages_to_a_silent_server() {
    let queue = Plain::new("silent-scan-dlq").await;
    let is_return = |call: &Call| call.input["Entries"][0]["VisibilityTimeout"] == 0;
    let gateway = Gateway::start(move |call| match is_return(call) {
        true => Rule::PassAt(SystemClock.now() + Duration::from_secs(600)),
        false => Rule::Pass,
    })
    .await;
    let broker = gateway.broker();
    broker.publish_all(&queue.name, ["{}"; 100]).try_collect::<()>().await.unwrap();
    let scanned = DeadLetters::new(&broker, "silent-scan").scan(|_| ControlFlow::Continue(())).await;
    assert_eq!(scanned.unwrap_err().kind(), ErrorKind::Timeout);
    let returns = gateway.calls("ChangeMessageVisibilityBatch").into_iter().filter(is_return);
    let batches: HashSet<_> = returns.map(|call| call.input["Entries"].to_string()).collect();
    assert_eq!(batches.len(), 4, "only the first round is sent");
    assert_eq!(queue.count().await, 100);
}

#[tokio::test]
async fn large_messages_fit_their_requests_and_a_bad_one_fails_alone() {
    let (queue, broker) = (Plain::new("sizes").await, broker(shared_server().await));
    let size = |number| [200_000, 100, 2 << 20, 100, 600_000][number % 5];
    let results = broker.publish_all(&queue.name, (0..15).map(|number| "a".repeat(size(number))));
    for (number, result) in results.collect::<Vec<_>>().await.into_iter().enumerate() {
        let expected = (size(number) > 1 << 20).then_some(ErrorKind::Invalid);
        assert_eq!(result.err().map(|error| error.kind()), expected, "{number}");
    }
    assert_eq!(queue.count().await, 12);
}

#[tokio::test]
async fn each_message_of_a_batch_has_its_own_result() {
    let queue = Plain::new("mixed-results").await;
    let gateway = Gateway::start(|call| match (&*call.action, call.input["MessageBody"].as_str()) {
        ("SendMessage", Some("bad")) => Rule::Reply(error(400, "InvalidMessageContents")),
        ("SendMessageBatch", _) => {
            let failed = |id, code| json!({ "Id": id, "SenderFault": true, "Code": code });
            let reply = json!({
                "Successful": [{ "Id": "0", "MessageId": "a", "MD5OfMessageBody": "" }],
                "Failed": [failed("1", "InvalidMessageContents"), failed("2", "RequestThrottled")],
            });
            Rule::Reply((200, reply.to_string()))
        }
        _ => Rule::Pass,
    });
    let broker = gateway.await.broker();
    let results =
        join_all(["stored", "bad", "throttled", "lost"].map(|body| broker.publish(&queue.name, body))).await;
    let kinds = Vec::from_iter(results.into_iter().map(|result| result.err().map(|error| error.kind())));
    assert_eq!(kinds, [None, Some(ErrorKind::Invalid), None, Some(ErrorKind::Unconfirmed)]);
    assert_eq!(queue.peek().await.body(), Some("throttled"));
}

/// Returns the reply for a batch of two, of which the first message is throttled.
fn half_throttled() -> Rule {
    let reply = json!({
        "Failed": [{ "Id": "0", "SenderFault": true, "Code": "RequestThrottled" }],
        "Successful": [{ "Id": "1", "MessageId": "a", "MD5OfMessageBody": "" }],
    });
    Rule::Reply((200, reply.to_string()))
}

async fn publish_two(gateway: &Gateway, queue: &Plain) -> Vec<Option<ErrorKind>> {
    let broker = gateway.broker();
    let results = join_all(["first", "second"].map(|body| broker.publish(&queue.name, body))).await;
    results.into_iter().map(|result| result.err().map(|error| error.kind())).collect()
}

#[tokio::test]
async fn a_message_that_its_group_has_overtaken_is_reported_instead_of_repeated() {
    let queue = Plain::new("overtaken.fifo").await;
    let gateway =
        Gateway::start(|call| if call.action == "SendMessageBatch" { half_throttled() } else { Rule::Pass })
            .await;
    assert_eq!(publish_two(&gateway, &queue).await, [Some(ErrorKind::Refused), None]);
    assert!(gateway.calls("SendMessage").is_empty());
}

#[tokio::test]
async fn a_message_that_an_earlier_try_may_have_stored_is_unconfirmed() {
    let (queue, mut is_first) = (Plain::new("tried-before").await, true);
    let gateway = Gateway::start(move |call| match &*call.action {
        "SendMessageBatch" if std::mem::take(&mut is_first) => {
            Rule::Replace(Box::new(|_| error(500, "InternalError")))
        }
        "SendMessageBatch" => half_throttled(),
        "SendMessage" => Rule::Reply(error(400, "RequestThrottled")),
        _ => Rule::Pass,
    });
    assert_eq!(publish_two(&gateway.await, &queue).await, [Some(ErrorKind::Unconfirmed), None]);
    assert_eq!(queue.count().await, 2);
}

#[tokio::test]
async fn each_group_keeps_its_order_through_batches_and_parallel_receives() {
    let (queue, gateway) = (Plain::new("parallel.fifo").await, Gateway::start(|_| Rule::Pass).await);
    let broker = gateway.broker();
    let message = |number: usize| {
        Message::new("{}")
            .with_id(number.to_string())
            .with_header("MessageGroupId", (number % 10).to_string())
    };
    broker.publish_all(&queue.name, (0..100).map(message)).try_collect::<()>().await.unwrap();
    assert!(gateway.calls("SendMessage").len() + gateway.calls("SendMessageBatch").len() <= 30);
    let (source, next) =
        (broker.source(&queue.name).await.unwrap(), std::sync::Mutex::new(Vec::from_iter(0..10)));
    let handle = async |_| {
        let delivery = receive(&source).await;
        let number: usize = delivery.message.id().parse().unwrap();
        let expected = std::mem::replace(&mut next.lock().unwrap()[number % 10], number + 10);
        // On a busy machine, a lease can end.
        assert!(number == expected || delivery.message.attempt() > 1, "{number} instead of {expected}");
        source.ack(delivery.receipt).await.unwrap();
    };
    join_all((0..100).map(handle)).await;
}

#[tokio::test]
async fn an_idle_source_polls_long_and_a_retry_does_not_wait_for_that() {
    let (queue, gateway) = (Plain::new("idle").await, Gateway::start(|_| Rule::Pass).await);
    let source = gateway.broker().source(&queue.name).await.unwrap();
    queue.send("{}").await;
    let delivery = receive(&source).await;
    source.nack(delivery.receipt, Nack::retry_after(Duration::from_secs(6), "test")).await.unwrap();
    let retry = receive(&source).await;
    assert_eq!(retry.message.attempt(), 2);
    let early = waits(&gateway);
    assert!(early.len() <= 5 && early.iter().filter(|wait| **wait == 20).count() <= 1, "{early:?}");

    source.ack(retry.receipt).await.unwrap();
    tokio::select! {
        received = source.receive() => panic!("{received:?}"),
        () = until("the source polls long", async || waits(&gateway).contains(&20)) => {}
    }
}

#[tokio::test]
async fn closing_does_not_wait_for_a_long_poll_which_then_requeues_its_message() {
    let (queue, gateway) = (Plain::new("orphan").await, Gateway::start(|_| Rule::Pass).await);
    let broker = gateway.broker();
    let source = broker.source(&queue.name).await.unwrap();
    idle(&source, &gateway, 2).await;
    broker.close().await.unwrap();
    drop((source, broker));
    // Only a poll that has outlived `close` can receive this message.
    queue.send("{}").await;
    until("the message is requeued", async || !gateway.calls("ChangeMessageVisibilityBatch").is_empty())
        .await;
    assert_eq!((waits(&gateway), queue.peek().await.body()), (vec![2, 20], Some("{}")));
}

#[tokio::test]
async fn a_failed_long_poll_is_no_error_while_short_ones_work() {
    let queue = Plain::new("impatient").await;
    let gateway = Gateway::start(|call| match call.input["WaitTimeSeconds"].as_u64() {
        Some(20) => Rule::Reply(crate::gateway::html(504)),
        _ => Rule::Pass,
    });
    let gateway = gateway.await;
    idle(&gateway.broker().source(&queue.name).await.unwrap(), &gateway, 3).await;
    assert_eq!(waits(&gateway)[..3], [2, 20, 2]);
}

#[tokio::test]
async fn polls_stay_short_on_request_and_if_one_receive_would_move_a_message() {
    let target = Plain::new("short-target").await;
    let fragile = Plain::with_policy("short", &target, 1).await;
    let check = async |queue: &str, parameters| {
        let gateway = Gateway::start(|_| Rule::Pass).await;
        let broker = windlass::open(&url(gateway.port, parameters)).await.unwrap();
        idle(&broker.source(queue).await.unwrap(), &gateway, 2).await;
        assert_eq!(waits(&gateway)[..2], [2, 2]);
    };
    tokio::join!(check(&target.name, "long_polls=false"), check(&fragile.name, "long_polls=true"));
}
