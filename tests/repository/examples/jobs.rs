//! Tests `examples/jobs.rs`.

use windlass::clock::ControlledClock;
use windlass::memory::MemoryBroker;

use crate::support::sqlite::File;
use crate::support::{receive, until};

#[path = "../../../examples/jobs.rs"]
#[allow(dead_code)]
mod example;

#[tokio::test]
async fn the_codes_of_new_users_overtake_their_imports() {
    let file = File::new();
    let broker = file.open("").await;
    broker.create_queue(example::JOBS).await.unwrap();
    let mut database = rusqlite::Connection::open(file.path()).unwrap();
    database.execute_batch(example::TABLE).unwrap();
    for mail in ["a", "b"] {
        example::sign_up(&mut database, mail.into()).unwrap();
    }
    let source = broker.source(example::JOBS).await.unwrap();
    for expected in [("confirm", "\"a\""), ("confirm", "\"b\""), ("import", "\"a\""), ("import", "\"b\"")] {
        let message = receive(&source).await.message;
        assert_eq!((message.kind().unwrap(), str::from_utf8(message.body()).unwrap()), expected);
    }
    source.close().await.unwrap();

    let consumer = example::serve(&broker).await.unwrap();
    until("the jobs have run", async || consumer.stats().acked >= 4).await;
    assert_eq!(consumer.stop().await.stats.dead_lettered, 0);
}

#[tokio::test]
async fn three_replicas_write_each_report_once() {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let jobs = memory.queue(example::JOBS);
    let mut replicas = Vec::new();
    for _ in 0..3 {
        replicas.push(example::serve(&memory.broker()).await.unwrap());
    }
    clock.advance(std::time::Duration::from_mins(1)).await;
    assert_eq!(jobs.acked(), 6);
}
