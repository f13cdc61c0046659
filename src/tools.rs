//! The tools for the people on call. The CLI and the dashboard only present them.
//!
//! Public at the top of the crate:
//!
//! - `dead_letters` counts, lists, redrives, edits and purges the dead letters of a queue.
//! - `live` lists and changes the messages that wait in a queue, and empties or deletes a whole queue.
//! - `overview` counts all queues, gives each a verdict, and turns the counts into gauges.
//! - `transfer` moves messages from one queue to another, also between brokers.
//! - `json_lines` exports and imports messages as JSON Lines.
//! - `metrics` records the events of a consumer for the `metrics` facade.
//! - `dashboard` serves the first three as web pages.
//!
//! Shared by those:
//!
//! - `conditions` has the filters for dead letters and waiting messages, and describes them for a confirmation.
//! - `error_patterns` compares errors that differ only in ids, times and positions.
//! - `pacer` limits the rate of a redrive, a purge or a move.
//! - `partial_failure` words the error of a bulk change that has failed midway.
//!
//! The CLI is a separate crate, so what only it needs is `pub`, too. Those items are `#[doc(hidden)]`, and can change in
//! any release.

mod conditions;
#[cfg(feature = "dashboard")]
pub mod dashboard;
pub mod dead_letters;
mod error_patterns;
#[cfg(feature = "json")]
pub mod json_lines;
pub mod live;
#[cfg(feature = "metrics")]
pub mod metrics;
pub mod overview;
mod pacer;
mod partial_failure;
#[doc(hidden)]
pub mod transfer;
