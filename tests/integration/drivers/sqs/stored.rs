//! The bodies and attributes of [formats 2, 4 and 5](crate::support::stored).

use std::collections::HashMap;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::MessageAttributeValue;
use serde_json::{Value, json};
use windlass::Message;
use windlass::dead_letters::DeadLetters;
use windlass::source::{Nack, SourceOptions};

use crate::plain::Plain;
use crate::support::stored::{
    AT, PROPERTIES, assert_dead_letter, assert_order, cause, dead_letter_properties, dead_lettered_at,
    nack_next, order,
};
use crate::support::{receive, until_some};
use crate::{broker, config, dead_letter_next, new_queue, shared_server};

const BODY: &str = "data:;base64,AP8=";

fn text(text: &str) -> MessageAttributeValue {
    MessageAttributeValue::builder().data_type("String").string_value(text).build().unwrap()
}

async fn url(client: &Client, queue: &str) -> String {
    client.get_queue_url().queue_name(queue).send().await.unwrap().queue_url.unwrap()
}

async fn store(client: &Client, queue: &str, properties: &str) {
    let request = client.send_message().queue_url(url(client, queue).await).message_body(BODY);
    let request = request.message_attributes("windlass-id", text("order-7"));
    request.message_attributes("windlass-properties", text(properties)).send().await.unwrap();
}

/// Removes a message, checks its body and id, and returns its properties.
async fn take(client: &Client, queue: &str) -> String {
    let url = url(client, queue).await;
    let request = client.receive_message().queue_url(&url).message_attribute_names("All");
    let message =
        until_some("a message arrives", async || request.clone().send().await.unwrap().messages?.pop()).await;
    client
        .delete_message()
        .queue_url(url)
        .receipt_handle(message.receipt_handle().unwrap())
        .send()
        .await
        .unwrap();
    let attributes = message.message_attributes().unwrap();
    assert_eq!((message.body(), attributes["windlass-id"].string_value()), (Some(BODY), Some("order-7")));
    attributes["windlass-properties"].string_value().unwrap().into()
}

#[tokio::test]
async fn messages_and_dead_letters_are_written_and_read_as_in_format_2() {
    let port = shared_server().await;
    let (broker, client) = (broker(port), Client::new(&config(port)));
    let queue = new_queue(&broker, "stored").await;
    broker.publish(&queue, order()).await.unwrap();
    assert_eq!(take(&client, &queue).await, PROPERTIES);

    store(&client, &queue, PROPERTIES).await;
    assert_order(&nack_next(&broker, &queue, Nack::dead_letter(cause())).await, (1, 0));
    let properties = take(&client, &format!("{queue}-dlq")).await;
    assert_eq!(properties, dead_letter_properties(&queue, 1, dead_lettered_at(&properties)));

    store(&client, &format!("{queue}-dlq"), &dead_letter_properties(&queue, 3, AT)).await;
    assert_dead_letter(&broker.browse(&format!("{queue}.dlq"), 1).await.unwrap()[0], &queue);
}

#[tokio::test]
async fn an_attribute_that_makes_room_is_written_and_read_as_in_format_4() {
    let queue = Plain::new("stored-full").await;
    let dead = Plain::new("stored-letters").await;
    let attributes = HashMap::from_iter((0..10).map(|number| (format!("a{number}"), text("x"))));
    queue.message("{}").set_message_attributes(Some(attributes.clone())).send().await.unwrap();
    let broker = broker(shared_server().await);
    let options = SourceOptions::default().with_dead_letter_queue(&dead.name);
    let message = dead_letter_next(broker.source_with(&queue.name, &options).await).await;

    let stored = dead.peek().await.message_attributes.unwrap();
    let properties: Value = stored["windlass-properties"].string_value().unwrap().parse().unwrap();
    let found = ["a9", "windlass-attribute-types", "windlass-id"].map(|name| &properties["headers"][name]);
    assert_eq!(json!(found), json!(["x", { "a9": "String" }, message.id()]));

    DeadLetters::new(&broker, &queue.name).options(options).limit(1).redrive().await.unwrap();
    assert_eq!(queue.peek().await.message_attributes, Some(attributes));
}

#[tokio::test]
async fn earlier_deliveries_are_written_and_read_as_in_format_5() {
    const COUNTED: &str =
        r#"{"headers":{"windlass-counted-for":"3 stored-counted","windlass-earlier-deliveries":3}}"#;
    const FORMAT_4: &str = r#"{"headers":{"windlass-earlier-deliveries":3}}"#;
    let port = shared_server().await;
    let broker = broker(port);
    let client = Client::new(&config(port));
    let dead = Plain::new("stored-exhausted").await;
    let own = Plain::with_policy("stored-counted", &dead, 1).await;
    let other = Plain::with_policy("stored-copied", &dead, 1).await;

    // The redrive policy would move a requeued message, so a copy replaces it.
    for properties in [FORMAT_4, COUNTED] {
        store(&client, &own.name, properties).await;
        assert_eq!(nack_next(&broker, &own.name, Nack::requeue_now("test")).await.attempt(), 4);
        assert_eq!(take(&client, &own.name).await, COUNTED);
    }

    store(&client, &other.name, COUNTED).await;
    assert_eq!(receive(&broker.source(&other.name).await.unwrap()).await.message.attempt(), 1);
}

/// With another group, a message could overtake those that a released process has published.
#[tokio::test]
async fn a_key_has_the_message_group_of_format_5() {
    let broker = broker(shared_server().await);
    broker.create_keyed_queue("stored-keyed.fifo", 1).await.unwrap();
    let source = broker.source("stored-keyed.fifo").await.unwrap();
    for (key, group) in [("acme", "acme"), ("Acme GmbH", "30149704-b8ba-58b8-a391-53b1463cfb61")] {
        broker.publish("stored-keyed.fifo", Message::new("{}").with_key(key)).await.unwrap();
        let delivery = receive(&source).await;
        assert_eq!(delivery.message.headers().get("MessageGroupId"), Some(&group.into()));
        source.ack(delivery.receipt).await.unwrap();
    }
}
