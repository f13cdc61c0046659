//! Priorities on each kind of queue and table, from SQL, and on a schema that lacks their index.

use std::sync::Arc;

use futures::TryStreamExt;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;
use windlass::dead_letters::DeadLetters;
use windlass::postgres::SCHEMA;
use windlass::source::{Nack, SourceOptions};
use windlass::transfer::Transfer;
use windlass::{Broker, ErrorKind, Message, MessageSource};

use crate::released::SCHEMA_5;
use crate::support::priority_cases::{Backlog, priority_tests};
use crate::support::{Logs, log_to, receive};
use crate::{
    assert_fails, connect, connector, migrate, new_database, pgbouncer, set_up, shared_server, upgrade, url,
};

async fn open() -> Broker {
    windlass::open(&url(shared_server().await)).await.unwrap()
}

priority_tests!(open());

mod keyed {
    crate::support::priority_cases::keyed_priority_tests!(super::open());
}

const COMMAND: &str = "windlass migrate --url <URL>";

fn job(priority: u8) -> Message {
    Message::new("").with_id(priority.to_string()).with_priority(priority)
}

fn ids(messages: &[Message]) -> Vec<&str> {
    messages.iter().map(Message::id).collect()
}

async fn take(source: &Arc<dyn MessageSource>, count: usize) -> Vec<Message> {
    let mut messages = Vec::new();
    for _ in 0..count {
        let delivery = receive(source).await;
        source.ack(delivery.receipt).await.unwrap();
        messages.push(delivery.message);
    }
    messages
}

/// Uses more messages than a source fetches at first, so that the server must choose among them.
async fn assert_delivers_each_level_in_order(broker: &Broker, queue: &str) {
    broker.publish_all(queue, (0..=255).map(job)).try_collect::<()>().await.unwrap();
    let source = broker.source(queue).await.unwrap();
    let expected = Vec::from_iter((0..=255).rev().map(job));
    assert_eq!(ids(&take(&source, 256).await), ids(&expected));
    source.close().await.unwrap();
}

#[tokio::test]
async fn all_256_levels_differ_also_behind_a_pooler() {
    migrate(&new_database("pooled_priorities").await.1).await;
    let (_pooler, url) = pgbouncer::start("pooled_priorities", "default_pool_size = 2").await;
    assert_delivers_each_level_in_order(&windlass::open(&url).await.unwrap(), "orders").await;
}

#[tokio::test]
async fn column_grants_without_functions_are_enough_also_under_row_level_security() {
    let (user, url) = new_database("narrow").await;
    let owner = migrate(&url).await;
    let grants = "GRANT USAGE ON SCHEMA windlass TO narrow; GRANT SELECT ON windlass.queues TO narrow;
        GRANT INSERT, UPDATE, DELETE,
            SELECT (number, queue, body, id, properties, due_at, attempt, leased_until, delivery, unsettled)
        ON windlass.messages TO narrow;
        REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA windlass FROM PUBLIC";
    owner.batch_execute(grants).await.unwrap();
    let broker = windlass::open(&user).await.unwrap();
    assert_delivers_each_level_in_order(&broker, "orders").await;
    let policy = "ALTER TABLE windlass.messages ENABLE ROW LEVEL SECURITY;
        CREATE POLICY windlass ON windlass.messages USING (true)";
    owner.batch_execute(policy).await.unwrap();
    assert_delivers_each_level_in_order(&broker, "orders").await;
}

#[tokio::test]
async fn a_table_with_partitions_has_priorities() {
    let (_, url) = new_database("partitioned_priorities").await;
    let partition = "ALTER TABLE windlass.messages RENAME TO plain;
        CREATE TABLE windlass.messages (LIKE windlass.plain INCLUDING DEFAULTS INCLUDING IDENTITY)
            PARTITION BY HASH (number);
        DROP TABLE windlass.plain;
        CREATE TABLE windlass.even PARTITION OF windlass.messages FOR VALUES WITH (MODULUS 2, REMAINDER 0);
        CREATE TABLE windlass.odd PARTITION OF windlass.messages FOR VALUES WITH (MODULUS 2, REMAINDER 1)";
    migrate(&url).await.batch_execute(partition).await.unwrap();
    upgrade(&url).await.unwrap();
    assert_delivers_each_level_in_order(&windlass::open(&url).await.unwrap(), "orders").await;
}

#[tokio::test]
async fn subscribers_and_exclusive_queues_have_priorities() {
    let (broker, _, name) = set_up("urgent-news").await;
    let claimed = format!("{name}-claimed");
    let sources = [broker.subscribe(&name).await.unwrap(), broker.claim(&claimed).await.unwrap()];
    for priority in [0, 5, 9] {
        broker.broadcast(&name, job(priority)).await.unwrap();
        broker.publish(&claimed, job(priority)).await.unwrap();
    }
    for source in &sources {
        assert_eq!(ids(&take(source, 3).await), ["9", "5", "0"]);
    }
}

#[tokio::test]
async fn a_listing_has_each_message_once_in_the_order_of_delivery() {
    let (broker, _, queue) = set_up("listed").await;
    let mut messages = Vec::from_iter((0..1_500).map(|n| job((n % 3) as u8).with_id(n.to_string())));
    messages.push(Message::new("").with_id("last"));
    for message in messages.chunks(30) {
        broker.publish_all(&queue, message.to_vec()).try_collect::<()>().await.unwrap();
    }
    messages.sort_by_key(|message| std::cmp::Reverse(message.priority().unwrap_or(0)));
    assert_eq!(ids(&broker.browse(&queue, 2_000).await.unwrap()), ids(&messages));
    assert_eq!(ids(&broker.browse(&queue, 2).await.unwrap()), ["2", "5"]);
}

#[tokio::test]
async fn dead_letters_stay_in_the_order_in_which_they_have_failed() {
    let broker = open().await;
    let backlog = Backlog::new(&broker).await;
    backlog.dead_letter(&[("a", None), ("b", Some(5)), ("c", Some(9))]).await;
    assert_eq!(ids(&DeadLetters::new(&broker, &backlog.queue).list().await.unwrap()), ["a", "b", "c"]);
    let source = broker.source(&format!("{}.dlq", backlog.queue)).await.unwrap();
    assert_eq!(ids(&take(&source, 3).await), ["a", "b", "c"]);
}

#[tokio::test]
async fn the_tools_take_the_dead_letters_in_a_chosen_queue_in_their_order() {
    let broker = open().await;
    let (backlog, parking) = (Backlog::new(&broker).await, Backlog::new(&broker).await);
    let options = SourceOptions::default().with_dead_letter_queue(&parking.queue);
    let source = broker.source_with(&backlog.queue, &options).await.unwrap();
    for priority in [0, 5, 9] {
        broker.publish(&backlog.queue, job(priority)).await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    }
    source.close().await.unwrap();
    let letters = || DeadLetters::new(&broker, &backlog.queue).options(options.clone());
    assert_eq!(ids(&letters().list().await.unwrap()), ["0", "5", "9"]);
    assert_eq!(letters().limit(2).redrive().await.unwrap().done, 2);
    backlog.drain(&[("5", Some(5)), ("0", Some(0))]).await;
}

#[tokio::test]
async fn a_source_follows_a_queue_that_gains_and_loses_its_priorities() {
    let (broker, client, queue) = set_up("changing").await;
    let source = broker.source(&queue).await.unwrap();
    let publish =
        "SELECT windlass.publish($1, '', level::text, priority => level) FROM unnest($2::int[]) AS level";
    for (levels, expected) in [([0, 0], ["0", "0"]), ([0, 9], ["9", "0"])].into_iter().cycle().take(4) {
        client.execute(publish, &[&queue, &&levels[..]]).await.unwrap();
        assert_eq!(ids(&take(&source, 2).await), expected);
    }
    broker.publish(&queue, job(9)).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::requeue_now("test")).await.unwrap();
    assert_eq!(ids(&take(&source, 1).await), ["9"]);
}

#[tokio::test]
async fn the_server_reads_the_header_as_a_message_does() {
    let (broker, client, queue) = set_up("headers").await;
    let sorted = [
        r#""nul": "\u0000\ud83d\ude00\\u", "windlass-priority": 255"#,
        r#""windlass-priority" : "+020""#,
        r#""windlass-priority": 7, "windlass-to-queue": null, "note": "windlass-to-topic""#,
    ];
    let unsorted = [
        r#""windlass-priority": 256"#,
        r#""windlass-priority": -1"#,
        r#""windlass-priority": 9.5"#,
        r#""windlass-priority": "high""#,
        r#""windlass-priority": 99999999999999999999"#,
        r#""nested": {"windlass-priority": 9}"#,
        r#""windlass-priority": 9, "windlass-to-topic": "news""#,
    ];
    for headers in unsorted.iter().chain(sorted.iter().rev()) {
        let (body, properties) = (&b""[..], format!(r#"{{"headers": {{{headers}}}}}"#));
        let publish = "SELECT windlass.publish($1, $2, $3, $4, $5)";
        client.execute(publish, &[&queue, &body, headers, &properties, &0.0]).await.unwrap();
    }
    let expected = [&sorted[..], &unsorted].concat();
    assert_eq!(ids(&broker.browse(&queue, 20).await.unwrap()), expected);
    assert_eq!(ids(&take(&broker.source(&queue).await.unwrap(), expected.len()).await), expected);
}

#[tokio::test]
async fn each_function_takes_a_priority_and_keeps_the_other_properties() {
    let (broker, client, queue) = set_up("arguments").await;
    let text = r#"'{"correlation_id": "c", "headers": {"nul": "\u0000", "windlass-priority": 200}}'"#;
    let jsonb = r#"'{"headers": {"a": "b"}}'::jsonb"#;
    let calls = [
        "publish($1, 'a', priority => $2)".to_owned(),
        "publish_once($1, 'key', 60, 'a', priority => $2)".to_owned(),
        "publish_value($1, 7, 7, priority => $2)".to_owned(),
        format!("publish_value($1, 7, 'id', {jsonb}, priority => $2)"),
        format!("publish_value($1, 7, properties => {jsonb}, priority => $2::int)"),
        format!("publish($1, 'a', 'id', {text}, 0, $2)"),
    ];
    for (priority, call) in (1_i32..).zip(&calls) {
        client.execute(&format!("SELECT windlass.{call}"), &[&queue, &priority]).await.unwrap();
    }
    let messages = take(&broker.source(&queue).await.unwrap(), 6).await;
    assert_eq!(Vec::from_iter(messages.iter().filter_map(Message::priority)), [6, 5, 4, 3, 2, 1]);
    let header = |index: usize, name| messages[index].headers().get(name).unwrap().as_str();
    assert_eq!([header(0, "nul"), header(1, "a"), header(2, "a")], [Some("\0"), Some("b"), Some("b")]);

    for (call, priority) in calls.iter().zip([-1, 256].into_iter().cycle()) {
        let error =
            client.execute(&format!("SELECT windlass.{call}"), &[&queue, &priority]).await.unwrap_err();
        assert!(error.as_db_error().unwrap().message().contains("a whole number from 0 to 255"), "{error:?}");
    }
}

async fn released_database(name: &str) -> (String, String, Client) {
    let (user, url) = new_database(name).await;
    let owner = connect(&url).await;
    owner.batch_execute(SCHEMA_5).await.unwrap();
    owner.batch_execute("INSERT INTO windlass.queues VALUES ('orders'), ('orders.dlq')").await.unwrap();
    (user, url, owner)
}

#[tokio::test]
async fn calls_grants_and_prepared_statements_outlast_the_migration() {
    let (user, _, owner) = released_database("caller").await;
    let grants = "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;
        REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA windlass FROM PUBLIC;
        GRANT USAGE ON SCHEMA windlass TO caller; GRANT INSERT ON windlass.messages TO caller;
        GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA windlass TO caller;
        CREATE VIEW dependent AS SELECT windlass.publish('orders', 'a')::text";
    owner.batch_execute(grants).await.unwrap();
    let caller = connect(&user).await;
    let mut statements = Vec::new();
    for call in [
        "publish($1, 'a', delay_seconds => 600)",
        "publish($1::varchar, 'a', 'id', NULL, 600)",
        "publish_value($1, 'a', '7', NULL, 600)",
        "publish_value($1, 'a', '7'::jsonb, NULL, 600)",
        "publish_value($1::varchar, 'a', '7'::jsonb, NULL, 600)",
        "publish_value($1::varchar, 'a', '{}'::jsonb, 600)",
    ] {
        statements.push(caller.prepare(&format!("SELECT windlass.{call}")).await.unwrap());
    }
    for script in ["", SCHEMA] {
        owner.batch_execute(script).await.unwrap();
        for statement in &statements {
            caller.execute(statement, &[&"orders"]).await.unwrap();
        }
    }
    let delayed = "SELECT FROM windlass.messages WHERE due_at > now() + '5 min'";
    assert_eq!(owner.query(delayed, &[]).await.unwrap().len(), statements.len() * 2);
    caller.batch_execute("SELECT windlass.publish('orders', 'a', priority => 5)").await.unwrap();
}

#[tokio::test]
async fn a_priority_is_refused_until_the_schema_is_migrated_but_a_copy_is_not() {
    let (_, url, _) = released_database("unmigrated_priorities").await;
    let broker = connector(&url).auto_migrate(false).connect().await.unwrap();
    assert_fails(broker.publish("orders", job(9)).await, ErrorKind::Unsupported, COMMAND);
    assert_fails(broker.broadcast("news", job(9)).await, ErrorKind::Unsupported, COMMAND);
    broker.publish("orders", job(0)).await.unwrap();
    let (other, _, queue) = set_up("moved").await;
    other.publish(&queue, job(5)).await.unwrap();
    assert_eq!(Transfer::new(&other, &queue, &broker, "orders").run().await.unwrap().moved, 1);
    assert_eq!(ids(&broker.browse("orders", 5).await.unwrap()), ["0", "5"]);

    upgrade(&url).await.unwrap();
    broker.publish("orders", job(9)).await.unwrap();
    assert_eq!(ids(&take(&broker.source("orders").await.unwrap(), 3).await), ["9", "5", "0"]);
}

#[tokio::test]
async fn a_large_table_has_priorities_once_migrate_has_built_their_index() {
    let (_, url, owner) = released_database("large_priorities").await;
    let fill = "INSERT INTO windlass.messages (queue, body) SELECT 'orders.dlq', repeat('x', 1500)::bytea
        FROM generate_series(1, 6000)";
    owner.batch_execute(fill).await.unwrap();
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    let broker = windlass::open(&url).await.unwrap();
    assert_eq!(logs.count("lacks the index for priorities"), 1, "{}", logs.text());
    assert_fails(broker.publish("orders", job(9)).await, ErrorKind::Unsupported, COMMAND);
    let error =
        owner.batch_execute("SELECT windlass.publish('orders', '', priority => 9)").await.unwrap_err();
    assert_eq!(error.code(), Some(&SqlState::FEATURE_NOT_SUPPORTED));
    assert!(error.as_db_error().unwrap().message().contains(COMMAND), "{error:?}");

    assert!(upgrade(&url).await.unwrap().has_changed);
    assert_delivers_each_level_in_order(&broker, "orders").await;
    let definition = async |client: &Client| -> String {
        let select = "SELECT pg_get_indexdef('windlass.messages_priority'::regclass)";
        client.query_one(select, &[]).await.unwrap().get(0)
    };
    assert_eq!(definition(&owner).await, definition(&set_up("small").await.1).await);
}
