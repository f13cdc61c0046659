//! Other connections that write.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use windlass::ErrorKind::{Refused, Timeout};
use windlass::Message;

use crate::support::{bounded, until};
use crate::{assert_fails, ids, set_up, set_up_with};

/// The runtime has one thread, so a blocking call would keep the test from committing.
#[tokio::test]
async fn a_publish_waits_for_the_lock_while_reads_go_on() {
    let (file, broker) = set_up().await;
    let application = file.connect();
    application.execute_batch("BEGIN IMMEDIATE").unwrap();
    let (published, ()) = tokio::join!(biased; broker.publish("orders", "a"), async {
        for _ in 0..20 {
            assert_eq!(broker.stats("orders").await.unwrap().ready, 0);
        }
        application.execute_batch("COMMIT").unwrap();
    });
    published.unwrap();
}

#[tokio::test]
async fn a_publish_that_gives_up_or_is_dropped_is_not_stored() {
    let (file, broker) = set_up_with("publish_timeout_ms=100").await;
    let application = file.connect();
    application.execute_batch("BEGIN IMMEDIATE").unwrap();
    assert!(assert_fails(broker.publish("orders", "a").await, Timeout, "`windlass_publish`").is_transient());
    assert!(futures::poll!(Box::pin(broker.publish("orders", "b"))).is_pending());
    application.execute_batch("COMMIT").unwrap();
    broker.create_queue("other").await.unwrap();
    assert_eq!(broker.stats("orders").await.unwrap().ready, 0);
}

#[tokio::test]
async fn a_refused_message_fails_alone_and_the_others_keep_their_order() {
    let (file, broker) = set_up().await;
    let application = file.connect();
    let trigger = "CREATE TRIGGER picky BEFORE INSERT ON windlass_messages WHEN new.id = '3'
        BEGIN SELECT RAISE(ABORT, 'not this one'); END; BEGIN IMMEDIATE";
    application.execute_batch(trigger).unwrap();
    let publish = |id: u8| broker.publish("orders", Message::new("").with_id(id.to_string()));
    let (mut results, ()) = tokio::join!(biased; join_all((0..6).map(publish)), async {
        application.execute_batch("COMMIT").unwrap();
    });
    assert_fails(results.remove(3), Refused, "a constraint or trigger");
    assert!(results.iter().all(Result::is_ok));
    assert_eq!(ids(&broker, "orders").await, ["0", "1", "2", "4", "5"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_brokers_leave_room_for_the_writes_of_the_application() {
    let ((file, broker), is_done) = (set_up().await, Arc::new(AtomicBool::new(false)));
    file.execute("CREATE TABLE shipments (item)");
    let mut floods = tokio::task::JoinSet::new();
    for broker in [broker.clone(), file.open("").await].into_iter().cycle().take(2_000) {
        let is_done = Arc::clone(&is_done);
        floods.spawn(async move {
            while !is_done.load(Ordering::Relaxed) {
                broker.publish("orders", "").await.unwrap();
            }
        });
    }
    let application = file.connect();
    // The default of sqlx and rusqlite.
    application.busy_timeout(Duration::from_secs(5)).unwrap();
    for round in 1..=10 {
        until("the brokers write", async || broker.stats("orders").await.unwrap().ready > round * 500).await;
        application.execute("INSERT INTO shipments VALUES ('lamp')", []).unwrap();
    }
    is_done.store(true, Ordering::Relaxed);
    bounded("the publishers end", floods.join_all()).await;
}

#[tokio::test]
async fn a_timeout_in_paused_time_names_that_cause() {
    let (file, broker) = set_up().await;
    broker.close().await.unwrap();
    // Without this lock, the answer could be faster than the jump of the time.
    let application = file.connect();
    application.execute_batch("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE").unwrap();
    tokio::time::pause();
    assert_fails(windlass::open(&file.url()).await, Timeout, "remove `start_paused`");
}
