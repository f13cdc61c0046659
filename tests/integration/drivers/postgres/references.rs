//! Each message has a queue, although no foreign key says so.

use std::fmt::Debug;

use tokio_postgres::Client;

use crate::support::until;
use crate::{connect, migrate, new_database};

const PUBLISH: &str = "SELECT windlass.publish('orders', 'a')";
const DELETE: &str = "DELETE FROM windlass.queues WHERE name = 'orders'";

/// Returns three clients of a new database with the queue `orders`.
async fn clients(name: &str) -> [Client; 3] {
    let (_, url) = new_database(name).await;
    [migrate(&url).await, connect(&url).await, connect(&url).await]
}

#[track_caller]
fn code(result: Result<impl Debug, tokio_postgres::Error>) -> String {
    result.unwrap_err().code().unwrap().code().to_owned()
}

async fn count(client: &Client) -> usize {
    client.query("SELECT FROM windlass.messages", &[]).await.unwrap().len()
}

async fn until_a_session_waits(client: &Client) {
    let waits =
        "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    until("a session waits", async || !client.query(waits, &[]).await.unwrap().is_empty()).await;
}

/// Two transactions that lock one row need a MultiXact.
#[tokio::test]
async fn publishers_and_dead_letters_lock_no_row_of_a_queue() {
    let [first, second, watching] = clients("unlocked").await;
    first.batch_execute(&format!("BEGIN; {PUBLISH}")).await.unwrap();
    let dead_letter = "UPDATE windlass.messages SET queue = 'orders.dlq'";
    second
        .batch_execute(&format!("BEGIN ISOLATION LEVEL REPEATABLE READ; {PUBLISH}; {dead_letter}"))
        .await
        .unwrap();
    assert_eq!(watching.query("SELECT FROM windlass.queues WHERE xmax = 0", &[]).await.unwrap().len(), 2);
}

#[tokio::test]
async fn deleting_a_queue_waits_for_open_publishers_and_lets_others_pass() {
    for (name, level) in [("waited", "READ COMMITTED"), ("waited_snapshot", "REPEATABLE READ")] {
        let [publishing, deleting, other] = clients(name).await;
        publishing.batch_execute(&format!("BEGIN ISOLATION LEVEL {level}; {PUBLISH}")).await.unwrap();
        let commit = async {
            until_a_session_waits(&other).await;
            other.batch_execute(PUBLISH).await?;
            publishing.batch_execute(&format!("{PUBLISH}; COMMIT")).await
        };
        tokio::try_join!(deleting.batch_execute(DELETE), commit).unwrap();
        assert_eq!(count(&other).await, 0);
    }
}

#[tokio::test]
async fn a_publish_and_a_dead_letter_wait_for_an_open_delete_and_fail() {
    let [writing, deleting, watching] = clients("overtaken").await;
    writing.batch_execute("SELECT windlass.publish('orders.dlq', 'a')").await.unwrap();
    for write in [PUBLISH, "UPDATE windlass.messages SET queue = 'orders'"] {
        deleting.batch_execute(&format!("BEGIN; {DELETE}")).await.unwrap();
        let commit = async {
            until_a_session_waits(&watching).await;
            deleting.batch_execute("COMMIT").await.unwrap();
        };
        assert_eq!(code(tokio::join!(writing.batch_execute(write), commit).0), "23503");
        deleting.batch_execute("INSERT INTO windlass.queues VALUES ('orders')").await.unwrap();
    }
    assert_eq!(count(&watching).await, 1);
}

#[tokio::test]
async fn an_old_snapshot_leaves_no_message_without_a_queue() {
    let [old, other, _] = clients("snapshots").await;
    for level in ["REPEATABLE READ", "SERIALIZABLE"] {
        let begin = format!("BEGIN ISOLATION LEVEL {level}; SELECT FROM windlass.queues");
        for (meanwhile, late, expected) in [(PUBLISH, DELETE, "0A000"), (DELETE, PUBLISH, "23503")] {
            old.batch_execute(&begin).await.unwrap();
            other.batch_execute(meanwhile).await.unwrap();
            assert_eq!(code(old.batch_execute(late).await), expected);
            old.batch_execute("COMMIT").await.unwrap();
        }
        assert_eq!(count(&other).await, 0);
        other.batch_execute("INSERT INTO windlass.queues VALUES ('orders')").await.unwrap();
    }
}

#[tokio::test]
async fn plain_statements_on_the_queues_leave_no_message_behind() {
    let [client, ..] = clients("plain").await;
    client.batch_execute(PUBLISH).await.unwrap();
    for statement in [
        "DELETE FROM windlass.queues",
        "TRUNCATE windlass.queues CASCADE",
        "TRUNCATE windlass.queues, windlass.messages",
    ] {
        client.batch_execute(&format!("BEGIN; {statement}")).await.unwrap();
        assert_eq!(count(&client).await, 0, "{statement}");
        client.query_one("SELECT WHERE current_setting('lock_timeout') = '0'", &[]).await.unwrap();
        client.batch_execute("ROLLBACK").await.unwrap();
    }
    let rename = "UPDATE windlass.queues SET name = 'new' WHERE name = $1";
    assert_eq!(code(client.execute(rename, &[&"orders"]).await), "23503");
    assert_eq!(client.execute(rename, &[&"orders.dlq"]).await.unwrap(), 1);
    client.query_one("SELECT FROM windlass.queues WHERE name = 'new'", &[]).await.unwrap();
}

#[tokio::test]
async fn a_transaction_for_many_queues_does_not_fill_the_lock_table() {
    let [client, ..] = clients("many_queues").await;
    let publish = "INSERT INTO windlass.queues SELECT generate_series(1, 3000);
        BEGIN; INSERT INTO windlass.messages (queue, body) SELECT name, 'a' FROM windlass.queues";
    client.batch_execute(publish).await.unwrap();
    let locks = "SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'advisory'";
    let locks = client.query(locks, &[]).await.unwrap().len();
    assert!((1..=1_024).contains(&locks), "{locks}");
}

#[tokio::test]
async fn the_triggers_lend_their_rights_to_no_other_table() {
    let (user, owner) = new_database("borrower").await;
    let (owner, user) = (migrate(&owner).await, connect(&user).await);
    owner.batch_execute(&format!("GRANT USAGE ON SCHEMA windlass TO borrower; {PUBLISH}")).await.unwrap();
    for function in ["require_queue", "remove_queue", "free_name"] {
        let borrow = format!(
            "CREATE TEMP TABLE own AS SELECT 'orders' AS name;
            CREATE TRIGGER own AFTER DELETE ON own FOR EACH ROW EXECUTE FUNCTION windlass.{function}();
            DELETE FROM own"
        );
        assert_eq!(code(user.batch_execute(&borrow).await), "42501");
    }
    assert_eq!(count(&owner).await, 1);
}
