//! The smallest service. Run it with `cargo run --example quickstart --features sqlite`. It prints what happens to each message:
//!
//! ```text
//! orders lamp attempt 1: done -> ack
//! orders gift attempt 1: terminal -> dead-letter (terminal: nothing to ship)
//! orders desk attempt 1: failed -> retry in 953ms (handler_error: the warehouse is closed)
//! orders desk attempt 2: done -> ack
//! ```
//!
//! Its queue is the file `queue.db`. It runs unchanged on every broker:
//!
//! ```sh
//! BROKER_URL=redis://localhost cargo run --example quickstart --features redis
//! ```

#![allow(clippy::print_stdout)]

use std::time::Duration;

use windlass::{Context, HandlerError, Message, QueueConsumer};

#[derive(serde::Deserialize)]
struct Order {
    item: String,
    count: u32,
}

async fn ship(order: Order, context: Context) -> Result<(), HandlerError> {
    if order.count == 0 {
        return Err(HandlerError::terminal("nothing to ship")); // dead-lettered at once
    }
    if order.item == "desk" && context.attempt() == 1 {
        return Err(HandlerError::failed("the warehouse is closed")); // retried
    }
    Ok(())
}

#[tokio::main]
async fn main() -> windlass::Result<()> {
    tracing_subscriber::fmt().with_env_filter("info,lapin=off").with_writer(std::io::stderr).init();
    let default = if cfg!(feature = "sqlite") { "sqlite://queue.db" } else { "memory:" };
    let url = std::env::var("BROKER_URL").unwrap_or_else(|_| default.to_owned());
    let broker = windlass::open(&url).await?;
    broker.create_queue("orders").await?;
    for (item, count) in [("lamp", 2), ("gift", 0), ("desk", 1)] {
        let order = format!(r#"{{"item": "{item}", "count": {count}}}"#);
        broker.publish("orders", Message::new(order).with_id(item)).await?;
    }
    if broker.system() == "sqlite" {
        let process = std::process::id();
        let sofa = Message::new(r#"{"item": "sofa", "count": 1}"#).with_id(format!("sofa-{process}"));
        broker.publish_after("orders", sofa, Duration::from_secs(30)).await?;
        println!(
            "sofa-{process} is due in 30 s. It also arrives if you run `kill -9 {process}`, and start again."
        );
    }

    println!("Press Ctrl-C to stop.");
    let consumer = QueueConsumer::new(broker.source("orders").await?, ship).max_concurrent(16);
    let report = consumer.on_event(|event| println!("{event}")).run(windlass::shutdown_signal()).await?;
    println!("{} acked, {} dead-lettered", report.stats.acked, report.stats.dead_lettered);
    Ok(())
}
