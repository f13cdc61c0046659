//! The handler inside a wrapper, without its types.

use std::fmt;
use std::sync::Arc;

use super::{CircuitBreaker, Concurrency, Handler, Routes};

/// The facts that a consumer needs about a wrapped handler. See [`Handler::inner_handler`].
pub struct InnerHandler<'a> {
    pub(super) name: &'a str,
    pub(super) circuit_breakers: Vec<CircuitBreaker>,
    pub(super) concurrency_limit: Option<Concurrency>,
    pub(super) routes: Option<Arc<Routes>>,
}

impl<'a> InnerHandler<'a> {
    /// Describes a handler. Its payload and its output can differ from those of the wrapper.
    pub fn new<T>(handler: &'a impl Handler<T>) -> Self {
        Self {
            name: handler.handler_name(),
            circuit_breakers: handler.circuit_breakers(),
            concurrency_limit: handler.concurrency_limit(),
            routes: handler.routes(),
        }
    }
}

impl fmt::Debug for InnerHandler<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InnerHandler").field("name", &self.name).finish_non_exhaustive()
    }
}
