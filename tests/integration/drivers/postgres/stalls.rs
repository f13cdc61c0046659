//! A server that hides messages, or keeps them from a consumer, without an error.

use bytes::Bytes;
use windlass::codec::Raw;
use windlass::consumer::{Progress, StallReason};
use windlass::source::Health;
use windlass::{Context, ErrorKind, HandlerError, QueueConsumer};

use crate::idle::{FETCHES, calls, counting_server};
use crate::support::{Logs, log_to, receive, until};
use crate::{assert_fails, connect, end_sessions, migrate, new_database, url};

#[tokio::test]
async fn row_level_security_without_a_policy_is_refused_with_the_fix() {
    let (user, url) = new_database("hidden").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&user).await.unwrap());
    let hide = "GRANT USAGE ON SCHEMA windlass TO hidden; GRANT ALL ON windlass.messages, windlass.queues TO hidden;
        SELECT windlass.publish('orders', 'a');
        ALTER TABLE windlass.messages ENABLE ROW LEVEL SECURITY; ALTER TABLE windlass.queues ENABLE ROW LEVEL SECURITY;
        CREATE POLICY reading ON windlass.messages FOR SELECT USING (true);
        CREATE POLICY others ON windlass.queues TO pg_monitor USING (true)";
    owner.batch_execute(hide).await.unwrap();
    for table in ["windlass.messages", "windlass.queues"] {
        let fix = format!("CREATE POLICY windlass ON {table} TO <user> USING (true)");
        assert_fails(broker.source("orders").await, ErrorKind::Refused, &fix);
        owner.batch_execute(&fix.replace("<user>", "hidden")).await.unwrap();
    }
    let source = broker.source("orders").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
}

#[tokio::test]
async fn rows_that_security_hides_are_not_counted_as_none() {
    let (user, url) = new_database("blind").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&user).await.unwrap());
    let hide = "GRANT USAGE ON SCHEMA windlass TO blind; GRANT SELECT ON windlass.messages, windlass.queues TO blind;
        SELECT windlass.publish('orders', 'a'); ALTER TABLE windlass.messages ENABLE ROW LEVEL SECURITY";
    owner.batch_execute(hide).await.unwrap();
    let fix = "CREATE POLICY windlass ON windlass.messages TO <user> USING (true)";
    assert_fails(broker.stats("orders").await, ErrorKind::Refused, fix);
    assert_fails(broker.browse("orders", 1).await, ErrorKind::Refused, fix);
    owner.batch_execute(&fix.replace("<user>", "blind")).await.unwrap();
    assert_eq!(broker.stats("orders").await.unwrap().ready, 1);
}

#[tokio::test]
async fn a_consumer_reports_messages_that_another_transaction_has_locked() {
    let (server, owner, broker) = counting_server().await;
    let (locker, logs) = (connect(&url(&server)).await, Logs::default());
    let _logging = log_to(logs.clone());
    let add = "INSERT INTO windlass.messages (queue, body, due_at) VALUES ('orders', 'a', now() - interval '1 min')";
    owner.batch_execute(add).await.unwrap();
    locker.batch_execute("BEGIN; SELECT FROM windlass.messages FOR UPDATE").await.unwrap();
    let handle = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
    let consumer =
        QueueConsumer::with_codec(broker.source("orders").await.unwrap(), Raw, handle).start().unwrap();
    until("it fetches in vain", async || calls(&owner, FETCHES).await > 5).await;
    // Otherwise, the next check is a minute away.
    end_sessions(&owner, "application_name", "windlass").await;

    until("it warns", async || logs.count("another transaction has locked") == 2).await;
    assert!(matches!(consumer.progress(), Progress::Stalled(stall) if stall.reason == StallReason::Blocked));
    assert_eq!(consumer.health(), Health::Ready);
    locker.batch_execute("ROLLBACK").await.unwrap();
    until("it goes on", async || consumer.stats().acked == 1 && consumer.progress() == Progress::Idle).await;
    until("it says so", async || logs.count("no longer stalled") == 1).await;
}

#[tokio::test]
async fn a_sequence_that_lags_after_logical_replication_is_named_with_the_fix() {
    let (_, url) = new_database("lagging").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    let copy = "INSERT INTO windlass.messages (number, queue, body) OVERRIDING SYSTEM VALUE
        SELECT generate_series(1, 100), 'orders', 'a'";
    owner.batch_execute(copy).await.unwrap();
    let error = assert_fails(broker.publish("orders", "b").await, ErrorKind::Refused, "setval").to_string();
    owner.batch_execute(error.split('`').nth(1).unwrap()).await.unwrap();
    broker.publish("orders", "b").await.unwrap();
}
