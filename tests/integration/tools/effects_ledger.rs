//! A ledger of orders that pass from RabbitMQ through PostgreSQL to Kafka, while the service and the relay are killed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::TryStreamExt;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{Headers, Message as _};
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::Mutex;
use tokio_postgres::{Client, NoTls};
use windlass::handler::WithState;
use windlass::inbox::Inbox;
use windlass::outbox::Outbox;
use windlass::{Context, Message, QueueConsumer};

use crate::program::{Program, finish, terminate};
use crate::sites::Site;
use crate::support::child::{self, Child};
use crate::support::kafka::Kafka;
use crate::support::{LIMIT, bounded, is_empty, ledger, until};

const INBOX: Inbox = Inbox::new("shipping");
const OUTBOX: Outbox = Outbox::new("outbox");
const TOPIC: &str = "parcels-of-the-ledger";
const PARTITIONS: i32 = 4;
const CONNECTIONS: usize = 8;

/// Has no unique key, so that a second effect would show.
const TABLE: &str = "CREATE TABLE orders (number int8 NOT NULL, parcel text NOT NULL)";
const STORED: &str = "SELECT count(DISTINCT number) FROM orders";
const RELAYED: &str = "SELECT (SELECT count(*) FROM orders) - (SELECT count(*) FROM windlass.messages)";

async fn connect(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Stores an order with its parcel. Sends the number of each duplicate to the test.
async fn ship(pool: Arc<Vec<Mutex<Client>>>, number: i64, context: Context) -> anyhow::Result<()> {
    let key = INBOX.key(&context)?;
    // Any free connection, so that two copies of an order can meet in the database.
    let mut client = pool.iter().find_map(|client| client.try_lock().ok()).expect("one for each worker");
    let transaction = client.transaction().await?;
    if transaction.execute(Inbox::POSTGRES, &[&key]).await? == 0 {
        child::send(&number.to_string());
        return Ok(());
    }
    // Each attempt has another id, so the parcel of an attempt that has not committed would show.
    let row = OUTBOX.row(TOPIC, number.to_string())?;
    transaction.execute("INSERT INTO orders VALUES ($1, $2)", &[&number, &row.id()]).await?;
    transaction.execute(Outbox::POSTGRES, &[&row.queue(), &row.body(), &row.id(), &row.properties()]).await?;
    Ok(transaction.commit().await?)
}

#[tokio::test]
#[ignore = "started by the next test"]
async fn child_that_ships() {
    let [broker, database] = child::arguments().try_into().unwrap();
    let pool = futures::future::join_all((0..CONNECTIONS).map(|_| connect(&database))).await;
    let handler = WithState::new(Arc::new(Vec::from_iter(pool.into_iter().map(Mutex::new))), ship);
    let source = windlass::open(&broker).await.unwrap().source("orders").await.unwrap();
    let consumer = QueueConsumer::new(source, handler).max_concurrent(CONNECTIONS);
    consumer.run(child::stop_signal()).await.unwrap();
}

/// `WINDLASS_LEDGER` sets the number of orders, and `WINDLASS_KILLS` how often each of the two processes is killed.
#[tokio::test(flavor = "multi_thread")]
async fn each_order_takes_effect_once_although_the_service_and_the_relay_are_killed() {
    let total = ledger::size(1_200) as i64;
    let kills: i64 = std::env::var("WINDLASS_KILLS").map_or(3, |kills| kills.parse().unwrap());
    let (rabbitmq, postgres, kafka) = tokio::join!(Site::rabbitmq(), Site::postgres(), Kafka::shared());
    let database = connect(&postgres.url).await;
    database.batch_execute(Inbox::POSTGRES_SCHEMA).await.unwrap();
    database.batch_execute(TABLE).await.unwrap();
    rabbitmq.broker.create_queue("orders").await.unwrap();
    postgres.broker.create_queue(OUTBOX.name()).await.unwrap();
    kafka.create_topic(TOPIC, PARTITIONS, &[]).await;

    let program = Program::new(&format!("{}?lease_ms=2000", postgres.url));
    let program = program.with("WINDLASS_TO_URL", &kafka.url("relay"));
    let start = || {
        let service = Child::start("effects_ledger::child_that_ships", &[&rabbitmq.url, &postgres.url]);
        (service, program.start("relay outbox"))
    };
    let reach = async |query: &str, count: i64| {
        let has_count = async || database.query_one(query, &[]).await.unwrap().get::<_, i64>(0) >= count;
        until(&format!("`{query}` reaches {count}"), has_count).await;
    };

    // Each round brings new orders, and kills both processes when they have handled a part of them.
    let (mut skipped, mut late_copies) = (Vec::new(), Vec::new());
    for round in 0..kills {
        let (first, end) = (total * round / kills, total * (round + 1) / kills);
        // One order in 20 has its copy right behind it, and another one in the next round.
        let numbers = (first..end).flat_map(|number| vec![number; if number % 20 == 0 { 2 } else { 1 }]);
        publish(&rabbitmq, late_copies.into_iter().chain(numbers)).await;
        late_copies = (first..end).filter(|number| number % 20 == 10).collect();

        let (mut service, mut relay) = start();
        let kill_service = async {
            reach(STORED, first + (end - first) / 2).await;
            service.kill().await;
            while let Some(number) = service.receive().await {
                skipped.push(number);
            }
        };
        let kill_relay = async {
            reach(RELAYED, first + (end - first) / 4).await;
            assert!(relay.try_wait().unwrap().is_none(), "the relay has ended by itself");
            relay.kill().await.unwrap();
        };
        tokio::join!(kill_service, kill_relay);
    }

    publish(&rabbitmq, late_copies).await;
    let (mut service, relay) = start();
    let mut copies = BTreeSet::from_iter((0..total).step_by(10).map(|number| number.to_string()));
    let published_twice = copies.len();
    skipped.iter().for_each(|number| _ = copies.remove(number));
    while !copies.is_empty() {
        let number = service.receive().await.expect("the service runs");
        copies.remove(&number);
        skipped.push(number);
    }
    reach(STORED, total).await;
    until("no order is left", || is_empty(&rabbitmq.broker, "orders")).await;
    assert!(service.stop().await.success());
    while let Some(number) = service.receive().await {
        skipped.push(number);
    }
    until("the outbox is empty", || is_empty(&postgres.broker, "outbox")).await;
    terminate(&relay);
    finish(relay).await.expect(0, &[" 0 dead-lettered"]);

    assert_eq!(rabbitmq.broker.stats("orders.dlq").await.unwrap().ready, 0);
    assert_eq!(postgres.broker.stats("outbox.dlq").await.unwrap().ready, 0);
    let rows = database.query("SELECT number, parcel FROM orders ORDER BY number", &[]).await.unwrap();
    let numbers = rows.iter().map(|row| row.get::<_, i64>(0));
    assert!(numbers.eq(0..total), "{} rows for {total} orders", rows.len());

    let parcels = BTreeSet::from_iter(rows.iter().map(|row| (row.get::<_, String>(1), row.get::<_, i64>(0))));
    let records = read_records(kafka);
    let lost = Vec::from_iter(parcels.iter().filter(|parcel| !records.contains_key(parcel)).take(10));
    let others = Vec::from_iter(records.keys().filter(|parcel| !parcels.contains(parcel)).take(10));
    assert!(lost.is_empty() && others.is_empty(), "lost: {lost:?}; never committed: {others:?}");
    println!(
        "{total} orders, {published_twice} of them published twice, {kills} kills of each process: each row once, \
         {} duplicates skipped; each id in Kafka, {} of them repeated, in {} records",
        skipped.len(),
        records.values().filter(|count| **count > 1).count(),
        records.values().sum::<usize>(),
    );
}

async fn publish(site: &Site, numbers: impl IntoIterator<Item = i64>) {
    let order = |number: i64| Message::new(number.to_string()).with_id(format!("order-{number}"));
    let confirmed = site.broker.publish_all("orders", Vec::from_iter(numbers.into_iter().map(order)));
    bounded("the orders are published", confirmed.try_collect::<()>()).await.unwrap();
}

/// Reads the whole topic with the plain client. Returns the number of records for each id and order.
fn read_records(kafka: &Kafka) -> BTreeMap<(String, i64), usize> {
    let consumer: BaseConsumer = kafka.config().set("group.id", TOPIC).create().unwrap();
    let starts = (0..PARTITIONS).map(|partition| (TOPIC.to_owned(), partition, Offset::Beginning));
    consumer.assign(&TopicPartitionList::from_iter(starts)).unwrap();
    let ends = (0..PARTITIONS).map(|partition| consumer.fetch_watermarks(TOPIC, partition, LIMIT).unwrap().1);
    let mut records = BTreeMap::new();
    for _ in 0..ends.sum() {
        let record = consumer.poll(LIMIT).expect("the next record arrives").unwrap();
        let text = |bytes: Option<&[u8]>| String::from_utf8(bytes.unwrap().into()).unwrap();
        let id = record.headers().unwrap().iter().find(|header| header.key == "windlass-id").unwrap();
        *records.entry((text(id.value), text(record.payload()).parse().unwrap())).or_default() += 1;
    }
    records
}
