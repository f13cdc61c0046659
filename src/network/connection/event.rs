//! The events of a connection.

use std::fmt;

use crate::error::{Chain, Error, ErrorKind};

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
    /// The broker accepts no messages, because it is short of memory or disk space. Of the built-in drivers, only
    /// those for RabbitMQ report this.
    #[non_exhaustive]
    Blocked {
        /// The text of the broker.
        reason: String,
    },
    /// The broker accepts messages again.
    Unblocked,
}

/// Constructors for a registered driver, which [reports](crate::ConnectRequest::report) its events.
impl ConnectionEvent {
    /// Creates a [`Connected`](Self::Connected). `host` includes the port.
    pub fn connected(host: impl Into<String>) -> Self {
        Self::Connected { host: host.into() }
    }

    /// Creates a [`Lost`](Self::Lost).
    pub fn lost(error: Error) -> Self {
        Self::Lost { error }
    }

    /// Creates a [`Blocked`](Self::Blocked).
    pub fn blocked(reason: impl Into<String>) -> Self {
        Self::Blocked { reason: reason.into() }
    }
}

impl fmt::Display for ConnectionEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connected { host } => write!(f, "connected to {host}"),
            Self::Lost { error } if error.kind() == ErrorKind::Disconnected => {
                // Its operation and its kind would only say this again.
                f.write_str("lost the connection")?;
                error.write_details(f)
            }
            Self::Lost { error } => write!(f, "lost the connection: {}", Chain(error)),
            Self::Blocked { reason } => write!(f, "the broker has blocked publishing: {reason}"),
            Self::Unblocked => f.write_str("the broker has unblocked publishing"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::{ConnectionEvent, Error, ErrorKind};

    #[test]
    fn a_lost_connection_is_named_once() {
        let error = Error::new(ErrorKind::Disconnected, "connection");
        assert_eq!(ConnectionEvent::lost(error.clone()).to_string(), "lost the connection");
        let reset = ConnectionEvent::lost(error.with_source(io::Error::other("reset by peer")));
        assert_eq!(reset.to_string(), "lost the connection: reset by peer");
    }
}
