//! The methods of `Broker`.

use std::time::Duration;

use serde_json::json;
use tokio::sync::OnceCell;
use windlass::bullmq::{JobOptions, NAME};
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;
use windlass::{Broker, ErrorKind, Message};

use crate::support::Server;
use crate::support::broker_cases::{broker_tests, refused_names_leave_no_queue};
use crate::{Shop, counts, plain, receive, run, start, url, with_queue};

pub(crate) async fn connect(lease: Duration) -> Broker {
    static SHARED: OnceCell<Server> = OnceCell::const_new();
    let url = url(SHARED.get_or_init(|| start(&[])).await);
    windlass::open(&format!("{url}?lease_ms={}", lease.as_millis())).await.unwrap()
}

pub(crate) const LEASE: Duration = Duration::from_secs(30);

broker_tests! {
    connect(LEASE);
}

crate::support::cases::case!(
    run,
    broker_cases,
    tokio::test,
    claims_and_broadcasts_are_unsupported,
    connect(LEASE)
);

crate::support::cases::case!(
    run,
    restart_cases,
    tokio::test,
    an_ordered_consumer_continues_its_attempts,
    connect(LEASE)
);

crate::support::imitation_cases::imitation_tests!("bullmq", connect(LEASE));

#[tokio::test]
async fn a_missing_queue_is_not_created() {
    let server = start(&[]).await;
    let broker = windlass::open(&url(&server)).await.unwrap();
    assert_eq!(broker.publish("orders", "").await.unwrap_err().kind(), ErrorKind::Unroutable);
    assert_eq!(broker.stats("orders").await.unwrap_err().kind(), ErrorKind::NotFound);
    for queue in ["orders", "orders.dlq"] {
        assert_eq!(broker.source(queue).await.err().unwrap().kind(), ErrorKind::NotFound, "{queue}");
    }
    assert_eq!(run::<u32>(&plain(&server).await, "DBSIZE").await, 0);
}

#[tokio::test]
async fn what_bullmq_cannot_store_is_refused_with_the_fix() {
    let (_server, broker) = with_queue().await;
    let urgent = Message::new("{}").with_metadata(JobOptions::default().with_priority(1 << 21));
    let other_letters = windlass::source::SourceOptions::default().with_dead_letter_queue("failed");
    for (error, kind, fix) in [
        (broker.create_queue("shop:orders").await.err(), ErrorKind::Invalid, "`prefix`"),
        (broker.publish("orders", urgent).await.err(), ErrorKind::Invalid, "at most 2097151"),
        (
            broker.publish("orders", Message::new("").with_header(NAME, 7)).await.err(),
            ErrorKind::Invalid,
            NAME,
        ),
        (
            broker.publish("orders.dlq", "{}").await.err(),
            ErrorKind::Unsupported,
            "publish to \"orders\" instead",
        ),
        (
            broker.source_with("orders", &other_letters).await.err(),
            ErrorKind::Unsupported,
            "remove the option",
        ),
    ] {
        let error = error.expect(fix);
        assert!(error.kind() == kind && error.to_string().contains(fix), "{error}");
    }
    assert_eq!(counts(&broker).await, (0, 0, 0));
}

with_both_versions!(jobs_are_browsed_in_the_order_of_their_delivery, a_deleted_queue_leaves_no_key);

async fn jobs_are_browsed_in_the_order_of_their_delivery(mut shop: Shop) {
    let add = "for (const [jobId, opts] of Object.entries({ d: { priority: 2 }, c: { priority: 1 }, b: {}, a: { lifo: true }, e: { delay: 1e6 } })) {
        await kept.queue.add('job', {}, { jobId, ...opts });
    }";
    shop.node.run(add).await;
    assert_eq!(counts(&shop.broker).await, (4, 0, 1));
    for limit in 0..6 {
        let browsed = shop.broker.browse("orders", limit).await.unwrap();
        assert_eq!(browsed.iter().map(Message::id).collect::<Vec<_>>(), ["a", "b", "c", "d"][..limit.min(4)]);
    }
    let source = shop.source().await;
    for id in ["a", "b", "c", "d"] {
        assert_eq!(receive(&source).await.message.id(), id);
    }
}

async fn a_deleted_queue_leaves_no_key(mut shop: Shop) {
    let fill = "
        await (await open('steps', { prefix: 'bull:orders' })).add('of another queue', {});
        await kept.queue.addBulk(Array.from({ length: 1200 }, () => ({ name: 'many', data: {} })));
        for (const story of ['priorities', 'deduplication', 'failing_flows', 'schedulers']) {
            await stories[story](kept.queue, new bullmq.FlowProducer({ connection }));
        }";
    shop.node.run(fill).await;
    let source = shop.source().await;
    let _held = receive(&source).await;
    source.release().await.unwrap();
    shop.broker.delete_queue("orders").await.unwrap();
    let left = "return [(await redis.keys('*')).filter((key) => !key.includes(':steps:')), await redis.llen('bull:orders:steps:wait')]";
    assert_eq!(shop.node.run(left).await, json!([[], 1]));
}

#[tokio::test]
async fn the_dead_letters_of_a_deleted_queue_stay() {
    let mut shop = Shop::open(6).await;
    shop.broker.publish("orders", "1").await.unwrap();
    let source = shop.source().await;
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    source.close().await.unwrap();
    shop.broker.delete_queue("orders").await.unwrap();
    let letters = DeadLetters::new(&shop.broker, "orders");
    assert_eq!(letters.redrive().await.unwrap_err().kind(), ErrorKind::Unroutable);
    shop.node.run("await kept.queue.add('job', 2)").await;
    assert_eq!(letters.list().await.unwrap()[0].body(), "1");
    shop.broker.delete_queue("orders.dlq").await.unwrap();
    assert_eq!((letters.count().await.unwrap(), counts(&shop.broker).await), (0, (1, 0, 0)));
}

#[tokio::test]
async fn several_queues_are_refused_for_one_name_that_this_broker_cannot_use() {
    let broker = connect(LEASE).await;
    refused_names_leave_no_queue(&broker, &["eu:orders"]).await;
}
