//! Migrations that a user starts.

use std::cell::{Cell, RefCell};

use futures::future::join_all;
use serde_json::json;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use windlass::ErrorKind;
use windlass::postgres::SCHEMA;

use crate::support::{Logs, log_to, until, until_some};
use crate::{assert_fails, connect, connector, migrate, new_database, pgbouncer, released, upgrade};

/// Creates the released schema and the queue `orders`.
async fn create_released(url: &str) -> Client {
    let client = connect(url).await;
    client.batch_execute(released::SCHEMA).await.unwrap();
    client.batch_execute("INSERT INTO windlass.queues VALUES ('orders'), ('orders.dlq')").await.unwrap();
    client
}

async fn versions(url: &str) -> (u32, u32) {
    let migration = upgrade(url).await.unwrap();
    (migration.from, migration.to)
}

async fn publish_as_released(client: &Client, queue: &str, id: &str) -> Result<(), tokio_postgres::Error> {
    let (queues, bodies, ids) = (vec![queue], vec![&b"a"[..]], vec![id]);
    let (properties, delays) = (vec![None::<&str>], vec![0.0]);
    let values = [
        (&queues as _, Type::TEXT_ARRAY),
        (&bodies as _, Type::BYTEA_ARRAY),
        (&ids as _, Type::TEXT_ARRAY),
        (&properties as _, Type::TEXT_ARRAY),
        (&delays as _, Type::FLOAT8_ARRAY),
    ];
    client.query_typed(released::INSERT, &values).await.map(drop)
}

/// Acks a message, or moves it to `dead_letters`. Returns its id.
pub(crate) async fn consume_as_released(
    client: &Client,
    dead_letters: Option<&str>,
) -> Result<Option<String>, tokio_postgres::Error> {
    let values = [
        (&"orders" as _, Type::TEXT),
        (&1_i64 as _, Type::INT8),
        (&600.0 as _, Type::FLOAT8),
        (&1_000_i64 as _, Type::INT8),
    ];
    let row = client.query_typed(released::FETCH, &values).await?.remove(0);
    let Some(number) = row.get::<_, Option<i64>>("number") else { return Ok(None) };
    let delivery: i32 = row.get("delivery");
    // The fetch of another consumer can lock the row for a moment. The release then tries again.
    if let Some(queue) = dead_letters {
        let change =
            json!([{ "number": number, "delivery": delivery, "delay": 0, "queue": queue }]).to_string();
        while let Some(left) = client.query_typed(released::SETTLE, &[(&change, Type::TEXT)]).await?.pop() {
            assert_eq!(left.get::<_, Option<bool>>("locked"), Some(true));
        }
    } else {
        let (numbers, deliveries) = (vec![number], vec![delivery]);
        let values = [(&numbers as _, Type::INT8_ARRAY), (&deliveries as _, Type::INT4_ARRAY)];
        until("it is acked", async || client.query_typed(released::ACK, &values).await.unwrap().len() == 1)
            .await;
    }
    Ok(row.get("id"))
}

#[tokio::test]
async fn released_processes_with_the_least_grants_work_throughout_a_migration() {
    let (publisher, url) = new_database("traffic").await;
    let owner = create_released(&url).await;
    let grants =
        "CREATE ROLE traffic_consumer LOGIN; GRANT USAGE ON SCHEMA windlass TO traffic, traffic_consumer;
        GRANT INSERT ON windlass.messages TO traffic; GRANT SELECT ON windlass.queues TO traffic_consumer;
        GRANT SELECT, UPDATE, DELETE ON windlass.messages TO traffic_consumer";
    owner.batch_execute(grants).await.unwrap();
    let consumer = publisher.replace("traffic@", "traffic_consumer@");
    let (published, handled, is_over) = (Cell::new(0), RefCell::new(Vec::new()), Cell::new(false));
    let publish = async |_| {
        let client = connect(&publisher).await;
        while !is_over.get() {
            let id = published.replace(published.get() + 1).to_string();
            publish_as_released(&client, "orders", &id).await.unwrap();
            let refused = publish_as_released(&client, "missing", &id).await.unwrap_err();
            assert_eq!(refused.code(), Some(&SqlState::FOREIGN_KEY_VIOLATION));
        }
    };
    let consume = async |dead_letters| {
        let client = connect(&consumer).await;
        while !is_over.get() || handled.borrow().len() < published.get() {
            let id = consume_as_released(&client, dead_letters).await.unwrap();
            handled.borrow_mut().extend(id.map(|id| id.parse::<usize>().unwrap()));
        }
    };
    let migrate = async {
        until("messages pass", async || handled.borrow().len() > 50).await;
        let migration = until_some("the tables are free", async || match upgrade(&url).await {
            Err(error) if error.is_transient() => None,
            result => Some(result.unwrap()),
        });
        let (migration, before) = (migration.await, published.get());
        assert_eq!((migration.from, migration.to), (1, 6));
        until("more messages pass", async || handled.borrow().len() > before + 50).await;
        is_over.set(true);
    };
    tokio::join!(join_all((0..2).map(publish)), join_all([None, Some("orders.dlq")].map(consume)), migrate);
    handled.borrow_mut().sort_unstable();
    assert_eq!(handled.take(), Vec::from_iter(0..published.get()));

    publish_as_released(&owner, "orders", "last").await.unwrap();
    let refused = consume_as_released(&connect(&consumer).await, Some("missing")).await.unwrap_err();
    assert_eq!(refused.code(), Some(&SqlState::FOREIGN_KEY_VIOLATION));
}

#[tokio::test]
async fn a_migration_gives_way_to_an_open_transaction_and_changes_nothing() {
    let (_, url) = new_database("gives_way").await;
    let (open, other) = (create_released(&url).await, connect(&url).await);
    open.batch_execute("BEGIN; SELECT windlass.publish('orders', 'a')").await.unwrap();
    let waits = "SELECT FROM pg_stat_activity WHERE datname = 'gives_way' AND wait_event = 'PgSleep'";
    let mut migration = std::pin::pin!(upgrade(&url));
    let publish = async {
        until("the migration waits", async || !other.query(waits, &[]).await.unwrap().is_empty()).await;
        publish_as_released(&other, "orders", "b").await.unwrap();
    };
    tokio::select! {
        result = &mut migration => panic!("no publish has passed before {result:?}"),
        () = publish => {}
    }
    assert!(assert_fails(migration.await, ErrorKind::Refused, "migrate again").is_transient());
    other.query_one("SELECT WHERE to_regproc('windlass.schema_version') IS NULL", &[]).await.unwrap();
    open.batch_execute("COMMIT").await.unwrap();
    assert_eq!(versions(&url).await, (1, 6));
    assert_eq!(windlass::open(&url).await.unwrap().stats("orders").await.unwrap().ready, 2);
}

#[tokio::test]
async fn a_migration_works_behind_a_pooler_with_one_session() {
    let (_, direct) = new_database("pooled_migration").await;
    connect(&direct).await.batch_execute(released::SCHEMA_2).await.unwrap();
    let (_pooler, url) = pgbouncer::start("pooled_migration", "default_pool_size = 1").await;
    assert_eq!([versions(&url).await, versions(&url).await], [(2, 6), (6, 6)]);
}

#[tokio::test]
async fn functions_that_the_released_script_has_replaced_are_noticed_and_restored_without_a_lock() {
    let (_, url) = new_database("replaced").await;
    let client = migrate(&url).await;
    client.batch_execute(released::SCHEMA).await.unwrap();
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    let broker = connector(&url).auto_migrate(false).connect().await.unwrap();
    assert_eq!(logs.count("has overwritten"), 1, "{}", logs.text());
    assert_fails(broker.publish("missing", "a").await, ErrorKind::Unroutable, "missing");
    client.batch_execute("BEGIN; SELECT windlass.publish_value('orders', 'a')").await.unwrap();
    for has_changed in [true, false] {
        assert_eq!(broker.migrate().await.unwrap().unwrap().has_changed, has_changed);
    }
}

/// Restoring an old dump has the same effect.
#[tokio::test]
async fn released_tables_beside_new_functions_are_migrated() {
    let (_, url) = new_database("restored").await;
    migrate(&url).await.batch_execute("DROP TABLE windlass.messages, windlass.queues").await.unwrap();
    create_released(&url).await;
    assert_eq!([versions(&url).await, versions(&url).await], [(1, 6), (6, 6)]);
}

#[tokio::test]
async fn a_later_schema_is_left_alone() {
    let (_, url) = new_database("later").await;
    let client = migrate(&url).await;
    let later = "CREATE OR REPLACE FUNCTION windlass.schema_version() RETURNS int LANGUAGE sql AS 'SELECT 7';
        DROP TRIGGER windlass_move ON windlass.messages";
    client.batch_execute(later).await.unwrap();
    client.batch_execute(SCHEMA).await.unwrap();
    windlass::open(&url).await.unwrap().publish("orders", "a").await.unwrap();
    assert_eq!(versions(&url).await, (7, 7));
    assert!(
        client.query("SELECT FROM pg_trigger WHERE tgname = 'windlass_move'", &[]).await.unwrap().is_empty()
    );
}

#[tokio::test]
async fn only_the_owner_or_an_administrator_migrates_and_the_owner_keeps_everything() {
    let (owner, administrator) = new_database("keeper").await;
    let client = connect(&administrator).await;
    client.batch_execute("ALTER DATABASE keeper OWNER TO keeper; CREATE ROLE stranger LOGIN").await.unwrap();
    let stranger = owner.replace("keeper@", "stranger@");
    let owner = create_released(&owner).await;
    assert!(
        !assert_fails(upgrade(&stranger).await, ErrorKind::Refused, "connect as the owner").is_transient()
    );

    client.batch_execute(&format!("BEGIN; SET LOCAL lock_timeout = '7s'; {SCHEMA}")).await.unwrap();
    client.query_one("SELECT WHERE current_setting('lock_timeout') = '7s'", &[]).await.unwrap();
    client.batch_execute("COMMIT").await.unwrap();
    let owners = "SELECT relowner::regrole::text FROM pg_class WHERE relnamespace = 'windlass'::regnamespace
        UNION SELECT proowner::regrole::text FROM pg_proc WHERE pronamespace = 'windlass'::regnamespace";
    let owners = client.query(owners, &[]).await.unwrap();
    assert_eq!(Vec::from_iter(owners.iter().map(|row| row.get::<_, &str>(0))), ["keeper"]);
    owner.batch_execute(SCHEMA).await.unwrap();
    assert_eq!(versions(&stranger).await, (6, 6));
}

#[cfg(feature = "all")]
#[tokio::test]
async fn the_command_migrates_and_prints_the_versions() {
    let (_, url) = new_database("command").await;
    create_released(&url).await;
    let run = async |arguments: &[&str]| {
        let mut program = tokio::process::Command::new(crate::support::built::cli());
        let output = program.arg("migrate").args(arguments).output().await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.code().unwrap(), text.trim().to_owned())
    };
    let mut status = tokio::process::Command::new(crate::support::built::cli());
    let refused = status.args(["status", "--url", &url]).output().await.unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("run `windlass migrate --url"), "{refused:?}");
    assert_eq!(run(&["--url", &url, "--group", "a"]).await.0, 2);
    assert_eq!(run(&["--url", &url]).await, (0, "migrated the schema from version 1 to 6".into()));
    assert_eq!(run(&["--url", &url]).await, (0, "the schema is up to date, at version 6".into()));
    for (url, expected) in [(&*url, json!(6)), ("memory:", json!(null))] {
        let printed: serde_json::Value = run(&["--url", url, "--json"]).await.1.parse().unwrap();
        assert_eq!(printed, json!({ "from": expected, "to": expected }));
    }
}
