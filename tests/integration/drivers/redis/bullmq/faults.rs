//! Damaged jobs, full servers and slow networks.

use std::time::Duration;

use windlass::dead_letters::DeadLetters;
use windlass::source::{DeadLetter, Nack};
use windlass::{ErrorKind, Message};

use crate::support::ledger::{Ledger, publish};
use crate::support::{Direction, Proxy, receive, until};
use crate::{ack_next, counts, end_leases, plain, run, with_queue};

#[tokio::test]
async fn damaged_jobs_hold_up_no_other() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    for command in [
        "HSET bull:orders:options name job data {} opts {\"attempts\":[],\"backoff\":true,\"removeOnComplete\":\"x\"}",
        "HSET bull:orders:counts name job data {} opts [ atm x ats y stc -1 stacktrace { priority high",
        "HSET bull:orders:orphan name job data {} parentKey nowhere parent 7",
        "HSET bull:orders:empty name job",
        "HSET bull:orders:headers name job data {} windlass:id headers windlass:properties [",
        "SET bull:orders:string x",
        "LPUSH bull:orders:wait missing options string counts 0:1700000000000 headers orphan empty",
        "ZADD bull:orders:delayed 0 gone",
        "ZADD bull:orders:failed 0 removed",
    ] {
        run::<()>(&redis, command).await;
    }
    let source = broker.source("orders").await.unwrap();
    let mut held = Vec::new();
    for id in ["options", "counts", "orphan", "empty"] {
        let delivery = receive(&source).await;
        assert_eq!((delivery.message.id(), &delivery.message.body()[..]), (id, &b"{}"[..]));
        held.push(delivery);
    }
    for delivery in held {
        source.nack(delivery.receipt, Nack::retry("test")).await.unwrap();
        assert_eq!(ack_next(&source).await.attempt(), 2);
    }
    until("the queue is empty", async || counts(&broker).await == (0, 0, 0)).await;
    let letters = DeadLetters::new(&broker, "orders");
    let cause = |letter: &Message| DeadLetter::of(letter).unwrap().cause.code().to_owned();
    assert_eq!(
        letters.list().await.unwrap().iter().map(cause).collect::<Vec<_>>(),
        ["failed", "invalid_properties"]
    );
    assert_eq!((letters.clone().all().purge().await.unwrap().done, letters.count().await.unwrap()), (2, 0));
}

#[tokio::test]
async fn a_job_whose_settlement_fails_halfway_stays_in_the_queue() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    broker.publish("orders", "{}").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let delivery = receive(&source).await;
    run::<()>(&redis, "HSET bull:orders:1 opts {\"removeOnComplete\":false}").await;
    run::<()>(&redis, "SET bull:orders:completed x").await;
    let error = source.ack(delivery.receipt).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Refused && error.to_string().contains("wrong type"), "{error}");
    run::<()>(&redis, "DEL bull:orders:completed").await;
    assert_eq!(ack_next(&source).await.id(), delivery.message.id());
}

#[tokio::test]
async fn a_counter_that_is_behind_overwrites_no_job() {
    let (server, broker) = with_queue().await;
    broker.publish("orders", "1").await.unwrap();
    run::<()>(&plain(&server).await, "DEL bull:orders:id").await;
    broker.publish("orders", "2").await.unwrap();
    assert_eq!(
        broker.browse("orders", 9).await.unwrap().iter().map(Message::body).collect::<Vec<_>>(),
        ["1", "2"]
    );
}

#[tokio::test]
async fn a_full_server_refuses_new_jobs_and_is_drained() {
    let (server, broker) = with_queue().await;
    for body in ["1", "2"] {
        broker.publish("orders", body).await.unwrap();
    }
    run::<()>(&plain(&server).await, "CONFIG SET maxmemory 1").await;
    assert_eq!(broker.publish("orders", "3").await.unwrap_err().kind(), ErrorKind::Refused);
    let source = broker.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "2");
    assert_eq!(DeadLetters::new(&broker, "orders").all().purge().await.unwrap().done, 1);
    assert_eq!(counts(&broker).await, (0, 0, 0));
}

#[tokio::test]
async fn a_job_cannot_report_after_its_delivery() {
    let (server, broker) = with_queue().await;
    broker.publish("orders", "{}").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let message = receive(&source).await.message;
    end_leases(&server).await;
    let job = message.metadata::<windlass::bullmq::Job>().unwrap();
    assert_eq!(job.set_progress(&50).await.unwrap_err().kind(), ErrorKind::Stale);
    assert_eq!(job.log("late").await.unwrap_err().kind(), ErrorKind::Stale);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_distant_server_gets_jobs_in_batches() {
    let (server, near) = with_queue().await;
    let confirmed = publish(near.clone(), "orders".into(), 0..2_000).await;
    let (proxy, ledger) = (Proxy::start(server.port()), Ledger::default());
    proxy.delay(Direction::ToBroker, Duration::from_millis(20));
    let far = windlass::open(&format!("bullmq://127.0.0.1:{}", proxy.port())).await.unwrap();
    let consumer = ledger.consume(&far, "orders").await;
    ledger.check("20 ms away", &near, "orders", &confirmed).await;
    consumer.stop().await;
    let stats: String = run(&plain(&server).await, "INFO commandstats").await;
    let takes: u32 = stats
        .split("cmdstat_zrangebyscore:calls=")
        .nth(1)
        .unwrap()
        .split(',')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    assert!(takes < 500, "{takes} fetches");
}
