//! Queues with a redrive policy, and other dead-letter queues of the user.

use std::time::Duration;

use serde_json::json;
use windlass::dead_letters::DeadLetters;
use windlass::source::{DeadLetter, Nack, SourceOptions};
use windlass::{ErrorKind, Message};

use crate::gateway::{Gateway, Rule, error};
use crate::plain::Plain;
use crate::support::broker_cases::logged_destination;
use crate::support::{Logs, Server, log_to, receive, until};
use crate::{broker, dead_letter_next, shared_server, url};

/// Returns a queue and the target of its policy.
async fn pair(name: &str, receives: u32) -> (Plain, Plain) {
    let target = Plain::new(&format!("{name}-deadletter")).await;
    (Plain::with_policy(name, &target, receives).await, target)
}

fn letters_in(queue: &str) -> SourceOptions {
    SourceOptions::default().with_dead_letter_queue(queue)
}

#[tokio::test]
async fn looking_is_refused_if_it_could_dead_letter() {
    let (queue, target) = pair("looked-at", 3).await;
    Plain::with_policy("looked-at-origin", &queue, 3).await;
    queue.send("healthy").await;
    let broker = broker(shared_server().await);
    let letters = DeadLetters::new(&broker, "looked-at-origin").cause("other");
    for error in [
        broker.browse(&queue.name, 1).await.unwrap_err(),
        letters.list().await.unwrap_err(),
        letters.redrive().await.unwrap_err(),
        letters.purge().await.unwrap_err(),
    ] {
        assert!(
            error.kind() == ErrorKind::Unsupported && error.to_string().contains(&target.name),
            "{error}"
        );
    }
    let blind = Gateway::denying(|call| call.action == "GetQueueAttributes").await.broker();
    let error = blind.browse(&queue.name, 1).await.unwrap_err();
    assert!(error.to_string().contains("sqs:GetQueueAttributes"), "{error}");
    assert_eq!(receive(&broker.source(&queue.name).await.unwrap()).await.message.attempt(), 1);
}

#[tokio::test]
async fn returned_and_postponed_messages_are_not_moved() {
    let (queue, target) = pair("returned", 1).await;
    let sent = queue.message("healthy").send().await.unwrap();
    let source = broker(shared_server().await).source(&queue.name).await.unwrap();
    let postpone = || Nack::requeue_after(Duration::ZERO, "outage");
    let moved = || until("the message is moved", async || target.count().await == 1);
    for nack in [Nack::requeue_now("stop"), postpone(), postpone(), Nack::requeue_now("stop")] {
        let delivery = tokio::select! {
            delivery = receive(&source) => delivery,
            () = moved() => panic!("a healthy message was dead-lettered"),
        };
        let message = delivery.message;
        assert_eq!(
            (Some(message.id()), message.attempt(), message.headers().len()),
            (sent.message_id(), 1, 0)
        );
        source.nack(delivery.receipt, nack).await.unwrap();
    }
    assert_eq!(queue.count().await, 1);
}

#[tokio::test]
async fn the_policy_still_ends_the_retries_of_a_failing_message() {
    let (queue, target) = pair("failing", 1).await;
    queue.send("{}").await;
    let source = broker(shared_server().await).source(&queue.name).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry_after(Duration::ZERO, "test")).await.unwrap();
    queue.exhaust().await;
    assert_eq!(target.peek().await.message_attributes, None, "the message was copied");
}

const WILL_MOVE: &str = "ERROR message=a message will be dead-lettered by the redrive policy";

#[tokio::test]
async fn only_the_retry_on_the_last_receive_logs_that_the_policy_will_move_it() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (queue, target) = pair("last-retry", 2).await;
    let broker = broker(shared_server().await);
    broker.publish(&queue.name, Message::new("{}").with_id("a")).await.unwrap();
    let source = broker.source(&queue.name).await.unwrap();
    for warnings in [0, 1] {
        let retry = Nack::retry_after(Duration::ZERO, "no\nstock");
        source.nack(receive(&source).await.receipt, retry).await.unwrap();
        assert_eq!(logs.count("dead-lettered"), warnings, "{}", logs.text());
    }
    let fields = r#"queue="last-retry" dead_letter_queue="last-retry-deadletter" id="a" attempt=2 cause=max_receive_count: no\nstock"#;
    assert_eq!((logs.count(WILL_MOVE), logs.count(fields)), (1, 1), "{}", logs.text());
    queue.exhaust().await;
    assert_eq!(target.count().await, 1);
}

#[tokio::test]
async fn a_requeue_on_the_last_receive_is_logged_unless_a_copy_replaces_the_message() {
    for (name, target, warnings) in [("last-stop", "stopped", 0), ("last-stop.fifo", "stopped.fifo", 1)] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let queue = Plain::with_policy(name, &Plain::new(target).await, 1).await;
        let broker = broker(shared_server().await);
        broker.publish(&queue.name, "{}").await.unwrap();
        let source = broker.source(&queue.name).await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::requeue_now("stop")).await.unwrap();
        assert_eq!(logs.count(WILL_MOVE), warnings, "{}", logs.text());
    }
}

#[tokio::test]
async fn a_refused_dead_letter_on_its_last_receive_is_logged_with_its_cause() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (queue, _) = pair("last-refusal", 1).await;
    queue.send("{}").await;
    let gateway = Gateway::denying(|call| call.action == "SendMessage").await;
    let source = gateway.broker().source(&queue.name).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("declined")).await.unwrap_err();
    source.close().await.unwrap();
    assert_eq!(logs.count(WILL_MOVE), 1, "{}", logs.text());
    assert_eq!(logs.count("attempt=1 cause=max_receive_count: declined"), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_dead_letter_whose_original_is_deleted_at_the_second_try_is_logged_once() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (queue, target) = pair("deleted-late", 1).await;
    queue.send("{}").await;
    let mut refusal = Some(error(400, "AccessDenied"));
    let gateway = Gateway::start(move |call| {
        refusal.take_if(|_| call.action == "DeleteMessageBatch").map_or(Rule::Pass, Rule::Reply)
    });
    let source = gateway.await.broker().source(&queue.name).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("declined")).await.unwrap_err();
    source.close().await.unwrap();
    assert_eq!((queue.count().await, target.count().await), (0, 1));
    let [warning] = &logs.dead_letters()[..] else { panic!("{}", logs.text()) };
    assert!(warning.ends_with("attempt=1 cause=declined") && logs.count(WILL_MOVE) == 0, "{}", logs.text());
}

#[tokio::test]
async fn nothing_is_prefetched() {
    let (queue, _) = pair("prefetched", 3).await;
    for _ in 0..20 {
        queue.send("{}").await;
    }
    let gateway = Gateway::start(|_| Rule::Pass).await;
    let source = gateway.broker().source(&queue.name).await.unwrap();
    for _ in 0..10 {
        source.ack(receive(&source).await.receipt).await.unwrap();
    }
    source.close().await.unwrap();
    assert_eq!(gateway.calls("ChangeMessageVisibilityBatch").len(), 0);
}

#[tokio::test]
async fn the_target_of_the_policy_is_the_dead_letter_queue() {
    let broker = broker(shared_server().await);
    for (name, target) in
        [("tf", "tf-deadletter"), ("cdk", "team-dlq"), ("sam", "sam-dlq"), ("tf.fifo", "dead.fifo")]
    {
        let target = Plain::new(target).await;
        let queue = Plain::with_policy(name, &target, 5).await;
        broker.publish(name, "not json").await.unwrap();
        dead_letter_next(broker.source(name).await).await;
        assert_eq!((queue.count().await, target.count().await), (0, 1));
        let letters = DeadLetters::new(&broker, name).limit(1);
        assert_eq!(DeadLetter::of(&letters.list().await.unwrap()[0]).unwrap().cause.code(), "test");
        assert_eq!(letters.redrive().await.unwrap().done, 1);
        assert_eq!(queue.peek().await.body(), Some("not json"));
    }
}

#[tokio::test]
async fn an_existing_queue_with_the_default_name_keeps_getting_the_dead_letters() {
    let ((queue, target), default) = (pair("upgraded", 5).await, Plain::new("upgraded-dlq").await);
    let restricted = Gateway::denying(|call| call.queue() == "upgraded-dlq").await.broker();
    let broker = broker(shared_server().await);
    for broker in [&restricted, &broker] {
        queue.send("{}").await;
        dead_letter_next(broker.source(&queue.name).await).await;
    }
    let blind = Gateway::denying(|call| call.action == "GetQueueAttributes").await.broker();
    assert_eq!(DeadLetters::new(&blind, &queue.name).limit(1).list().await.unwrap().len(), 1);
    for left in [(0, 1), (0, 0)] {
        assert_eq!(DeadLetters::new(&broker, &queue.name).redrive().await.unwrap().done, 1);
        assert_eq!((default.count().await, target.count().await), left);
    }
}

#[tokio::test]
async fn the_log_names_the_queue_that_has_taken_a_dead_letter() {
    let (queue, _) = pair("named", 5).await;
    let destination = async |broker: &windlass::Broker| {
        queue.send("{}").await;
        let source = broker.source(&queue.name).await.unwrap();
        let field = logged_destination(&source).await;
        source.close().await.unwrap();
        field
    };
    let broker = broker(shared_server().await);
    assert_eq!(destination(&broker).await, r#"dead_letter_queue="named-deadletter""#);

    Plain::new("named-dlq").await;
    assert_eq!(destination(&broker).await, r#"dead_letter_queue="named.dlq""#);
    let gateway = Gateway::denying(|call| call.queue() == "named-dlq" && call.action != "GetQueueUrl").await;
    assert_eq!(destination(&gateway.broker()).await, r#"dead_letter_queue="named-deadletter""#);
}

#[tokio::test]
async fn a_dead_letter_that_cannot_be_sent_is_left_to_the_policy() {
    for denied in ["GetQueueAttributes", "SendMessage"] {
        let (queue, _) = pair(&format!("left-{denied}"), 5).await;
        queue.send("{}").await;
        let gateway = Gateway::denying(move |call| call.action == denied).await;
        let source = gateway.broker().source(&queue.name).await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap_err();
        source.close().await.unwrap();
        assert!(gateway.calls("SendMessage").iter().all(|call| call.queue() != queue.name), "{denied}");
        assert_eq!(queue.count().await, 1);
    }
}

#[tokio::test]
async fn a_moved_message_that_names_no_origin_belongs_to_the_only_source() {
    // On the simulator, the driver reads the policies of all queues.
    let server = Server::start("SQS_SERVER", &[]).await;
    let target = Plain::on(server.port(), "dead", &[]).await;
    let (queue, largest) = (Plain::with_policy("moved", &target, 1).await, "a".repeat(1 << 20));
    queue.send(&largest).await;
    queue.exhaust().await;
    let broker = windlass::open(&url(server.port(), "")).await.unwrap();
    let letters = DeadLetters::new(&broker, "moved").limit(1);
    assert_eq!(DeadLetter::of(&letters.list().await.unwrap()[0]).unwrap().queue, "moved");
    assert_eq!(letters.clone().newer_than(Duration::from_secs(3_600)).redrive().await.unwrap().done, 1);
    assert!(queue.peek().await.body == Some(largest));

    queue.exhaust().await;
    Plain::with_policy("second", &target, 1).await;
    let summary = letters.redrive().await.unwrap();
    assert_eq!((summary.done, summary.foreign), (0, 1));
}

#[tokio::test]
async fn each_queue_gets_only_its_own_messages_from_a_shared_target() {
    let (first, target) = pair("sharing", 1).await;
    let second = Plain::with_policy("sharing-too", &target, 1).await;
    for queue in [&first, &second] {
        queue.send(&queue.arn()).await;
        queue.exhaust().await;
    }
    let gateway = Gateway::start(|call| match &*call.action {
        "ReceiveMessage" => Rule::Replace(Box::new(|mut reply| {
            for message in reply["Messages"].as_array_mut().into_iter().flatten() {
                message["Attributes"]["DeadLetterQueueSourceArn"] = json!(message["Body"]);
            }
            (200, reply.to_string())
        })),
        _ => Rule::Pass,
    });
    let letters = DeadLetters::new(&gateway.await.broker(), &second.name).cause("max_receive_count");
    let summary = letters.redrive().await.unwrap();
    assert_eq!((summary.done, summary.foreign), (1, 1));
    assert_eq!((second.peek().await.body, target.peek().await.body), (Some(second.arn()), Some(first.arn())));
}

#[tokio::test]
async fn an_option_chooses_the_dead_letter_queue() {
    let ((queue, _), chosen) = (pair("choosing", 5).await, Plain::new("chosen-dlq").await);
    let broker = broker(shared_server().await);
    broker.publish(&queue.name, Message::new("{}")).await.unwrap();
    dead_letter_next(broker.source_with(&queue.name, &letters_in(&chosen.name)).await).await;
    assert_eq!(chosen.count().await, 1);
    let letters = DeadLetters::new(&broker, &queue.name).options(letters_in(&chosen.arn()));
    assert_eq!(letters.redrive().await.unwrap().done, 1);
    for (options, kind) in [
        (letters_in("absent"), ErrorKind::NotFound),
        (letters_in(&queue.arn()), ErrorKind::Invalid),
        (SourceOptions::default().with_group("billing"), ErrorKind::Unsupported),
    ] {
        assert_eq!(broker.source_with(&queue.name, &options).await.err().unwrap().kind(), kind);
    }
}

#[tokio::test]
async fn a_dead_letter_queue_that_cannot_be_created_is_named_at_the_start_unless_a_policy_has_a_target() {
    let broker = Gateway::denying(|call| call.action == "CreateQueue").await.broker();
    for (queue, expected) in
        [(Plain::new("alone").await, &["alone-dlq"][..]), (pair("low-limit", 2).await.0, &[])]
    {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        broker.source(&queue.name).await.unwrap();
        let log = logs.text();
        assert_eq!(log.matches("WARN").count(), expected.len(), "{log}");
        assert!(expected.iter().all(|text| log.contains(text)), "{log}");
    }
}
