//! The ids of forwarded messages, as the inbox of the next service sees them.

use std::collections::HashSet;
use std::time::Duration;

use windlass::clock::ControlledClock;
use windlass::handler::Forward;
use windlass::inbox::Inbox;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::{Context, Message, QueueConsumer};

use crate::bench::secs;

/// Returns the mails that an inbox lets through.
fn sent(mails: &MemoryQueue) -> Vec<Message> {
    let mut keys = HashSet::new();
    let is_new = |mail: &Message| keys.insert(Inbox::new("mailer").message_key("mails", mail).unwrap());
    mails.messages().into_iter().filter(is_new).collect()
}

/// Forwards a mail to 200 customers, in another order each time. Only half of the first try arrives.
async fn mail_customers(add: fn(Forward, u32, &Context) -> Forward) -> Vec<Message> {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let (campaigns, mails) = (memory.queue("campaigns"), memory.queue("mails"));
    campaigns.publish(Message::new("null").with_id("spring"));
    let mail = move |(): (), context: Context| async move {
        let add = |forward, customer| add(forward, customer, &context);
        anyhow::Ok(match context.attempt() {
            1 => (0..200).step_by(2).fold(Forward::new(), add).publish("missing", ""),
            _ => (0..200).rev().fold(Forward::new(), add),
        })
    };
    let _consumer =
        QueueConsumer::new(campaigns.source(), Forward::with(memory.broker(), mail)).start().unwrap();
    clock.advance(secs(300)).await;
    assert_eq!((campaigns.acked(), mails.messages().len()), (1, 300));
    sent(&mails)
}

fn assert_each_once<T: Eq + std::hash::Hash>(mails: &[Message], customer: impl Fn(&Message) -> T) {
    assert_eq!((mails.len(), HashSet::<_>::from_iter(mails.iter().map(customer)).len()), (200, 200));
}

#[tokio::test]
async fn each_customer_gets_one_mail_whatever_the_order_of_the_retry() {
    let mails = mail_customers(|forward, customer, _| forward.publish("mails", customer.to_string())).await;
    assert_each_once(&mails, |mail| mail.body().clone());
}

#[tokio::test]
async fn the_customer_can_be_in_a_header_or_in_the_key() {
    let in_header = |forward: Forward, customer, _: &_| {
        forward.publish("mails", Message::new("").with_header("to", customer))
    };
    assert_each_once(&mail_customers(in_header).await, |mail| mail.headers().get("to").unwrap().as_i64());
    let in_key =
        |forward: Forward, customer, _: &_| forward.publish("mails", Message::new("").with_key(customer));
    assert_each_once(&mail_customers(in_key).await, |mail| mail.key().map(String::from));
}

#[tokio::test]
async fn an_own_id_stands_for_a_payload_that_changes() {
    let mails = mail_customers(|forward, customer, context| {
        let mail = Message::new(format!("attempt {}", context.attempt())).with_key(customer);
        forward.publish("mails", mail.with_id(customer.to_string()))
    });
    assert_each_once(&mails.await, |mail| mail.key().map(String::from));
}

#[tokio::test]
async fn mails_with_one_id_all_arrive() {
    let mails = mail_customers(|forward, customer, _| {
        forward.publish("mails", Message::new(customer.to_string()).with_id("spring"))
    });
    assert_each_once(&mails.await, |mail| mail.body().clone());
}

#[tokio::test]
async fn equal_mails_all_arrive() {
    assert_eq!(mail_customers(|forward, _, _| forward.publish("mails", "hello")).await.len(), 200);
    let reminders = mail_customers(|forward, number, _| {
        forward.publish_after("mails", "hello", Duration::from_secs(number.into()))
    });
    assert_eq!(reminders.await.len(), 200);
}

#[tokio::test]
async fn each_subscriber_forwards_its_own_mails_unless_they_share_a_scope() {
    for (scope, expected) in [(None, 20), (Some("billing"), 10)] {
        let memory = MemoryBroker::new();
        let (broker, mails) = (memory.broker(), memory.queue("mails"));
        let mail = async |(): (), _: Context| anyhow::Ok(Forward::new().publish("mails", "thanks"));
        let mut consumers = Vec::new();
        for _ in 0..2 {
            let source = broker.subscribe("orders").await.unwrap();
            consumers.push(match scope {
                None => QueueConsumer::new(source, Forward::with(broker.clone(), mail)).start(),
                Some(scope) => {
                    QueueConsumer::new(source, Forward::with_scope(broker.clone(), scope, mail)).start()
                }
            });
        }
        for _ in 0..10 {
            broker.broadcast("orders", "null").await.unwrap();
        }
        mails.until(|mails| mails.messages().len() == 20).await.unwrap();
        assert_eq!(sent(&mails).len(), expected);
    }
}
