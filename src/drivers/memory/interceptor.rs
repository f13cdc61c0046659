//! Lets a crash test stand between a memory broker and the program.

use std::sync::Arc;

use futures::future::BoxFuture;

use super::driver::MemoryDriver;
use super::{MemoryBroker, MemoryQueue};
use crate::clock::Clock;
use crate::error::Result;
use crate::message::Message;
use crate::source::MessageSource;

/// Sees the sources and the publishes of all connections to a memory broker.
pub(crate) trait Interceptor: Send + Sync {
    /// Creates the source for a driver.
    fn source(&self, driver: MemoryDriver, clock: Arc<dyn Clock>) -> Arc<dyn MessageSource>;

    /// Waits before a message is stored. After an error, it is not.
    fn before_publish<'a>(&self, destination: &'a str) -> BoxFuture<'a, Result<()>>;

    /// Waits before the publisher gets the result. An error replaces that.
    fn after_publish<'a>(&self, destination: &'a str) -> BoxFuture<'a, Result<()>>;
}

impl MemoryBroker {
    /// Creates a broker with an interceptor.
    pub(crate) fn intercepted(clock: impl Clock, interceptor: impl Interceptor + 'static) -> Self {
        let memory = Self::with_clock(clock);
        memory.0.interceptor.get_or_init(|| Box::new(interceptor));
        memory
    }

    /// Returns the ready messages of each queue.
    pub(crate) fn contents(&self) -> Vec<(String, Vec<Message>)> {
        let names: Vec<String> = self.0.lock().names().into_iter().cloned().collect();
        names.into_iter().map(|name| (name.clone(), self.queue(&name).messages())).collect()
    }
}

impl MemoryQueue {
    pub(crate) fn max_per_key(&self) -> Option<u32> {
        self.with(|queue| queue.max_per_key())
    }

    pub(crate) fn make_keyed(&self, max_per_key: u32) {
        self.with(|queue| queue.convert(Some(max_per_key), self.shared.kind.keying));
    }

    /// Starts a delivery of the waiting message with this id, even if it is delayed.
    pub(crate) fn deliver_now(&self, id: &str) -> Option<(Message, u64)> {
        let now = self.shared.clock.now();
        self.with(|queue| queue.deliver_now(id, now))
    }

    /// Starts another delivery of a message in flight, and returns it with its token. `ends_first` ends the first one.
    pub(crate) fn deliver_again(&self, token: u64, ends_first: bool) -> Option<(Message, u64)> {
        self.with(|queue| queue.deliver_again(token, ends_first))
    }
}
