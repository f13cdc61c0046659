//! A handler that knows nothing about queues, and an `on_result` that turns its results into settlements.
//! Run it with `cargo run --example on_result`.

#![allow(clippy::print_stdout)]

use std::time::Duration;

use windlass::consumer::default_on_error;
use windlass::memory::{History, MemoryBroker};
use windlass::source::{Nack, Settlement};
use windlass::{Context, HandlerError, Message, QueueConsumer};

enum Payment {
    Charged,
    /// The bank has not decided yet.
    Pending,
}

#[derive(Debug, thiserror::Error)]
#[error("the card was declined")]
struct Declined;

async fn charge(cents: u64, context: Context) -> anyhow::Result<Payment> {
    match cents {
        10_000.. => Err(Declined.into()),
        1_000.. if context.attempt() == 1 => Ok(Payment::Pending),
        _ => Ok(Payment::Charged),
    }
}

fn settle(result: &Result<Payment, HandlerError>, _: &Message) -> Settlement {
    match result {
        Ok(Payment::Charged) => Settlement::Ack,
        // The retry policy limits the number of these retries.
        Ok(Payment::Pending) => Nack::retry_after(Duration::from_secs(2), "pending").into(),
        Err(HandlerError::Failed(error)) if error.downcast_ref::<Declined>().is_some() => {
            Nack::dead_letter("declined").into()
        }
        Err(error) => default_on_error(error),
    }
}

async fn charge_all() -> windlass::Result<History> {
    let payments = MemoryBroker::new().queue("payments");
    for (id, cents) in [("lamp", "250"), ("desk", "4000"), ("sofa", "90000")] {
        payments.publish(Message::new(cents).with_id(id));
    }
    let consumer = QueueConsumer::new(payments.source(), charge).on_result(settle).start()?;
    payments.until(|payments| payments.acked() == 2).await?;
    consumer.stop().await;
    Ok(payments.history())
}

#[tokio::main]
async fn main() -> windlass::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    print!("{}", charge_all().await?);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn each_result_has_its_settlement() -> windlass::Result<()> {
    assert_eq!(
        charge_all().await?.to_string(),
        "lamp attempt 1: ack\n\
         desk attempt 1: retry in 2s (pending)\n\
         sofa attempt 1: dead-letter (declined)\n\
         desk attempt 2: ack\n"
    );
    Ok(())
}
