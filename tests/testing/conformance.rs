//! The conformance suite on the memory broker.

mod faulty;
mod findings;
mod keyed;

use std::sync::Arc;
use std::time::Duration;

use windlass::clock::{Clock, ControlledClock, SystemClock};
use windlass::conformance::Harness;
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::source::Capabilities;
use windlass::{Error, ErrorKind, Message, MessageSource, Result};

const LEASE: Duration = Duration::from_secs(600);

/// `LEASED` queues return messages after [`LEASE`]. `CONTROLLED` ones have a controlled clock. Sources of `BROKEN` ones
/// do not recover from a lost connection.
struct InMemory<const LEASED: bool, const CONTROLLED: bool, const BROKEN: bool = false> {
    queue: MemoryQueue,
    clock: ControlledClock,
}

impl<const LEASED: bool, const CONTROLLED: bool, const BROKEN: bool> Harness
    for InMemory<LEASED, CONTROLLED, BROKEN>
{
    async fn set_up(case: &'static str) -> Result<Self> {
        let clock = ControlledClock::new();
        let broker = if CONTROLLED { MemoryBroker::with_clock(clock.clone()) } else { MemoryBroker::new() };
        let queue = broker.queue(case);
        if LEASED {
            queue.set_lease(LEASE);
        }
        Ok(Self { queue, clock })
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new().with_lease(LEASED.then_some(LEASE))
    }

    async fn source(&self) -> Result<Arc<dyn MessageSource>> {
        Ok(self.queue.source())
    }

    async fn publish(&self, message: Message) -> Result<()> {
        self.queue.publish(message);
        Ok(())
    }

    async fn dead_letters(&self) -> Result<Vec<Message>> {
        Ok(self.queue.dead_letters())
    }

    async fn cut_connections(&self) -> Result<()> {
        self.queue.cut_connections();
        if BROKEN {
            self.queue.fail_next(Operation::Receive, Error::new(ErrorKind::Unauthorized, "simulate"));
        }
        Ok(())
    }

    async fn pass(&self, time: Duration) {
        if CONTROLLED { self.clock.advance(time).await } else { SystemClock.sleep(time).await }
    }

    fn delay_unit(&self) -> Duration {
        if CONTROLLED { Duration::from_secs(1) } else { Duration::from_millis(50) }
    }
}

mod memory {
    windlass::conformance_tests!(super::InMemory<false, true>);
}

mod memory_with_leases {
    windlass::conformance_tests!(super::InMemory<true, true>);
}

mod memory_in_real_time {
    windlass::conformance_tests!(super::InMemory<false, false>, flavor = "multi_thread", worker_threads = 2);
}

#[tokio::test]
#[should_panic(expected = "did not arrive")]
async fn a_source_that_never_recovers_fails_the_suite() {
    windlass::conformance::run::<InMemory<false, true, true>>("a_lost_connection_loses_no_message").await;
}
