//! Tests of handlers, their policies, the router and forwards.

mod backoff;
mod circuit_breaker;
mod errors;
mod events;
mod forward;
mod forward_ids;
mod forward_overlap;
mod kinds;
mod policies;
mod producers;
mod route_limits;
mod route_policies;
pub(crate) mod router;
mod tower;

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use windlass::clock::ControlledClock;
use windlass::handler::Handler;
use windlass::{Context, HandlerError, Message};

/// Calls a handler on the clock of a test.
struct OnClock<H>(H, ControlledClock);

impl<H> OnClock<H> {
    async fn call<T>(&self, payload: T) -> Result<H::Output, HandlerError>
    where
        H: Handler<T>,
    {
        let context = Context::new(Message::new(""), CancellationToken::new());
        self.0.handle(payload, context.with_clock(Arc::new(self.1.clone()))).await
    }
}
