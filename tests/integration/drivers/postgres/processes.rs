//! Consumers in other processes, which are killed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use windlass::codec::Raw;
use windlass::postgres::{Postgres, claim};
use windlass::source::SourceOptions;
use windlass::{Broker, Context, HandlerError, QueueConsumer};

use crate::support::child::{Child, arguments, send};
use crate::support::ledger::{Ledger, handle_as_child, publish, size};
use crate::support::{is_empty, until};
use crate::{connect, set_up, shared_server, url};

async fn short_leases(url: &str) -> Broker {
    Postgres::from_url(url).unwrap().lease(Duration::from_secs(1)).connect().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the next test"]
async fn child_that_consumes() {
    let [url, queue, count] = arguments().try_into().unwrap();
    handle_as_child(short_leases(&url).await, &queue, count.parse().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_consumer_loses_no_message() {
    let ((_, _, queue), count, ledger) = (set_up("killed-consumer").await, size(2_000), Ledger::default());
    let url = url(shared_server().await);
    let broker = short_leases(&url).await;
    let confirmed = publish(broker.clone(), queue.clone(), 0..count).await;
    let kills = 8;
    for _ in 0..kills {
        ledger.kill_consumer("processes::child_that_consumes", &url, &queue, count / 10).await;
    }
    let consumer = ledger.consume(&broker, &queue).await;
    ledger.check(&format!("{kills} killed consumers"), &broker, &queue, &confirmed).await;
    consumer.stop().await;
}

/// Writes an effect and acks the message in one transaction. Reports that it has reached `stop`, and never returns.
#[tokio::test]
#[ignore = "started by the next test"]
async fn child_that_commits() {
    let [url, queue, stop] = arguments().try_into().unwrap();
    let source = short_leases(&url).await.source(&queue).await.unwrap();
    let handle = move |body, context| handle(url.clone(), body, context, stop.clone());
    QueueConsumer::with_codec(source, Raw, handle).run(std::future::pending()).await.unwrap();
}

async fn handle(url: String, body: Bytes, context: Context, stop: String) -> Result<(), HandlerError> {
    let stop_at = async |point: &str| {
        if stop == point {
            send(point);
            std::future::pending::<()>().await;
        }
    };
    let mut client = connect(&url).await;
    let transaction = client.transaction().await.map_err(HandlerError::failed)?;
    let ack = transaction.execute("SELECT windlass.ack($1)", &[&claim(&context)?]).await;
    ack.map_err(HandlerError::failed)?;
    let insert = transaction.execute("INSERT INTO effects VALUES ($1)", &[&&*body]).await;
    insert.map_err(HandlerError::failed)?;
    stop_at("before-commit").await;
    transaction.commit().await.map_err(HandlerError::failed)?;
    stop_at("after-commit").await;
    Ok(())
}

/// `WINDLASS_KILLS` sets the number of processes that are killed after their commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_effect_happens_once_although_processes_die_after_their_commit() {
    let kills: usize = std::env::var("WINDLASS_KILLS").map_or(10, |kills| kills.parse().unwrap());
    let (_, client, queue) = set_up("exactly-once").await;
    client.batch_execute("CREATE TABLE effects (message bytea)").await.unwrap();
    let url = url(shared_server().await);
    let broker = short_leases(&url).await;
    let messages = publish(broker.clone(), queue.clone(), 0..kills as u64 + 10).await.len();
    for round in 0..kills + kills / 5 {
        // Some processes die before their commit, so that their message must return.
        let stop = if round % 6 == 5 { "before-commit" } else { "after-commit" };
        let mut child = Child::start("processes::child_that_commits", &[&url, &queue, stop]);
        assert_eq!(child.receive().await.as_deref(), Some(stop));
        child.kill().await;
    }
    let effects = async || {
        let count = "SELECT count(*), count(DISTINCT message) FROM effects";
        let row = client.query_one(count, &[]).await.unwrap();
        (row.get::<_, i64>(0) as usize, row.get::<_, i64>(1) as usize)
    };
    assert_eq!(effects().await, (kills, kills));
    let handle = move |body, context| handle(url.clone(), body, context, "never".into());
    let source = broker.source(&queue).await.unwrap();
    let consumer = QueueConsumer::with_codec(source, Raw, handle).start().unwrap();
    until("all messages have their effects", async || effects().await.1 == messages).await;
    consumer.stop().await;
    assert_eq!(effects().await, (messages, messages));
    let stats = broker.stats(&queue).await.unwrap();
    assert_eq!((stats.ready, stats.delayed, stats.in_flight), (0, Some(0), Some(0)));
    println!(
        "{kills} processes killed after their commit, {} before: {messages} effects, each once",
        kills / 5
    );
}

#[tokio::test]
async fn a_claimed_message_is_discarded_whether_or_not_its_handler_has_committed() {
    let (broker, client, queue) = set_up("claimed-discard").await;
    for end in ["ROLLBACK", "COMMIT"] {
        broker.publish(&queue, end).await.unwrap();
    }
    let client = Arc::new(client);
    let handle = move |end: Bytes, context: Context| {
        let client = Arc::clone(&client);
        async move {
            client.batch_execute("BEGIN").await.unwrap();
            client.execute("SELECT windlass.ack($1)", &[&claim(&context).unwrap()]).await.unwrap();
            client.batch_execute(str::from_utf8(&end).unwrap()).await.unwrap();
            Err::<(), _>(HandlerError::terminal("declined"))
        }
    };
    let options = SourceOptions::default().with_discard_dead_letters(true);
    let source = broker.source_with(&queue, &options).await.unwrap();
    let consumer = QueueConsumer::with_codec(source, Raw, handle).start().unwrap();
    until("both have ended", async || consumer.stats().dead_lettered + consumer.stats().not_settled >= 2)
        .await;
    assert_eq!(consumer.stop().await.stats.dead_lettered, 2);
    assert!(is_empty(&broker, &queue).await);
}
