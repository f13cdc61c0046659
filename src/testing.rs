//! Tools that test a service, a source or a driver, and the parts of windlass that only its own tests and rustdoc use.
//!
//! The public modules are exported at the top of the crate.

#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg_attr(not(feature = "crash-test"), path = "crash_test/disabled.rs")]
pub mod crash_test;
#[cfg(test)]
pub(crate) mod defaults_page;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
#[cfg(all(any(doc, doctest), feature = "json"))]
pub mod guide;
