//! Keyed queues beside the transactions of other programs.

use std::time::Duration;

use tokio_postgres::Client;
use tokio_postgres::error::SqlState;
use windlass::ErrorKind;
use windlass::source::{Nack, Prefetch};

use crate::support::keyed_cases::{Trial, keyed_tests};
use crate::support::receive;
use crate::{
    assert_fails, connect, migrate, new_database, set_up, shared_server, start_server, upgrade, url,
};

keyed_tests!(async { windlass::open(&url(shared_server().await)).await.unwrap() });

/// Returns a statement that publishes a message of the key `a`.
pub(crate) fn publish(queue: &str, id: &str) -> String {
    format!(r#"SELECT windlass.publish('{queue}', '', '{id}', '{{"headers": {{"windlass-key": "a"}}}}')"#)
}

/// Adds messages whose ids count from 0, and whose keys take turns.
pub(crate) async fn fill(client: &Client, queue: &str, messages: usize, keys: usize) {
    let insert = format!(
        "INSERT INTO windlass.messages (queue, body, id, properties)
        SELECT '{queue}', '', id, json_build_object('headers', json_build_object('windlass-key', (id % greatest({keys}, 1))::text))
        FROM generate_series(0, {messages} - 1) AS id"
    );
    client.batch_execute(&insert).await.unwrap();
}

#[tokio::test]
async fn no_change_by_another_program_breaks_the_order_or_blocks_a_key() {
    let (broker, client, queue) = set_up("by-hand").await;
    broker.convert_queue(&queue, Some(1)).await.unwrap();
    let trial = Trial::open(&broker, &queue).await;
    trial.publish(&["a1", "a2", "a3"]).await;
    let _first = trial.expect(["a1"]).await;
    let changes = [
        // The release takes these messages for delayed ones, and can run them now.
        format!("UPDATE windlass.messages SET due_at = now() WHERE queue = '{queue}' AND due_at > now()"),
        format!("UPDATE windlass.messages SET queue = '{queue}.dlq' WHERE queue = '{queue}' AND id = 'a2'"),
        format!(
            "UPDATE windlass.messages SET queue = '{queue}' WHERE queue = '{queue}.dlq' AND due_at <= now()"
        ),
    ];
    for change in changes {
        assert!(client.execute(&change, &[]).await.unwrap() > 0);
        trial.expect([]).await;
    }
    client.execute("DELETE FROM windlass.messages WHERE queue = $1 AND id = 'a1'", &[&queue]).await.unwrap();
    trial.drain(&["a3", "a2"]).await;
}

#[tokio::test]
async fn one_delete_frees_all_its_keys_in_each_queue() {
    const PROMOTE: &str = "SELECT bool_or(has_more) FROM windlass.queues, windlass.promote(name, false)";
    const ACTIVE: &str = "SELECT count(*), min(id::int) FROM windlass.messages WHERE turn = 0";
    let client = migrate(&new_database("bulk_delete").await.1).await;
    client
        .batch_execute("INSERT INTO windlass.queues (name, max_per_key) VALUES ('a', 1), ('b', 1)")
        .await
        .unwrap();
    // One call of `promote` takes only 2,000 keys.
    for queue in ["a", "b", "orders"] {
        fill(&client, queue, 5_200, 2_600).await;
    }
    for first in [0, 2_600] {
        while client.query_one(PROMOTE, &[]).await.unwrap().get(0) {}
        let active = client.query_one(ACTIVE, &[]).await.unwrap();
        assert_eq!((active.get(0), active.get(1)), (5_200_i64, first));
        client.batch_execute("DELETE FROM windlass.messages WHERE id::int < 2600").await.unwrap();
    }
}

#[tokio::test]
async fn serializable_acks_of_distinct_keys_all_commit() {
    let (_, url) = new_database("serializable_acks").await;
    let owner = migrate(&url).await;
    owner.batch_execute("INSERT INTO windlass.queues (name, max_per_key) VALUES ('a', 1)").await.unwrap();
    fill(&owner, "a", 3, 3).await;
    owner.batch_execute("SELECT windlass.promote('a', false)").await.unwrap();
    let mut handlers = Vec::new();
    for row in owner.query("SELECT ctid::text FROM windlass.messages", &[]).await.unwrap() {
        let handler = connect(&url).await;
        let place: &str = row.get(0);
        let ack = format!(
            "BEGIN ISOLATION LEVEL SERIALIZABLE; SET LOCAL enable_seqscan = off;
            DELETE FROM windlass.messages WHERE ctid = '{place}'"
        );
        handler.batch_execute(&ack).await.unwrap();
        handlers.push(handler);
    }
    for handler in handlers.iter().rev() {
        handler.batch_execute("COMMIT").await.unwrap();
    }
    assert_eq!(owner.query("SELECT FROM windlass.notes WHERE queue = 'a'", &[]).await.unwrap().len(), 3);
}

#[tokio::test]
async fn a_delete_from_a_partition_and_a_move_to_another_one_free_the_key() {
    let (_, url) = new_database("keyed_partitions").await;
    let owner = migrate(&url).await;
    let partition = "ALTER TABLE windlass.messages RENAME TO plain;
        CREATE TABLE windlass.messages (LIKE windlass.plain INCLUDING DEFAULTS INCLUDING IDENTITY)
            PARTITION BY LIST (queue);
        DROP TABLE windlass.plain;
        CREATE TABLE windlass.orders PARTITION OF windlass.messages FOR VALUES IN ('orders');
        CREATE TABLE windlass.others PARTITION OF windlass.messages DEFAULT";
    owner.batch_execute(partition).await.unwrap();
    let copied_trigger = "CREATE TRIGGER windlass_turn_delete AFTER DELETE ON windlass.messages
        REFERENCING OLD TABLE AS removed FOR EACH STATEMENT EXECUTE FUNCTION windlass.free_keys()";
    owner.batch_execute(copied_trigger).await.unwrap();
    upgrade(&url).await.unwrap();
    let broker = windlass::open(&url).await.unwrap();
    broker.convert_queue("orders", Some(1)).await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    trial.publish(&["a1", "a2", "a3", "a4"]).await;
    let _first = trial.expect(["a1"]).await;
    owner.batch_execute("BEGIN; DELETE FROM windlass.orders WHERE id = 'a1'").await.unwrap();
    // The ack of the marker in `expect` has left a note too, which stays until the source polls again.
    let own_notes = "SELECT message_key FROM windlass.notes WHERE written_by = pg_current_xact_id()";
    let notes = owner.query(own_notes, &[]).await.unwrap();
    let keys: Vec<&str> = notes.iter().map(|note| note.get(0)).collect();
    assert_eq!(keys, ["a"], "without a note, the key would wait for a recheck");
    owner.batch_execute("COMMIT").await.unwrap();
    let [second] = trial.expect(["a2"]).await;
    trial.source.nack(second, Nack::dead_letter("test")).await.unwrap();
    trial.drain(&["a3", "a4"]).await;
}

#[tokio::test]
async fn open_transactions_hold_up_no_other_key_and_their_end_is_noticed() {
    let (broker, client, queue) = set_up("slow-commit").await;
    broker.convert_queue(&queue, Some(1)).await.unwrap();
    let trial = Trial::open(&broker, &queue).await;
    trial.publish(&["a1", "b1", "b2"]).await;
    let held = trial.expect(["a1", "b1"]).await;
    let lock = format!("SELECT FROM windlass.messages WHERE queue = '{queue}' AND id = 'b2' FOR UPDATE");
    client.batch_execute(&format!("BEGIN; {}; {lock}", publish(&queue, "a2"))).await.unwrap();
    for receipt in held {
        trial.ack(receipt).await;
    }
    trial.expect([]).await;
    client.batch_execute("COMMIT").await.unwrap();
    let _held = trial.expect(["a2", "b2"]).await;
}

#[tokio::test]
async fn a_consumer_finishes_a_conversion_that_was_killed_and_an_older_snapshot_cannot_miss_it() {
    let (broker, client, queue) = set_up("killed").await;
    let trial = Trial::open(&broker, &queue).await;
    trial.publish(&["a1", "a2", "a3"]).await;
    let held = trial.expect(["a1", "a2", "a3"]).await;
    let old = connect(&url(shared_server().await)).await;
    old.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT").await.unwrap();
    let begin = "UPDATE windlass.queues SET max_per_key = $2 WHERE name = $1";
    client.execute(begin, &[&queue, &1]).await.unwrap();
    let refused = old.batch_execute(&publish(&queue, "a4")).await.unwrap_err();
    assert_eq!(refused.code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE));
    trial.expect([]).await;
    trial.source.release_with(held.into()).await.unwrap();
    let _first = trial.expect(["a1"]).await;
    client.execute(begin, &[&queue, &None::<i32>]).await.unwrap();
    let _rest = trial.expect(["a2", "a3"]).await;
}

#[tokio::test]
async fn a_keyed_queue_needs_no_further_grant_and_a_limit_names_its_own() {
    let (user, url) = new_database("keyed_grants").await;
    let grants = "UPDATE windlass.queues SET max_per_key = 1 WHERE name = 'orders';
        GRANT USAGE ON SCHEMA windlass TO keyed_grants; GRANT SELECT ON windlass.queues TO keyed_grants;
        GRANT SELECT, INSERT, UPDATE, DELETE ON windlass.messages TO keyed_grants";
    migrate(&url).await.batch_execute(grants).await.unwrap();
    let broker = windlass::open(&user).await.unwrap();
    broker.create_keyed_queue("orders", 1).await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    trial.publish(&["a1", "a2"]).await;
    trial.drain(&["a1", "a2"]).await;
    assert_fails(
        broker.shared_limit("api", 1, Duration::from_secs(1)).await,
        ErrorKind::Refused,
        "ON windlass.limits",
    );
    assert_fails(broker.convert_queue("orders", None).await, ErrorKind::Refused, "UPDATE ON windlass.queues");
}

#[tokio::test]
async fn an_ordered_source_of_a_plain_queue_skips_no_slow_commit_behind_an_old_snapshot() {
    let server = start_server().await;
    let client = migrate(&url(&server)).await;
    let backup = connect(&url(&server)).await;
    backup.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT").await.unwrap();
    let dead_rows = "INSERT INTO windlass.messages (queue, body, due_at)
        SELECT 'orders', '', now() - interval '1 h' FROM generate_series(1, 5000)";
    client.batch_execute(dead_rows).await.unwrap();
    client.batch_execute("DELETE FROM windlass.messages").await.unwrap();
    let broker = windlass::open(&url(&server)).await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    trial.source.set_prefetch(Prefetch::default().with_ordered(true));
    trial.expect([]).await;
    client
        .batch_execute("SELECT windlass.publish('orders', '', 'slow', delay_seconds => -30)")
        .await
        .unwrap();
    trial.publish(&["quick"]).await;
    assert_eq!(receive(&trial.source).await.message.id(), "slow");
}
