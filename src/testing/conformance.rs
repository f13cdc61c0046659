//! Tests that every [`MessageSource`] must pass.
//!
//! Implement [`Harness`] for your source, and call [`conformance_tests!`](crate::conformance_tests) once. It creates a
//! `#[tokio::test]` for each case. This needs the feature `conformance`, and tokio with the features `macros` and `rt`.
//! A case that fails prints the rule that the source has broken.
//!
//! ```
//! # #[cfg(not(test))] fn main() {}
//! use std::sync::Arc;
//! use std::time::Duration;
//! use windlass::clock::ControlledClock;
//! use windlass::conformance::Harness;
//! use windlass::memory::{MemoryBroker, MemoryQueue};
//! use windlass::{Message, MessageSource, Result};
//!
//! struct InMemory {
//!     clock: ControlledClock,
//!     queue: MemoryQueue,
//! }
//!
//! impl Harness for InMemory {
//!     async fn set_up(case: &'static str) -> Result<Self> {
//!         let clock = ControlledClock::new();
//!         Ok(Self { queue: MemoryBroker::with_clock(clock.clone()).queue(case), clock })
//!     }
//!
//!     async fn source(&self) -> Result<Arc<dyn MessageSource>> {
//!         Ok(self.queue.source())
//!     }
//!
//!     async fn publish(&self, message: Message) -> Result<()> {
//!         self.queue.publish(message);
//!         Ok(())
//!     }
//!
//!     async fn dead_letters(&self) -> Result<Vec<Message>> {
//!         Ok(self.queue.dead_letters())
//!     }
//!
//!     async fn cut_connections(&self) -> Result<()> {
//!         self.queue.cut_connections();
//!         Ok(())
//!     }
//!
//!     async fn pass(&self, time: Duration) {
//!         self.clock.advance(time).await;
//!     }
//! }
//!
//! windlass::conformance_tests!(InMemory);
//! ```
//!
//! # Skipped cases
//!
//! The suite tests what a source declares: leases if its capabilities have one, and closing if it implements `close`.
//! A Rust test cannot ignore itself while it runs, so a case that does not apply counts as passed.
//! It prints a line to stderr, which `cargo test` shows without `--nocapture`:
//!
//! ```text
//! skipped: a_message_returns_when_its_lease_ends on jobs::InMemory: the broker does not use leases
//! ```
//!
//! The line starts with `partly skipped` if the other checks of the case have run.
//!
//! # Leases
//!
//! A requeued message must arrive before its lease ends, because after that it returns anyway. Choose a lease of
//! several seconds, and more than twice the [`delay_unit`](Harness::delay_unit). A case is partly skipped if the lease
//! is too short to show the difference.
//!
//! Implement [`end_leases`](Harness::end_leases) if the broker can refuse a stale delivery.
//!
//! # Keyed queues
//!
//! If the broker limits the messages in flight for each key, also implement [`KeyedHarness`], and call
//! [`keyed_conformance_tests!`](crate::keyed_conformance_tests). [Writing a driver](crate::guide::reference::writing_a_driver) has an
//! example.
//!
//! # Partitions
//!
//! If the broker is [partitioned](Capabilities::partitioned), only one source at a time receives the messages of a
//! partition. The cases then check that released messages stay with this owner, and that the next owner gets exactly the
//! unsettled ones. The harness has three more duties:
//!
//! - [`set_up`](Harness::set_up) creates a queue with one partition.
//! - [`source`](Harness::source) returns after the broker has chosen the owner.
//! - [`cut_connections`](Harness::cut_connections) also takes the partition from its owner, as a long outage would. It
//!   returns after the owner has noticed that. Any open source may then get the partition.

// A failed case must say what it expected, and then end.
#![allow(clippy::expect_used)]

// `rules` lists the cases, `cases`, `stale` and `keyed` implement them, and the other files have the steps that they share.
mod cases;
mod keyed;
mod lease;
mod partitions;
mod rules;
mod stale;
mod steps;

use std::any::type_name;
use std::collections::BTreeSet;
use std::future::Future;
use std::io::{Write, stderr};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

#[doc(hidden)]
pub use cases::run;
#[doc(hidden)]
pub use keyed::run_keyed;

use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Message};
use crate::source::{Capabilities, MessageSource};

/// Gives a test access to one queue. Each test creates its own harness.
pub trait Harness: Sized + Send + Sync + 'static {
    /// Creates an empty queue. `case` is the name of the test, for the name of the queue.
    ///
    /// If the broker outlives the tests, add something random to the name.
    fn set_up(case: &'static str) -> impl Future<Output = Result<Self>> + Send;

    /// Returns the capabilities that the source must have. Default: [`Capabilities::new`].
    fn capabilities(&self) -> Capabilities {
        Capabilities::new()
    }

    /// Opens another source for the queue.
    fn source(&self) -> impl Future<Output = Result<Arc<dyn MessageSource>>> + Send;

    /// Publishes a message to the queue.
    fn publish(&self, message: Message) -> impl Future<Output = Result<()>> + Send;

    /// Returns the dead letters of the queue, oldest first, and leaves them there.
    fn dead_letters(&self) -> impl Future<Output = Result<Vec<Message>>> + Send;

    /// Cuts the connections of all sources, as a broken network would. See also [Partitions](self#partitions).
    ///
    /// Default: returns `Unsupported`, which skips the cases that show that a crash loses no message.
    fn cut_connections(&self) -> impl Future<Output = Result<()>> + Send {
        async { Err(Error::new(ErrorKind::Unsupported, "cut connections")) }
    }

    /// Ends the leases of all messages in flight, on the broker only. The clock of the sources must not jump.
    ///
    /// The engine then passes late settlements to the driver, which must return `Stale`. Called only if the broker has
    /// leases. Default: returns `Unsupported`, which skips these cases. Keep it if the broker cannot refuse them.
    fn end_leases(&self) -> impl Future<Output = Result<()>> + Send {
        async { Err(Error::new(ErrorKind::Unsupported, "end leases")) }
    }

    /// Lets `time` pass. Default: sleeps. If the source has a [`ControlledClock`](crate::clock::ControlledClock), advance
    /// it instead.
    fn pass(&self, time: Duration) -> impl Future<Output = ()> + Send {
        SystemClock.sleep(time)
    }

    /// Returns the delay of retries in the tests. Default: 1 s.
    ///
    /// Return at least 50 ms, because the tests wait a quarter of this time to check that no message arrives.
    fn delay_unit(&self) -> Duration {
        Duration::from_secs(1)
    }

    /// Returns true if the broker carries this header value unchanged. Default: true.
    fn carries(&self, value: &HeaderValue) -> bool {
        let _ = value;
        true
    }

    /// Returns true if the broker reports [`Message::unsettled_deliveries`]. Default: true.
    ///
    /// Must be false if [`exact_attempts`](Capabilities::exact_attempts) is false.
    fn counts_unsettled(&self) -> bool {
        true
    }

    /// Deletes the queue. Not called after a failed test. Default: does nothing.
    fn tear_down(self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }
}

/// Gives a test access to one [keyed queue](crate::guide::reference::writing_a_driver#keyed-queues), whose source is an
/// [`Engine`](crate::engine::Engine).
pub trait KeyedHarness: Harness {
    /// Creates an empty keyed queue with this limit, as [`set_up`](Harness::set_up) creates a plain one.
    ///
    /// Return `Unsupported` for a limit above 1 if the broker has none. That skips the cases for such limits.
    fn set_up_keyed(case: &'static str, max_per_key: usize) -> impl Future<Output = Result<Self>> + Send;
}

/// Creates a test for each case of the [conformance suite](crate::conformance).
///
/// Options after the harness go to `#[tokio::test]`, such as `flavor = "multi_thread"`.
#[macro_export]
macro_rules! conformance_tests {
    ($harness:ty $(, $($option:tt)+)?) => {
        $crate::__conformance_cases! { __conformance_tests run ($harness) ($($($option)+)?) }
    };
}

/// Creates a test for each case about keyed queues, for a [`KeyedHarness`](crate::conformance::KeyedHarness).
///
/// Options after the harness go to `#[tokio::test]`, such as `flavor = "multi_thread"`.
#[macro_export]
macro_rules! keyed_conformance_tests {
    ($harness:ty $(, $($option:tt)+)?) => {
        $crate::__keyed_conformance_cases! { __conformance_tests run_keyed ($harness) ($($($option)+)?) }
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_tests {
    ($run:ident ($harness:ty) $options:tt $($case:ident $(($limit:literal))?: $rule:literal,)+) => {
        $(
            #[::tokio::test $options]
            async fn $case() {
                $crate::conformance::$run::<$harness>(stringify!($case)).await;
            }
        )+
    };
}

/// The checks that one case could not run: the extent ("skipped" or "partly skipped") and the reason of each.
#[derive(Default)]
struct Skips(Mutex<BTreeSet<(&'static str, String)>>);

impl Skips {
    /// Notes that the case does not apply.
    fn all(&self, reason: &str) {
        self.0.lock().insert(("skipped", reason.to_owned()));
    }

    /// Notes that one check of the case does not apply.
    fn part(&self, reason: &str) {
        self.0.lock().insert(("partly skipped", reason.to_owned()));
    }

    /// Prints the skips of a case on the harness `H`.
    fn report<H>(self, case: &str) {
        for (extent, reason) in self.0.into_inner() {
            // The test runner would hide `eprintln!`, and may have printed a part of a line.
            let line = format!("\n{extent}: {case} on {}: {reason}\n", type_name::<H>());
            stderr().write_all(line.as_bytes()).expect("report a skipped case");
        }
    }
}

/// The harness of a running case, with its skips.
struct Case<H> {
    harness: H,
    skips: Skips,
}

impl<H> Deref for Case<H> {
    type Target = H;

    fn deref(&self) -> &H {
        &self.harness
    }
}
