//! Settings that change while a source is open.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use serde_json::json;
use windlass::source::{Health, Nack};
use windlass::{Broker, MessageSource};

use crate::gateway::{Call, Gateway, Rule, error};
use crate::plain::Plain;
use crate::support::{Logs, log_to, receive, until};
use crate::{broker, shared_server};

/// A source whose gateway follows a rule from the first provoked check on.
struct Watched {
    source: Arc<dyn MessageSource>,
    broker: Broker,
    gateway: Gateway,
    is_provoked: Arc<AtomicBool>,
    logs: Logs,
}

impl Watched {
    async fn open(queue: &Plain, logs: &Logs, rule: fn(&Call) -> Rule) -> Self {
        let (is_provoked, mut has_failed) = (Arc::new(AtomicBool::new(false)), false);
        let provoked = Arc::clone(&is_provoked);
        let gateway = Gateway::start(move |call| match provoked.load(Relaxed) {
            // After an error, the next check comes within seconds instead of a minute.
            true if call.action == "ReceiveMessage" && !std::mem::replace(&mut has_failed, true) => {
                Rule::Reply(error(400, "RequestThrottled"))
            }
            true => rule(call),
            false => Rule::Pass,
        });
        let gateway = gateway.await;
        let broker = windlass::open(&crate::url(gateway.port, "long_polls=false")).await.unwrap();
        Self {
            source: broker.source(&queue.name).await.unwrap(),
            broker,
            gateway,
            is_provoked,
            logs: logs.clone(),
        }
    }

    /// Lets the source check, and receives until the condition holds.
    async fn check_until(&self, what: &str, condition: impl Fn() -> bool) {
        self.is_provoked.store(true, Relaxed);
        let receiving = async {
            loop {
                if let Ok(delivery) = self.source.receive().await {
                    self.source.ack(delivery.receipt).await.unwrap();
                }
            }
        };
        tokio::select! {
            () = receiving => {}
            () = until(what, async || condition()) => {}
        }
    }

    async fn check_for(&self, text: &str) {
        self.check_until(text, || self.logs.count(text) > 0).await;
    }
}

/// Creates a queue and its dead-letter queue.
async fn queue(name: &str) -> Plain {
    Plain::new(&format!("{name}-dlq")).await;
    Plain::new(name).await
}

#[tokio::test]
async fn a_new_redrive_policy_moves_no_healthy_message_and_gets_the_dead_letters() {
    let (queue, target, logs) =
        (Plain::new("edited-policy").await, Plain::new("edited-target").await, Logs::default());
    let _guard = log_to(logs.clone());
    let watched = Watched::open(&queue, &logs, |_| Rule::Pass).await;
    // The source has created this queue, which would take precedence.
    watched.broker.delete_queue("edited-policy.dlq").await.unwrap();
    queue.send("healthy").await;
    let held = receive(&watched.source).await;
    queue.set_policy(&target, 1).await;
    watched.check_for("WARN message=the queue's new redrive policy allows fewer receives").await;
    watched.source.nack(held.receipt, Nack::requeue_now("stop")).await.unwrap();
    let again = tokio::select! {
        again = receive(&watched.source) => again,
        () = until("it is moved", async || target.count().await == 1) => panic!("a healthy message was moved"),
    };
    watched.source.nack(again.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(target.count().await, 1);
    queue.set_policy(&target, 2).await;
    watched.check_for("INFO message=the queue has a new redrive policy").await;
}

#[tokio::test]
async fn a_shorter_retention_is_reported_and_the_visibility_timeout_of_the_queue_has_no_effect() {
    let (queue, logs) = (queue("edited-times").await, Logs::default());
    let _guard = log_to(logs.clone());
    let watched = Watched::open(&queue, &logs, |_| {
        Rule::edit(|reply| {
            if let Some(attributes) = reply.get_mut("Attributes") {
                attributes["MessageRetentionPeriod"] = json!("60");
            }
        })
    });
    let watched = watched.await;
    queue.set("VisibilityTimeout", "0").await;
    watched.check_for("retention period was shortened").await;
    queue.send("{}").await;
    let _delivery = receive(&watched.source).await;
    assert_eq!(watched.broker.stats(&queue.name).await.unwrap().in_flight, Some(1));
}

#[tokio::test]
async fn messages_that_sqs_is_about_to_delete_are_reported() {
    let (queue, logs) = (queue("expiring").await, Logs::default());
    let _guard = log_to(logs.clone());
    let watched = Watched::open(&queue, &logs, |_| {
        Rule::edit(|reply| {
            if let Some(attributes) = reply.get_mut("Attributes") {
                attributes["MessageRetentionPeriod"] = json!("345600");
            } else if let Some(messages) = reply.get_mut("Messages").filter(|all| all.get(0).is_some()) {
                messages[0]["Attributes"]["SentTimestamp"] = json!("1000");
            }
        })
    });
    queue.send("{}").await;
    watched.await.check_for("SQS deletes messages after 345600 s").await;
}

#[tokio::test]
async fn a_queue_that_was_created_again_is_reported() {
    let (queue, logs) = (queue("replaced").await, Logs::default());
    let _guard = log_to(logs.clone());
    let watched = Watched::open(&queue, &logs, |call| match &*call.action {
        "GetQueueAttributes" => {
            Rule::edit(|reply| reply["Attributes"]["CreatedTimestamp"] = json!("4000000000"))
        }
        _ => Rule::Pass,
    });
    watched.await.check_for("deleted and created again").await;
}

#[tokio::test]
async fn the_quota_of_messages_in_flight_is_reported() {
    let (queue, logs) = (queue("quota").await, Logs::default());
    let _guard = log_to(logs.clone());
    queue.send("{}").await;
    Watched::open(&queue, &logs, Rule::at_quota).await.check_for("119990 messages are in flight").await;
}

#[tokio::test]
async fn a_source_that_may_no_longer_read_the_policy_warns_and_keeps_following_it() {
    let (target, logs) = (Plain::new("blinded-target").await, Logs::default());
    let (queue, _guard) = (Plain::with_policy("blinded", &target, 10).await, log_to(logs.clone()));
    let watched = Watched::open(&queue, &logs, |call| match &*call.action {
        "GetQueueAttributes" => Rule::Reply(error(403, "AccessDenied")),
        _ => Rule::Pass,
    });
    let watched = watched.await;
    watched.check_for("sqs:GetQueueAttributes").await;
    queue.send("{}").await;
    watched.source.nack(receive(&watched.source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!((target.count().await, watched.source.health()), (1, Health::Ready));
}

#[tokio::test]
async fn a_check_is_one_request_and_its_throttling_does_not_disturb_the_source() {
    let (queue, logs) = (queue("thrifty").await, Logs::default());
    let _guard = log_to(logs.clone());
    let watched = Watched::open(&queue, &logs, |_| Rule::Pass).await;
    let count = |action| watched.gateway.calls(action).len();
    let lookups = count("GetQueueUrl");
    watched.check_until("the source checks", || count("GetQueueAttributes") == 2).await;
    let receives = count("ReceiveMessage");
    watched.check_until("the check is over", || count("ReceiveMessage") > receives + 1).await;
    assert_eq!((count("GetQueueUrl"), count("GetQueueAttributes")), (lookups, 2));

    let throttled = Watched::open(&queue, &logs, |call| match &*call.action {
        "GetQueueAttributes" => Rule::Reply(error(400, "RequestThrottled")),
        _ => Rule::Pass,
    });
    let throttled = throttled.await;
    throttled.check_for("cannot read the settings").await;
    assert_eq!(throttled.source.health(), Health::Ready);
}

#[tokio::test]
async fn a_dead_letter_queue_that_is_deleted_later_is_named() {
    let (queue, logs) = (queue("orphaned").await, Logs::default());
    let (broker, _guard) = (broker(shared_server().await), log_to(logs.clone()));
    let source = broker.source(&queue.name).await.unwrap();
    broker.delete_queue("orphaned.dlq").await.unwrap();
    queue.send("{}").await;
    let receipt = receive(&source).await.receipt;
    source.nack(receipt, Nack::dead_letter("test")).await.unwrap_err();
    // Only a source that is in use checks.
    tokio::select! {
        received = source.receive() => panic!("{received:?}"),
        () = until("the queue is named", async || logs.count("dead-lettered will stay in their") == 1) => {}
    }
}
