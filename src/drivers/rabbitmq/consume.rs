//! Consumes over AMQP 0-9-1. `driver` has one source's I/O, and `subscription` the state of its current channel.
//! `planner`, `consumer_mode`, `acks`, `requeues` and `log_growth` make decisions without I/O.
//!
//! These words have one meaning throughout:
//!
//! - A *source* is what the program reads. It outlives channels and connections. The *engine* is its part that all
//!   brokers share: it calls the driver, and buffers messages for the program.
//! - A *consumer* is an AMQP consumer. Its prefetch is fixed, so a source starts a new one to change the prefetch.
//! - A message is *pushed* once the broker has delivered it, and *fetched* once the engine has taken it.
//! - The *credit* is the number of further messages that the broker may push.
//! - A message *crosses* a cancel if it is in transit when its consumer ends. A quorum queue then takes it back.
//! - An *anchor* is a consumer with a prefetch of 1 and the lowest priority. It only keeps the broker from deleting a
//!   queue that is auto-delete, or has `x-expires`.
//! - A *copy* is a delivery that is published again, after which the original is acked.
//! - The *profile* of a queue is its type, its arguments and the broker's version, as far as this user can see them.
//! - A *marker* is a helper queue that tells another process something. `failing_marker`, `retry_marker` and
//!   `driver/crashes.rs` each have their own.

mod acks;
mod consumer_mode;
pub(super) mod driver;
mod failing_marker;
mod log_growth;
mod planner;
mod requeues;
mod retry_marker;
mod subscription;
