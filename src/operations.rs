//! The tools for the people on call. The program `windlass` and the dashboard only present them.
//!
//! The modules are public at the top of the crate.

mod conditions;
#[cfg(feature = "dashboard")]
pub mod dashboard;
pub mod dead_letters;
#[cfg(feature = "json")]
pub mod json_lines;
pub mod live;
pub mod overview;
mod pacer;
pub mod transfer;
mod wording;
