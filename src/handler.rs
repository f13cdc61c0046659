//! Handlers: the async functions that do the work, and policies around them.

mod batch;
mod circuit_breaker;
mod concurrency;
mod context;
mod decoder;
mod done;
mod error;
mod event;
mod forward;
mod guard;
mod name;
mod policies;
pub(crate) mod retry_policy;
#[cfg(feature = "json")]
#[cfg_attr(doc, doc(hidden))] // shown as `windlass::router`
pub mod router;
pub(crate) mod routes;
mod state;
#[cfg(feature = "tower")]
mod tower;
pub(crate) mod unknown_kinds;

use std::fmt;
use std::future::Future;
use std::sync::Arc;

pub use batch::{BatchContext, BatchHandler, BatchResult};
pub use circuit_breaker::{CircuitBreaker, CircuitState};
#[doc(hidden)]
pub use concurrency::Concurrency;
pub use context::Context;
pub use done::Done;
pub use error::Failure;
pub use error::{Direction, HandlerError};
pub use event::{CallEvent, Outcome};
pub use forward::Forward;
pub use policies::WithPolicies;
#[doc(hidden)]
pub use routes::Routes;
pub use state::WithState;
#[cfg(feature = "tower")]
pub use tower::{service, service_with};

pub(crate) use context::{Origin, Owner};
#[cfg(feature = "confluent-avro")]
pub(crate) use decoder::DecodeAsync;
pub(crate) use decoder::Decoder;
pub(crate) use event::{Observer, Record, emit};
pub(crate) use guard::guarded;

use crate::error::BoxError;

/// Handles the payload of one message.
///
/// Every async function from a payload and a [`Context`] to a `Result` is a handler. [`WithState`] adds a further
/// argument, such as a connection pool.
///
/// ```
/// # #[cfg(feature = "json")]
/// # fn consumer(source: std::sync::Arc<dyn windlass::MessageSource>) {
/// # #[derive(serde::Deserialize)]
/// # struct Order { item: String, count: u32 }
/// use windlass::{Context, HandlerError, QueueConsumer};
///
/// async fn ship(order: Order, _: Context) -> Result<(), HandlerError> {
///     if order.count == 0 {
///         return Err(HandlerError::terminal("nothing to ship"));
///     }
///     println!("{} x {}", order.count, order.item);
///     Ok(())
/// }
///
/// let consumer = QueueConsumer::new(source, ship);
/// # }
/// ```
///
/// The error can have any type that converts to a [`BoxError`], including `anyhow::Error`. If it wraps a
/// [`HandlerError`], it has the same effect. After any other error, the message is retried.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a handler",
    label = "not a handler",
    note = "a handler is an `async fn(payload: T, context: Context) -> Result<O, E>`",
    note = "`E` must be an error that is `Send + Sync`, such as `HandlerError`, `anyhow::Error` or `Box<dyn Error + Send + Sync>`",
    note = "to give the handler state, such as a pool, make it the first parameter, and pass `WithState::new(pool, function)`; the pool must be `Clone`",
    note = "a handler must not hold a value that is not `Send` across an `.await`"
)]
pub trait Handler<T>: Send + Sync + 'static {
    /// The result of a successful call. Without [`on_result`](crate::QueueConsumer::on_result), it must be [`Done`], as `()` is.
    type Output: Send + 'static;

    /// Handles a payload.
    ///
    /// A shutdown or a timeout can drop this future before it ends. Run work that must not be interrupted in a
    /// separate task.
    ///
    /// # Errors
    ///
    /// [`HandlerError`] describes what happens to the message.
    fn handle(
        &self,
        payload: T,
        context: Context,
    ) -> impl Future<Output = Result<Self::Output, HandlerError>> + Send;

    /// Returns the handler that this one wraps. Default: `None`.
    ///
    /// The consumer then sees its name, its circuit breakers, its limit and its routes. Without the routes, events and dead
    /// letters lack the kind of their message.
    ///
    /// ```
    /// use windlass::handler::{Handler, InnerHandler};
    /// use windlass::{Context, HandlerError};
    ///
    /// struct Audited<H>(H);
    ///
    /// impl<T: Send, H: Handler<T>> Handler<T> for Audited<H> {
    ///     type Output = H::Output;
    ///
    ///     async fn handle(&self, payload: T, context: Context) -> Result<H::Output, HandlerError> {
    ///         println!("handling {:?}", context.message().id());
    ///         self.0.handle(payload, context).await
    ///     }
    ///
    ///     fn inner_handler(&self) -> Option<InnerHandler<'_>> {
    ///         Some(InnerHandler::new(&self.0))
    ///     }
    /// }
    /// ```
    fn inner_handler(&self) -> Option<InnerHandler<'_>> {
        None
    }

    /// Returns the circuit breakers around this handler. A consumer receives no messages while one of them is open.
    fn circuit_breakers(&self) -> Vec<CircuitBreaker> {
        self.inner_handler().map(|inner| inner.circuit_breakers).unwrap_or_default()
    }

    /// Returns the name of the handler in [events](CallEvent). Default: the name of its function or its type. A closure
    /// has the name of the function around it.
    fn handler_name(&self) -> &str {
        self.inner_handler().map_or_else(|| name::of::<Self>(), |inner| inner.name)
    }

    /// Returns the routes if this handler is a router, or wraps one.
    #[doc(hidden)]
    fn routes(&self) -> Option<Arc<Routes>> {
        self.inner_handler()?.routes
    }

    /// Returns the outermost concurrency limit around this handler.
    #[doc(hidden)]
    fn concurrency_limit(&self) -> Option<Concurrency> {
        self.inner_handler()?.concurrency_limit
    }

    /// The same as [`handle`](Self::handle). The bound lets a function look into an error of anyhow without `unsafe`.
    #[doc(hidden)]
    fn handle_owned(
        &self,
        payload: T,
        context: Context,
    ) -> impl Future<Output = Result<Self::Output, HandlerError>> + Send
    where
        T: 'static,
    {
        self.handle(payload, context)
    }

    /// The same as [`handle_owned`](Self::handle_owned), for the outermost handler of a consumer. No code of the program
    /// follows it within the call, so it may free its worker before it ends.
    #[doc(hidden)]
    fn handle_outermost(
        &self,
        payload: T,
        context: Context,
    ) -> impl Future<Output = Result<Self::Output, HandlerError>> + Send
    where
        T: 'static,
    {
        self.handle_owned(payload, context)
    }
}

#[diagnostic::do_not_recommend]
impl<F, T, Fut, O, E> Handler<T> for F
where
    F: Fn(T, Context) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<O, E>> + Send,
    T: Send,
    O: Send + 'static,
    E: Into<BoxError>,
{
    type Output = O;

    async fn handle(&self, payload: T, context: Context) -> Result<O, HandlerError> {
        self(payload, context).await.map_err(HandlerError::from_error)
    }

    async fn handle_owned(&self, payload: T, context: Context) -> Result<O, HandlerError>
    where
        T: 'static,
    {
        self(payload, context).await.map_err(convert::<F, T>)
    }
}

/// Names the error type of a function. As an associated type, it is `'static` if the function and its payload are.
trait Function<T> {
    type Error: Into<BoxError>;
}

impl<F: Fn(T, Context) -> Fut, T, Fut: Future<Output = Result<O, E>>, O, E: Into<BoxError>> Function<T>
    for F
{
    type Error = E;
}

fn convert<F: Function<T> + 'static, T: 'static>(error: F::Error) -> HandlerError {
    HandlerError::from_owned(error)
}

/// Lets a queue and an HTTP route share a handler.
#[diagnostic::do_not_recommend]
impl<T: Send, H: Handler<T>> Handler<T> for Arc<H> {
    type Output = H::Output;

    async fn handle(&self, payload: T, context: Context) -> Result<H::Output, HandlerError> {
        (**self).handle(payload, context).await
    }

    async fn handle_owned(&self, payload: T, context: Context) -> Result<H::Output, HandlerError>
    where
        T: 'static,
    {
        (**self).handle_owned(payload, context).await
    }

    async fn handle_outermost(&self, payload: T, context: Context) -> Result<H::Output, HandlerError>
    where
        T: 'static,
    {
        (**self).handle_outermost(payload, context).await
    }

    fn inner_handler(&self) -> Option<InnerHandler<'_>> {
        Some(InnerHandler::new(&**self))
    }
}

/// The facts that a consumer needs about a wrapped handler. See [`Handler::inner_handler`].
pub struct InnerHandler<'a> {
    name: &'a str,
    circuit_breakers: Vec<CircuitBreaker>,
    concurrency_limit: Option<Concurrency>,
    routes: Option<Arc<Routes>>,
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
