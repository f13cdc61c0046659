//! The dashboard, with the traffic of a small shop on the memory broker.
//!
//! ```sh
//! cargo run --example dashboard --features dashboard
//! ```
//!
//! `DASHBOARD_ADDRESS` sets another address than 127.0.0.1:8470.

#![allow(clippy::print_stdout)]

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use windlass::clock::{Clock, SystemClock};
use windlass::dashboard::Dashboard;
use windlass::overview::Overview;
use windlass::{Broker, Consumers, Context, HandlerError, Queue, QueueConsumer};

const QUEUES: [&str; 4] = ["emails", "invoices", "orders", "webhooks"];

#[derive(Serialize, Deserialize)]
struct Job {
    number: u64,
    customer: String,
    items: Vec<String>,
}

/// Fails now and then, in other ways on each queue.
async fn handle(Job { number, .. }: Job, context: Context) -> Result<(), HandlerError> {
    SystemClock.sleep(Duration::from_millis(120 + number % 7 * 30)).await;
    match (context.queue(), number % 40) {
        ("orders", 3 | 23) => Err(HandlerError::terminal("the card was declined")),
        ("orders", 7..=9) => Err(HandlerError::failed(format!("item {number} is out of stock"))),
        ("orders", 11) => Err(HandlerError::invalid_input("the address has no country")),
        ("webhooks", 0..4) => Err(HandlerError::failed("the endpoint returned 503")),
        ("emails", 17) => Err(HandlerError::terminal("the mailbox does not exist")),
        _ => Ok(()),
    }
}

/// Publishes in waves, so that the consumers fall behind and catch up.
async fn publish(broker: &Broker) -> windlass::Result<()> {
    let mut number = 0;
    for tick in 0_u32.. {
        for (phase, name) in (0..).zip(QUEUES) {
            let wave = 1.0 + (f64::from(tick) / 30.0 + f64::from(phase)).sin();
            for _ in 0..(wave * 2.6) as u32 {
                number += 1;
                let customer = ["acme", "globex", "initech"][number as usize % 3];
                let job =
                    Job { number, customer: customer.into(), items: vec!["lamp".into(), "desk".into()] };
                let message = Queue::new(name).message(&job)?.with_id(format!("{name}-{number}"));
                broker.publish(name, message.with_header("tenant", customer)).await?;
            }
        }
        SystemClock.sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let broker = windlass::open("memory:").await?;
    broker.create_queues(QUEUES).await?;
    let mut consumers = Vec::new();
    for queue in QUEUES {
        consumers.push(QueueConsumer::new(broker.source(queue).await?, handle).max_concurrent(7).start()?);
    }

    let listener =
        TcpListener::bind(std::env::var("DASHBOARD_ADDRESS").unwrap_or("127.0.0.1:8470".into())).await?;
    let token = uuid::Uuid::new_v4().to_string();
    println!("Open http://{}/?token={token} and press Ctrl-C to stop.", listener.local_addr()?);
    let dashboard = Dashboard::new(Overview::new(&broker)).token(token);
    tokio::select! {
        served = dashboard.serve(listener, windlass::shutdown_signal()) => served?,
        published = publish(&broker) => published?,
    }
    Consumers::new(consumers).stop().await;
    Ok(())
}
