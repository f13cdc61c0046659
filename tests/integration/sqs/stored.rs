//! The bodies and attributes of [format 2](crate::support::stored).

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::MessageAttributeValue;
use windlass::source::Nack;

use crate::support::stored::{
    AT, PROPERTIES, assert_dead_letter, assert_order, cause, dead_letter_properties, dead_lettered_at,
    nack_next, order,
};
use crate::support::until_some;
use crate::{broker, config, new_queue, shared_server};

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
