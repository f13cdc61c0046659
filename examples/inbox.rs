//! Stores each order once and sends its parcel, with an inbox and an outbox in one transaction of tokio-postgres. The
//! folder `examples/clients` has the same for sqlx and diesel.
//!
//! ```sh
//! DATABASE_URL=postgres://postgres@localhost/postgres cargo run --example inbox --features postgres
//! ```

#![allow(clippy::print_stdout)]

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio_postgres::{Client, NoTls};
use windlass::handler::WithState;
use windlass::inbox::Inbox;
use windlass::memory::MemoryBroker;
use windlass::outbox::{self, Outbox};
use windlass::transaction::PublishExt;
use windlass::{Context, Queue, QueueConsumer};

const ORDERS: Queue<String> = Queue::new("orders");
const PARCELS: Queue<String> = Queue::new("parcels");
const INBOX: Inbox = Inbox::new("shipping");
const OUTBOX: Outbox = Outbox::new("outbox");

async fn ship(client: Arc<Mutex<Client>>, item: String, context: Context) -> anyhow::Result<()> {
    let (key, row) = (INBOX.key(&context)?, OUTBOX.row_for(&PARCELS, &item)?);
    let mut client = client.lock().await; // a service would take a connection from a pool, such as deadpool-postgres
    let transaction = client.transaction().await?;
    if transaction.execute(Inbox::POSTGRES, &[&key]).await? == 0 {
        println!("skipped a duplicate of the {item}");
        return Ok(());
    }
    transaction.execute("INSERT INTO orders (item) VALUES ($1)", &[&item]).await?;
    transaction.publish(row).await?;
    Ok(transaction.commit().await?)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let url = std::env::var("DATABASE_URL")?;
    let database = windlass::open(&url).await?;
    database.create_keyed_queue(OUTBOX.name(), 1).await?;
    let (client, connection) = tokio_postgres::connect(&url, NoTls).await?;
    tokio::spawn(connection);
    client.batch_execute(Inbox::POSTGRES_SCHEMA).await?;
    client.batch_execute("CREATE TABLE IF NOT EXISTS orders (item text)").await?;

    // Any other broker can take the place of this one.
    let memory = MemoryBroker::new();
    let (orders, parcels) = (memory.queue(ORDERS.name()), memory.queue(PARCELS.name()));
    let handler = WithState::new(Arc::new(Mutex::new(client)), ship);
    let service = QueueConsumer::new(orders.source(), handler).start()?;
    let relay = outbox::relay(database.source(OUTBOX.name()).await?, memory.broker()).start()?;

    // The order arrives twice, with the same id.
    let order = ORDERS.message(&"lamp".into())?;
    orders.publish(order.clone());
    orders.publish(order);
    orders.until(|orders| orders.acked() == 2).await?;
    parcels.until(|parcels| !parcels.messages().is_empty()).await?;
    tokio::join!(service.stop(), relay.stop());

    for parcel in parcels.messages() {
        println!("to ship: {}", String::from_utf8_lossy(parcel.body()));
    }
    Ok(())
}
