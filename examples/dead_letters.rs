//! Lists dead letters with their causes, and redrives those with one cause.

#![allow(clippy::print_stdout)]

use windlass::dead_letters::DeadLetters;
use windlass::memory::MemoryBroker;
use windlass::source::DeadLetter;
use windlass::{Context, HandlerError, Message, QueueConsumer};

async fn charge(cents: u64, _: Context) -> Result<(), HandlerError> {
    Err(HandlerError::terminal(format!("no contract for {cents} cents")))
}

#[tokio::main]
async fn main() -> windlass::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let memory = MemoryBroker::new();
    let payments = memory.queue("payments");
    payments.publish(Message::new("250").with_id("a"));
    payments.publish(Message::new("not a number").with_id("b"));
    let consumer = QueueConsumer::new(payments.source(), charge).start()?;
    payments.until(|payments| payments.dead_letters().len() == 2).await?;
    consumer.stop().await;

    let letters = DeadLetters::new(&memory.broker(), "payments");
    for message in letters.list().await? {
        if let Some(letter) = DeadLetter::of(&message) {
            println!("{}: {}", message.id(), letter.cause);
        }
    }
    let summary = letters.cause("terminal").redrive().await?;
    println!("{} of {} redriven", summary.done, summary.total);
    Ok(())
}
