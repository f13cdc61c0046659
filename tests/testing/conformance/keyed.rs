//! The cases for keyed queues pass on the memory broker, and fail on queues that break a rule.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt;
use windlass::conformance::{Harness, KeyedHarness, run_keyed};
use windlass::memory::MemoryBroker;
use windlass::{Broker, Message, MessageSource, Result};

/// Its queue has the limit that the case asks for, plus `ERROR`. With a limit of 0, it is a plain one.
struct Keyed<const ERROR: isize>(MemoryBroker, Broker);

impl<const ERROR: isize> Harness for Keyed<ERROR> {
    async fn set_up(_: &'static str) -> Result<Self> {
        let memory = MemoryBroker::new();
        memory.queue("orders");
        Ok(Self(memory.clone(), memory.broker()))
    }

    async fn source(&self) -> Result<Arc<dyn MessageSource>> {
        self.1.source("orders").await
    }

    async fn publish(&self, message: Message) -> Result<()> {
        self.1.publish("orders", message).await
    }

    async fn dead_letters(&self) -> Result<Vec<Message>> {
        Ok(self.0.queue("orders").dead_letters())
    }

    async fn cut_connections(&self) -> Result<()> {
        self.0.queue("orders").cut_connections();
        Ok(())
    }
}

impl<const ERROR: isize> KeyedHarness for Keyed<ERROR> {
    async fn set_up_keyed(case: &'static str, max_per_key: usize) -> Result<Self> {
        let harness = Self::set_up(case).await?;
        let limit = Some(max_per_key.saturating_add_signed(ERROR)).filter(|limit| *limit > 0);
        harness.1.convert_queue("orders", limit).await?;
        Ok(harness)
    }
}

windlass::keyed_conformance_tests!(Keyed<0>, start_paused = true);

async fn expect_failure<const ERROR: isize>(case: &'static str) {
    let run = AssertUnwindSafe(Box::pin(run_keyed::<Keyed<ERROR>>(case))).catch_unwind();
    let Err(panic) = run.await else { panic!("{case} has passed") };
    assert!(panic.downcast_ref::<String>().unwrap().starts_with("The rule: "), "{case}");
}

#[tokio::test(start_paused = true)]
async fn a_queue_with_a_wrong_limit_fails_the_suite() {
    for case in [
        "the_driver_reports_the_limit_of_its_queue",
        "the_messages_of_a_key_run_one_at_a_time_in_their_order",
        "a_busy_key_holds_up_no_other_message",
        "a_requeued_or_retried_message_keeps_its_place_and_blocks_its_key",
        "an_unsettled_message_returns_before_the_later_ones_of_its_key",
        "a_higher_limit_allows_that_many_messages_of_a_key",
    ] {
        expect_failure::<1>(case).await;
        expect_failure::<-1>(case).await;
    }
}
