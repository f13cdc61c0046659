//! Passes shared state to a function as its first argument.

use std::fmt;

use super::{BatchContext, BatchHandler, BatchResult, Context, Handler, HandlerError, name};
use crate::error::BoxError;

/// A function with state, such as a connection pool. Each call gets a clone of the state as its first argument.
///
/// ```
/// # #[cfg(feature = "json")]
/// # fn consumer(source: std::sync::Arc<dyn windlass::MessageSource>) {
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicU64, Ordering};
/// use windlass::handler::WithState;
/// use windlass::{Context, HandlerError, QueueConsumer};
///
/// async fn add(total: Arc<AtomicU64>, cents: u64, _: Context) -> Result<(), HandlerError> {
///     total.fetch_add(cents, Ordering::Relaxed);
///     Ok(())
/// }
///
/// let consumer = QueueConsumer::new(source, WithState::new(Arc::default(), add));
/// # }
/// ```
///
/// The function can also take a `Vec` of payloads and a [`BatchContext`].
#[derive(Clone)]
#[must_use]
pub struct WithState<S, F> {
    state: S,
    function: F,
}

impl<S, F> WithState<S, F> {
    /// Creates a handler from a function of the state, the payload and the context.
    pub fn new(state: S, function: F) -> Self {
        Self { state, function }
    }
}

#[diagnostic::do_not_recommend]
impl<S, F, T, Fut, O, E> Handler<T> for WithState<S, F>
where
    S: Clone + Send + Sync + 'static,
    F: Fn(S, T, Context) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<O, E>> + Send,
    T: Send,
    O: Send + 'static,
    E: Into<BoxError> + 'static,
{
    type Output = O;

    async fn handle(&self, payload: T, context: Context) -> Result<O, HandlerError> {
        (self.function)(self.state.clone(), payload, context).await.map_err(HandlerError::from_owned)
    }

    fn handler_name(&self) -> &str {
        name::of::<F>()
    }
}

#[diagnostic::do_not_recommend]
impl<S, F, T, Fut> BatchHandler<T> for WithState<S, F>
where
    S: Clone + Send + Sync + 'static,
    F: Fn(S, Vec<T>, BatchContext) -> Fut + Send + Sync + 'static,
    Fut: Future<Output: Into<BatchResult>> + Send,
    T: Send,
{
    async fn handle_batch(&self, payloads: Vec<T>, context: BatchContext) -> BatchResult {
        (self.function)(self.state.clone(), payloads, context).await.into()
    }

    fn batch_handler_name(&self) -> &str {
        name::of::<F>()
    }
}

impl<S, F> fmt::Debug for WithState<S, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WithState").field("name", &name::of::<F>()).finish_non_exhaustive()
    }
}
