//! Helpers and shared cases that need no server.
//!
//! Each test binary of windlass includes this module by its path. As a dev-dependency, it would delay every example.
//! The library of `tests/integration` includes it, too, and adds the servers.

// Each binary uses its part of this.
#![allow(dead_code, unused_imports, unreachable_pub)]
#![allow(clippy::print_stdout, clippy::unwrap_used, clippy::expect_used)]

pub mod broker_cases;
pub mod cases;
pub mod child;
pub mod copy_cases;
pub mod crashes;
pub mod exits;
mod folders;
pub mod handler_cases;
pub mod imitation_cases;
pub mod keyed_cases;
pub mod latest_cases;
pub mod latest_commits;
pub mod ledger;
mod logs;
mod memory;
pub mod mixed_cases;
pub mod once_cases;
pub mod ports;
pub mod priority_cases;
mod properties;
mod replicas;
pub mod restart_cases;
mod retries;
mod sizes;
pub mod sqlite;
pub mod stored;
pub mod topic_cases;
pub mod wait;

pub use folders::{profile_folder, scratch_folder};
pub use logs::{Logs, log_to};
pub use memory::{peak_megabytes, try_peak_megabytes};
pub use ports::Ports;
pub use properties::seeded;
pub use retries::short_retries;
pub use sizes::{is_full_size, sized};
pub use wait::{LIMIT, bounded, drive, is_empty, receive, until, until_at_most, until_some};
