//! Keyed queues behind an old snapshot, where `promote` starts its scans at a head.

use tokio::sync::OnceCell;
use tokio_postgres::Client;
use windlass::{Broker, Message};

use crate::idle::counting_server;
use crate::keyed::{fill, publish};
use crate::support::keyed_cases::{Trial, keyed_tests};
use crate::support::latest_cases::latest_tests;
use crate::support::{Server, receive, until};
use crate::work::{hold_snapshot, pages};
use crate::{connect, migrate, new_database, start_server, url};

const PROMOTE: &str = "SELECT windlass.promote('orders', false)";
const PROMOTIONS: &str = "%FROM windlass.promote%";

keyed_tests!(with_heads_at_each_step());
latest_tests!(with_heads_at_each_step());

/// Returns a broker on which each scan seems to have read many dead rows.
async fn with_heads_at_each_step() -> Broker {
    const EXAGGERATE: &str = "CREATE SEQUENCE windlass.entries INCREMENT 1000000;
        CREATE OR REPLACE FUNCTION windlass.entries_read(index_name text) RETURNS bigint LANGUAGE sql
        AS $$ SELECT nextval('windlass.entries') $$";
    static URL: OnceCell<String> = OnceCell::const_new();
    let create = async || {
        let (_, url) = new_database("always_heads").await;
        migrate(&url).await.batch_execute(EXAGGERATE).await.unwrap();
        url
    };
    windlass::open(URL.get_or_init(create).await).await.unwrap()
}

/// Publishes and acks messages of 10 keys. A consumer would need far longer for its round trips.
async fn ack_many(owner: &Client, count: usize) {
    fill(owner, "orders", count, 10).await;
    let drain = format!(
        "DO $$ BEGIN FOR round IN 0..{count} / 10 - 1 LOOP
            PERFORM windlass.promote('orders', false);
            COMMIT;
            DELETE FROM windlass.messages WHERE number BETWEEN round * 10 + 1 AND round * 10 + 10 AND turn + 0 = 0;
            COMMIT;
        END LOOP; END $$"
    );
    owner.batch_execute(&drain).await.unwrap();
    assert!(owner.query("SELECT FROM windlass.messages", &[]).await.unwrap().is_empty());
}

/// Returns the pages that `promote` reads for a typical message, and those of a poll.
async fn measure(owner: &Client, broker: &Broker) -> (i64, i64) {
    let source = broker.source("orders").await.unwrap();
    let mut for_each_message = Vec::new();
    for key in (0..10).cycle().take(31) {
        pages(owner, "").await;
        broker.publish("orders", Message::new("").with_key(key)).await.unwrap();
        source.ack(receive(&source).await.receipt).await.unwrap();
        for_each_message.push(pages(owner, PROMOTIONS).await);
    }
    for_each_message.sort_unstable();

    // This is what a poll adds for a keyed queue. The first call of a session also reads the catalog.
    for _ in 0..2 {
        pages(owner, "").await;
        owner.batch_execute("SELECT windlass.noted_since('orders')").await.unwrap();
    }
    (for_each_message[15], pages(owner, "SELECT windlass.noted_since%").await)
}

async fn assert_little_work_after(acks: usize) {
    let (server, owner, broker) = counting_server().await;
    broker.convert_queue("orders", Some(1)).await.unwrap();
    let _report = hold_snapshot(&server).await;
    ack_many(&owner, acks).await;
    let (for_a_message, for_a_poll) = measure(&owner, &broker).await;
    assert!(for_a_message < 300 && for_a_poll < 40, "{for_a_message}, {for_a_poll}");
}

#[tokio::test]
async fn a_keyed_message_does_not_read_the_10_000_earlier_ones_that_an_old_snapshot_keeps() {
    assert_little_work_after(10_000).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_keyed_message_does_not_read_the_100_000_earlier_ones_that_an_old_snapshot_keeps() {
    assert_little_work_after(100_000).await;
}

/// The keyed queue `orders` behind an old snapshot.
struct Aged {
    server: Server,
    owner: Client,
    broker: Broker,
    report: Client,
}

impl Aged {
    async fn new(max_per_key: usize) -> Self {
        let server = start_server().await;
        let owner = migrate(&url(&server)).await;
        let broker = windlass::open(&url(&server)).await.unwrap();
        broker.convert_queue("orders", Some(max_per_key)).await.unwrap();
        let report = hold_snapshot(&server).await;
        Self { server, owner, broker, report }
    }

    /// Publishes and acks messages of the key `a`, until it has a head.
    async fn pass_messages(&self) {
        let pass = format!(
            "{}; {PROMOTE}; DELETE FROM windlass.messages WHERE id = 'passing' AND turn = 0",
            publish("orders", "passing")
        );
        for _ in 0..50 {
            self.owner.batch_execute(&pass).await.unwrap();
        }
        assert_eq!(self.count("windlass.messages WHERE id = 'passing'").await, 0);
        assert_eq!(self.count("windlass.key_heads WHERE message_key = 'a'").await, 1);
    }

    /// Leaves the delayed message `a1` due, and before the head of its key.
    async fn pass_a_delayed_message(&self) {
        let delayed =
            r#"SELECT windlass.publish('orders', '', 'a1', '{"headers": {"windlass-key": "a"}}', 3600)"#;
        self.owner.batch_execute(delayed).await.unwrap();
        self.pass_messages().await;
        // Without triggers, this leaves no new note, as if the hour had passed.
        let end_delay = "SET LOCAL session_replication_role = replica;
            UPDATE windlass.messages SET due_at = windlass.parked(now());
            UPDATE windlass.notes SET due_at = now() WHERE due_at > now()";
        self.owner.batch_execute(end_delay).await.unwrap();
    }

    async fn count(&self, rows: &str) -> i64 {
        self.owner.query_one(&format!("SELECT count(*) FROM {rows}"), &[]).await.unwrap().get(0)
    }
}

/// The slow transaction first leaves the notes of `other_keys` keys.
async fn assert_slow_commit_keeps_its_place(other_keys: usize) {
    let aged = Aged::new(1).await;
    let slow = connect(&url(&aged.server)).await;
    slow.batch_execute("BEGIN; SAVEPOINT inner_part").await.unwrap();
    fill(&slow, "orders", other_keys, other_keys).await;
    slow.batch_execute(&publish("orders", "a1")).await.unwrap();
    aged.pass_messages().await;
    slow.batch_execute("COMMIT").await.unwrap();
    aged.owner.batch_execute(&publish("orders", "a2")).await.unwrap();
    aged.owner.batch_execute("DELETE FROM windlass.messages WHERE message_key <> 'a'").await.unwrap();
    Trial::open(&aged.broker, "orders").await.drain(&["a1", "a2"]).await;
}

#[tokio::test]
async fn a_slow_commit_before_the_head_is_not_overtaken_by_a_later_publish() {
    assert_slow_commit_keeps_its_place(0).await;
    // One call of `promote` takes only 2,000 notes.
    assert_slow_commit_keeps_its_place(2_500).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_slow_commit_with_more_notes_than_a_head_follows_is_not_overtaken() {
    assert_slow_commit_keeps_its_place(60_000).await;
}

#[tokio::test]
async fn a_delayed_message_from_before_the_head_holds_its_key() {
    let aged = Aged::new(1).await;
    aged.pass_a_delayed_message().await;
    let trial = Trial::open(&aged.broker, "orders").await;
    let [first] = trial.expect(["a1"]).await;
    trial.publish(&["a2"]).await;
    trial.expect([]).await;
    trial.ack(first).await;
    trial.drain(&["a2"]).await;
}

/// Each import has fewer notes than a head follows, but both together have more.
#[tokio::test]
async fn a_delayed_message_holds_its_key_if_an_import_commits_while_it_gets_its_turn() {
    let aged = Aged::new(1).await;
    aged.pass_a_delayed_message().await;
    let importer = connect(&url(&aged.server)).await;
    fill(&importer, "orders", 30_000, 30_000).await;
    importer.batch_execute("BEGIN; LOCK windlass.key_heads").await.unwrap();
    fill(&importer, "orders", 30_000, 30_000).await;
    let promoter = connect(&url(&aged.server)).await;
    let commit = async {
        until("the call waits", async || aged.count("pg_locks WHERE NOT granted").await == 1).await;
        importer.batch_execute("COMMIT").await.unwrap();
    };
    tokio::join!(promoter.batch_execute(PROMOTE), commit).0.unwrap();
    importer.batch_execute(&publish("orders", "a2")).await.unwrap();
    importer.batch_execute(PROMOTE).await.unwrap();
    assert_eq!(aged.count("windlass.messages WHERE message_key = 'a' AND turn = 0").await, 1);
}

/// While the consumers have used another server, logical replication has brought messages whose notes are gone.
#[tokio::test]
async fn a_head_from_before_a_failback_hides_no_message() {
    let aged = Aged::new(1).await;
    aged.pass_messages().await;
    let advance = "SELECT windlass.advance_keys('orders', '{a}', now())";
    aged.owner.batch_execute(&format!("{PROMOTE}; {advance}")).await.unwrap();
    let replicate = format!(
        "{}; SET LOCAL session_replication_role = replica;
        DELETE FROM windlass.notes;
        UPDATE windlass.messages SET turn = 0, due_at = now();
        UPDATE windlass.heads SET written_by = DEFAULT, written_at = written_at - interval '5 min'",
        publish("orders", "a1")
    );
    aged.owner.batch_execute(&replicate).await.unwrap();
    aged.owner.batch_execute(&publish("orders", "a2")).await.unwrap();
    aged.owner.batch_execute(PROMOTE).await.unwrap();
    assert_eq!(aged.count("windlass.messages WHERE turn = 0").await, 1);
}

#[tokio::test]
async fn a_long_handler_counts_toward_the_limit_and_its_slow_ack_frees_the_key() {
    let aged = Aged::new(2).await;
    let start = format!("{}; SELECT windlass.promote('orders', false)", publish("orders", "a1"));
    aged.owner.batch_execute(&start).await.unwrap();
    aged.pass_messages().await;
    let trial = Trial::open(&aged.broker, "orders").await;
    trial.publish(&["a2", "a3"]).await;
    let _held = trial.expect(["a1", "a2"]).await;
    let handler = connect(&url(&aged.server)).await;
    let ack = "BEGIN; SELECT windlass.ack(number || '.' || delivery) FROM windlass.messages WHERE id = 'a1'";
    handler.batch_execute(ack).await.unwrap();
    trial.expect([]).await;
    handler.batch_execute("COMMIT").await.unwrap();
    trial.drain(&["a3"]).await;
}

#[tokio::test]
async fn the_heads_from_a_dump_of_another_server_hide_no_message() {
    let aged = Aged::new(1).await;
    let restore =
        "INSERT INTO windlass.heads VALUES ('orders', '9000000', '9000000:9000000:', 'infinity', 'infinity');
        INSERT INTO windlass.key_heads VALUES ('orders', 'a', '9000000', 1000, 'infinity')";
    aged.owner.batch_execute(restore).await.unwrap();
    let trial = Trial::open(&aged.broker, "orders").await;
    trial.publish(&["a1", "a2"]).await;
    trial.drain(&["a1", "a2"]).await;
}

#[tokio::test]
async fn the_heads_end_after_the_snapshot_and_with_their_queue() {
    let aged = Aged::new(1).await;
    let heads = "(SELECT FROM windlass.heads UNION ALL SELECT FROM windlass.key_heads) AS heads";
    aged.pass_messages().await;
    aged.broker.delete_queue("orders").await.unwrap();
    assert_eq!(aged.count(heads).await, 0);

    aged.broker.create_keyed_queue("orders", 1).await.unwrap();
    aged.pass_messages().await;
    aged.report.batch_execute("COMMIT").await.unwrap();
    until("a recheck leaves no head", async || {
        aged.owner.batch_execute("SELECT windlass.promote('orders', true)").await.unwrap();
        aged.count(heads).await == 0
    })
    .await;
}

#[tokio::test]
async fn a_standby_reads_the_notes_without_the_heads() {
    let aged = Aged::new(1).await;
    aged.pass_messages().await;
    let primary = aged.server.port().to_string();
    let standby =
        Server::start("POSTGRES_SERVER", &["--standby-of", &primary, "-c", "max_connections=300"]).await;
    let reader = connect(&url(&standby)).await;
    reader.query_one("SELECT WHERE windlass.noted_since('orders') IS NOT NULL", &[]).await.unwrap();
}
