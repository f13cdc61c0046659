//! Topics and exclusive queues.

use std::time::Duration;

use futures::future::join_all;
use tokio_postgres::Client;
use windlass::source::Nack;
use windlass::{ErrorKind, Message};

use crate::support::topic_cases::{Site, receive_id, subscribers, topic_tests};
use crate::support::{Logs, Proxy, bounded, log_to, receive, until, until_some};
use crate::{assert_fails, connect, migrate, new_database, pgbouncer, released, shared_server, url};

topic_tests! {
    async { url(shared_server().await) };
}

const EXPIRE: &str = "UPDATE windlass.queues SET expires_at = now() - interval '1 h' WHERE owner IS NOT NULL";

async fn count(client: &Client, rows: &str) -> i64 {
    client.query_one(&format!("SELECT count(*) FROM {rows}"), &[]).await.unwrap().get(0)
}

fn message(id: &str) -> Message {
    Message::new("{}").with_id(id)
}

#[tokio::test]
async fn a_publisher_with_the_least_grants_removes_the_rows_of_a_killed_process() {
    for (name, broadcasts) in [("swept_by_broadcast", true), ("swept_by_publish", false)] {
        let (user, url) = new_database(name).await;
        let client = migrate(&url).await;
        let grants =
            format!("GRANT USAGE ON SCHEMA windlass TO {name}; GRANT INSERT ON windlass.messages TO {name}");
        client.batch_execute(&grants).await.unwrap();
        let publisher = windlass::open(&format!("{user}?lease_ms=1000")).await.unwrap();
        let mut child = Site::new(url, module_path!()).start_owner("shard", "news").await;
        // More than one call deletes.
        let fill = "INSERT INTO windlass.messages (queue, body) SELECT name, 'a' FROM windlass.queues, generate_series(1, 3000)
            WHERE owner IS NOT NULL";
        client.batch_execute(fill).await.unwrap();
        child.kill().await;
        until("only the ordinary queues are left", async || {
            match broadcasts {
                true => publisher.broadcast("news", "a").await.unwrap(),
                false => drop(publisher.publish("shard", "a").await),
            }
            count(&client, "windlass.queues").await == 2
        })
        .await;
        assert_eq!(count(&client, "windlass.messages").await, 0);
    }
}

#[tokio::test]
async fn an_expired_queue_is_missing_for_all_programs_before_it_is_removed() {
    let (_, url) = new_database("expired").await;
    let (client, locking, broker) =
        (migrate(&url).await, connect(&url).await, windlass::open(&url).await.unwrap());
    let _sources = (broker.claim("shard").await.unwrap(), broker.subscribe("news").await.unwrap());
    let create = "INSERT INTO windlass.queues VALUES ('shard') ON CONFLICT DO NOTHING";
    assert_eq!(client.batch_execute(create).await.unwrap_err().code().unwrap().code(), "55006");
    client
        .batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT windlass.publish('shard', 'a'); COMMIT")
        .await
        .unwrap();
    client.batch_execute(EXPIRE).await.unwrap();
    // Keeps a sweep away.
    locking.batch_execute("BEGIN; SELECT FROM windlass.queues FOR UPDATE").await.unwrap();
    let refused = client.batch_execute("SELECT windlass.publish('shard', 'b')").await.unwrap_err();
    assert_eq!(refused.code().unwrap().code(), "23503");
    broker.broadcast("news", "a").await.unwrap();
    assert_eq!(count(&client, "windlass.messages").await, 1);
    assert_fails(broker.browse("shard", 1).await, ErrorKind::NotFound, "shard");
    assert_eq!(broker.list_queues().await.unwrap().len(), 2);
    locking.batch_execute("COMMIT").await.unwrap();

    client.batch_execute(create).await.unwrap();
    broker.close().await.unwrap();
    assert_eq!(count(&client, "windlass.queues WHERE name = 'shard' AND owner IS NULL").await, 1);
    assert_eq!(count(&client, "windlass.messages").await, 0);
}

#[tokio::test]
async fn an_idle_subscriber_keeps_its_queue_and_warns_when_it_has_lost_it() {
    let (_, url) = new_database("heartbeats").await;
    let (client, logs) = (migrate(&url).await, Logs::default());
    let _logging = log_to(logs.clone());
    let broker = windlass::open(&format!("{url}?lease_ms=3000")).await.unwrap();
    let subscriber = broker.subscribe("news").await.unwrap();
    let lease = async || -> (String, String) {
        let select = "SELECT owner, expires_at::text FROM windlass.queues WHERE topic = 'news'";
        let row = client.query_one(select, &[]).await.unwrap();
        (row.get(0), row.get(1))
    };
    let first = lease().await;
    until("the lease is renewed", async || lease().await.1 != first.1).await;
    assert_eq!(lease().await.0, first.0);
    broker.broadcast("news", message("a")).await.unwrap();
    let lost = receive(&subscriber).await;

    client.batch_execute(&format!("{EXPIRE}; SELECT windlass.remove_expired()")).await.unwrap();
    until("the subscriber is back", async || subscribers(&broker, "news").await.unwrap().len() == 1).await;
    assert_eq!(logs.count("has missed messages"), 1, "{}", logs.text());
    assert_eq!(subscriber.ack(lost.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
    broker.broadcast("news", message("b")).await.unwrap();
    assert_eq!(receive_id(&*subscriber).await, "b");
}

/// The leases end as after a jump of the server's clock.
#[tokio::test]
async fn an_owner_keeps_the_expired_queues_that_no_other_process_has_taken() {
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    let (_, url) = new_database("overslept").await;
    let client = migrate(&url).await;
    let broker = windlass::open(&format!("{url}?lease_ms=3000")).await.unwrap();
    let owner = broker.claim("shard").await.unwrap();
    let subscriber = broker.subscribe("news").await.unwrap();
    broker.publish("shard", message("a")).await.unwrap();
    broker.broadcast("news", message("b")).await.unwrap();

    client.batch_execute(EXPIRE).await.unwrap();
    until("both are live", async || count(&client, "windlass.queues WHERE expires_at > now()").await == 2)
        .await;
    assert_eq!(count(&client, "windlass.messages").await, 2, "{}", logs.text());
    until("both warn", async || logs.count("may have missed messages") >= 2).await;

    // This time, a fetch notices it before a heartbeat does.
    client.batch_execute(EXPIRE).await.unwrap();
    assert_eq!(receive_id(&*owner).await, "a");
    assert_eq!(receive_id(&*subscriber).await, "b");
}

#[tokio::test]
async fn a_claim_survives_a_lost_connection_and_is_regained_after_a_long_outage() {
    let server = shared_server().await;
    let (proxy, other) = (Proxy::start(server.port()), windlass::open(&url(server)).await.unwrap());
    let proxied = format!("postgres://postgres@127.0.0.1:{}/postgres?lease_ms=3000", proxy.port());
    let broker = windlass::open(&proxied).await.unwrap();
    let owner = broker.claim("cut-off").await.unwrap();
    other.publish("cut-off", message("a")).await.unwrap();
    proxy.cut().await;
    assert_eq!(receive_id(&*owner).await, "a");

    proxy.refuse(true).await;
    proxy.cut().await;
    let rival = until_some("the queue is free", async || other.claim("cut-off").await.ok()).await;
    other.publish("cut-off", message("b")).await.unwrap();
    proxy.refuse(false).await;
    until("the owner finds the rival", async || {
        owner.receive().await.unwrap_err().kind() == ErrorKind::AlreadyClaimed
    })
    .await;
    assert_eq!(receive_id(&*rival).await, "b");
    rival.close().await.unwrap();
    until("the owner is back", async || other.publish("cut-off", message("c")).await.is_ok()).await;
    assert_eq!(receive_id(&*owner).await, "c");
}

#[tokio::test]
async fn a_broadcast_reaches_all_subscribers_or_none_and_notifies_each() {
    let (_, url) = new_database("atomic").await;
    let (client, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    let _sources = (broker.subscribe("news").await.unwrap(), broker.subscribe("news").await.unwrap());
    let queues = subscribers(&broker, "news").await.unwrap();
    let refuse = format!("ALTER TABLE windlass.messages ADD CHECK (queue <> '{}' OR id <> 'bad')", queues[1]);
    client.batch_execute(&refuse).await.unwrap();
    let (listener, mut connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
    let notified = tokio::spawn(async move {
        let mut queues = std::collections::BTreeSet::new();
        while queues.len() < 2 {
            let next = std::future::poll_fn(|context| connection.poll_message(context)).await;
            if let tokio_postgres::AsyncMessage::Notification(notification) = next.unwrap().unwrap() {
                queues.insert(notification.payload().to_owned());
            }
        }
        queues
    });
    listener.batch_execute("LISTEN windlass").await.unwrap();

    let ids =
        Vec::from_iter((0..200).map(|number| if number == 100 { "bad".into() } else { number.to_string() }));
    let results = join_all(ids.iter().map(|id| broker.broadcast("news", message(id)))).await;
    assert_eq!(Vec::from_iter((0..200).filter(|index| results[*index].is_err())), [100]);
    assert_eq!(count(&client, "windlass.messages").await, 2 * 199);
    assert_eq!(bounded("notifications", notified).await.unwrap(), queues.into_iter().collect());
}

#[tokio::test]
async fn a_broadcast_that_a_broken_trigger_rolls_back_fails() {
    let (_, url) = new_database("broken_trigger").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    let _subscriber = broker.subscribe("news").await.unwrap();
    let audit = "CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO renamed_log VALUES (1);
            RETURN NULL;
        END $$;
        CREATE TRIGGER audit AFTER INSERT ON windlass.messages FOR EACH ROW EXECUTE FUNCTION audit()";
    owner.batch_execute(audit).await.unwrap();
    assert_eq!(broker.broadcast("news", message("a")).await.unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn many_subscribers_share_the_connections_and_get_concurrent_broadcasts_in_order() {
    let (_, url) = new_database("crowd").await;
    let (client, broker) = (connect(&url).await, windlass::open(&url).await.unwrap());
    let sources = join_all((0..30).map(|_| broker.subscribe("news"))).await;
    let ids = Vec::from_iter((0..20).map(|number| number.to_string()));
    join_all(ids.iter().map(|id| broker.broadcast("news", message(id))))
        .await
        .into_iter()
        .for_each(Result::unwrap);
    join_all(sources.iter().map(async |source| {
        for id in &ids {
            assert_eq!(receive(source.as_ref().unwrap()).await.message.id(), id);
        }
    }))
    .await;
    assert!(count(&client, "pg_stat_activity WHERE datname = 'crowd' AND usename IS NOT NULL").await <= 6);
    broker.close().await.unwrap();
    assert_eq!(count(&client, "windlass.messages").await, 0);
}

#[tokio::test]
async fn closing_a_claim_waits_for_no_open_publisher() {
    let (_, url) = new_database("unhurried").await;
    let (publishing, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    let owner = broker.claim("shard").await.unwrap();
    publishing.batch_execute("BEGIN; SELECT windlass.publish('shard', 'old')").await.unwrap();
    owner.close().await.unwrap();
    publishing.batch_execute("COMMIT").await.unwrap();
    let _owner = broker.claim("shard").await.unwrap();
    assert_eq!(count(&publishing, "windlass.messages").await, 0);
}

#[tokio::test]
async fn topics_and_claims_work_behind_a_pooler() {
    new_database("pooled_topics").await;
    let (_pooler, url) = pgbouncer::start("pooled_topics", "default_pool_size = 1").await;
    let (broker, other) = (windlass::open(&url).await.unwrap(), windlass::open(&url).await.unwrap());
    // The database has no schema yet.
    other.broadcast("news", "a").await.unwrap();
    let (subscriber, owner) = (broker.subscribe("news").await.unwrap(), broker.claim("shard").await.unwrap());
    assert_fails(other.claim("shard").await, ErrorKind::AlreadyClaimed, "shard");
    other.broadcast("news", message("b")).await.unwrap();
    assert_eq!(receive_id(&*subscriber).await, "b");
    owner.close().await.unwrap();
    other.claim("shard").await.unwrap();
}

#[tokio::test]
async fn a_role_with_grants_on_columns_works_after_a_migration() {
    for (version, script) in [(1, released::SCHEMA), (2, released::SCHEMA_2)] {
        let name = format!("before_topics_{version}");
        let (user, url) = new_database(&name).await;
        let (client, broker) = (connect(&url).await, windlass::open(&url).await.unwrap());
        let grants = format!(
            "GRANT USAGE ON SCHEMA windlass TO {name}; GRANT SELECT (name), INSERT (name) ON windlass.queues TO {name};
            GRANT ALL ON windlass.messages TO {name}"
        );
        client.batch_execute(&format!("{script}; {grants}")).await.unwrap();
        assert_eq!(broker.migrate().await.unwrap().unwrap().from, version);
        let user = windlass::open(&user).await.unwrap();
        user.create_queue("orders").await.unwrap();
        user.publish("orders", "a").await.unwrap();
        assert_eq!(user.stats("orders").await.unwrap().ready, 1);
        assert_eq!(user.browse("orders", 5).await.unwrap().len(), 1);
        assert_eq!(user.list_queues().await.unwrap().len(), 2);
        receive_id(&*user.source("orders").await.unwrap()).await;
        let subscriber = broker.subscribe("news").await.unwrap();
        client.batch_execute(script).await.unwrap();
        broker.broadcast("news", message("b")).await.unwrap();
        assert_eq!(receive_id(&*subscriber).await, "b");
    }
}

#[tokio::test]
async fn errors_name_each_grant_that_a_subscriber_needs() {
    let (user, url) = new_database("listener").await;
    let (client, broker) = (migrate(&url).await, windlass::open(&user).await.unwrap());
    for grant in [
        "GRANT USAGE ON SCHEMA windlass",
        "GRANT SELECT, INSERT, UPDATE ON windlass.queues",
        "GRANT SELECT, UPDATE, DELETE ON windlass.messages",
    ] {
        assert_fails(broker.subscribe("news").await, ErrorKind::Refused, grant);
        assert_eq!(count(&client, "windlass.queues").await, 2);
        client.batch_execute(&format!("{grant} TO listener")).await.unwrap();
    }
    let subscriber = broker.subscribe("news").await.unwrap();
    assert_fails(
        broker.broadcast("news", "a").await,
        ErrorKind::Refused,
        "GRANT INSERT ON windlass.messages",
    );
    windlass::open(&url).await.unwrap().broadcast("news", "a").await.unwrap();
    let retry = Nack::retry_after(Duration::from_millis(1), "test");
    for nack in [retry, Nack::dead_letter("test")] {
        subscriber.nack(receive(&subscriber).await.receipt, nack).await.unwrap();
    }
    subscriber.close().await.unwrap();
    assert_eq!(count(&client, "windlass.queues WHERE name LIKE 'news%'").await, 1);
    assert_eq!(count(&client, "windlass.messages WHERE queue = 'news.dlq'").await, 1);
}
