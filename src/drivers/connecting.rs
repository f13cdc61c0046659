//! Turns settings into a connection to a broker, and replaces it after a loss.

pub(crate) mod dialer;
pub(crate) mod endpoint;
#[cfg(feature = "_network")]
pub(crate) mod reconnect;
