//! A loop over messages, without a handler. Run it with `cargo run --example plain_loop`. It prints each settlement:
//!
//! ```text
//! lamp attempt 1: ack
//! gift attempt 1: dead-letter (terminal: nothing to bill)
//! desk attempt 1: retry in 953ms (handler_error: the bank is closed)
//! desk attempt 2: ack
//! ```
//!
//! The invalid message never reaches the loop, because the stream dead-letters it. The loop runs unchanged on every broker:
//!
//! ```sh
//! BROKER_URL=redis://localhost cargo run --example plain_loop --features redis
//! ```

#![allow(clippy::print_stdout)]

use futures::{StreamExt, TryStreamExt};
use windlass::consumer::RetryPolicy;
use windlass::{HandlerError, Message, shutdown_signal};

#[derive(serde::Deserialize)]
struct Invoice {
    cents: u32,
}

async fn bill(invoice: Invoice, attempt: u32) -> Result<(), HandlerError> {
    if invoice.cents == 0 {
        return Err(HandlerError::terminal("nothing to bill")); // dead-lettered at once
    }
    if invoice.cents > 10_000 && attempt == 1 {
        return Err(HandlerError::failed("the bank is closed")); // retried
    }
    Ok(())
}

#[tokio::main]
async fn main() -> windlass::Result<()> {
    tracing_subscriber::fmt().with_env_filter("info,lapin=off").with_writer(std::io::stderr).init();
    let url = std::env::var("BROKER_URL").unwrap_or_else(|_| "memory:".to_owned());
    let broker = windlass::open(&url).await?;
    broker.create_queue("invoices").await?;
    for (id, body) in [
        ("lamp", r#"{"cents": 2500}"#),
        ("note", r#"{"cents": "many"}"#),
        ("gift", r#"{"cents": 0}"#),
        ("desk", r#"{"cents": 40000}"#),
    ] {
        broker.publish("invoices", Message::new(body).with_id(id)).await?;
    }

    println!("Press Ctrl-C to stop.");
    let source = broker.source("invoices").await?;
    let policy = RetryPolicy::default();
    let mut invoices = source.payloads::<Invoice>().take_until(shutdown_signal());
    while let Some((invoice, delivery)) = invoices.try_next().await? {
        let (id, attempt) = (delivery.message().id().to_owned(), delivery.message().attempt());
        let result = bill(invoice, attempt).await;
        match delivery.settle(result, &policy).await {
            Ok(settlement) => println!("{id} attempt {attempt}: {settlement}"),
            Err(error) => println!("{id} attempt {attempt}: {error}"), // the message arrives again
        }
    }
    Ok(()) // dropping the stream returns the prefetched messages to the queue
}
