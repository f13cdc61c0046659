//! Times a year of an hourly schedule on the controlled clock, alone and with a consumer.
//!
//! `cargo bench --bench schedule` times it optimized, and `cargo test --bench schedule` as a test runs it.

#![allow(clippy::disallowed_methods, clippy::print_stdout)]

use std::time::{Duration, Instant};

use windlass::clock::ControlledClock;
use windlass::memory::MemoryBroker;
use windlass::{Context, HandlerError, QueueConsumer, Schedule};

const TICKS: u64 = 365 * 24;

async fn ignore(_: u32, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> windlass::Result<()> {
    for (name, has_consumer) in [("alone", false), ("with a consumer", true)] {
        let clock = ControlledClock::new();
        let memory = MemoryBroker::with_clock(clock.clone());
        let queue = memory.queue("reports");
        let hourly = Schedule::cron("report", "@hourly").time_zone("Europe/Berlin");
        let _schedule = hourly.start(&memory.broker(), "reports", "7").await?;
        let _consumer =
            has_consumer.then(|| QueueConsumer::new(queue.source(), ignore).start()).transpose()?;

        let start = Instant::now();
        clock.advance(Duration::from_hours(TICKS)).await;
        println!("{name}: {:.2?}", start.elapsed());
        assert_eq!(queue.acked() + queue.stats().ready, TICKS);
    }
    Ok(())
}
