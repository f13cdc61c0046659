//! The traits that a driver implements for the restorer, and the events that it logs for it.
//!
//! The *restorer* (`Restorer`, in `restore.rs`) declares the program's exchanges, queues and bindings again after a lost
//! connection. It decides what to send and in which order, and does no I/O itself. `declare/declarer.rs` implements that
//! I/O for AMQP 0-9-1, and `amqp10/declarer.rs` for AMQP 1.0.

use futures::future::BoxFuture;

use super::object::Object;
use crate::error::{Error, Result};

/// The restorer's access to the broker. Its background task, sources and publishers can call it concurrently.
pub(crate) trait Protocol: Send + Sync {
    /// Replaces a lost connection on which later requests would run. Fails if the broker cannot be reached.
    ///
    /// The restorer learns of a loss only from the count in the driver's `Dialer`, and decides what to declare right after
    /// this call. So if requests run on a long-lived connection, return only when that is open, and the loss of its
    /// predecessor has been reported (`Watch::lose`). Otherwise, the restorer finds nothing to do, and its caller uses a
    /// missing queue.
    ///
    /// If each series of requests opens its own connection, return `Ok(())` at once.
    fn reconnect(&self) -> BoxFuture<'_, Result<()>>;

    /// Begins a series of requests. Connects only with the first one.
    fn requests(&self) -> Box<dyn Requests + '_>;
}

/// A series of requests, which may share a channel or a session. It must stay usable after the broker has refused one.
///
/// A method that takes a list may return results for only its start: in order, and for at least one item. The caller
/// asks again for the rest.
pub(crate) trait Requests: Send {
    /// Declares objects in their order. Fails only if the broker is not reached: return a refusal as a `Declared`.
    fn restore<'a>(&'a mut self, via: Via, objects: &'a [Object]) -> BoxFuture<'a, Result<Vec<Declared>>>;

    /// Like [`restore`](Self::restore), for a queue that may be missing. Other replicas create it at the same time, so it
    /// needs its [lock](crate::drivers::rabbitmq::restore::lock). Override this unless `restore` takes that lock itself.
    fn create<'a>(&'a mut self, via: Via, queue: &'a Object) -> BoxFuture<'a, Result<Vec<Declared>>> {
        self.restore(via, std::slice::from_ref(queue))
    }

    /// Returns true for each queue that is known to be missing, and creates none.
    ///
    /// An error is taken to be about the first queue. If the check of a later one fails, return the results before it.
    fn lacks_queues<'a>(&'a mut self, via: Via, queues: &'a [String]) -> BoxFuture<'a, Result<Vec<bool>>>;

    /// Returns true if the exchange is known to be missing, and does not create it.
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
    /// The broker has the object now.
    Done,
    /// The exchange exists with another type, so it routes by other rules.
    OtherType(Error),
    /// The exchange or queue differs in another setting.
    Conflict(Error),
    /// Any other refusal. The restorer tries again.
    ///
    /// Use the kind `AlreadyClaimed` while this process does not own its exclusive queue. The restorer does not log that,
    /// because the source of the queue reports it.
    Failed(Error),
}

/// An event that the restorer logs.
pub(crate) enum Notice<'a> {
    /// A queue is back that the broker should have kept.
    Recreated(&'a str),
    /// The broker has refused a declaration, for a reason that is not in the log yet.
    Failed(&'a Error),
    /// An object is back whose failure was logged.
    Restored(&'a Object),
    /// An attempt of the background task has ended with an error, as when the broker is down.
    Unreachable(&'a Error),
}

/// Logs an event with the driver's target. Create it with `log_notices!`.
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
