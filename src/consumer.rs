//! Consumers, which run a handler for each message of a queue.
//!
//! # Spans
//!
//! Each call of a handler runs in a span `process`, so the lines that it logs show the id of its message in
//! `messaging.message.id`. The span of a batch has `messaging.batch.message_count` instead.
//!
//! With `trace_context_layer!` in your subscriber, the span has all fields of OpenTelemetry's [conventions for
//! messaging](https://github.com/open-telemetry/semantic-conventions/tree/v1.39.0/docs/messaging). A publish then has a span
//! `send`, which becomes the parent of `process`. Each message of a batch has a span, too, and that of the batch links to them.

#![expect(clippy::vec_box, reason = "a message moves between collections many times, mostly under the lock")]

mod builder;
mod call;
mod consumers;
mod control;
mod controlled_clock;
#[cfg_attr(doc, doc(hidden))] // shown as `windlass::deliveries`
pub mod deliveries;
mod erased_handler;
mod event;
#[cfg(feature = "metrics")]
pub(crate) mod exporters;
mod handle;
mod idle;
mod in_flight;
mod intake;
mod journal;
mod keys;
mod late_successes;
mod lifecycle;
mod log;
mod losses;
mod neighbours;
mod on_result;
#[cfg(feature = "crash-test")]
pub(crate) mod probe;
mod progress;
mod release;
mod report;
mod retry_limits;
mod running;
mod scheduler;
mod settle;
mod shared_limits;
mod signal;
mod stall;
mod status;
mod stream;
mod supervisor;
mod verdict;
mod watcher;
mod worker;

pub use crate::handler::retry_policy::RetryPolicy;
pub use builder::{BatchConsumer, QueueConsumer};
pub use consumers::Consumers;
pub use event::ConsumerEvent;
pub use handle::ConsumerHandle;
pub use journal::Journal;
#[cfg(feature = "json")]
pub use keys::field_key;
pub use keys::header_key;
pub use on_result::{default_on_error, default_on_result};
pub use progress::{Progress, Stall, StallReason};
pub use signal::{run, shutdown_signal};
pub use status::{PauseReason, ShutdownReport, Stats, Status, ThrottleReason};

pub use crate::handler::Outcome;
