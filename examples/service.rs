//! A service with two consumers that share a database. They stop together at Ctrl-C or SIGTERM.
//!
//! `tests/repository/examples/service.rs` runs `serve` in memory, with its queues and dead letters.

#![allow(clippy::print_stdout)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use windlass::handler::WithState;
use windlass::{Broker, ConsumerHandle, Context, Queue, QueueConsumer};

const ORDERS: Queue<String> = Queue::new("orders");
const RETURNS: Queue<String> = Queue::new("returns");

/// Stands for a connection pool.
#[derive(Default)]
struct Stock(Mutex<BTreeMap<String, i32>>);

async fn change((stock, count): (Arc<Stock>, i32), item: String, _: Context) -> std::io::Result<()> {
    let mut stock = stock.0.lock().unwrap_or_else(PoisonError::into_inner);
    *stock.entry(item).or_default() += count;
    println!("{stock:?}");
    Ok(())
}

/// Does all that the service does with its broker.
pub(crate) async fn serve(broker: &Broker) -> windlass::Result<[ConsumerHandle; 2]> {
    let stock = Arc::new(Stock::default());
    let change_by = |count| WithState::new((Arc::clone(&stock), count), change);
    let orders = QueueConsumer::open(broker, &ORDERS, change_by(-1)).await?;
    let returns = QueueConsumer::open(broker, &RETURNS, change_by(1)).await?;
    Ok([orders.max_concurrent(16).start()?, returns.start()?])
}

#[tokio::main]
async fn main() -> windlass::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let broker = windlass::open("memory:").await?;
    broker.create_queues([ORDERS, RETURNS]).await?;
    let consumers = serve(&broker).await?;
    broker.send(&ORDERS, &"lamp".to_owned()).await?;

    println!("Press Ctrl-C to stop.");
    // If a consumer ends by itself, its error ends the process.
    windlass::run(consumers).await?;
    broker.close().await
}
