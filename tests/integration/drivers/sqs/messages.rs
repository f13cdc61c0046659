//! Messages that other programs send and receive.

use aws_sdk_sqs::Client;
use aws_sdk_sqs::primitives::Blob;
use aws_sdk_sqs::types::{MessageAttributeValue, QueueAttributeName};
use windlass::message::HeaderValue;
use windlass::source::{Body, Cause, DeadLetter, Nack, SourceOptions};
use windlass::{Broker, Message};

use crate::support::producers::{call, captured, router};
use crate::support::receive;
use crate::{broker, config, new_queue, shared_server};

/// A new queue, and a client of the SDK alone.
async fn queue(name: &str) -> (Broker, String, Client, String) {
    let port = shared_server().await;
    let (broker, client) = (broker(port), Client::new(&config(port)));
    let queue = new_queue(&broker, name).await;
    let url = client.get_queue_url().queue_name(&queue).send().await.unwrap().queue_url.unwrap();
    (broker, queue, client, url)
}

#[tokio::test]
async fn a_message_of_another_program_needs_only_a_body() {
    let (broker, queue, client, url) = queue("foreign").await;
    let sent = client.send_message().queue_url(url).message_body("{\"count\": 2}").send().await.unwrap();
    let source = broker.source(&queue).await.unwrap();
    let message = receive(&source).await.message;
    assert_eq!(message.body(), "{\"count\": 2}");
    assert_eq!(Some(message.id()), sent.message_id());
    assert!(message.headers().is_empty());
}

#[tokio::test]
async fn attributes_of_another_program_become_headers_and_outlive_a_dead_letter() {
    let (broker, queue, client, url) = queue("attributes").await;
    let text = MessageAttributeValue::builder().data_type("String").string_value("acme").build().unwrap();
    let bytes = MessageAttributeValue::builder().data_type("Binary").binary_value(Blob::new([0, 255]));
    let request = client.send_message().queue_url(url).message_body("{}").message_attributes("tenant", text);
    request.message_attributes("key", bytes.build().unwrap()).send().await.unwrap();
    let source = broker.source(&queue).await.unwrap();
    let delivery = receive(&source).await;
    source.nack(delivery.receipt, Nack::dead_letter("test")).await.unwrap();
    let letters = broker.browse(&format!("{queue}.dlq"), 1).await.unwrap();
    for message in [&delivery.message, &letters[0]] {
        assert_eq!(message.headers().get("tenant"), Some(&"acme".into()));
        assert_eq!(message.headers().get("key"), Some(&HeaderValue::Bytes(vec![0, 255].into())));
    }
}

#[tokio::test]
async fn another_program_reads_a_text_as_it_was_published() {
    let (broker, queue, client, url) = queue("text").await;
    let message = Message::new("{\"name\": \"ä\"}").with_id("order-7").with_header("tenant", "acme");
    broker.publish(&queue, message).await.unwrap();
    let request = client.receive_message().queue_url(url).message_attribute_names("All");
    let received = request.send().await.unwrap().messages.unwrap().remove(0);
    assert_eq!(received.body(), Some("{\"name\": \"ä\"}"));
    let attributes = received.message_attributes.unwrap();
    assert_eq!(attributes["windlass-id"].string_value(), Some("order-7"));
    assert_eq!(attributes["windlass-properties"].string_value(), Some(r#"{"headers":{"tenant":"acme"}}"#));
}

/// The size of the largest message after [`limit_size`].
const LARGEST: usize = 2_048;

async fn limit_size(client: &Client, url: &str) {
    let request = client.set_queue_attributes().queue_url(url);
    request.attributes(QueueAttributeName::MaximumMessageSize, LARGEST.to_string()).send().await.unwrap();
}

/// SQS counts the attributes, too. So the record of a dead letter can make a message too long.
#[tokio::test]
async fn messages_of_the_largest_size_are_dead_lettered() {
    let (broker, queue, client, url) = queue("largest").await;
    let source = broker.source(&queue).await.unwrap();
    limit_size(&client, &format!("{url}-dlq")).await;
    for (size, cause) in [(LARGEST - 500, "test"), (LARGEST - 80, "unknown"), (LARGEST, "unknown")] {
        client.send_message().queue_url(&url).message_body("a".repeat(size)).send().await.unwrap();
        let delivery = receive(&source).await;
        let detailed = Cause::new("test").with_detail("b".repeat(1_000));
        source.nack(delivery.receipt, Nack::dead_letter(detailed)).await.unwrap();
        let target = broker.source(&format!("{queue}.dlq")).await.unwrap();
        let letter = receive(&target).await;
        assert_eq!(letter.message.body().len(), size);
        assert_eq!(DeadLetter::of(&letter.message).unwrap().cause, Cause::new(cause));
        target.ack(letter.receipt).await.unwrap();
        target.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_dead_letter_that_fits_nowhere_does_not_hold_up_other_messages() {
    let (broker, queue, client, url) = queue("stuck").await;
    let source = broker.source(&queue).await.unwrap();
    broker.delete_queue(&format!("{queue}.dlq")).await.unwrap();
    limit_size(&client, &url).await;
    client.send_message().queue_url(&url).message_body("a".repeat(LARGEST)).send().await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap_err();
    for _ in 0..20 {
        broker.publish(&queue, "next").await.unwrap();
        let delivery = receive(&source).await;
        assert_eq!(delivery.message.body(), "next");
        source.ack(delivery.receipt).await.unwrap();
    }
}

#[tokio::test]
async fn an_event_from_s3_reaches_its_route_with_and_without_raw_delivery() {
    let (broker, queue, client, url) = queue("s3").await;
    let source = broker.source_with(&queue, &SourceOptions::default().with_body(Body::Sns)).await.unwrap();
    for name in ["created", "created_raw"] {
        let sent = captured("s3", name);
        client
            .send_message()
            .queue_url(&url)
            .message_body(sent["body"].as_str().unwrap())
            .send()
            .await
            .unwrap();
        let delivery = receive(&source).await;
        assert_eq!(call(router("s3"), delivery.message).await, "uploaded orders/7.json");
        source.ack(delivery.receipt).await.unwrap();
    }
}
