//! A consumer that keeps an order by itself warns about a second one, on each broker that can tell.

use std::time::Duration;

use futures::TryStreamExt;
use windlass::clock::{Clock, SystemClock};
use windlass::{Broker, ConsumerHandle, Context, HandlerError, Message, QueueConsumer};

use super::site::Site;
use crate::support::{Logs, log_to, until};

const WARNING: &str = "use a keyed queue";

macro_rules! on_brokers {
    ($($broker:ident),+) => {$(
        #[tokio::test]
        async fn $broker() {
            only_a_second_consumer_causes_a_warning(&Site::$broker().await).await;
        }
    )+};
}

on_brokers!(amqp10, bullmq, nats, postgres, rabbitmq_quorum, redis, sqlite);

async fn work((): (), _: Context) -> Result<(), HandlerError> {
    SystemClock.sleep(Duration::from_millis(20)).await;
    Ok(())
}

async fn consume(broker: &Broker) -> ConsumerHandle {
    QueueConsumer::new(broker.source("orders").await.unwrap(), work).ordered_by_key().start().unwrap()
}

async fn publish(broker: &Broker, count: u32) {
    let messages = (0..count).map(|key| Message::new("null").with_key(key));
    broker.publish_all("orders", messages).try_collect::<()>().await.unwrap();
}

async fn only_a_second_consumer_causes_a_warning(site: &Site) {
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    let broker = windlass::open(&site.url).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let first = consume(&broker).await;
    for round in 1..=4 {
        publish(&broker, 15).await;
        until("the messages are handled", async || first.stats().acked == round * 15).await;
    }
    assert_eq!(logs.count(WARNING), 0, "{}", logs.text());

    let _second = consume(&windlass::open(&site.url).await.unwrap()).await;
    until("a consumer warns", async || {
        publish(&broker, 15).await;
        logs.count(WARNING) > 0
    })
    .await;
}
