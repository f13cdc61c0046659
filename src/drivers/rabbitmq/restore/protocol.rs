//! What a driver gives to the restorer: its I/O, and a log with its own target.

use futures::future::BoxFuture;

use super::object::Object;
use crate::error::{Error, Result};

pub(crate) trait Protocol: Send + Sync {
    /// Returns when the dialer has counted each lost connection that later requests depend on.
    fn reconnect(&self) -> BoxFuture<'_, Result<()>>;

    /// Begins a series of requests. Connects only with the first one.
    fn requests(&self) -> Box<dyn Requests + '_>;
}

/// A method that takes a list may return results for only its start: in order, and for at least one item. The caller
/// asks again for the rest.
pub(crate) trait Requests: Send {
    /// Declares objects. Fails only if the broker is not reached.
    fn restore<'a>(&'a mut self, via: Via, objects: &'a [Object]) -> BoxFuture<'a, Result<Vec<Declared>>>;

    /// Like [`restore`](Self::restore), for a queue that is missing. Other replicas create it at the same time, so it
    /// needs its [lock](crate::drivers::rabbitmq::restore::lock).
    fn create<'a>(&'a mut self, via: Via, queue: &'a Object) -> BoxFuture<'a, Result<Vec<Declared>>> {
        self.restore(via, std::slice::from_ref(queue))
    }

    /// Returns true for each queue that is known to be missing. An error is about the first one.
    fn lacks_queues<'a>(&'a mut self, via: Via, queues: &'a [String]) -> BoxFuture<'a, Result<Vec<bool>>>;

    /// Returns true if the exchange is known to be missing.
    fn lacks_exchange<'a>(&'a mut self, via: Via, exchange: &'a str) -> BoxFuture<'a, Result<bool>>;
}

/// The connection on which a request runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Via {
    /// The connection that consumes, and so owns the exclusive queues. No other one can bind them.
    Consuming,
    /// A connection whose loss affects no consumer.
    Separate,
}

/// The broker's reply to a declaration. The errors go into the log, and into the health of a source.
pub(crate) enum Declared {
    Done,
    /// The exchange exists with another type, so it routes by other rules.
    OtherType(Error),
    /// The exchange or queue differs in another setting.
    Conflict(Error),
    /// Has the kind `AlreadyClaimed` while this process does not own its exclusive queue.
    Failed(Error),
}

/// An event that the restorer logs.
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
