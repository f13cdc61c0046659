//! `publish_once`, from a broker and with SQL.

use futures::future::join_all;
use windlass::broker::{Once, Published};
use windlass::{Broker, ErrorKind, Result};

use crate::support::once_cases::{HOUR, once_tests, replicas_publish_one_message};
use crate::{File, assert_fails, set_up};

once_tests! { File::of_thread().open(""); }

async fn publish(broker: &Broker, key: &str) -> Result<Published> {
    broker.publish_once("orders", "lamp", Once::new(key, HOUR)).await
}

/// Returns the statement for a queue, a key, a window and a body.
fn insert(values: &str) -> String {
    format!("INSERT INTO windlass_publish_once (queue, key, window_seconds, body) VALUES ({values});")
}

fn counts(file: &File) -> [i64; 2] {
    ["messages", "keys"].map(|table| file.select(&format!("SELECT count(*) FROM windlass_{table}")))
}

fn add_keys(file: &File, queue: &str, count: u32, expires_at: i64) {
    file.execute(&format!(
        "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION SELECT n + 1 FROM numbers WHERE n < {count})
        INSERT INTO windlass_keys SELECT '{queue}', n, {expires_at} FROM numbers"
    ));
}

#[tokio::test]
async fn replicas_publish_one_message_and_the_key_outlasts_them() {
    let (file, broker) = set_up().await;
    replicas_publish_one_message("replicas", &join_all([(); 3].map(|()| file.open(""))).await).await;
    publish(&broker, "a").await.unwrap();
    broker.close().await.unwrap();
    assert_eq!(publish(&file.open("").await, "a").await.unwrap(), Published::Duplicate);
}

#[tokio::test]
async fn a_transaction_shares_its_keys_with_the_broker() {
    let (file, broker) = set_up().await;
    let statement = insert("'orders', 7, 3600, 'lamp'");
    file.execute(&format!("BEGIN; {statement} ROLLBACK"));
    assert_eq!(counts(&file), [0, 0]);
    file.execute(&format!("BEGIN; {statement} {statement} COMMIT"));
    assert_eq!(publish(&broker, "7").await.unwrap(), Published::Duplicate);
    assert_eq!(publish(&broker, "8").await.unwrap(), Published::New);
    file.execute(&insert("'orders', '8', 1e6, 'lamp'").replace("INSERT", "INSERT OR REPLACE"));
    assert_eq!(counts(&file), [2, 2]);
    let within_an_hour =
        "SELECT count(*) FROM windlass_keys WHERE expires_at / 1000 - strftime('%s') BETWEEN 3400 AND 3600";
    assert_eq!(file.select::<i64>(within_an_hour), 2);
    file.execute(&format!("UPDATE windlass_keys SET expires_at = 0; {statement}"));
    assert_eq!(counts(&file), [3, 1]);
}

#[tokio::test]
async fn a_refused_statement_leaves_no_key() {
    let (file, _broker) = set_up().await;
    for (values, text) in [
        ("'missing', 'a', 60, 'lamp'", "the queue does not exist"),
        ("'orders', 'a', 60, NULL", "the body is NULL"),
        ("'orders', '', 60, 'lamp'", "use 1 to 1024 bytes"),
        ("'orders', NULL, 60, 'lamp'", "use 1 to 1024 bytes"),
        ("'orders', 'a', 0, 'lamp'", "use 1 ms to 30 years"),
        ("'orders', 'a', NULL, 'lamp'", "use 1 ms to 30 years"),
        ("'orders', 'a', '1 hour', 'lamp'", "use 1 ms to 30 years"),
    ] {
        let error =
            file.connect().execute_batch(&insert(values).replace("INSERT", "INSERT OR IGNORE")).unwrap_err();
        assert!(error.to_string().contains(text), "{values}: {error}");
    }
    assert_eq!(counts(&file), [0, 0]);
}

#[tokio::test]
async fn each_new_key_deletes_a_few_expired_ones_of_any_queue() {
    let (file, broker) = set_up().await;
    add_keys(&file, "orders.dlq", 40, 0);
    publish(&broker, "a").await.unwrap();
    assert_eq!(counts(&file), [1, 25]);
    file.execute(&insert("'orders', 'b', 60, 'lamp'"));
    assert_eq!(counts(&file), [2, 10]);
    publish(&broker, "c").await.unwrap();
    assert_eq!(counts(&file), [3, 3]);
}

#[tokio::test]
async fn a_deleted_queue_leaves_none_of_many_keys() {
    let (file, broker) = set_up().await;
    add_keys(&file, "orders", 4_500, i64::MAX);
    add_keys(&file, "orders.dlq", 1, i64::MAX);
    broker.delete_queue("orders").await.unwrap();
    assert_eq!(counts(&file), [0, 1]);
}

#[tokio::test]
async fn a_file_without_the_table_of_keys_names_the_migration() {
    let (file, broker) = set_up().await;
    file.execute(
        "DROP VIEW windlass_publish_once; DROP TRIGGER windlass_queue_keys_deleted; DROP TABLE windlass_keys",
    );
    assert_fails(publish(&broker, "a").await, ErrorKind::Other, "`windlass migrate`");
    broker.migrate().await.unwrap();
    assert_eq!(publish(&broker, "a").await.unwrap(), Published::New);
}

#[tokio::test]
async fn the_query_of_the_guide_tells_a_duplicate() {
    let (file, _broker) = set_up().await;
    let mut guide = include_str!("../../../docs/reference/sqlite.md").lines();
    let query = guide.find(|line| line.contains("max(number)")).unwrap();
    for is_duplicate in [false, true] {
        let before: i64 = file.select(query);
        file.execute(&insert("'orders', 'a', 60, 'lamp'"));
        assert_eq!(file.select::<i64>(query) == before, is_duplicate);
    }
}
