//! The SQL of the inbox.

use std::time::Duration;

use futures::future::join_all;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, GenericClient};
use windlass::Message;
use windlass::inbox::Inbox;

use crate::support::until;
use crate::{connect, new_database};

const INBOX: Inbox = Inbox::new("billing");

/// Creates a database with an inbox. Returns the URL of a role with only the documented permissions, and the owner.
async fn set_up(name: &str) -> (String, Client) {
    let (user, owner) = new_database(name).await;
    let owner = connect(&owner).await;
    owner.execute(Inbox::POSTGRES_SCHEMA, &[]).await.unwrap();
    owner.batch_execute(&format!("GRANT SELECT, INSERT, UPDATE ON windlass_inbox TO {name}")).await.unwrap();
    (user, owner)
}

fn key(id: impl ToString) -> String {
    INBOX.custom_key(&("orders", &Message::new("")), id).unwrap()
}

/// Returns keys whose inserts delete expired rows.
fn sweeping_keys() -> impl Iterator<Item = String> {
    (0..).map(key).filter(|key| key.as_str() < "04")
}

async fn is_new(client: &impl GenericClient, key: &str) -> bool {
    client.execute(Inbox::POSTGRES, &[&key]).await.unwrap() == 1
}

async fn count(client: &Client, rows: &str) -> i64 {
    client.query_one(&format!("SELECT count(*) FROM {rows}"), &[]).await.unwrap().get(0)
}

async fn add_expired(owner: &Client, rows: u32) {
    let insert = format!(
        "INSERT INTO windlass_inbox SELECT ('f' || substr(md5(n::text), 2))::uuid, now() - interval '1 s' \
         FROM generate_series(1, {rows}) n"
    );
    owner.batch_execute(&insert).await.unwrap();
}

#[tokio::test]
async fn a_duplicate_waits_and_runs_only_after_a_rollback() {
    let (url, owner) = set_up("inbox_waits").await;
    let (mut first, second) = (connect(&url).await, connect(&url).await);
    for is_committed in [true, false] {
        let (transaction, key) = (first.transaction().await.unwrap(), key(is_committed));
        assert!(is_new(&transaction, &key).await);
        let end = async {
            let waiting = "pg_stat_activity WHERE usename = 'inbox_waits' AND wait_event_type = 'Lock'";
            until("the duplicate waits", async || count(&owner, waiting).await == 1).await;
            if is_committed { transaction.commit().await } else { transaction.rollback().await }.unwrap();
        };
        assert_eq!(tokio::join!(is_new(&second, &key), end).0, !is_committed);
        assert!(!is_new(&second, &key).await);
    }
}

#[tokio::test]
async fn with_an_old_snapshot_a_duplicate_fails_and_its_retry_is_skipped() {
    let (url, _) = set_up("inbox_snapshot").await;
    let (first, second) = (connect(&url).await, connect(&url).await);
    second.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await.unwrap();
    assert!(is_new(&first, &key(7)).await);
    let error = second.execute(Inbox::POSTGRES, &[&key(7)]).await.unwrap_err();
    assert_eq!(error.code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE));
    second.batch_execute("ROLLBACK; BEGIN ISOLATION LEVEL REPEATABLE READ").await.unwrap();
    assert!(!is_new(&second, &key(7)).await);
}

#[tokio::test]
async fn a_key_is_kept_for_its_retention_and_no_longer() {
    let (url, owner) = set_up("inbox_retention").await;
    let user = connect(&url).await;
    let hour =
        INBOX.retention(Duration::from_secs(3_600)).custom_key(&("orders", &Message::new("")), 2).unwrap();
    let forever = INBOX.retention(Duration::MAX).custom_key(&("orders", &Message::new("")), 3).unwrap();
    for key in [&key(1), &hour, &forever] {
        assert!(is_new(&user, key).await);
    }
    let mut new = Vec::new();
    for later in ["59 minutes", "2 minutes", "718 hours", "1 hour"] {
        let pass = format!("UPDATE windlass_inbox SET expires_at = expires_at - interval '{later}'");
        owner.batch_execute(&pass).await.unwrap();
        new.push([is_new(&user, &key(1)).await, is_new(&user, &hour).await, is_new(&user, &forever).await]);
    }
    assert_eq!(new, [[false, false, false], [false, true, false], [false, true, false], [true, true, false]]);
}

#[tokio::test]
async fn inserts_delete_expired_rows_without_the_permission_to_delete() {
    let (url, owner) = set_up("inbox_sweeps").await;
    let user = connect(&url).await;
    add_expired(&owner, 1_000).await;
    for id in 0..1_000 {
        assert!(is_new(&user, &key(id)).await);
    }
    assert_eq!(count(&owner, "windlass_inbox WHERE expires_at <= now()").await, 0);
    assert_eq!(count(&owner, "windlass_inbox").await, 1_000);
}

#[tokio::test]
async fn deleting_expired_rows_neither_holds_up_nor_fails_another_transaction() {
    let (url, owner) = set_up("inbox_overlap").await;
    let (first, second, mut keys) = (connect(&url).await, connect(&url).await, sweeping_keys());
    add_expired(&owner, 300).await;
    second
        .batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SET lock_timeout = '1s'; SELECT 1")
        .await
        .unwrap();
    first.batch_execute("BEGIN").await.unwrap();
    assert!(is_new(&first, &keys.next().unwrap()).await);
    assert!(is_new(&second, &keys.next().unwrap()).await);
    first.batch_execute("COMMIT").await.unwrap();
    assert!(is_new(&second, &keys.next().unwrap()).await);
    second.batch_execute("COMMIT").await.unwrap();
    assert_eq!(count(&owner, "windlass_inbox").await, 3);
}

#[tokio::test]
async fn an_open_transaction_does_not_make_each_search_for_expired_rows_longer() {
    let (url, owner) = set_up("inbox_backup").await;
    let (user, backup, mut keys) = (connect(&url).await, connect(&url).await, sweeping_keys());
    add_expired(&owner, 20_000).await;
    owner
        .batch_execute("UPDATE windlass_inbox SET expires_at = now() - random() * interval '1 h'")
        .await
        .unwrap();
    backup.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await.unwrap();
    for key in keys.by_ref().take(60) {
        assert!(is_new(&user, &key).await);
    }
    let read = "SELECT pg_stat_get_xact_tuples_returned('windlass_inbox_expiry'::regclass)";
    user.batch_execute("BEGIN").await.unwrap();
    let before: i64 = user.query_one(read, &[]).await.unwrap().get(0);
    assert!(is_new(&user, &keys.next().unwrap()).await);
    let entries = user.query_one(read, &[]).await.unwrap().get::<_, i64>(0) - before;
    assert!((256..1_000).contains(&entries), "{entries}");
}

#[tokio::test]
async fn expired_rows_that_a_rollback_has_brought_back_are_deleted_later() {
    let (url, owner) = set_up("inbox_rollback").await;
    let user = connect(&url).await;
    add_expired(&owner, 100).await;
    owner
        .batch_execute("UPDATE windlass_inbox SET expires_at = now() - random() * interval '1 h'")
        .await
        .unwrap();
    user.batch_execute("BEGIN").await.unwrap();
    assert!(is_new(&user, &sweeping_keys().next().unwrap()).await);
    user.batch_execute("ROLLBACK").await.unwrap();
    assert!(is_new(&user, &sweeping_keys().find(|key| key.as_str() < "0004").unwrap()).await);
    assert_eq!(count(&owner, "windlass_inbox").await, 1);
}

#[tokio::test]
async fn many_services_create_the_table_at_once_in_their_own_schema() {
    let (user, owner) = new_database("inbox_schema").await;
    let url = format!("{owner}?options=-csearch_path%3D%22Shop%22");
    let clients = join_all((0..8).map(|_| connect(&url))).await;
    clients[0]
        .batch_execute(r#"CREATE SCHEMA "Shop"; GRANT USAGE ON SCHEMA "Shop" TO inbox_schema"#)
        .await
        .unwrap();
    for created in join_all(clients.iter().map(|client| client.batch_execute(Inbox::POSTGRES_SCHEMA))).await {
        created.unwrap();
    }
    add_expired(&clients[0], 1).await;
    assert!(is_new(&clients[1], &sweeping_keys().next().unwrap()).await);
    assert_eq!(count(&clients[0], r#""Shop".windlass_inbox"#).await, 1);
    // A service without the permission to create tables can run the script at each start.
    let user = connect(&format!("{user}?options=-csearch_path%3D%22Shop%22")).await;
    user.batch_execute(Inbox::POSTGRES_SCHEMA).await.unwrap();
}

#[tokio::test]
async fn an_id_can_be_any_text() {
    let (url, _) = set_up("inbox_text").await;
    let user = connect(&url).await;
    for id in ["'; DROP TABLE windlass_inbox; --", "a\0b", "a\0c", "ä", "Ä", &"x".repeat(100_000)] {
        assert_eq!([is_new(&user, &key(id)).await, is_new(&user, &key(id)).await], [true, false]);
    }
}
