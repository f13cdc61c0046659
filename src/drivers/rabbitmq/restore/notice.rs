//! The log lines of the restorer.

use super::object::Object;
use crate::error::Error;

pub(crate) enum Notice<'a> {
    /// A queue is back that the broker should have kept.
    Recreated(&'a str),
    Failed(&'a Error),
    /// An object is back whose failure was logged.
    Restored(&'a Object),
    Unreachable(&'a Error),
}

pub(crate) type Log = fn(Notice<'_>);

/// Creates a [`Log`] for the target of a driver. A target must be a constant.
macro_rules! log_notices {
    ($target:expr) => {
        |notice| {
            use $crate::drivers::rabbitmq::restore::Notice;
            use $crate::error::{Chain, Escaped};
            match notice {
                Notice::Recreated(queue) => tracing::warn!(
                    target: $target, queue,
                    "the queue was missing after a lost connection; recreated it, but its messages are lost"
                ),
                Notice::Failed(error) => tracing::warn!(
                    target: $target, error = %Escaped(Chain(error)),
                    "failed to restore an exchange, queue or binding, so messages may not reach their \
                     queues; retrying"
                ),
                Notice::Restored(object) => tracing::info!(target: $target, "restored {}", Escaped(object)),
                // The lost connection is in the log, and each source and publish reports its own error.
                Notice::Unreachable(error) => {
                    tracing::debug!(target: $target, error = %Escaped(Chain(error)), "cannot restore the topology yet")
                }
            }
        }
    };
}

pub(crate) use log_notices;
