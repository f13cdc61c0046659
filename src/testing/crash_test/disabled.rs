//! Crash tests need the feature `crash-test`. Turn it on in your `[dev-dependencies]`.
//!
//! Without it, this module has only [`point`], so that the points of a service can stay in its production code.

/// Marks a place at which a crash test can crash the service. Without the feature `crash-test`, it does nothing.
pub async fn point(_label: &str) {}
