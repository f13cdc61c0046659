//! `publish_once`, from a broker and with SQL.

use std::time::Duration;

use futures::future::join_all;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;
use windlass::broker::{Once, Published};
use windlass::postgres::SCHEMA;
use windlass::{Broker, ErrorKind, Result};

use crate::support::once_cases::{HOUR, once_tests, replicas_publish_one_message};
use crate::support::{Logs, log_to, until};
use crate::{assert_fails, connect, migrate, new_database, pgbouncer, released, shared_server, url};

async fn open() -> Broker {
    windlass::open(&url(shared_server().await)).await.unwrap()
}

once_tests! { open(); }

async fn publish(broker: &Broker, key: &str) -> Result<Published> {
    broker.publish_once("orders", "lamp", Once::new(key, HOUR)).await
}

async fn publish_with_sql(client: &Client, key: &str) -> bool {
    let publish = "SELECT windlass.publish_once('orders', $1, 3600, $2)";
    client.query_one(publish, &[&key, &&b"lamp"[..]]).await.unwrap().get(0)
}

async fn count(client: &Client, rows: &str) -> i64 {
    client.query_one(&format!("SELECT count(*) FROM {rows}"), &[]).await.unwrap().get(0)
}

#[tokio::test]
async fn replicas_publish_one_message_also_behind_a_pooler() {
    replicas_publish_one_message("replicas", &join_all([(); 3].map(|()| open())).await).await;
    let (_pooler, url) = pgbouncer::start("postgres", "default_pool_size = 2").await;
    let replicas = join_all([(); 3].map(|()| async { windlass::open(&url).await.unwrap() })).await;
    replicas_publish_one_message("pooled", &replicas).await;
}

#[tokio::test]
async fn a_duplicate_waits_for_the_transaction_that_has_its_key_and_holds_up_no_other_publish() {
    let (_, url) = new_database("once_waits").await;
    let (open, watching) = (migrate(&url).await, connect(&url).await);
    let broker = windlass::open(&url).await.unwrap();
    // A duplicate waits in the client, and tries again. A sequence counts the tries, because no rollback undoes it.
    let count_tries = "CREATE SEQUENCE tries;
        CREATE FUNCTION count_try() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM nextval('tries'); RETURN NEW; END $$;
        CREATE TRIGGER count_try BEFORE INSERT ON windlass.keys FOR EACH ROW EXECUTE FUNCTION count_try()";
    open.batch_execute(count_tries).await.unwrap();
    for (end, expected) in [("COMMIT", Published::Duplicate), ("ROLLBACK", Published::New)] {
        open.batch_execute("BEGIN").await.unwrap();
        assert_eq!([publish_with_sql(&open, end).await, publish_with_sql(&open, end).await], [true, false]);
        watching.batch_execute("SELECT setval('tries', 1, false)").await.unwrap();
        let finish = async {
            until("the duplicate tries again", async || {
                count(&watching, "tries WHERE last_value > 1").await == 1
            })
            .await;
            broker.publish("orders.dlq", "other").await.unwrap();
            open.batch_execute(end).await.unwrap();
        };
        assert_eq!(tokio::join!(publish(&broker, end), finish).0.unwrap(), expected);
        assert!(!publish_with_sql(&open, end).await);
    }
    assert_eq!(broker.stats("orders").await.unwrap().ready, 2);
}

#[tokio::test]
async fn a_duplicate_in_an_open_transaction_locks_no_key() {
    let (_, url) = new_database("once_unlocked").await;
    let (open, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    publish(&broker, "a").await.unwrap();
    open.batch_execute("BEGIN").await.unwrap();
    assert!(!publish_with_sql(&open, "a").await);
    assert_eq!(publish(&broker, "a").await.unwrap(), Published::Duplicate);
}

#[tokio::test]
async fn a_refused_message_leaves_no_key() {
    let (_, url) = new_database("once_refused").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    owner.batch_execute("ALTER TABLE windlass.messages ADD CHECK (length(body) < 5)").await.unwrap();
    let refused = broker.publish_once("orders", "too large", Once::new("a", HOUR)).await;
    assert_fails(refused, ErrorKind::Refused, "check constraint");
    for arguments in
        ["'', 1", "NULL, 1", "repeat('k', 1025), 1", "'a', 0", "'a', NULL", "'a', 'NaN'", "'a', 1e10"]
    {
        let call = format!("SELECT windlass.publish_once('orders', {arguments}, 'lamp')");
        let error = owner.batch_execute(&call).await.unwrap_err();
        assert_eq!(error.code(), Some(&SqlState::INVALID_PARAMETER_VALUE), "{arguments}");
    }
    assert_eq!(publish(&broker, "a").await.unwrap(), Published::New);
}

#[tokio::test]
async fn publishers_delete_the_expired_keys_of_all_queues_in_small_steps() {
    let (_, url) = new_database("once_expired").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    publish(&broker, "live").await.unwrap();
    let fill = "INSERT INTO windlass.keys SELECT 'orders.dlq', n, now() FROM generate_series(1, 10300) AS n";
    owner.batch_execute(fill).await.unwrap();
    owner.query_one("SELECT WHERE windlass.remove_expired_keys()", &[]).await.unwrap();
    let mut left = count(&owner, "windlass.keys WHERE queue <> 'orders'").await;
    assert_eq!(left, 300);
    for number in 0..5_000 {
        publish(&broker, &number.to_string()).await.unwrap();
        left = count(&owner, "windlass.keys WHERE queue <> 'orders'").await;
        if left == 0 {
            break;
        }
    }
    assert_eq!((left, publish(&broker, "live").await.unwrap()), (0, Published::Duplicate));
}

#[tokio::test]
async fn keys_follow_their_queue() {
    let (_, url) = new_database("once_follow").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    publish(&broker, "a").await.unwrap();
    let rename =
        "DELETE FROM windlass.messages; UPDATE windlass.queues SET name = 'new' WHERE name = 'orders'";
    owner.batch_execute(rename).await.unwrap();
    assert_eq!(broker.publish_once("new", "", Once::new("a", HOUR)).await.unwrap(), Published::Duplicate);
    assert_fails(publish(&broker, "a").await, ErrorKind::Unroutable, "orders");
    owner.batch_execute("TRUNCATE windlass.queues").await.unwrap();
    assert_eq!(count(&owner, "windlass.keys").await, 0);

    broker.create_queue("orders").await.unwrap();
    let fill = "INSERT INTO windlass.keys SELECT 'orders', n, 'infinity' FROM generate_series(1, 10001) AS n";
    owner.batch_execute(fill).await.unwrap();
    broker.delete_queue("orders").await.unwrap();
    assert_eq!(count(&owner, "windlass.keys").await, 0);
}

#[tokio::test]
async fn a_missing_grant_is_named_and_deleting_a_queue_needs_none_on_the_keys() {
    let (service, url) = new_database("once_grants").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&service).await.unwrap());
    let run = async |script: &str| owner.batch_execute(script).await.unwrap();
    run("GRANT USAGE ON SCHEMA windlass TO once_grants; GRANT INSERT ON windlass.messages TO once_grants")
        .await;
    let grant = "GRANT SELECT, INSERT, UPDATE, DELETE ON windlass.keys";
    assert_fails(publish(&broker, "a").await, ErrorKind::Refused, grant);
    run(&format!("{grant} TO once_grants")).await;
    assert_eq!(publish(&broker, "a").await.unwrap(), Published::New);

    run("REVOKE ALL ON windlass.keys FROM once_grants; GRANT ALL ON windlass.messages, windlass.queues TO once_grants")
        .await;
    broker.delete_queue("orders").await.unwrap();
    assert_eq!(count(&owner, "windlass.keys").await, 0);
}

#[tokio::test]
async fn a_migration_gives_the_keys_to_the_owner_of_the_tables() {
    for (name, script) in [("once_first", released::SCHEMA), ("once_second", released::SCHEMA_2)] {
        let (service, url) = new_database(name).await;
        let (administrator, broker) = (connect(&url).await, windlass::open(&service).await.unwrap());
        assert_fails(publish(&broker, "a").await, ErrorKind::Unroutable, "`create_queue`");
        administrator.batch_execute(&format!("ALTER DATABASE {name} OWNER TO {name}")).await.unwrap();
        connect(&service).await.batch_execute(script).await.unwrap();
        broker.create_queue("orders").await.unwrap();
        administrator.batch_execute(SCHEMA).await.unwrap();
        let once = Once::new("a", HOUR).with_delay(Duration::from_secs(60));
        assert_eq!(broker.publish_once("orders", "lamp", once).await.unwrap(), Published::New);
        broker.delete_queue("orders").await.unwrap();
    }
}

#[tokio::test]
async fn serializable_transactions_with_distinct_keys_all_commit() {
    let (_, url) = new_database("serializable_keys").await;
    let clients = [migrate(&url).await, connect(&url).await];
    for statement in [
        "BEGIN ISOLATION LEVEL SERIALIZABLE",
        "SELECT windlass.publish_once('orders', 'a' || pg_backend_pid(), 60, '')",
        "SELECT windlass.publish_once('orders', 'a' || pg_backend_pid(), 60, '')",
        "SELECT windlass.publish_once('orders', 'b' || pg_backend_pid(), 60, '')",
        "COMMIT",
    ] {
        for client in &clients {
            client.batch_execute(statement).await.unwrap();
        }
    }
    assert_eq!(clients[0].query("SELECT FROM windlass.messages", &[]).await.unwrap().len(), 4);
}

#[tokio::test]
async fn an_open_transaction_holds_up_only_its_own_keys_and_cleans_up_nothing() {
    let (_, url) = new_database("independent_keys").await;
    let client = migrate(&url).await;
    client
        .batch_execute("INSERT INTO windlass.keys VALUES ('orders', 'expired', '2000-01-01')")
        .await
        .unwrap();
    let batch =
        "BEGIN; SELECT windlass.publish_once('orders', n::text, 600, '') FROM generate_series(1, 500) AS n";
    client.batch_execute(batch).await.unwrap();
    let broker = windlass::open(&url).await.unwrap();
    let others = async {
        for key in ["expired", "new"] {
            assert_eq!(publish(&broker, key).await.unwrap(), Published::New);
        }
        client.batch_execute("COMMIT").await.unwrap();
    };
    assert_eq!(tokio::join!(publish(&broker, "1"), others).0.unwrap(), Published::Duplicate);
}

#[tokio::test]
async fn a_publisher_that_may_not_delete_expired_keys_warns() {
    let (user, url) = new_database("unswept").await;
    let grants =
        "GRANT USAGE ON SCHEMA windlass TO unswept; GRANT ALL ON ALL TABLES IN SCHEMA windlass TO unswept;
        REVOKE EXECUTE ON FUNCTION windlass.remove_expired_keys FROM PUBLIC";
    migrate(&url).await.batch_execute(grants).await.unwrap();
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    let broker = windlass::open(&user).await.unwrap();
    for key in 0..256 {
        publish(&broker, &key.to_string()).await.unwrap();
    }
    assert_eq!(logs.count("GRANT EXECUTE"), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_missing_privilege_on_a_function_names_its_grant() {
    let (user, url) = new_database("uncalled").await;
    let grants =
        "GRANT USAGE ON SCHEMA windlass TO uncalled; GRANT ALL ON ALL TABLES IN SCHEMA windlass TO uncalled;
        REVOKE EXECUTE ON FUNCTION windlass.publish_once(text, text, float8, bytea, text, text, float8) FROM PUBLIC";
    migrate(&url).await.batch_execute(grants).await.unwrap();
    let broker = windlass::open(&user).await.unwrap();
    let error = publish(&broker, "1").await.unwrap_err();
    assert!(error.to_string().contains("`GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA windlass`"), "{error}");
}

#[tokio::test]
async fn concurrent_calls_share_transactions_and_each_gets_its_own_result() {
    let (_, url) = new_database("once_batches").await;
    let (open, watching) = (migrate(&url).await, connect(&url).await);
    let broker = windlass::open(&url).await.unwrap();
    open.batch_execute("BEGIN").await.unwrap();
    assert!(publish_with_sql(&open, "locked").await);

    let keys = Vec::from_iter((0..400).map(|number| (number / 2).to_string()));
    let others = async {
        let missing = broker.publish_once("missing", "lamp", Once::new("0", HOUR));
        let (missing, results) =
            tokio::join!(missing, join_all(keys.iter().map(|key| publish(&broker, key))));
        open.batch_execute("ROLLBACK").await.unwrap();
        (missing, results)
    };
    let (locked, (missing, results)) = tokio::join!(publish(&broker, "locked"), others);
    assert_eq!((locked.unwrap(), missing.unwrap_err().kind()), (Published::New, ErrorKind::Unroutable));
    for pair in results.chunks(2) {
        assert_eq!(pair.iter().filter(|result| *result.as_ref().unwrap() == Published::New).count(), 1);
    }
    assert_eq!(count(&watching, "windlass.messages").await, 201);
    assert!(count(&watching, "(SELECT DISTINCT xmin::text FROM windlass.messages) AS commits").await < 100);
}
