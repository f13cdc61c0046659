//! `latest_only` beside the transactions of other programs, and on earlier schemas.

use std::time::Duration;

use futures::future::join_all;
use tokio_postgres::Client;

use crate::idle::counting_server;
use crate::keyed::fill;
use crate::released::{SCHEMA_4, SCHEMA_5};
use crate::support::child;
use crate::support::keyed_cases::Trial;
use crate::support::latest_cases::{
    assert_rest, latest_tests, occupy_key, publish_marked, publish_marked_after,
};
use crate::support::latest_commits::{self, PUBLISHERS, QUEUE, assert_each_key_runs_last, change_each_key};
use crate::work::{hold_snapshot, pages};
use crate::{connect, connector, migrate, new_database, set_up, shared_server, upgrade, url};

const PROMOTE: &str = "SELECT has_more FROM windlass.promote('orders', false)";

latest_tests!(async { windlass::open(&url(shared_server().await)).await.unwrap() });

/// Returns a statement that publishes a message of the key `a`. `mark` is an SQL expression.
fn publish(queue: &str, id: &str, mark: &str) -> String {
    format!(
        "SELECT windlass.publish_value('{queue}', '', '{id}',
            jsonb_build_object('headers', jsonb_build_object('windlass-key', 'a', 'windlass-latest', {mark})))"
    )
}

async fn ids(owner: &Client, condition: &str) -> Vec<String> {
    let select = format!("SELECT id FROM windlass.messages WHERE {condition} ORDER BY number");
    owner.query(&select, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
}

/// Creates a database with the keyed queue `orders`.
async fn keyed_database(name: &str) -> (Client, String) {
    let (_, url) = new_database(name).await;
    let owner = migrate(&url).await;
    windlass::open(&url).await.unwrap().convert_queue("orders", Some(1)).await.unwrap();
    (owner, url)
}

#[tokio::test]
async fn sql_sets_the_mark_with_a_header() {
    let (broker, client, queue) = set_up("latest-sql").await;
    broker.convert_queue(&queue, Some(1)).await.unwrap();
    let trial = Trial::open(&broker, &queue).await;
    for (marks, rest) in [(["true", "1", "'true'"], &["a2"][..]), (["false", "0", "NULL"], &["a1", "a2"][..])]
    {
        for mark in marks {
            let running = occupy_key(&trial).await;
            for id in ["a1", "a2"] {
                client.batch_execute(&publish(&queue, id, mark)).await.unwrap();
            }
            assert_rest(&trial, running, rest).await;
        }
    }
}

#[tokio::test]
async fn the_deepest_properties_that_a_publish_accepts_do_not_stop_the_queue() {
    let (owner, _) = keyed_database("latest_nested").await;
    let publish = r#"SELECT windlass.publish('orders', '', 'nested',
        '{"headers": {"windlass-key": "a", "windlass-latest": true}, "x": ' || repeat('[', $1) || repeat(']', $1) || '}')"#;
    let mut accepted = 0_i32;
    let mut refused = 1_000_000;
    while refused - accepted > 1 {
        let depth = i32::midpoint(accepted, refused);
        if owner.execute(publish, &[&depth]).await.is_err() {
            refused = depth;
            continue;
        }
        accepted = depth;
        owner.batch_execute(PROMOTE).await.unwrap();
        assert_eq!(ids(&owner, "turn = 0").await, ["nested"]);
        owner.batch_execute("DELETE FROM windlass.messages").await.unwrap();
    }
    assert!(accepted > 1_000, "{accepted}");
}

#[tokio::test]
async fn an_open_or_rolled_back_publish_replaces_nothing_and_a_slow_commit_still_runs() {
    let (broker, slow, queue) = set_up("latest-slow").await;
    broker.convert_queue(&queue, Some(1)).await.unwrap();
    let trial = Trial::open(&broker, &queue).await;
    let running = occupy_key(&trial).await;
    publish_marked(&trial, &["a1"]).await;
    slow.batch_execute(&format!("BEGIN; {}", publish(&queue, "a2", "true"))).await.unwrap();
    trial.expect([]).await;
    slow.batch_execute("ROLLBACK").await.unwrap();
    assert_rest(&trial, running, &["a1"]).await;

    // The later publish starts before this commit, so it cannot stand in for it.
    slow.batch_execute(&format!("BEGIN; {}", publish(&queue, "a3", "true"))).await.unwrap();
    let running = occupy_key(&trial).await;
    slow.batch_execute("COMMIT").await.unwrap();
    assert_rest(&trial, running, &["a3"]).await;
}

#[tokio::test]
async fn a_locked_message_holds_up_no_other_replacement() {
    let (broker, client, queue) = set_up("latest-locked").await;
    broker.convert_queue(&queue, Some(1)).await.unwrap();
    let trial = Trial::open(&broker, &queue).await;
    let running = occupy_key(&trial).await;
    publish_marked(&trial, &["a1"]).await;
    let lock =
        format!("BEGIN; SELECT FROM windlass.messages WHERE queue = '{queue}' AND id = 'a1' FOR UPDATE");
    client.batch_execute(&lock).await.unwrap();
    publish_marked(&trial, &["a2", "a3"]).await;
    trial.expect([]).await;
    assert_eq!(trial.counts().await, [2, 0, 1]);
    client.batch_execute("ROLLBACK").await.unwrap();
    publish_marked(&trial, &["a4"]).await;
    assert_rest(&trial, running, &["a4"]).await;
}

#[tokio::test]
async fn a_call_deletes_a_bounded_number_and_gives_no_turn_to_a_replaced_message() {
    let (owner, _) = keyed_database("latest_bounded").await;
    // One statement leaves a note for each key, and single publishes leave more notes than a call takes.
    let publishes = [
        r#"INSERT INTO windlass.messages (queue, body, id, properties)
        SELECT 'orders', '', id, '{"headers": {"windlass-key": "a", "windlass-latest": true}}'
        FROM generate_series(1, 12000) AS id"#,
        r#"SELECT windlass.publish('orders', '', id::text, '{"headers": {"windlass-key": "a", "windlass-latest": true}}')
        FROM generate_series(1, 12000) AS id"#,
    ];
    for publish in publishes {
        owner.batch_execute(publish).await.unwrap();
        assert!(owner.query_one(PROMOTE, &[]).await.unwrap().get::<_, bool>(0));
        assert_eq!(ids(&owner, "turn = 1").await.len(), 7_000);
        while owner.query_one(PROMOTE, &[]).await.unwrap().get(0) {}
        assert_eq!(ids(&owner, "true").await, ["12000"]);
        assert_eq!(ids(&owner, "turn = 0").await, ["12000"]);
        owner.batch_execute("DELETE FROM windlass.messages").await.unwrap();
    }
}

#[tokio::test]
async fn a_call_deletes_a_bounded_number_of_delayed_messages() {
    let (owner, _) = keyed_database("latest_bounded_delays").await;
    let publish = r#"INSERT INTO windlass.messages (queue, body, id, properties, due_at)
        SELECT 'orders', '', id, '{"headers": {"windlass-key": "a", "windlass-latest": true}}', now() + interval '1 h'
        FROM generate_series(1, 12000) AS id"#;
    owner.batch_execute(publish).await.unwrap();
    assert!(owner.query_one(PROMOTE, &[]).await.unwrap().get::<_, bool>(0));
    assert_eq!(ids(&owner, "true").await.len(), 7_000);
    while owner.query_one(PROMOTE, &[]).await.unwrap().get(0) {}
    assert_eq!(ids(&owner, "true").await, ["12000"]);
}

/// The dead letter of an earlier release is such an update, and its redrive publishes the stored properties.
async fn assert_moves_remove_the_mark(owner: &Client, url: &str) {
    let broker = windlass::open(url).await.unwrap();
    broker.create_queue("plain").await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    let running = occupy_key(&trial).await;
    for id in ["a1", "a2", "a3"] {
        owner.batch_execute(&publish("plain", id, "true")).await.unwrap();
    }
    publish_marked(&trial, &["a4", "a5"]).await;
    for change in [
        "UPDATE windlass.messages SET queue = 'orders.dlq' WHERE id IN ('a1', 'a2')",
        "SELECT windlass.publish('orders', body, id, properties::text) FROM windlass.messages WHERE queue = 'orders.dlq'",
        "UPDATE windlass.messages SET queue = 'orders' WHERE id = 'a3'",
    ] {
        owner.batch_execute(change).await.unwrap();
    }
    trial.expect([]).await;
    assert_eq!(ids(owner, "properties::text LIKE '%latest%'").await, ["a5"]);
    trial.ack(running.receipt).await;
    let mut rest = ids(owner, "queue = 'orders'").await;
    rest.sort();
    assert_eq!(rest, ["a1", "a2", "a3", "a5"]);
}

#[tokio::test]
async fn the_database_removes_the_mark_from_a_message_that_another_program_moves() {
    let (owner, url) = keyed_database("latest_moves").await;
    assert_moves_remove_the_mark(&owner, &url).await;
}

#[tokio::test]
async fn a_move_to_another_partition_removes_the_mark_and_no_other_partition_loses_a_message() {
    let (_, url) = new_database("latest_partitions").await;
    let owner = migrate(&url).await;
    let partition = "ALTER TABLE windlass.messages RENAME TO plain;
        CREATE TABLE windlass.messages (LIKE windlass.plain INCLUDING DEFAULTS INCLUDING IDENTITY)
            PARTITION BY LIST (queue);
        DROP TABLE windlass.plain;
        CREATE TABLE windlass.orders PARTITION OF windlass.messages FOR VALUES IN ('orders');
        CREATE TABLE windlass.letters PARTITION OF windlass.messages FOR VALUES IN ('orders.dlq');
        CREATE TABLE windlass.others PARTITION OF windlass.messages DEFAULT";
    owner.batch_execute(partition).await.unwrap();
    upgrade(&url).await.unwrap();
    let broker = windlass::open(&url).await.unwrap();
    broker.convert_queue("orders", Some(1)).await.unwrap();
    // These rows have the same `ctid` as the replaced one.
    broker.create_queue("bystanders").await.unwrap();
    fill(&owner, "bystanders", 20, 1).await;
    assert_moves_remove_the_mark(&owner, &url).await;
    assert_eq!(ids(&owner, "queue = 'bystanders'").await.len(), 20);
}

#[tokio::test]
async fn version_4_runs_every_message_and_its_migration_needs_no_new_grant() {
    let (user, url) = new_database("latest_upgrade").await;
    let setup = format!(
        "{SCHEMA_4};
        INSERT INTO windlass.queues (name, max_per_key) VALUES ('orders', 1), ('orders.dlq', NULL);
        REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA windlass FROM PUBLIC;
        ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;
        GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA windlass TO latest_upgrade;
        GRANT USAGE ON SCHEMA windlass TO latest_upgrade;
        GRANT SELECT ON windlass.queues TO latest_upgrade;
        GRANT SELECT, INSERT, UPDATE, DELETE ON windlass.messages TO latest_upgrade"
    );
    // It stands for a running service of the last release, so it opens before there is a schema to refuse.
    let broker = windlass::open(&user).await.unwrap();
    connect(&url).await.batch_execute(&setup).await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    let running = occupy_key(&trial).await;
    publish_marked(&trial, &["a1", "a2"]).await;
    assert_rest(&trial, running, &["a1", "a2"]).await;

    let running = occupy_key(&trial).await;
    publish_marked(&trial, &["a1", "a2"]).await;
    upgrade(&url).await.unwrap();
    publish_marked(&trial, &["a3"]).await;
    assert_rest(&trial, running, &["a3"]).await;
}

#[tokio::test]
async fn version_5_keeps_delayed_messages_until_its_migration_which_its_script_cannot_undo() {
    let (_, url) = new_database("latest_delays_upgrade").await;
    let owner = connect(&url).await;
    owner.batch_execute(SCHEMA_5).await.unwrap();
    let broker = connector(&url).auto_migrate(false).connect().await.unwrap();
    let (trial, hour) = (Trial::new(&broker, Some(1)).await, Duration::from_secs(3_600));
    for id in ["a1", "a2"] {
        publish_marked_after(&trial, id, hour).await;
    }
    trial.expect([]).await;
    assert_eq!(ids(&owner, "turn = 2").await, ["a1", "a2"]);

    let migration = broker.migrate().await.unwrap().unwrap();
    assert_eq!((migration.from, migration.to), (5, 6));
    owner.batch_execute(SCHEMA_5).await.unwrap();
    publish_marked_after(&trial, "a3", hour).await;
    trial.expect([]).await;
    assert_eq!(ids(&owner, "turn = 2").await, ["a3"]);
}

/// Publishes two marked messages, of which `promote` deletes one. With `acks`, the other one runs.
async fn replace_often(owner: &Client, rounds: usize, acks: bool) {
    let publish = publish("orders", "marked", "true").replacen("SELECT", "PERFORM", 1);
    let ack = "DELETE FROM windlass.messages
        WHERE number = (SELECT max(number) FROM windlass.messages) AND turn + 0 = 0";
    let ack = if acks { ack } else { "NULL" };
    let repeat = format!(
        "DO $$ BEGIN FOR round IN 1..{rounds} LOOP
            {publish}; {publish}; COMMIT;
            PERFORM windlass.promote('orders', false); COMMIT;
            {ack}; COMMIT;
        END LOOP; END $$"
    );
    owner.batch_execute(&repeat).await.unwrap();
}

async fn pages_of_a_replacement(owner: &Client) -> i64 {
    for _ in 0..2 {
        owner.batch_execute(&publish("orders", "marked", "true")).await.unwrap();
    }
    pages(owner, "").await;
    owner.batch_execute(PROMOTE).await.unwrap();
    pages(owner, "%FROM windlass.promote%").await
}

#[tokio::test]
async fn a_replacement_does_not_read_the_earlier_messages_that_an_old_snapshot_keeps() {
    let (server, owner, broker) = counting_server().await;
    broker.convert_queue("orders", Some(1)).await.unwrap();
    let _report = hold_snapshot(&server).await;
    replace_often(&owner, 4_000, true).await;
    let pages = pages_of_a_replacement(&owner).await;
    assert!(pages < 200, "{pages}");
}

#[tokio::test]
async fn a_replacement_does_not_read_the_unmarked_backlog_of_its_key() {
    let (_server, owner, broker) = counting_server().await;
    broker.convert_queue("orders", Some(1)).await.unwrap();
    let backlog = r#"INSERT INTO windlass.messages (queue, body, properties)
        SELECT 'orders', '', '{"headers": {"windlass-key": "a"}}' FROM generate_series(1, 20000)"#;
    owner.batch_execute(backlog).await.unwrap();
    replace_often(&owner, 3, false).await;
    let pages = pages_of_a_replacement(&owner).await;
    assert!(pages < 200, "{pages}");
    assert_eq!(ids(&owner, "id = 'marked'").await.len(), 1);
}

#[tokio::test]
async fn each_key_runs_after_its_last_commit_despite_rollbacks_and_kills() {
    let (_, url) = new_database("latest_commits").await;
    let broker = windlass::open(&url).await.unwrap();
    broker.create_keyed_queue(QUEUE, 1).await.unwrap();
    let publishers: [Client; PUBLISHERS] =
        join_all([&url; PUBLISHERS].map(|url| connect(url))).await.try_into().unwrap();
    publishers[0]
        .batch_execute("CREATE TABLE changes (item int8); CREATE INDEX ON changes (item)")
        .await
        .unwrap();
    // The transactions take no common lock, so they commit in another order than they publish.
    let changes = change_each_key(&publishers, async |client, key, is_committed| {
        let change = format!(
            r#"BEGIN;
            SELECT windlass.publish('{QUEUE}', '', properties => '{{"headers": {{"windlass-key": {key}, "windlass-latest": true}}}}');
            INSERT INTO changes VALUES ({key})"#
        );
        client.batch_execute(&change).await.unwrap();
        client.batch_execute(if is_committed { "COMMIT" } else { "ROLLBACK" }).await.unwrap();
    });
    assert_each_key_runs_last(&broker, &url, changes).await;
}

#[tokio::test]
#[ignore = "started by the test of the last commits"]
async fn child_that_reads_versions() {
    let [url] = child::arguments().try_into().unwrap();
    let client = connect(&url).await;
    latest_commits::consume_as_child(&format!("{url}?lease_ms=1000"), async |key| {
        client.query_one("SELECT count(*) FROM changes WHERE item = $1", &[&key]).await.unwrap().get(0)
    })
    .await;
}
