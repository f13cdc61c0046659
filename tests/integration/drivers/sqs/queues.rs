//! Creating, deleting and inspecting queues, and publishing with a delay.

use std::collections::HashMap;
use std::time::Duration;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::QueueAttributeName as Attribute;
use futures::future::{join_all, try_join_all};
use windlass::Message;
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;

use crate::gateway::{Gateway, Rule, error};
use crate::support::{Logs, log_to, receive};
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
async fn a_new_queue_can_be_used_although_sqs_does_not_know_it_for_a_second() {
    // The second case is a server that learns of the queue later than the one that was asked first.
    for (name, late_action, is_same_broker) in [("unknown", "", false), ("half-known", "SendMessage", true)] {
        let mut created = HashMap::new();
        let gateway = Gateway::start(move |call| {
            let now = SystemClock.now();
            if call.action == "CreateQueue" {
                created.insert(call.queue().to_owned(), now + Duration::from_secs(1));
            } else if call.action.starts_with(late_action) && created.get(call.queue()) > Some(&now) {
                return Rule::Reply(error(400, "QueueDoesNotExist"));
            }
            Rule::Pass
        });
        let gateway = gateway.await;
        let creator = gateway.broker();
        creator.create_queue(name).await.unwrap();
        let publisher = if is_same_broker { creator } else { gateway.broker() };
        publisher.publish(name, "{}").await.unwrap();
    }
}

#[tokio::test]
async fn creating_waits_for_the_name_of_a_deleted_queue() {
    let mut refusals = std::iter::repeat_n(error(400, "QueueDeletedRecently"), 1);
    let gateway = Gateway::start(move |call| match &*call.action {
        "CreateQueue" => refusals.next().map_or(Rule::Pass, Rule::Reply),
        _ => Rule::Pass,
    });
    let (broker, logs) = (gateway.await.broker(), Logs::default());
    let _guard = log_to(logs.clone());
    broker.create_queue("reserved").await.unwrap();
    assert_eq!(logs.count("this name was deleted recently"), 1);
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
    let summary = DeadLetters::new(&broker, &queue).all().purge().await.unwrap();
    assert_eq!((summary.total, summary.done), (2, 2));
}

#[tokio::test]
async fn a_delay_of_more_than_15_minutes_is_refused() {
    let broker = broker(shared_server().await);
    let queue = new_queue(&broker, "delayed").await;
    let error = broker.publish_after(&queue, "{}", Duration::from_secs(901)).await.unwrap_err();
    assert!(error.to_string().contains("more than 15 minutes"), "{error}");
}

#[tokio::test]
async fn an_empty_reply_by_mistake_does_not_end_a_scan() {
    let scan = async |(queue, knows_count): (&str, bool)| {
        let (direct, letters) = (broker(shared_server().await), format!("{queue}.dlq"));
        direct.create_queue(queue).await.unwrap();
        try_join_all([(); 60].map(|()| direct.publish(&letters, "{}"))).await.unwrap();
        let mut receives = 0;
        let gateway = Gateway::start(move |call| {
            receives += u32::from(call.action == "ReceiveMessage");
            match &*call.action {
                "ReceiveMessage" if receives == 2 => Rule::Reply((200, "{}".into())),
                "GetQueueAttributes" if !knows_count => Rule::Reply(error(403, "AccessDeniedException")),
                _ => Rule::Pass,
            }
        });
        assert_eq!(gateway.await.broker().browse(&letters, 100).await.unwrap().len(), 60, "{queue}");
    };
    join_all([("gappy", true), ("gappy.fifo", true), ("gappy-uncounted", false)].map(scan)).await;
}
