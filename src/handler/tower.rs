//! Adapts a `tower::Service` to a handler, and maps the errors of tower's layers to those of a handler.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Instant;

use tower::Service;
use tower::buffer::error::{Closed, ServiceError};
use tower::load_shed::error::Overloaded;
use tower::timeout::error::Elapsed;

use super::error::{boxed, chain};
use super::{Context, Failure, Handler, HandlerError};
use crate::error::warnings::{WarningLimit, limited_error};
use crate::error::{BoxError, Chain, Escaped};

/// Returns a handler that calls a `tower::Service` with the payload.
///
/// ```
/// # async fn ship(_: u64) -> anyhow::Result<()> { Ok(()) }
/// use std::time::Duration;
/// use tower::ServiceBuilder;
/// use windlass::HandlerError;
///
/// let ship = ServiceBuilder::new()
///     .timeout(Duration::from_secs(5))
///     .map_err(HandlerError::from) // keeps the type inside of an `anyhow::Error`, which the other layers would hide
///     .service_fn(ship);
/// let handler = windlass::handler::service::<_, u64>(ship);
/// # let _ = handler;
/// ```
///
/// Each call uses its own clone of the service. If it is not `Clone`, wrap it in a `tower::buffer::Buffer`.
///
/// | error of a tower layer | becomes |
/// |---|---|
/// | `timeout::error::Elapsed` | [`HandlerError::Timeout`] |
/// | `load_shed::error::Overloaded` | [`HandlerError::BackpressureReject`] |
/// | `buffer::error::Closed`, `buffer::error::ServiceError` | [`HandlerError::NotRunning`] |
pub fn service<S, T>(service: S) -> impl Handler<T, Output = S::Response>
where
    S: Service<T> + Clone + Send + Sync + 'static,
    S::Error: Into<BoxError>,
    S::Future: Send,
    S::Response: Send + 'static,
    T: Send + 'static,
{
    service_with(service, |payload, _| payload)
}

/// Like [`service`], but calls it with the result of `request`, a function of the payload and the context.
pub fn service_with<S, T, R, F>(service: S, request: F) -> impl Handler<T, Output = S::Response>
where
    F: Fn(T, Context) -> R + Send + Sync + 'static,
    S: Service<R> + Clone + Send + Sync + 'static,
    S::Error: Into<BoxError>,
    S::Future: Send,
    S::Response: Send + 'static,
    T: Send + 'static,
    R: Send + 'static,
{
    let errors = Arc::new(WarningLimit::default());
    move |payload: T, context: Context| {
        let errors = Arc::clone(&errors);
        let (mut service, clock) = (service.clone(), Arc::clone(context.clock()));
        let (request, started) = (request(payload, context), clock.now());
        async move {
            let called = async {
                poll_fn(|cx| service.poll_ready(cx)).await?;
                service.call(request).await
            };
            called.await.map_err(|error| classify(boxed(error), started, clock.now(), &errors))
        }
    }
}

fn classify(error: BoxError, started: Instant, now: Instant, errors: &WarningLimit) -> HandlerError {
    for link in chain(&*error) {
        // The service chose this error. A timeout among its causes is that of a client, not of this service.
        if link.is::<HandlerError>() || link.is::<Failure>() {
            break;
        }
        if link.is::<Elapsed>() {
            return HandlerError::Timeout { after: now - started };
        }
        if link.is::<Overloaded>() {
            return HandlerError::BackpressureReject;
        }
        if link.is::<Closed>() || link.is::<ServiceError>() {
            // The buffer returns this error to every later call, so no message is to blame.
            limited_error!(
                errors, now, target: module_path!(), error = %Escaped(Chain(&*error)),
                "the tower `Buffer` has closed, so its service can no longer be called; rebuild the service, \
                 or restart the process"
            );
            return HandlerError::NotRunning;
        }
    }
    HandlerError::from_error(error)
}
