//! Handlers that return a `Forward`.

use std::collections::HashSet;

use futures::{StreamExt, TryStreamExt};
use windlass::handler::Forward;
use windlass::inbox::Inbox;
use windlass::topology::{QueueSpec, Topology};
use windlass::{Context, Message, QueueConsumer};

use crate::broker_with;
use crate::support::{bounded, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_message_stays_behind_a_large_one() {
    let (_, broker) = broker_with("uploads").await;
    broker.create_keyed_queue("parts", 1).await.unwrap();
    broker
        .publish_all("uploads", (0..10).map(|key| Message::new("null").with_key(key)))
        .try_collect::<()>()
        .await
        .unwrap();
    let split = async |(): (), _: Context| {
        anyhow::Ok(Forward::new().publish("parts", vec![b'x'; 1_100_000]).publish("parts", "end"))
    };
    let source = broker.source("uploads").await.unwrap();
    let consumer = QueueConsumer::new(source, Forward::with(broker.clone(), split)).start().unwrap();
    until("all are forwarded", async || consumer.stats().acked == 10).await;

    let parts = broker.source("parts").await.unwrap().deliveries().take(20).and_then(async |delivery| {
        let size = delivery.message().body().len();
        delivery.ack().await.map(|()| size)
    });
    let sizes: Vec<_> = bounded("all parts arrive", parts.try_collect()).await.unwrap();
    assert_eq!(sizes, [1_100_000, 3].repeat(10));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_customer_gets_one_mail_after_a_full_queue_has_refused_some() {
    let (_, broker) = broker_with("campaigns").await;
    let mails =
        QueueSpec::new("mails").argument("x-max-length", 100).argument("x-overflow", "reject-publish");
    broker.declare(&Topology::new().queue(mails)).await.unwrap();
    broker.publish("campaigns", "null").await.unwrap();
    let mail = async |(): (), _: Context| {
        let customers = HashSet::<u32>::from_iter(0..200).into_iter();
        anyhow::Ok(
            customers
                .fold(Forward::new(), |forward, customer| forward.publish("mails", customer.to_string())),
        )
    };
    let source = broker.source("campaigns").await.unwrap();
    let often = windlass::consumer::RetryPolicy::delays([std::time::Duration::from_secs(1); 100]);
    let consumer =
        QueueConsumer::new(source, Forward::with(broker.clone(), mail)).retry_policy(often).start().unwrap();
    until("the queue is full", async || consumer.stats().retried > 0).await;

    let (mut keys, mut customers) = (HashSet::new(), HashSet::new());
    let mut mails = broker.source("mails").await.unwrap().payloads::<u32>();
    while customers.len() < 200 {
        let (customer, delivery) = bounded("a mail arrives", mails.try_next()).await.unwrap().unwrap();
        let is_new = keys.insert(Inbox::new("mailer").message_key("mails", delivery.message()).unwrap());
        assert_eq!(customers.insert(customer), is_new, "customer {customer}");
        delivery.ack().await.unwrap();
    }
}
