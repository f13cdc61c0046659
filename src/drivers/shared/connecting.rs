//! Turns settings into a connection to a broker, and replaces it after a loss.

#[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
pub(in crate::drivers) mod dialer;
pub(in crate::drivers) mod endpoint;
pub(in crate::drivers) mod first_connect;
#[cfg(any(feature = "kafka", feature = "rabbitmq"))]
pub(in crate::drivers) mod jwt;
#[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
pub(in crate::drivers) mod reconnect;
