//! A route with its own retry policy and timeout.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::envelope::Envelope;
use super::route::{Call, IntoHandler};
use crate::consumer::RetryPolicy;
use crate::handler::route_policy::RoutePolicy;
use crate::handler::{Context, HandlerError, guarded};

/// The handler of a route, with settings that replace those of the consumer for its kind.
///
/// ```
/// use std::time::Duration;
/// use windlass::consumer::RetryPolicy;
/// use windlass::router::Route;
/// use windlass::{Context, HandlerError, Router};
///
/// async fn send_code(phone: String, _: Context) -> Result<(), HandlerError> { Ok(()) }
/// async fn export(account: u64, _: Context) -> Result<(), HandlerError> { Ok(()) }
///
/// let twice = RetryPolicy::delays([1, 5].map(Duration::from_secs));
/// let router = Router::new()
///     .route("login.code", Route::new(send_code).retry_policy(twice))
///     .route("export", Route::new(export).timeout(Duration::from_hours(2)));
/// ```
///
/// If the handler is another router, the settings apply to those of its routes that have none of their own.
#[must_use]
pub struct Route<H> {
    handler: H,
    policy: RoutePolicy,
}

impl<H> Route<H> {
    /// Wraps anything that [`Router::route`](super::Router::route) takes as a handler.
    pub fn new(handler: H) -> Self {
        Self { handler, policy: RoutePolicy::default() }
    }

    /// Sets the number and the delays of retries. Default: the [policy](crate::QueueConsumer::retry_policy) of the consumer.
    pub fn retry_policy(mut self, policy: RetryPolicy) -> Self {
        self.policy.retries = Some(policy);
        self
    }

    /// Sets the timeout for each call, which may be shorter or longer than that of the consumer. Default: the
    /// [timeout](crate::QueueConsumer::timeout) of the consumer.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.policy.timeout = Some(limit);
        self
    }
}

#[diagnostic::do_not_recommend]
impl<S, T, O, M, H: IntoHandler<S, T, O, M>> IntoHandler<S, T, O, Route<M>> for Route<H> {
    type Handler = H::Handler;

    fn into_handler(self, state: &S) -> H::Handler {
        self.handler.into_handler(state)
    }

    fn policy(&self) -> Option<RoutePolicy> {
        Some(self.handler.policy().unwrap_or_default().within(&self.policy))
    }
}

impl<H> fmt::Debug for Route<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RoutePolicy { retries, timeout } = &self.policy;
        f.debug_struct("Route")
            .field("retry_policy", retries)
            .field("timeout", timeout)
            .finish_non_exhaustive()
    }
}

/// A call that enforces its own timeout, and tells the consumer about its policy.
pub(super) struct WithPolicy<O>(pub(super) Box<dyn Call<O>>, pub(super) Arc<RoutePolicy>);

impl<O: Send> Call<O> for WithPolicy<O> {
    fn call<'a>(
        &'a self,
        context: Context,
        envelope: Option<&'a Envelope>,
    ) -> BoxFuture<'a, Result<O, HandlerError>> {
        let Self(call, policy) = self;
        context.record().note_route_policy(policy);
        if policy.timeout.is_none() {
            return call.call(context, envelope);
        }
        Box::pin(async move {
            let context = context.child();
            let has_inner_timeout = || context.record().route_timeout() != policy.timeout;
            let start = || call.call(context.clone(), envelope);
            guarded(start, policy.timeout, &**context.clock(), has_inner_timeout, || context.token().cancel())
                .await
        })
    }
}
