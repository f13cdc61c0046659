//! Tools that test a service, a source or a driver, and the parts of windlass that only its own tests and rustdoc use.
//!
//! - `conformance` has the cases that every message source must pass.
//! - `crash_test` runs a user's service with duplicates and crashes.
//! - `defaults_page` compares the manual's tables of defaults with the code.
//! - `fuzz` lists the parsers that are fuzzed.
//! - `guide` shows the manual in rustdoc, and tests its examples.
//!
//! The public modules are exported at the top of the crate.

#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg_attr(not(feature = "crash-test"), path = "testing/crash_test/disabled.rs")]
pub mod crash_test;
#[cfg(test)]
pub(crate) mod defaults_page;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
#[cfg(all(any(doc, doctest), feature = "json"))]
pub mod guide;
