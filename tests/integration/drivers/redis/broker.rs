//! The methods of `Broker`.

use tokio::sync::OnceCell;
use windlass::{Broker, ErrorKind};

use crate::support::broker_cases::broker_tests;
use crate::support::{Server, until};
use crate::{plain, run, start, url};

pub(crate) async fn connect() -> Broker {
    static SHARED: OnceCell<Server> = OnceCell::const_new();
    windlass::open(&url(SHARED.get_or_init(|| start(&[])).await)).await.unwrap()
}

broker_tests! {
    connect();
}

crate::support::cases::case!(
    run,
    restart_cases,
    tokio::test,
    an_ordered_consumer_continues_its_attempts,
    connect()
);

crate::support::imitation_cases::imitation_tests!("redis", connect());

#[tokio::test]
async fn a_missing_queue_is_not_created() {
    let server = start(&[]).await;
    let broker = windlass::open(&url(&server)).await.unwrap();
    assert_eq!(broker.publish("orders", "").await.unwrap_err().kind(), ErrorKind::Unroutable);
    let delayed = broker.publish_after("orders", "", std::time::Duration::from_secs(1)).await;
    assert_eq!(delayed.unwrap_err().kind(), ErrorKind::Unroutable);
    assert_eq!(broker.source("orders").await.err().unwrap().kind(), ErrorKind::NotFound);
    assert_eq!(run::<u32>(&plain(&server).await, "DBSIZE").await, 0);
}

#[tokio::test]
async fn a_delayed_message_can_be_browsed_without_a_consumer() {
    let broker = connect().await;
    broker.create_queue("unconsumed").await.unwrap();
    broker.publish_after("unconsumed", "{}", std::time::Duration::from_millis(10)).await.unwrap();
    until("the message is there", async || broker.browse("unconsumed", 1).await.unwrap().len() == 1).await;
}

#[tokio::test]
async fn a_queue_cannot_replace_another_key() {
    let server = start(&[]).await;
    run::<()>(&plain(&server).await, "SET orders 1").await;
    let broker = windlass::open(&url(&server)).await.unwrap();
    assert_eq!(broker.create_queue("orders").await.unwrap_err().kind(), ErrorKind::Refused);
    assert_eq!(run::<String>(&plain(&server).await, "GET orders").await, "1");
}

#[tokio::test]
async fn the_error_for_several_queues_names_the_one_that_failed() {
    let server = start(&[]).await;
    run::<()>(&plain(&server).await, "SET parcels 1").await;
    let broker = windlass::open(&url(&server)).await.unwrap();
    let error = broker.create_queues(["orders", "parcels", "mails"]).await.unwrap_err();
    assert_eq!(error.to_string().matches("queue parcels").count(), 1, "{error}");
    run::<()>(&plain(&server).await, "DEL parcels").await;
    broker.create_queues(["orders", "parcels", "mails"]).await.unwrap();
    assert_eq!(broker.stats("mails").await.unwrap().ready, 0);
}
