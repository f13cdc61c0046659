//! The limits of a queue that end the retries of a message before its policy does.

use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use windlass::backoff::Backoff;
use windlass::clock::{Clock, SystemClock};
use windlass::consumer::RetryPolicy;
use windlass::dead_letters::DeadLetters;
use windlass::{Broker, Context, HandlerError, QueueConsumer};

use crate::gateway::{Gateway, Rule};
use crate::plain::Plain;
use crate::support::{Logs, log_to, until};
use crate::{broker, shared_server};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

async fn fail((): (), _: Context) -> Result<(), HandlerError> {
    Err(HandlerError::failed("no stock"))
}

/// Returns a queue with one message, and its dead-letter queue.
async fn queue_with_retention(name: &str, seconds: &str) -> (Plain, Plain) {
    let queue = Plain::with(name, &[("MessageRetentionPeriod", seconds)]).await;
    queue.send("null").await;
    (queue, Plain::new(&format!("{name}-dlq")).await)
}

/// Returns a gateway that edits the system attributes of each received message.
async fn editing(edit: fn(&mut Value)) -> Gateway {
    let edit_all = move |reply: &mut Value| {
        let messages = reply.get_mut("Messages").and_then(Value::as_array_mut);
        messages.into_iter().flatten().for_each(|message| edit(&mut message["Attributes"]));
    };
    Gateway::start(move |_| Rule::edit(edit_all)).await
}

/// Lets a consumer fail `count` times. Returns the settlements of its events.
async fn settlements(broker: &Broker, queue: &Plain, policy: RetryPolicy, count: usize) -> Vec<String> {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let events = Arc::clone(&seen);
    let consumer = QueueConsumer::new(broker.source(&queue.name).await.unwrap(), fail)
        .retry_policy(policy)
        .on_event(move |event| events.lock().unwrap().push(event.settlement.to_string()));
    let handle = consumer.start().unwrap();
    until("the calls have failed", async || seen.lock().unwrap().len() >= count).await;
    handle.stop().await;
    seen.lock().unwrap().clone()
}

#[tokio::test]
async fn a_retry_that_would_be_due_after_the_end_of_the_retention_is_dead_lettered_in_time() {
    let (queue, dead_letters) = queue_with_retention("brief", "60").await;
    let (broker, logs) = (broker(shared_server().await), Logs::default());
    let _guard = log_to(logs.clone());

    let found = settlements(&broker, &queue, RetryPolicy::delays([2 * MINUTE]), 1).await;

    assert_eq!(found, ["dead-letter (would_expire: handler_error: no stock)"]);
    assert_eq!((queue.count().await, dead_letters.count().await), (0, 1));
    assert_eq!((logs.dead_letters().len(), logs.count("will be retried")), (1, 0), "{}", logs.text());
    for cause in ["would_expire", "handler_error"] {
        let letters = DeadLetters::new(&broker, &queue.name).cause(cause).limit(1);
        assert_eq!(letters.list().await.unwrap().len(), 1, "{cause}");
    }
}

#[tokio::test]
async fn the_default_retries_end_before_the_end_of_the_retention() {
    let (queue, dead_letters) = queue_with_retention("daily", "86400").await;
    // The second attempt comes when the message has half an hour left.
    let gateway = editing(|attributes| {
        if attributes["ApproximateReceiveCount"] != "1" {
            let sent = SystemClock.wall().duration_since(UNIX_EPOCH).unwrap() - 23 * HOUR - 30 * MINUTE;
            attributes["SentTimestamp"] = json!(sent.as_millis().to_string());
        }
    });

    let found = settlements(&gateway.await.broker(), &queue, RetryPolicy::default(), 2).await;

    assert!(found[0].starts_with("retry in") && found[1].contains("would_expire"), "{found:?}");
    assert_eq!((queue.count().await, dead_letters.count().await), (0, 1));
}

#[tokio::test]
async fn a_redrive_policy_of_five_receives_ends_the_default_retries_and_loses_nothing() {
    let target = Plain::new("five-target").await;
    let queue = Plain::with_policy("five", &target, 5).await;
    queue.send("null").await;
    // The delays would take over six minutes.
    let gateway = Gateway::start(|call| match &*call.action {
        "ChangeMessageVisibilityBatch" => {
            let mut input = call.input.clone();
            input["Entries"][0]["VisibilityTimeout"] = json!(0);
            Rule::Instead(input, Box::new(Rule::Pass))
        }
        _ => Rule::Pass,
    });
    let (broker, logs) = (gateway.await.broker(), Logs::default());
    let _guard = log_to(logs.clone());

    let found = settlements(&broker, &queue, RetryPolicy::default(), 5).await;
    queue.exhaust().await;

    assert_eq!((found.len(), queue.count().await, target.count().await), (5, 0, 1));
    assert_eq!(logs.count("will be dead-lettered by the redrive policy"), 1, "{}", logs.text());
}

#[tokio::test]
async fn forever_retries_a_message_after_more_than_a_thousand_deliveries() {
    let (queue, dead_letters) = queue_with_retention("endless", "1209600").await;
    let gateway = editing(|attributes| {
        let receives: u32 = attributes["ApproximateReceiveCount"].as_str().unwrap().parse().unwrap();
        if receives > 1 {
            attributes["ApproximateReceiveCount"] = json!("1500");
        }
    });

    let found = settlements(&gateway.await.broker(), &queue, RetryPolicy::forever(), 2).await;

    assert!(found.iter().all(|settlement| settlement.starts_with("retry in")), "{found:?}");
    assert_eq!((queue.count().await, dead_letters.count().await), (1, 0));
}

#[tokio::test]
async fn a_consumer_warns_at_its_start_if_the_queue_would_end_its_retries_unless_they_are_the_default() {
    let target = Plain::new("short-policy-target").await;
    let queue = Plain::with_policy("short-policy", &target, 5).await;
    queue.set("MessageRetentionPeriod", "43200").await;
    let broker = broker(shared_server().await);
    for (policy, expected) in [
        (RetryPolicy::default(), [0, 0]),
        (RetryPolicy::delays([HOUR; 4]), [0, 0]),
        (RetryPolicy::for_up_to(HOUR), [1, 0]),
        (RetryPolicy::delays([6 * HOUR; 3]), [0, 1]),
        (RetryPolicy::backoff(Backoff::new(Duration::from_secs(1)), u32::MAX), [1, 1]),
        (RetryPolicy::forever(), [1, 1]),
    ] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let consumer = QueueConsumer::new(broker.source(&queue.name).await.unwrap(), fail);
        consumer.retry_policy(policy.clone()).start().unwrap().stop().await;
        let warnings = ["raise `maxReceiveCount`", "retention=43200s"].map(|part| logs.count(part));
        assert_eq!(warnings, expected, "{policy:?}: {}", logs.text());
        assert_eq!(logs.count("WARN"), expected.iter().sum::<usize>(), "{}", logs.text());
    }
}
