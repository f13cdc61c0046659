//! The keys that an inbox has for messages whose publisher is another client, and has set no id.

use windlass::dead_letters::DeadLetters;
use windlass::inbox::Inbox;
use windlass::source::Nack;
use windlass::transfer::Transfer;
use windlass::{Broker, Message};

use crate::sites::Site;
use crate::support::{receive, until};

fn key(message: &Message) -> Option<String> {
    Inbox::new("billing").message_key("orders", message).ok()
}

/// Receives the only message of a queue, and settles it.
async fn take(broker: &Broker, queue: &str, nack: Option<Nack>) -> Message {
    let source = broker.source(queue).await.unwrap();
    let delivery = receive(&source).await;
    match nack {
        Some(nack) => source.nack(delivery.receipt, nack).await.unwrap(),
        None => source.ack(delivery.receipt).await.unwrap(),
    }
    source.close().await.unwrap();
    delivery.message
}

/// Sends a message to each of two queues that have one name, as after a loss of all data.
async fn check_recreated_queue(site: &Site, send: impl AsyncFn(&'static str)) {
    let mut messages = Vec::new();
    for body in ["1", "2"] {
        site.broker.create_queue("recreated").await.unwrap();
        send(body).await;
        messages.push(take(&site.broker, "recreated", None).await);
        site.broker.delete_queue("recreated").await.unwrap();
    }
    assert_eq!(messages[0].id(), messages[1].id());
    assert!(key(&messages[0]).is_some() && key(&messages[1]).is_some());
    assert_ne!(key(&messages[0]), key(&messages[1]));
}

async fn redis_command(site: &Site, command: &[&str]) {
    let client = redis::Client::open(site.url.replace("bullmq:", "redis:")).unwrap();
    let mut connection = client.get_multiplexed_async_connection().await.unwrap();
    redis::cmd(command[0]).arg(&command[1..]).exec_async(&mut connection).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_that_comes_again_on_redis_is_a_new_message() {
    let site = Site::redis().await;
    check_recreated_queue(&site, async |body| {
        redis_command(&site, &["XADD", "recreated", "1-1", "body", body]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_of_redis_keeps_its_key_through_a_requeue_and_the_end_of_its_lease() {
    let site = Site::redis().await;
    let broker = windlass::open(&format!("{}?lease_ms=1000", site.url)).await.unwrap();
    for (queue, is_trimmed) in [("kept", false), ("trimmed", true)] {
        broker.create_queue(queue).await.unwrap();
        redis_command(&site, &["XADD", queue, "*", "body", "lamp"]).await;
        let source = broker.source(queue).await.unwrap();
        let first = receive(&source).await;
        assert!(key(&first.message).is_some());
        if is_trimmed {
            redis_command(&site, &["XTRIM", queue, "MAXLEN", "0"]).await;
        }
        source.nack(first.receipt, Nack::requeue_now("test")).await.unwrap();
        // This delivery is never settled.
        let requeued = receive(&source).await;
        let expired = take(&broker, queue, None).await;
        assert_eq!(
            [key(&requeued.message), key(&expired)],
            [key(&first.message), key(&first.message)],
            "{queue}"
        );
        source.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_that_comes_again_on_bullmq_is_a_new_message() {
    let site = Site::bullmq().await;
    check_recreated_queue(&site, async |body| {
        redis_command(&site, &["HSET", "bull:recreated:1", "name", "order", "data", body, "opts", "{}"])
            .await;
        redis_command(&site, &["LPUSH", "bull:recreated:wait", "1"]).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_that_comes_again_on_nats_is_a_new_message() {
    let site = Site::nats().await;
    let plain = async_nats::jetstream::new(async_nats::connect(&site.url).await.unwrap());
    check_recreated_queue(&site, async |body| {
        let subject = plain.get_stream("recreated").await.unwrap().cached_info().config.subjects[0].clone();
        plain.publish(subject, body.into()).await.unwrap().await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_on_kafka_counts_together_with_the_body() {
    use rdkafka::producer::{FutureProducer, FutureRecord};

    let (site, kafka) = (Site::kafka().await, crate::support::kafka::Kafka::shared().await);
    site.broker.create_queue("positions").await.unwrap();
    let producer: FutureProducer = kafka.config().create().unwrap();
    let record = FutureRecord::<(), str>::to("positions").partition(0).payload("1");
    producer.send_result(record).unwrap().await.unwrap().unwrap();
    let message = take(&site.broker, "positions", None).await;
    assert_eq!(message.id(), "positions-0-0");
    assert_ne!(key(&message).unwrap(), key(&message.with_body("2")).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invented_id_stays_unusable_in_each_copy_and_on_another_broker() {
    for site in [Site::rabbitmq().await, Site::amqp10().await] {
        site.broker.create_queue("orders").await.unwrap();
        let url = site.url.replace("amqp10:", "amqp:");
        let plain = lapin::Connection::connect(&url, lapin::ConnectionProperties::default()).await.unwrap();
        let channel = plain.create_channel().await.unwrap();
        let (options, properties) = Default::default();
        channel.basic_publish("".into(), "orders".into(), options, b"lamp", properties).await.unwrap();

        // Before RabbitMQ 4.3, a copy replaces a message that is requeued often.
        let source = site.broker.source("orders").await.unwrap();
        for _ in 0..25 {
            let delivery = receive(&source).await;
            assert_eq!(key(&delivery.message), None);
            source.nack(delivery.receipt, Nack::requeue_now("test")).await.unwrap();
        }
        source.close().await.unwrap();

        let retry = Nack::retry_after(std::time::Duration::from_millis(10), "test");
        let letters = DeadLetters::new(&site.broker, "orders");
        assert_eq!(key(&take(&site.broker, "orders", Some(retry)).await), None);
        assert_eq!(key(&take(&site.broker, "orders", Some(Nack::dead_letter("test"))).await), None);
        until("the dead letter is counted", async || letters.count().await.unwrap() == 1).await;
        assert_eq!(letters.redrive().await.unwrap().done, 1);
        until("the copy is counted", async || site.broker.stats("orders").await.unwrap().ready == 1).await;

        let other = windlass::open("memory:").await.unwrap();
        other.create_queue("orders").await.unwrap();
        assert_eq!(Transfer::new(&site.broker, "orders", &other, "orders").run().await.unwrap().moved, 1);
        assert_eq!(key(&take(&other, "orders", None).await), None);
    }
}
