//! Features of SQS and SNS that other programs rely on.

use std::collections::HashMap;

use aws_sdk_sqs::types::MessageAttributeValue;
use serde_json::json;
use windlass::Message;
use windlass::dead_letters::DeadLetters;
use windlass::message::HeaderValue;
use windlass::source::{Body, DeadLetter, SourceOptions};
use windlass::sqs::Properties;

use crate::gateway::{Gateway, Rule};
use crate::plain::Plain;
use crate::support::{Logs, log_to, receive};
use crate::{broker, dead_letter_next, shared_server, url};

pub(crate) const EVENT: &str = r#"{"version":"0","id":"e-1","detail-type":"Order placed","source":"shop",
  "time":"2026-01-01T00:00:00Z","resources":[],"detail":{"z": 1.10, "a": 12345678901234567890123}}"#;

pub(crate) const ENVELOPE: &str = r#"{
  "Type" : "Notification",
  "MessageId" : "1",
  "TopicArn" : "arn:aws:sns:us-east-1:000000000000:orders",
  "Subject" : null,
  "Message" : "{\"n\":7}",
  "MessageAttributes" : {"tenant" : {"Type":"String","Value":"acme"}, "key" : {"Type":"Binary","Value":"AP8="}}
}"#;

#[tokio::test]
async fn an_sns_envelope_is_opened_for_the_handler_and_stays_in_the_queues() {
    let (queue, dead) = (Plain::new("sns").await, Plain::new("sns-dlq").await);
    let (broker, options) = (broker(shared_server().await), SourceOptions::default().with_body(Body::Sns));
    queue.send(ENVELOPE).await;
    let handled = dead_letter_next(broker.source_with("sns", &options).await).await;
    let letters = DeadLetters::new(&broker, "sns").options(options).limit(1);
    for message in [handled, letters.list().await.unwrap().remove(0)] {
        assert_eq!(message.body(), r#"{"n":7}"#);
        assert_eq!(message.headers().get("tenant"), Some(&"acme".into()));
        assert_eq!(message.headers().get("key"), Some(&HeaderValue::Bytes(vec![0, 255].into())));
        assert!(message.headers().get("TopicArn").is_some());
        assert_eq!(message.metadata::<Properties>().unwrap().envelope_id.as_deref(), Some("1"));
    }
    assert_eq!(dead.peek().await.body(), Some(ENVELOPE));
    assert_eq!(letters.redrive().await.unwrap().done, 1);
    assert_eq!(queue.peek().await.body(), Some(ENVELOPE));
}

#[tokio::test]
async fn a_forwarded_message_has_no_envelope_and_needs_none() {
    let (queue, next) = (Plain::new("sns-first").await, Plain::new("sns-next").await);
    let (broker, options) = (broker(shared_server().await), SourceOptions::default().with_body(Body::Sns));
    queue.send(ENVELOPE).await;
    let message = broker.browse_with(&queue.name, &options, 1).await.unwrap().remove(0);
    broker.publish(&next.name, message).await.unwrap();
    assert_eq!(next.peek().await.body(), Some(r#"{"n":7}"#));
    assert_eq!(broker.browse_with(&next.name, &options, 1).await.unwrap()[0].body(), r#"{"n":7}"#);
}

#[tokio::test]
async fn an_event_is_opened_for_the_handler_and_stays_in_the_queues() {
    let (queue, dead) = (Plain::new("event").await, Plain::new("event-dlq").await);
    let (broker, options) =
        (broker(shared_server().await), SourceOptions::default().with_body(Body::EventBridge));
    let through_topic = json!({ "Type": "Notification", "TopicArn": "orders", "Message": EVENT }).to_string();
    for sent in [EVENT, &through_topic] {
        queue.send(sent).await;
        let handled = dead_letter_next(broker.source_with(&queue.name, &options).await).await;
        assert_eq!(handled.body(), r#"{"z": 1.10, "a": 12345678901234567890123}"#);
        assert_eq!(handled.headers().get("detail-type"), Some(&"Order placed".into()));
        assert_eq!(handled.metadata::<Properties>().unwrap().envelope_id.as_deref(), Some("e-1"));
        assert_eq!(dead.peek().await.body(), Some(sent));
        DeadLetters::new(&broker, &queue.name).all().purge().await.unwrap();
    }
}

#[tokio::test]
async fn envelopes_without_the_option_cause_one_warning() {
    for (name, envelope, fix) in
        [("sns-closed", ENVELOPE, "Body::Sns"), ("event-closed", EVENT, "Body::EventBridge")]
    {
        let (queue, logs) = (Plain::new(name).await, Logs::default());
        let _guard = log_to(logs.clone());
        let source = broker(shared_server().await).source(&queue.name).await.unwrap();
        for _ in 0..2 {
            queue.send(envelope).await;
            assert_eq!(receive(&source).await.message.body(), envelope);
        }
        assert_eq!(logs.count(fix), 1, "{}", logs.text());
    }
}

#[tokio::test]
async fn attributes_keep_their_types_through_a_dead_letter_and_a_redrive() {
    let broker = windlass::open(&url(shared_server().await, "native_attributes=true")).await.unwrap();
    let number = MessageAttributeValue::builder().data_type("Number.int").string_value("7").build().unwrap();
    for (count, cause) in [(9, "test"), (10, "unknown")] {
        let name = format!("typed-{count}");
        let (queue, dead) = (Plain::new(&name).await, Plain::new(&format!("{name}-dlq")).await);
        let attributes: HashMap<_, _> =
            (0..count).map(|index| (format!("a{index}"), number.clone())).collect();
        queue.message("{}").set_message_attributes(Some(attributes.clone())).send().await.unwrap();
        dead_letter_next(broker.source(&name).await).await;
        let (letter, letters) = (dead.peek().await, DeadLetters::new(&broker, &name).limit(1));
        assert_eq!(DeadLetter::of(&letters.list().await.unwrap()[0]).unwrap().cause.code(), cause);
        assert_eq!(letters.redrive().await.unwrap().done, 1);
        for message in [letter, queue.peek().await] {
            let mut found = message.message_attributes.unwrap();
            assert_eq!(found.len(), 10);
            found.retain(|name, _| !name.starts_with("windlass-"));
            assert_eq!(found, attributes);
        }
    }
}

#[tokio::test]
async fn headers_become_attributes_as_far_as_sqs_allows() {
    let queue = Plain::new("promoted").await;
    let broker = windlass::open(&url(shared_server().await, "native_attributes=true")).await.unwrap();
    let message =
        Message::new("{}").with_header("AWS.a", "b").with_header("a b", "c").with_header("empty", "");
    let message = (0..12).fold(message, |message, index| message.with_header(format!("h{index}"), "text"));
    broker.publish(&queue.name, message.clone()).await.unwrap();
    let found = queue.peek().await.message_attributes.unwrap();
    assert_eq!((found.len(), found.keys().filter(|name| name.starts_with('h')).count()), (10, 8));
    assert_eq!(broker.browse(&queue.name, 1).await.unwrap()[0].headers(), message.headers());
}

#[tokio::test]
async fn a_standard_queue_gets_the_group_and_a_copy_keeps_the_trace() {
    let (queue, _) = (Plain::new("fair").await, Plain::new("fair-dlq").await);
    let gateway = Gateway::start(|call| match &*call.action {
        "ReceiveMessage" => Rule::Replace(Box::new(|mut reply| {
            for message in reply["Messages"].as_array_mut().into_iter().flatten() {
                message["Attributes"]["AWSTraceHeader"] = json!("Root=1");
            }
            (200, reply.to_string())
        })),
        _ => Rule::Pass,
    });
    let gateway = gateway.await;
    for group in ["acme", "not valid"] {
        let message = Message::new("{}").with_header("MessageGroupId", group);
        gateway.broker().publish(&queue.name, message).await.unwrap();
    }
    let handled = dead_letter_next(gateway.broker().source(&queue.name).await).await;
    assert_eq!(handled.metadata::<Properties>().unwrap().trace_header.as_deref(), Some("Root=1"));
    let sent = gateway.calls("SendMessage");
    let groups: Vec<_> = sent.iter().map(|call| call.input["MessageGroupId"].as_str()).collect();
    assert_eq!(groups, [Some("acme"), Some("d5428162-dbdd-5fb8-ab09-4b562200cf2f"), Some("acme")]);
    assert_eq!(sent[2].input["MessageSystemAttributes"]["AWSTraceHeader"]["StringValue"], "Root=1");
}

#[tokio::test]
async fn content_deduplication_drops_duplicates_but_no_redriven_message() {
    let queue = Plain::with("content.fifo", &[("ContentBasedDeduplication", "true")]).await;
    let (other, _) = (Plain::new("no-content.fifo").await, Plain::new("content-dlq.fifo").await);
    let broker = windlass::open(&url(shared_server().await, "content_deduplication=true")).await.unwrap();
    for queue in [&queue, &queue, &other, &other] {
        broker.publish(&queue.name, "same").await.unwrap();
    }
    assert_eq!((queue.count().await, other.count().await), (1, 2));
    dead_letter_next(broker.source(&queue.name).await).await;
    DeadLetters::new(&broker, &queue.name).redrive().await.unwrap();
    assert_eq!(queue.count().await, 1);
}
