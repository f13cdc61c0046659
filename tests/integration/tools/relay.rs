//! `windlass relay`, from an outbox in PostgreSQL or SQLite to each broker.

use tokio_postgres::NoTls;
use windlass::Message;
use windlass::outbox::{Destination, Outbox, Row};
use windlass::rabbitmq::Properties;

use crate::program::{Program, finish, terminate};
use crate::sites::{Site, tool_on_each_broker};
use crate::support::sqlite::File;
use crate::support::{bounded, is_empty, receive, until};

const OUTBOX: Outbox = Outbox::new("outbox");

tool_on_each_broker!(the_messages_of_an_outbox_arrive_with_their_ids);

/// Stores the rows in a new file, and runs the relay until they have left. Returns its JSON.
async fn relay(rows: impl IntoIterator<Item = Row>, to: &Site) -> serde_json::Value {
    let file = File::new();
    let database = file.open("").await;
    database.create_queue("outbox").await.unwrap();
    let connection = file.connect();
    for row in rows {
        connection.execute(Outbox::SQLITE, (row.queue(), row.body(), row.id(), row.properties())).unwrap();
    }
    let relay = Program::new(&file.url()).with("WINDLASS_TO_URL", &to.url).start("relay outbox --json");
    until("the outbox is empty", async || is_empty(&database, "outbox").await).await;
    terminate(&relay);
    finish(relay).await.json()
}

async fn the_messages_of_an_outbox_arrive_with_their_ids(site: Site) {
    site.broker.create_queue("relayed").await.unwrap();
    let rows = (0..10).map(|number| {
        let message = Message::new("{}").with_id(format!("m-{number}")).with_header("tenant", "acme");
        OUTBOX.row("relayed", message.with_correlation_id("request-7")).unwrap()
    });
    assert_eq!(relay(rows, &site).await, serde_json::json!({ "published": 10, "dead_lettered": 0 }));
    let (source, mut ids) = (site.broker.source("relayed").await.unwrap(), Vec::new());
    for _ in 0..10 {
        let message = receive(&source).await.message;
        assert_eq!(message.headers().get("tenant"), Some(&"acme".into()));
        assert_eq!(
            (message.correlation_id(), message.headers().get("windlass-to-queue")),
            (Some("request-7"), None)
        );
        ids.push(message.id().to_owned());
    }
    ids.sort();
    assert_eq!(ids, Vec::from_iter((0..10).map(|number| format!("m-{number}"))));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_properties_of_rabbitmq_pass_through_an_outbox() {
    let site = Site::rabbitmq().await;
    site.broker.create_queue("billing").await.unwrap();
    site.broker.bind("billing", "events", "order.paid").await.unwrap();
    let mut sent = Properties::default();
    (sent.kind, sent.app_id, sent.reply_to) =
        (Some("Paid".into()), Some("shop".into()), Some("replies".into()));
    (sent.priority, sent.timestamp) = (Some(5), Some(1_700_000_000));
    let row = |key| {
        OUTBOX.row(Destination::exchange("events", key), Message::new("{}").with_metadata(sent.clone()))
    };
    let report = relay(["order.paid", "unbound"].map(|key| row(key).unwrap()), &site).await;
    assert_eq!(report, serde_json::json!({ "published": 1, "dead_lettered": 1 }));
    let message = receive(&site.broker.source("billing").await.unwrap()).await.message;
    (sent.exchange, sent.routing_key) = ("events".into(), "order.paid".into());
    assert_eq!((message.metadata(), message.headers().get("windlass-amqp")), (Some(&sent), None));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_waits_for_its_destination_and_keeps_the_order_of_each_key() {
    let (database, to) = (Site::postgres().await, Site::nats().await);
    database.broker.create_queue("outbox").await.unwrap();
    let (client, connection) = tokio_postgres::connect(&database.url, NoTls).await.unwrap();
    tokio::spawn(connection);
    for number in 0..300 {
        let row =
            OUTBOX.row(Destination::queue("parcels").ordered_by(number % 3), number.to_string()).unwrap();
        client
            .execute(Outbox::POSTGRES, &[&row.queue(), &row.body(), &row.id(), &row.properties()])
            .await
            .unwrap();
    }
    let module = include_str!("../../../src/transaction/outbox.rs");
    let by_hand = module.lines().find_map(|line| line.strip_prefix("//! SELECT")).unwrap();
    client.batch_execute(&format!("SELECT{by_hand}")).await.unwrap();

    let mut relay = database.program.start(&format!("relay outbox --to-url {}", to.url));
    let mut notes =
        tokio::io::AsyncBufReadExt::lines(tokio::io::BufReader::new(relay.stderr.take().unwrap()));
    while !bounded("a warning", notes.next_line()).await.unwrap().unwrap().contains("does not exist") {}
    to.broker.create_queue("parcels").await.unwrap();
    let (source, mut next) = (to.broker.source("parcels").await.unwrap(), [0, 1, 2]);
    for _ in 0..301 {
        let body = receive(&source).await.message.body().clone();
        if let Ok(number) = String::from_utf8_lossy(&body).parse::<usize>() {
            assert_eq!(std::mem::replace(&mut next[number % 3], number + 3), number);
        }
    }
    assert_eq!(next, [300, 301, 302]);
    terminate(&relay);
    finish(relay).await.expect(0, &["301 messages published, 0 dead-lettered"]);
}

#[tokio::test]
async fn a_relay_without_a_destination_or_an_outbox_does_not_start() {
    let site = Site::sqlite().await;
    site.broker.create_queue("outbox").await.unwrap();
    site.program.run("relay outbox").await.expect(2, &["WINDLASS_TO_URL"]);
    site.program.run("relay outbx --to-url memory:").await.expect(3, &["outbox"]);
    site.program
        .run("relay outbox --to-url memory: --max-concurrent 0")
        .await
        .expect(2, &["'--max-concurrent <COUNT>'"]);
}
