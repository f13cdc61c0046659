//! The I/O that a driver gives to the restorer.

use futures::future::BoxFuture;

use super::object::Object;
use crate::error::{Error, Result};

pub(crate) trait Protocol: Send + Sync {
    /// Returns when the dialer has counted each lost connection that later requests depend on.
    fn reconnect(&self) -> BoxFuture<'_, Result<()>>;

    /// Begins a series of requests. Connects only with the first one.
    fn requests(&self) -> Box<dyn Requests + '_>;
}

pub(crate) trait Requests: Send {
    /// Declares an object. Fails only if the broker is not reached.
    fn restore<'a>(&'a mut self, via: Via, object: &'a Object) -> BoxFuture<'a, Result<Declared>>;

    /// Returns true if the queue is known to be missing.
    fn lacks_queue<'a>(&'a mut self, via: Via, queue: &'a str) -> BoxFuture<'a, Result<bool>>;

    /// Returns true if the exchange is known to be missing.
    fn lacks_exchange<'a>(&'a mut self, via: Via, exchange: &'a str) -> BoxFuture<'a, Result<bool>>;
}

/// The connection on which a request runs.
#[derive(Clone, Copy)]
pub(crate) enum Via {
    /// The connection that consumes, and so owns the exclusive queues. No other one can bind them.
    Consuming,
    /// A connection whose loss affects no consumer.
    Separate,
}

/// The broker's answer to a declaration. The errors go into the log, and into the health of a source.
pub(crate) enum Declared {
    Done,
    /// The exchange or queue exists with other settings.
    Conflict(Error),
    /// Has the kind `AlreadyClaimed` while this process does not own its exclusive queue.
    Failed(Error),
}
