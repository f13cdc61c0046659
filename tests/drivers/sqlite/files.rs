//! Files that are missing, foreign, newer, read-only or replaced.

use std::fs;
#[cfg(unix)]
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use windlass::ErrorKind::{Invalid, NotFound, Other, Refused, Unroutable, Unsupported};
use windlass::{Message, open};

use crate::support::{Logs, bounded, log_to};
use crate::{File, assert_fails, ids, set_up};

#[tokio::test]
async fn only_the_first_queue_creates_the_file() {
    let file = File::new();
    let broker = file.open("").await;
    assert_fails(broker.list_queues().await, NotFound, "the database file does not exist");
    assert_fails(broker.source("orders").await, NotFound, "queue.db");
    assert_fails(broker.publish("orders", "a").await, Unroutable, "`create_queue`");
    assert_fails(
        open(&format!("{}?mode=rw", file.url())).await,
        NotFound,
        "the database file does not exist",
    );
    assert_fails(open(&format!("{}/queue.db", file.url())).await, NotFound, "the directory does not exist");
    assert_fails(open("sqlite://tests").await, Invalid, "is a directory");
    broker.broadcast("news", "a").await.unwrap();
    broker.delete_queue("orders").await.unwrap();
    assert!(!file.path().exists());
    file.open("").await.create_queue("orders").await.unwrap();
    broker.publish("orders", "a").await.unwrap();

    let file = File::new();
    assert!(file.open("mode=rwc").await.list_queues().await.unwrap().is_empty() && file.path().exists());
}

#[tokio::test]
async fn the_database_of_an_application_changes_only_for_a_queue() {
    let file = File::new();
    file.execute(
        "CREATE TABLE shipments (item); INSERT INTO shipments VALUES ('lamp'); PRAGMA user_version = 7",
    );
    let (before, broker) = (fs::read(file.path()).unwrap(), file.open("").await);
    assert!(broker.list_queues().await.unwrap().is_empty());
    assert_fails(broker.publish("orders", "a").await, Unroutable, "`create_queue`");
    assert_fails(broker.source("orders").await, NotFound, "has no queues");
    broker.close().await.unwrap();
    assert!(fs::read(file.path()).unwrap() == before);

    let broker = file.open("").await;
    let migrations = [broker.migrate().await, broker.migrate().await].map(|done| done.unwrap().unwrap());
    assert_eq!(migrations.map(|migration| (migration.from, migration.to)), [(0, 1), (1, 1)]);
    assert_eq!(file.select::<i64>("PRAGMA user_version"), 7);
    assert_eq!(file.select::<String>("SELECT item FROM shipments"), "lamp");
}

#[tokio::test]
async fn a_file_that_is_no_database_stays_as_it_is() {
    let (file, text) = (File::new(), "item,count\n".repeat(100));
    fs::write(file.path(), &text).unwrap();
    let error = assert_fails(open(&file.url()).await, Invalid, "not a SQLite database");
    assert!(!error.is_transient());
    assert_eq!(fs::read_to_string(file.path()).unwrap(), text);
}

#[tokio::test]
async fn a_newer_schema_is_refused_also_by_a_running_broker() {
    let (file, broker) = set_up().await;
    broker.publish("orders", "a").await.unwrap();
    file.execute("UPDATE windlass_schema SET version = 2");
    assert_fails(open(&file.url()).await, Unsupported, "upgrade windlass");
    assert_fails(broker.publish("orders", "b").await, Unsupported, "version 2");
    assert_fails(broker.create_queue("other").await, Unsupported, "version 2");
    assert_eq!(file.select::<i64>("SELECT count(*) FROM windlass_messages"), 1);
}

#[tokio::test]
async fn a_read_only_broker_only_reads() {
    let (file, broker) = set_up().await;
    broker.publish("orders", Message::new("").with_id("a")).await.unwrap();
    let reader = file.open("mode=ro").await;
    assert_eq!(ids(&reader, "orders").await, ["a"]);
    assert_fails(reader.publish("orders", "b").await, Refused, "`mode=ro`");
    assert_fails(reader.source("orders").await, Refused, "`mode=ro`");
}

#[tokio::test]
#[ignore = "started by the next test"]
async fn child_that_may_not_write() {
    let url = std::env::var("WINDLASS_CHILD").unwrap();
    let publish = async { open(&url).await?.publish("orders", "b").await };
    assert_fails(publish.await, Refused, "its directory and files");
    let create = async { open(&format!("{url}2")).await?.create_queue("orders").await };
    assert!(!assert_fails(create.await, Refused, "its directory and files").is_transient());
}

#[cfg(unix)]
#[tokio::test]
async fn a_read_only_folder_is_named() {
    let (file, broker) = set_up().await;
    broker.publish("orders", Message::new("").with_id("a")).await.unwrap();
    broker.close().await.unwrap();
    fs::set_permissions(file.folder(), fs::Permissions::from_mode(0o555)).unwrap();
    let mut child = tokio::process::Command::new("env");
    if file.path().metadata().unwrap().uid() == 0 {
        child.args(["setpriv", "--bounding-set=-dac_override", "--inh-caps=-dac_override"]);
    }
    child.arg(std::env::current_exe().unwrap()).args([
        "--exact",
        "--ignored",
        "files::child_that_may_not_write",
    ]);
    let output = bounded("the child ends", child.env("WINDLASS_CHILD", file.url()).output()).await.unwrap();
    fs::set_permissions(file.folder(), fs::Permissions::from_mode(0o755)).unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    assert_eq!(ids(&file.open("").await, "orders").await, ["a"]);
}

#[tokio::test]
#[cfg_attr(windows, ignore = "an open file cannot be moved or deleted")]
async fn no_message_is_confirmed_for_a_file_that_has_moved() {
    let ((file, broker), moved) = (set_up().await, File::new());
    broker.publish("orders", Message::new("").with_id("a")).await.unwrap();
    fs::rename(file.path(), moved.path()).unwrap();
    assert!(!assert_fails(broker.publish("orders", "b").await, Other, "moved or replaced").is_transient());
    broker.close().await.unwrap();
    assert_eq!(ids(&moved.open("").await, "orders").await, ["a"]);
}

#[tokio::test]
#[cfg_attr(windows, ignore = "an open file cannot be moved or deleted")]
async fn a_waiting_source_reports_a_deleted_log_and_saves_its_messages() {
    let (file, broker) = set_up().await;
    broker.publish("orders.dlq", Message::new("").with_id("a")).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let delete = async {
        // Follows the first fetch.
        broker.create_queue("other").await.unwrap();
        fs::remove_file(file.folder().join("queue.db-wal")).unwrap();
    };
    let (received, ()) = tokio::join!(bounded("an error", source.receive()), delete);
    assert_fails(received, Other, "was deleted");
    broker.close().await.unwrap();
    assert_eq!(ids(&file.open("").await, "orders.dlq").await, ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_brokers_can_create_the_file_at_once() {
    let file = File::new();
    let start = async |number| {
        let broker = file.open("").await;
        broker.create_queue("orders").await.unwrap();
        broker.publish("orders", format!("{number}")).await.unwrap();
        broker.close().await.unwrap();
    };
    futures::future::join_all((0..16).map(start)).await;
    assert_eq!(ids(&file.open("").await, "orders").await.len(), 16);
}

/// The lock file has a new SQLite. `tests/drivers/sqlite/neighbours oldest` runs this with an old one.
#[tokio::test]
async fn an_old_sqlite_gets_a_warning_if_an_application_shares_the_file() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (file, _alone) = set_up().await;
    assert_eq!(logs.count("can lose commits"), 0);
    file.execute("CREATE TABLE customers (name TEXT)");
    file.open("").await.publish("orders", "lamp").await.unwrap();
    assert_eq!(logs.count("can lose commits"), usize::from(rusqlite::version_number() < 3_051_003));
}
