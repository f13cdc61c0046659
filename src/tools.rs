//! The tools for the people on call. The program `windlass` and the dashboard only present them.
//!
//! The modules are public at the top of the crate. The CLI is a separate crate, so what only it needs is `pub`, too. Those
//! items are `#[doc(hidden)]`, and can change in any release.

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
