//! One count finds the key whose first message keeps failing, while other keys flow.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use tokio_postgres::NoTls;
use windlass::clock::ControlledClock;
use windlass::memory::MemoryBroker;
use windlass::overview::{Overview, QueueStatus, Verdict};
use windlass::source::{Nack, Receipt};
use windlass::{Broker, Message, MessageSource};

use crate::sites::Site;
use crate::support::receive;
use crate::support::redis::{plain, run};
use crate::support::sqlite::File;

const FIVE_MINUTES: Duration = Duration::from_secs(300);
const PAUSE: Duration = Duration::from_secs(2);

/// The first key is only busy, and has both the longest line and the oldest message.
const KEYS: [&str; 6] = ["busy", "busy", "busy", "busy", "account-7", "account-7"];

async fn fill(broker: &Broker) {
    broker.create_keyed_queue("orders", 1).await.unwrap();
    for key in KEYS {
        broker.publish("orders", Message::new("{}").with_key(key)).await.unwrap();
    }
}

/// Returns the receipts of the first messages of `busy` and `account-7`.
async fn receive_both(source: &Arc<dyn MessageSource>) -> (Receipt, Receipt) {
    let mut both = [receive(source).await, receive(source).await];
    both.sort_by_key(|delivery| delivery.message.key().as_deref() != Some("busy"));
    both.map(|delivery| delivery.receipt).into()
}

async fn count(broker: &Broker) -> QueueStatus {
    Overview::new(broker).read().await.unwrap().remove(0)
}

#[track_caller]
fn expect_blocked(status: &QueueStatus) {
    assert!(matches!(status.verdict, Verdict::KeyBlocked(time) if time >= FIVE_MINUTES), "{status:?}");
    assert!(status.remark().unwrap().contains(r#"key "account-7""#), "{status:?}");
}

#[tokio::test]
async fn a_key_is_blocked_from_the_first_count_until_its_retry_succeeds() {
    let clock = ControlledClock::new();
    let broker = MemoryBroker::with_clock(clock.clone()).broker();
    fill(&broker).await;
    let source = broker.source("orders").await.unwrap();
    let (busy, failing) = receive_both(&source).await;
    source.nack(failing, Nack::retry_after(FIVE_MINUTES + 2 * PAUSE, "down")).await.unwrap();
    clock.advance(FIVE_MINUTES).await;

    let mut watch = Overview::new(&broker).watch();
    let mut read = async || watch.read().await.unwrap().remove(0);
    expect_blocked(&read().await);
    source.ack(busy).await.unwrap();
    let _next = receive(&source).await;
    clock.advance(PAUSE).await;
    expect_blocked(&read().await);

    clock.advance(PAUSE).await;
    let retried = receive(&source).await.receipt;
    expect_blocked(&read().await);
    source.ack(retried).await.unwrap();
    let _freed = receive(&source).await;
    let status = read().await;
    assert_eq!((status.verdict, status.remark()), (Verdict::Moving, None));
}

#[tokio::test]
async fn a_brief_retry_in_a_long_line_blocks_no_key() {
    let clock = ControlledClock::new();
    let broker = MemoryBroker::with_clock(clock.clone()).broker();
    fill(&broker).await;
    let source = broker.source("orders").await.unwrap();
    let (busy, failing) = receive_both(&source).await;
    clock.advance(FIVE_MINUTES).await;

    let mut watch = Overview::new(&broker).watch();
    assert!(!watch.read().await.unwrap()[0].verdict.is_warning());
    source.ack(busy).await.unwrap();
    let _next = receive(&source).await;
    source.nack(failing, Nack::retry_after(2 * PAUSE, "down")).await.unwrap();
    clock.advance(PAUSE).await;
    assert_eq!(watch.read().await.unwrap()[0].verdict, Verdict::Moving);
}

/// Checks a queue whose waiting messages are five minutes old, while the retry waits and while it runs.
async fn check(site: &Site) {
    let source = site.broker.source("orders").await.unwrap();
    let (_busy, failing) = receive_both(&source).await;
    assert_eq!(count(&site.broker).await.remark(), None);
    source.nack(failing, Nack::retry_after(FIVE_MINUTES, "down")).await.unwrap();
    let texts = ["WARNING: key blocked for 5m", r#"key "account-7""#, "messages list"];
    site.program.run("status --interval 0s").await.expect(0, &texts);

    site.program.run("messages run-now orders --yes").await.expect(0, &[]);
    let retried = receive(&source).await;
    expect_blocked(&count(&site.broker).await);
    source.ack(retried.receipt).await.unwrap();
    assert_eq!(count(&site.broker).await.remark(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_names_the_blocked_key() {
    let site = Site::postgres().await;
    fill(&site.broker).await;
    let (client, connection) = tokio_postgres::connect(&site.url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute("UPDATE windlass.messages SET due_at = due_at - interval '301 s'").await.unwrap();
    check(&site).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sqlite_names_the_blocked_key() {
    let site = Site::sqlite().await;
    fill(&site.broker).await;
    File::of_thread().execute("UPDATE windlass_messages SET due_at = due_at - 301000");
    check(&site).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_names_the_blocked_key() {
    let site = Site::redis().await;
    site.broker.create_keyed_queue("orders", 1).await.unwrap();
    let redis = plain(site.server.as_ref().unwrap()).await;
    let published = (site.broker.clock().wall() - FIVE_MINUTES - PAUSE).duration_since(UNIX_EPOCH).unwrap();
    for (number, key) in KEYS.iter().enumerate() {
        let id = format!("{}-{number}", published.as_millis());
        run::<()>(&redis, &format!("XADD orders {id} body 1 windlass-key {key}")).await;
    }
    check(&site).await;
}
