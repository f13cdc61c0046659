//! Creating, deleting and inspecting queues, and publishing with a delay.

use std::time::Duration;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::QueueAttributeName as Attribute;
use windlass::Message;
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;

use crate::support::receive;
use crate::{broker, config, new_queue, shared_server};

async fn client() -> Client {
    Client::new(&config(shared_server().await))
}

#[tokio::test]
async fn both_queues_keep_messages_for_14_days_and_move_none_by_themselves() {
    let (broker, client) = (broker(shared_server().await), client().await);
    let queue = new_queue(&broker, "created").await;
    for name in [queue.clone(), format!("{queue}-dlq")] {
        let url = client.get_queue_url().queue_name(name).send().await.unwrap().queue_url.unwrap();
        let found = client.get_queue_attributes().queue_url(url).attribute_names(Attribute::All).send().await;
        let attributes = found.unwrap().attributes.unwrap();
        assert_eq!(attributes[&Attribute::MessageRetentionPeriod], "1209600");
        assert_eq!(attributes.get(&Attribute::RedrivePolicy), None);
    }
    broker.create_queue(&queue).await.expect("the queue exists");
}

#[tokio::test]
async fn dead_letters_are_listed_and_redriven() {
    let broker = broker(shared_server().await);
    let queue = new_queue(&broker, "letters").await;
    let source = broker.source(&queue).await.unwrap();
    for id in ["a", "b", "c"] {
        broker.publish(&queue, Message::new("{}").with_id(id)).await.unwrap();
        let delivery = receive(&source).await;
        source.nack(delivery.receipt, Nack::dead_letter(format!("cause_{id}"))).await.unwrap();
    }
    for name in [queue.clone(), format!("{queue}.dlq")] {
        assert_eq!(DeadLetters::new(&broker, &name).list().await.unwrap().len(), 3, "{name}");
    }
    let error = DeadLetters::new(&broker, &format!("{queue}-dlq")).list().await.unwrap_err();
    assert!(error.to_string().contains(&format!("`{queue}.dlq`")), "{error}");
    let summary = DeadLetters::new(&broker, &queue).cause("cause_b").redrive().await.unwrap();
    assert_eq!((summary.total, summary.done, summary.kept), (3, 1, 2));
    let delivery = receive(&source).await;
    assert_eq!((delivery.message.id(), delivery.message.attempt()), ("b", 1));
    source.ack(delivery.receipt).await.unwrap();
    let summary = DeadLetters::new(&broker, &queue).purge().await.unwrap();
    assert_eq!((summary.total, summary.done), (2, 2));
}

#[tokio::test]
async fn a_delay_of_more_than_15_minutes_is_refused() {
    let broker = broker(shared_server().await);
    let queue = new_queue(&broker, "delayed").await;
    let error = broker.publish_after(&queue, "{}", Duration::from_secs(901)).await.unwrap_err();
    assert!(error.to_string().contains("at most 15 minutes"), "{error}");
}
