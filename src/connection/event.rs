//! The events of a connection.

use std::fmt;

use crate::error::{Chain, Error};

/// A change of a connection. A broker can have several connections, and each reports its own events.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum ConnectionEvent {
    /// The connection is open.
    #[non_exhaustive]
    Connected {
        /// The host and its port.
        host: String,
    },
    /// The connection is lost. The next call connects again.
    #[non_exhaustive]
    Lost {
        /// The reason.
        error: Error,
    },
    /// The broker accepts no messages, because it is short of memory or disk space. Only over `amqp://`.
    #[non_exhaustive]
    Blocked {
        /// The text of the broker.
        reason: String,
    },
    /// The broker accepts messages again.
    Unblocked,
}

impl fmt::Display for ConnectionEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connected { host } => write!(f, "connected to {host}"),
            Self::Lost { error } => write!(f, "lost the connection: {}", Chain(error)),
            Self::Blocked { reason } => write!(f, "the broker accepts no messages: {reason}"),
            Self::Unblocked => f.write_str("the broker accepts messages again"),
        }
    }
}
