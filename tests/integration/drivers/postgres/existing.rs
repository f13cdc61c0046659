//! Queues that a migration has created: few permissions, other dead-letter queues, and the errors of the server.

use std::time::Duration;

use tokio_postgres::Client;
use windlass::dead_letters::DeadLetters;
use windlass::source::{Health, Nack, SourceOptions};
use windlass::{Broker, ErrorKind, Result};

use crate::support::{Logs, bounded, log_to, receive};
use crate::{assert_fails, migrate, new_database, upgrade};

/// Returns the grants that the manual lists for a role, one by one, such as `SELECT ON windlass.queues`.
fn documented(role: &str) -> Vec<String> {
    let lines = include_str!("../../../../docs/reference/postgres.md").lines();
    let grants = lines.filter_map(|line| line.strip_prefix("GRANT ")?.split_once(" TO "));
    let grants = grants.filter(|(_, roles)| roles.contains(role)).flat_map(|(grant, _)| {
        let (privileges, object) = grant.split_once(" ON ").unwrap();
        privileges.split(", ").map(move |privilege| format!("{privilege} ON {object}"))
    });
    grants.collect()
}

/// Creates a database with the queue `orders`. Returns the broker of a user with the grants of `role`, and the owner.
async fn restricted(name: &str, role: &str) -> (Broker, Client) {
    let (user, owner) = new_database(name).await;
    let owner = migrate(&owner).await;
    for grant in documented(role) {
        owner.batch_execute(&format!("GRANT {grant} TO {name}")).await.unwrap();
    }
    (windlass::open(&user).await.unwrap(), owner)
}

/// Checks that `work` needs each grant of the role, and that its error names the missing one.
async fn assert_needs_each_grant<T>(owner: &Client, role: &str, work: impl AsyncFn() -> Result<T>) {
    for grant in documented(role) {
        owner.batch_execute(&format!("REVOKE {grant} FROM {role}")).await.unwrap();
        let error = assert_fails(work().await, ErrorKind::Refused, &format!("GRANT {grant}"));
        assert!(!error.is_transient() && !format!("{error:?}").contains(role), "{error:?}");
        owner.batch_execute(&format!("GRANT {grant} TO {role}")).await.unwrap();
    }
}

#[tokio::test]
async fn a_publisher_needs_exactly_the_documented_grants() {
    let (broker, owner) = restricted("publisher", "publisher").await;
    assert_needs_each_grant(&owner, "publisher", async || broker.publish("orders", "a").await).await;
    broker.publish("orders", "a").await.unwrap();
    assert_fails(broker.publish("missing", "a").await, ErrorKind::Unroutable, "missing");
}

#[tokio::test]
async fn a_consumer_needs_exactly_the_documented_grants() {
    let (broker, owner) = restricted("consumer", "consumer").await;
    assert_needs_each_grant(&owner, "consumer", async || broker.source("orders").await).await;
    let source = broker.source("orders").await.unwrap();
    owner.batch_execute("SELECT windlass.publish('orders', 'a')").await.unwrap();
    for nack in [Nack::requeue_now("test"), Nack::retry("test"), Nack::dead_letter("test")] {
        let receipt = receive(&source).await.receipt;
        source.extend(&receipt).await.unwrap();
        source.nack(receipt, nack).await.unwrap();
    }
    owner.batch_execute("SELECT windlass.publish('orders', 'b')").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    assert_eq!(broker.stats("orders.dlq").await.unwrap().ready, 1);
}

#[tokio::test]
async fn dead_letter_tools_need_exactly_the_documented_grants() {
    let (broker, owner) = restricted("support", "support").await;
    let (source, letters) = (broker.source("orders").await.unwrap(), DeadLetters::new(&broker, "orders"));
    broker.publish("orders", "a").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    source.close().await.unwrap();
    assert_needs_each_grant(&owner, "support", async || letters.redrive().await).await;
    assert_eq!(letters.list().await.unwrap().len(), 1);
    assert_eq!(letters.redrive().await.unwrap().done, 1);
    broker.publish("orders.dlq", "b").await.unwrap();
    assert_eq!(letters.all().purge().await.unwrap().done, 1);
}

#[tokio::test]
async fn creating_queues_that_exist_needs_no_permission_to_insert() {
    let (user, owner) = new_database("reader").await;
    let grants = "GRANT USAGE ON SCHEMA windlass TO reader; GRANT SELECT ON windlass.queues TO reader";
    migrate(&owner).await.batch_execute(grants).await.unwrap();
    let broker = windlass::open(&user).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.create_queue("orders.dlq").await.unwrap();
    assert_fails(broker.create_queue("new").await, ErrorKind::Refused, "GRANT INSERT ON windlass.queues");
}

#[tokio::test]
async fn other_calls_work_with_their_documented_grants() {
    let (user, owner) = new_database("other_calls").await;
    let (owner, broker) = (migrate(&owner).await, windlass::open(&user).await.unwrap());
    let grant = async |grant| owner.batch_execute(&format!("GRANT {grant} TO other_calls")).await.unwrap();
    grant("USAGE ON SCHEMA windlass").await;
    grant("INSERT ON windlass.queues").await;
    broker.create_queue("new").await.unwrap();
    owner.batch_execute("REVOKE INSERT ON windlass.queues FROM other_calls").await.unwrap();
    grant("SELECT ON windlass.queues, windlass.messages").await;
    assert_eq!(broker.stats("new").await.unwrap().ready, 0);
    assert!(broker.browse("new", 1).await.unwrap().is_empty());
    grant("DELETE ON windlass.queues").await;
    grant("UPDATE, DELETE ON windlass.messages").await;
    broker.delete_queue("new").await.unwrap();
}

#[tokio::test]
async fn a_missing_dead_letter_queue_is_named_or_created_and_holds_up_no_retry() {
    let (broker, owner) = restricted("deleted", "support").await;
    owner.batch_execute("DELETE FROM windlass.queues WHERE name = 'orders.dlq'").await.unwrap();
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    let source = broker.source("orders").await.unwrap();
    assert!(logs.text().contains("\"orders.dlq\" does not exist, so dead letters"), "{}", logs.text());

    owner.batch_execute("SELECT windlass.publish('orders', 'a') FROM generate_series(1, 2)").await.unwrap();
    let (first, second) = (receive(&source).await.receipt, receive(&source).await.receipt);
    let (dead_lettered, retried) =
        tokio::join!(source.nack(first, Nack::dead_letter("test")), source.nack(second, Nack::retry("test")));
    assert_fails(dead_lettered, ErrorKind::NotFound, "orders.dlq");
    retried.unwrap();
    source.close().await.unwrap();

    owner.batch_execute("GRANT INSERT ON windlass.queues TO deleted").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_ne!(broker.stats("orders.dlq").await.unwrap().ready, 0);
    assert_eq!(owner.query("SELECT FROM windlass.messages", &[]).await.unwrap().len(), 2);
}

#[tokio::test]
async fn queues_can_share_a_dead_letter_queue_of_any_name() {
    let (_, url) = new_database("chosen").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    let options = SourceOptions::default().with_dead_letter_queue("it's failed");
    assert_fails(broker.source_with("orders", &options).await, ErrorKind::NotFound, "it's failed");
    owner.batch_execute("INSERT INTO windlass.queues VALUES ('refunds'), ('it''s failed')").await.unwrap();
    for queue in ["orders", "refunds"] {
        broker.publish(queue, queue).await.unwrap();
        let source = broker.source_with(queue, &options).await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
        source.close().await.unwrap();
    }
    assert_eq!(DeadLetters::new(&broker, "refunds").options(options).redrive().await.unwrap().done, 1);
    assert_eq!(broker.browse("refunds", 5).await.unwrap()[0].body(), "refunds");
    assert_eq!(broker.browse("it's failed", 5).await.unwrap()[0].body(), "orders");
    assert_eq!(owner.query("SELECT FROM windlass.queues", &[]).await.unwrap().len(), 4);

    let group = SourceOptions::default().with_group("billing");
    assert_fails(broker.source_with("orders", &group).await, ErrorKind::Unsupported, "`group`");
}

#[tokio::test]
async fn a_read_only_server_can_be_counted_and_refuses_a_source() {
    let (_, url) = new_database("standby").await;
    let read_only = "ALTER DATABASE standby SET default_transaction_read_only = on";
    migrate(&url).await.batch_execute(read_only).await.unwrap();
    let broker = windlass::open(&format!("{url}?target_session_attrs=read-only")).await.unwrap();
    assert_eq!(broker.stats("orders").await.unwrap().ready, 0);
    assert_fails(broker.source("orders").await, ErrorKind::Refused, "`target_session_attrs`");
    let health = broker.health().await;
    assert!(matches!(&health, Health::NotReady { reason } if reason.contains("read-only")), "{health:?}");
}

#[tokio::test]
async fn errors_of_the_server_have_their_kind_also_at_the_commit() {
    let (_, url) = new_database("codes").await;
    let fail = "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            RAISE 'planted' USING ERRCODE = convert_from(NEW.body, 'UTF8');
        END $$;
        CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON windlass.messages INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION fail()";
    migrate(&url).await.batch_execute(fail).await.unwrap();
    let broker = windlass::open(&url).await.unwrap();
    for (code, kind, is_transient) in [
        ("0A000", ErrorKind::Unsupported, false),
        ("22021", ErrorKind::Invalid, false),
        ("23514", ErrorKind::Refused, false),
        ("25006", ErrorKind::Refused, true),
        ("40003", ErrorKind::Unconfirmed, false),
        ("40P01", ErrorKind::Refused, true),
        ("42501", ErrorKind::Refused, false),
        ("53100", ErrorKind::Refused, true),
        ("54000", ErrorKind::Invalid, false),
        ("55P03", ErrorKind::Refused, true),
        ("57P01", ErrorKind::Unconfirmed, false),
        ("58030", ErrorKind::Unconfirmed, false),
        ("P0001", ErrorKind::Refused, false),
    ] {
        let error = assert_fails(broker.publish("orders", code).await, kind, "planted");
        assert_eq!(error.is_transient(), is_transient, "{code}");
    }
}

#[tokio::test]
async fn an_ack_is_repeated_after_a_deadlock_and_after_a_failover() {
    let (_, url) = new_database("deadlock").await;
    let fail = "CREATE SEQUENCE calls;
        CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            CASE nextval('calls')
                WHEN 1 THEN RAISE deadlock_detected;
                WHEN 2 THEN RAISE read_only_sql_transaction;
                ELSE RETURN NULL;
            END CASE;
        END $$;
        CREATE TRIGGER fail AFTER DELETE ON windlass.messages FOR EACH ROW EXECUTE FUNCTION fail();
        SELECT windlass.publish('orders', 'a')";
    let (owner, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    owner.batch_execute(fail).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    bounded("the ack", source.ack(receive(&source).await.receipt)).await.unwrap();
    assert!(owner.query("SELECT FROM windlass.messages", &[]).await.unwrap().is_empty());
}

/// Acks, retries and dead-letters one message each.
async fn settle_in_each_way(broker: &Broker, queue: &str) {
    for body in ["acked", "retried", "dead"] {
        broker.publish(queue, body).await.unwrap();
    }
    let source = broker.source(queue).await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    for nack in [Nack::retry_after(Duration::from_secs(600), "test"), Nack::dead_letter("test")] {
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
    }
    source.close().await.unwrap();
}

/// Returns the queue and the body of each message.
async fn stored(owner: &Client) -> Vec<String> {
    let all = "SELECT queue || ' ' || encode(body, 'escape') FROM windlass.messages ORDER BY number";
    owner.query(all, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
}

#[tokio::test]
async fn a_table_with_partitions_works_and_other_partitions_keep_their_messages() {
    let (_, url) = new_database("partitions").await;
    let owner = migrate(&url).await;
    let partition = "ALTER TABLE windlass.messages RENAME TO plain;
        CREATE TABLE windlass.messages (LIKE windlass.plain INCLUDING DEFAULTS INCLUDING IDENTITY)
            PARTITION BY LIST (queue);
        DROP TABLE windlass.plain;
        CREATE TABLE windlass.orders PARTITION OF windlass.messages FOR VALUES IN ('orders');
        CREATE TABLE windlass.others PARTITION OF windlass.messages DEFAULT;
        INSERT INTO windlass.queues VALUES ('mails');
        SELECT windlass.publish('mails', 'kept') FROM generate_series(1, 20)";
    owner.batch_execute(partition).await.unwrap();
    assert_fails(windlass::open(&url).await, ErrorKind::Unsupported, "a partitioned table");
    upgrade(&url).await.unwrap();
    let broker = windlass::open(&url).await.unwrap();
    settle_in_each_way(&broker, "orders").await;
    let kept = vec!["mails kept"; 20];
    assert_eq!(stored(&owner).await, [&kept[..], &["orders retried", "orders.dlq dead"]].concat());

    let ack = "SELECT windlass.ack(number || '.' || delivery) FROM windlass.messages WHERE body = 'dead'";
    owner.batch_execute(ack).await.unwrap();
    broker.delete_queue("orders").await.unwrap();
    assert_eq!(stored(&owner).await, kept);
}

#[tokio::test]
async fn a_child_table_that_appears_under_a_source_keeps_its_messages() {
    let (_, url) = new_database("children").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    let source = broker.source("orders").await.unwrap();
    let child = "CREATE TABLE windlass.older () INHERITS (windlass.messages);
        INSERT INTO windlass.older (number, queue, body) SELECT generate_series(-5, -1), 'mails', 'kept'";
    owner.batch_execute(child).await.unwrap();
    broker.publish("orders", "a").await.unwrap();
    let delivery = receive(&source).await;
    assert_eq!(delivery.message.body(), "a");
    source.ack(delivery.receipt).await.unwrap();
    assert_eq!(stored(&owner).await, ["mails kept"; 5]);
}

#[tokio::test]
async fn grants_on_single_columns_are_enough_and_a_warning_names_the_better_one() {
    let (broker, owner) = restricted("columns", "support").await;
    let narrow = "REVOKE SELECT ON windlass.messages FROM columns;
        GRANT SELECT (number, queue, body, id, properties, due_at, attempt, leased_until, delivery, unsettled)
        ON windlass.messages TO columns";
    owner.batch_execute(narrow).await.unwrap();
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    settle_in_each_way(&broker, "orders").await;
    assert_eq!(stored(&owner).await, ["orders retried", "orders.dlq dead"]);
    assert_eq!(logs.count("GRANT SELECT ON windlass.messages"), 1, "{}", logs.text());

    let ack = "SET ROLE columns; SELECT windlass.ack(number || '.' || delivery) FROM windlass.messages";
    owner.batch_execute(ack).await.unwrap();
    assert!(stored(&owner).await.is_empty());
}
