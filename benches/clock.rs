//! Times a day of retries on the controlled clock, as in the README's test.
//!
//! `cargo bench --bench clock` times it optimized, and `cargo test --bench clock` as a test runs it. A user's crate does not
//! optimize tokio either, which `--config profile.dev.package.tokio.opt-level=0` imitates. `-- --large` adds 10,000 messages.

#![allow(clippy::disallowed_methods, clippy::print_stdout)]

use std::time::{Duration, Instant};

use windlass::clock::ControlledClock;
use windlass::memory::MemoryBroker;
use windlass::{Context, HandlerError, Message, QueueConsumer};

/// The attempts of the default retry policy.
const ATTEMPTS: u32 = 63;

#[derive(Clone, Copy, PartialEq)]
enum Order {
    None,
    /// Retries wait in the consumer, which renews their leases all day.
    ByKey,
}

async fn always_fail(_: u32, _: Context) -> Result<(), HandlerError> {
    Err(HandlerError::failed("down"))
}

async fn skip_a_day(messages: u32, order: Order) -> windlass::Result<Duration> {
    let clock = ControlledClock::new().wait_for_handlers();
    let memory = MemoryBroker::with_clock(clock.clone());
    let orders = if order == Order::ByKey { memory.like("postgres")? } else { memory }.queue("orders");
    for key in 0..messages {
        let message = Message::new("7");
        orders.publish(if order == Order::ByKey { message.with_key(key.to_string()) } else { message });
    }
    let consumer = QueueConsumer::new(orders.source(), always_fail);
    let _consumer = if order == Order::ByKey { consumer.ordered_by_key() } else { consumer }.start()?;

    let start = Instant::now();
    clock.advance(Duration::from_hours(25)).await;
    let took = start.elapsed();
    assert_eq!(orders.dead_letters().len(), messages as usize);
    Ok(took)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> windlass::Result<()> {
    let (two, ten) = (skip_a_day(2, Order::None).await?, skip_a_day(10, Order::None).await?);
    println!("2 messages: {two:.2?}");
    println!("10 messages: {ten:.2?}, {:.1} times as long", ten.div_duration_f64(two));
    let keyed = skip_a_day(10, Order::ByKey).await?;
    println!("10 keys with leases: {keyed:.2?}, {:.1} times as long as without", keyed.div_duration_f64(ten));

    let is_large = std::env::args().any(|argument| argument == "--large");
    for messages in [100, 1_000].into_iter().chain(is_large.then_some(10_000)) {
        let took = skip_a_day(messages, Order::None).await?;
        println!("{messages} messages: {took:.2?}, {:.1?} for each call", took / (messages * ATTEMPTS));
    }
    Ok(())
}
