//! The work of the server, with misleading statistics and behind an old snapshot.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio_postgres::Client;
use windlass::source::Nack;
use windlass::{Broker, MessageSource};

use crate::idle::{FETCHES, POLLS, calls, counting_server, while_idle};
use crate::support::{Logs, Server, log_to, receive, until};
use crate::{connect, migrate, url};

/// Adds messages that have been due for a while.
async fn fill(owner: &Client, count: usize) {
    let insert = format!(
        "INSERT INTO windlass.messages (queue, body, due_at)
        SELECT 'orders', 'a', clock_timestamp() - interval '1 min' FROM generate_series(1, {count})"
    );
    owner.batch_execute(&insert).await.unwrap();
}

/// Receives messages, and settles them in batches of 100.
async fn drain(source: &Arc<dyn MessageSource>, count: usize, nack: Option<&Nack>) {
    for _ in 0..count / 100 {
        let settle = async |_| match (receive(source).await.receipt, nack) {
            (receipt, Some(nack)) => source.nack(receipt, nack.clone()).await.unwrap(),
            (receipt, None) => source.ack(receipt).await.unwrap(),
        };
        join_all((0..100).map(settle)).await;
    }
}

/// Returns the number of pages that some statements have read since the last call.
pub(crate) async fn pages(owner: &Client, pattern: &str) -> i64 {
    let sum = "SELECT coalesce(sum(shared_blks_hit + shared_blks_read), 0)::int8 FROM pg_stat_statements
        WHERE query LIKE $1";
    let pages = owner.query_one(sum, &[&pattern]).await.unwrap().get(0);
    owner.batch_execute("SELECT pg_stat_statements_reset()").await.unwrap();
    pages
}

/// Returns the pages for each kind of call, on a queue of 20,000 messages.
async fn measure(owner: &Client, broker: &Broker) -> Vec<(&'static str, i64)> {
    let mut work = Vec::new();
    let mut note = async |name| work.push((name, pages(owner, "%windlass.%").await));
    pages(owner, "").await;
    broker.browse("orders", 100).await.unwrap();
    note("browse").await;
    let source = broker.source("orders").await.unwrap();
    drain(&source, 1000, None).await;
    note("ack").await;
    drain(&source, 1000, Some(&Nack::retry_after(Duration::from_secs(600), "test"))).await;
    source.close().await.unwrap();
    note("retry").await;
    let claims = "SELECT number || '.' || delivery FROM windlass.messages ORDER BY number DESC LIMIT 100";
    let claims = owner.query(claims, &[]).await.unwrap();
    pages(owner, "").await;
    for claim in &claims {
        owner.execute("SELECT windlass.ack($1)", &[&claim.get::<_, &str>(0)]).await.unwrap();
    }
    note("ack in a transaction").await;
    broker.delete_queue("orders").await.unwrap();
    note("delete").await;
    work
}

async fn assert_little_work(owner: &Client, broker: &Broker) {
    owner.batch_execute("ALTER TABLE windlass.messages SET (autovacuum_enabled = false)").await.unwrap();
    for (before, analyzed) in [(20, 0), (300, 2), (0, 0), (0, 30_000)] {
        broker.create_queue("orders").await.unwrap();
        owner.batch_execute("TRUNCATE windlass.messages").await.unwrap();
        fill(owner, before).await;
        owner.batch_execute("DELETE FROM windlass.messages").await.unwrap();
        fill(owner, analyzed).await;
        owner.batch_execute("ANALYZE windlass.messages").await.unwrap();
        fill(owner, 20_000_usize.saturating_sub(analyzed)).await;
        let limits = [50, 40_000, 50_000, 2_000, 250_000];
        let work = measure(owner, broker).await;
        let is_little = work.iter().zip(limits).all(|((_, pages), limit)| (1..limit).contains(pages));
        assert!(is_little, "{analyzed} rows were analyzed: {work:?}");
    }
}

#[tokio::test]
async fn no_call_reads_the_whole_queue_with_any_statistics_on_a_migrated_schema() {
    let (_server, owner, broker) = counting_server().await;
    owner
        .batch_execute(concat!("DROP SCHEMA windlass CASCADE;", include_str!("format-2.sql")))
        .await
        .unwrap();
    broker.migrate().await.unwrap();
    assert_little_work(&owner, &broker).await;
}

#[tokio::test]
async fn no_call_reads_the_whole_queue_behind_a_pooler_with_generic_plans() {
    let (server, owner, _) = counting_server().await;
    owner.batch_execute("ALTER DATABASE postgres SET plan_cache_mode = force_generic_plan").await.unwrap();
    let pooler = Server::start("PGBOUNCER_SERVER", &[&server.port().to_string(), ""]).await;
    let url = format!("postgres://postgres:secret@127.0.0.1:{}/postgres", pooler.port());
    assert_little_work(&owner, &windlass::open(&url).await.unwrap()).await;
}

/// Returns a client that holds a snapshot until it is dropped.
pub(crate) async fn hold_snapshot(server: &Server) -> Client {
    let report = connect(&format!("{}?application_name=report", url(server))).await;
    report.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await.unwrap();
    report
}

async fn leave_dead_rows(owner: &Client) {
    fill(owner, 100_000).await;
    owner.batch_execute("DELETE FROM windlass.messages WHERE delivery = 0").await.unwrap();
}

#[tokio::test]
async fn fetches_and_polls_do_not_pass_the_rows_that_an_old_snapshot_keeps() {
    let (server, owner, broker) = counting_server().await;
    let _report = hold_snapshot(&server).await;
    // A message with a long handler stays before all dead rows.
    let slow = "INSERT INTO windlass.messages (queue, body, due_at, leased_until, delivery)
        VALUES ('orders', 'slow', now() - interval '1 h', now() + interval '1 h', 1)";
    owner.batch_execute(slow).await.unwrap();
    leave_dead_rows(&owner).await;
    let sources = [broker.source("orders").await.unwrap()];
    while_idle(&sources, until("it polls", async || calls(&owner, POLLS).await > 5)).await;
    let polls = calls(&owner, POLLS).await;
    let for_each_poll = pages(&owner, POLLS).await / polls;
    for _ in 0..10 {
        broker.publish("orders", "a").await.unwrap();
        sources[0].ack(receive(&sources[0]).await.receipt).await.unwrap();
    }
    let fetches = calls(&owner, FETCHES).await;
    let for_each_fetch = pages(&owner, FETCHES).await / fetches;
    assert!(for_each_poll < 100 && for_each_fetch < 100, "{for_each_poll}, {for_each_fetch}");
}

#[tokio::test]
async fn late_commits_requeues_and_ended_leases_are_found_behind_an_old_snapshot() {
    let (server, owner, broker) = counting_server().await;
    let (_report, late) = (hold_snapshot(&server).await, connect(&url(&server)).await);
    let insert = "INSERT INTO windlass.messages (queue, body, due_at, leased_until, delivery)
        SELECT 'orders', body::bytea, now() - interval '1 h', now() + interval '1 h', 1
        FROM unnest('{requeued, ended}'::text[]) AS body";
    owner.batch_execute(insert).await.unwrap();
    let insert = "BEGIN; INSERT INTO windlass.messages (queue, body, due_at)
        VALUES ('orders', 'late', now() - interval '1 h')";
    late.batch_execute(insert).await.unwrap();
    leave_dead_rows(&owner).await;
    let sources = [broker.source("orders").await.unwrap()];
    for (client, statement, body) in [
        (
            &owner,
            "UPDATE windlass.messages SET leased_until = '-infinity' WHERE body = 'requeued'",
            "requeued",
        ),
        (&owner, "UPDATE windlass.messages SET leased_until = now() WHERE body = 'ended'", "ended"),
        (&late, "COMMIT", "late"),
    ] {
        let polls = calls(&owner, POLLS).await;
        while_idle(&sources, until("it polls", async || calls(&owner, POLLS).await > polls + 1)).await;
        client.batch_execute(statement).await.unwrap();
        let delivery = receive(&sources[0]).await;
        assert_eq!(delivery.message.body(), body);
        sources[0].ack(delivery.receipt).await.unwrap();
    }
}

#[tokio::test]
async fn a_warning_names_the_transaction_that_keeps_many_dead_rows() {
    let (server, owner, broker) = counting_server().await;
    let report = hold_snapshot(&server).await;
    let pid: i32 = report.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    leave_dead_rows(&owner).await;
    let is_old = "SELECT FROM pg_stat_activity WHERE pid = $1 AND now() - xact_start > '5 s'";
    until("it is old", async || owner.query_opt(is_old, &[&pid]).await.unwrap().is_some()).await;
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    broker.source("orders").await.unwrap();
    assert_eq!((logs.count(&format!("process {pid}")), logs.count("report")), (1, 1), "{}", logs.text());
    report.batch_execute("COMMIT").await.unwrap();
    broker.source("orders").await.unwrap();
    assert_eq!(logs.count("WARN"), 1, "{}", logs.text());
}

/// Returns the warnings of a source that opens behind many dead rows.
async fn warnings_behind_dead_rows(server: &Server) -> String {
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    windlass::open(&url(server)).await.unwrap().source("orders").await.unwrap();
    logs.text()
}

#[tokio::test]
async fn a_warning_names_the_prepared_transaction_that_keeps_many_dead_rows() {
    let server =
        Server::start("POSTGRES_SERVER", &["-c", "fsync=off", "-c", "max_prepared_transactions=1"]).await;
    let owner = migrate(&url(&server)).await;
    owner.batch_execute("BEGIN; PREPARE TRANSACTION 'forgotten'").await.unwrap();
    leave_dead_rows(&owner).await;
    let is_old = "SELECT FROM pg_prepared_xacts WHERE now() - prepared > '5 s'";
    until("it is old", async || owner.query_opt(is_old, &[]).await.unwrap().is_some()).await;
    let warnings = warnings_behind_dead_rows(&server).await;
    assert!(warnings.contains(r#"the prepared transaction "forgotten""#), "{warnings}");
}

#[tokio::test]
async fn a_warning_names_the_replication_slot_that_keeps_many_dead_rows() {
    let (server, owner, _) = counting_server().await;
    owner.batch_execute("SELECT pg_create_physical_replication_slot('reports')").await.unwrap();
    let primary = server.port().to_string();
    let options =
        ["--standby-of", &primary, "-c", "primary_slot_name=reports", "-c", "hot_standby_feedback=on"];
    let standby = Server::start("POSTGRES_SERVER", &options).await;
    let is_held = "SELECT FROM pg_replication_slots WHERE xmin IS NOT NULL";
    until("the slot has a snapshot", async || owner.query_opt(is_held, &[]).await.unwrap().is_some()).await;
    standby.kill();
    leave_dead_rows(&owner).await;
    let warnings = warnings_behind_dead_rows(&server).await;
    assert!(warnings.contains(r#"the replication slot "reports""#), "{warnings}");
}

#[tokio::test]
async fn a_source_looks_again_after_a_lost_connection() {
    let (server, owner, _) = counting_server().await;
    let grants = "CREATE ROLE worker LOGIN; GRANT USAGE ON SCHEMA windlass TO worker;
        GRANT SELECT, UPDATE, DELETE ON windlass.messages TO worker; GRANT SELECT ON windlass.queues TO worker";
    owner.batch_execute(grants).await.unwrap();
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    let broker = windlass::open(&url(&server).replace("postgres@", "worker@")).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let check = async {
        until("it polls", async || calls(&owner, POLLS).await > 0).await;
        owner.batch_execute("DELETE FROM windlass.queues WHERE name = 'orders.dlq'").await.unwrap();
        crate::end_sessions(&owner, "usename", "worker").await;
        until("it warns", async || logs.count("\"orders.dlq\" does not exist, so dead letters") == 1).await;
    };
    tokio::select! {
        () = until("a message arrives", async || source.receive().await.is_ok()) => panic!("the queue is empty"),
        () = check => {}
    }
}

#[tokio::test]
async fn a_drain_behind_an_old_snapshot_does_not_get_slower() {
    let (server, owner, broker) = counting_server().await;
    let _report = hold_snapshot(&server).await;
    // Few of these rows share a page, so the number of pages shows the dead ones.
    let insert = "INSERT INTO windlass.messages (queue, body, due_at)
        SELECT 'orders', repeat('a', 1500)::bytea, now() - interval '1 min' FROM generate_series(1, 30000)";
    owner.batch_execute(insert).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let mut work = Vec::new();
    for _ in 0..3 {
        drain(&source, 10_000, None).await;
        work.push(pages(&owner, "%windlass.messages%").await);
    }
    assert!(work[2] < work[0] * 5 / 4, "{work:?}");
}

#[tokio::test]
async fn a_message_that_is_updated_while_its_settlement_runs_is_settled() {
    let (user, url) = crate::new_database("gated").await;
    let owner = crate::migrate(&url).await;
    // The policy holds each statement between its snapshot and its locks.
    let gate = "GRANT USAGE ON SCHEMA windlass TO gated; GRANT ALL ON windlass.messages, windlass.queues TO gated;
        ALTER TABLE windlass.messages ENABLE ROW LEVEL SECURITY;
        CREATE POLICY gate ON windlass.messages USING (delivery = 0 OR pg_advisory_xact_lock_shared(1) IS NOT NULL)";
    owner.batch_execute(gate).await.unwrap();
    let broker = windlass::open(&user).await.unwrap();
    for (nack, left) in [(None, 0), (Some(Nack::retry_after(Duration::from_secs(600), "test")), 1)] {
        broker.publish("orders", "a").await.unwrap();
        let source = broker.source("orders").await.unwrap();
        let receipt = receive(&source).await.receipt;
        owner.batch_execute("SELECT pg_advisory_lock(1)").await.unwrap();
        let settle = async {
            match nack {
                Some(nack) => source.nack(receipt, nack).await,
                None => source.ack(receipt).await,
            }
        };
        let (settled, ()) = tokio::join!(settle, async {
            let waiting = "SELECT FROM pg_stat_activity WHERE usename = 'gated' AND wait_event = 'advisory'";
            until("it waits", async || !owner.query(waiting, &[]).await.unwrap().is_empty()).await;
            owner.batch_execute("UPDATE windlass.messages SET id = 'other'").await.unwrap();
            owner.batch_execute("SELECT pg_advisory_unlock(1)").await.unwrap();
        });
        settled.unwrap();
        let stats = broker.stats("orders").await.unwrap();
        assert_eq!((stats.ready, stats.delayed, stats.in_flight), (0, Some(left), Some(0)));
        source.close().await.unwrap();
    }
}
