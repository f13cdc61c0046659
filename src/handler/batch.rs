//! Handlers that take many payloads in one call.

use std::fmt;

use tokio_util::sync::CancellationToken;

use super::{Context, HandlerError, name};
use crate::error::BoxError;
use crate::message::Message;

/// Handles the payloads of several messages, for a [`BatchConsumer`](crate::BatchConsumer).
///
/// Every async function from a `Vec` of payloads and a [`BatchContext`] is a batch handler, if it returns one of these:
///
/// | type | meaning |
/// |---|---|
/// | `Result<(), E>` | one result for all messages |
/// | `Vec<Result<(), E>>` | one result for each message, in the order of the payloads |
/// | `Result<Vec<Result<(), E>>, E2>` | one result for each message, or one error for all |
///
/// Errors have the same effects as those of a [`Handler`](super::Handler). After a wrong number of results, all
/// messages are retried.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a handler of batches",
    label = "not a handler of batches",
    note = "such a handler is an `async fn(payloads: Vec<T>, context: BatchContext) -> Result<(), E>`, or returns a `Vec` of results",
    note = "`Ok` must hold `()`; for a nested `Result`, add the missing `?`",
    note = "`E` must be an error that is `Send + Sync`, such as `HandlerError`, `anyhow::Error` or `Box<dyn Error + Send + Sync>`",
    note = "to give the handler state, such as a pool, make it the first parameter, and pass `WithState::new(pool, function)`"
)]
pub trait BatchHandler<T>: Send + Sync + 'static {
    /// Handles at least one payload. A shutdown or a timeout can drop this future before it ends.
    fn handle_batch(
        &self,
        payloads: Vec<T>,
        context: BatchContext,
    ) -> impl Future<Output = BatchResult> + Send;

    /// Returns the name of the handler in [events](super::CallEvent). Default: the name of its function or its type.
    fn batch_handler_name(&self) -> &str {
        name::of::<Self>()
    }
}

#[diagnostic::do_not_recommend]
impl<F, T, Fut> BatchHandler<T> for F
where
    F: Fn(Vec<T>, BatchContext) -> Fut + Send + Sync + 'static,
    Fut: Future<Output: Into<BatchResult>> + Send,
    T: Send,
{
    async fn handle_batch(&self, payloads: Vec<T>, context: BatchContext) -> BatchResult {
        self(payloads, context).await.into()
    }
}

/// The result of a [`BatchHandler`].
#[derive(Debug, Clone)]
#[non_exhaustive]
#[must_use]
pub enum BatchResult {
    /// One result for all messages.
    All(Result<(), HandlerError>),
    /// One result for each message, in the order of the payloads.
    Each(Vec<Result<(), HandlerError>>),
}

impl<E: Into<BoxError> + 'static> From<Result<(), E>> for BatchResult {
    fn from(result: Result<(), E>) -> Self {
        Self::All(result.map_err(HandlerError::from_owned))
    }
}

impl<E: Into<BoxError> + 'static> From<Vec<Result<(), E>>> for BatchResult {
    fn from(results: Vec<Result<(), E>>) -> Self {
        Self::Each(results.into_iter().map(|result| result.map_err(HandlerError::from_owned)).collect())
    }
}

impl<E: Into<BoxError> + 'static, E2: Into<BoxError> + 'static> From<Result<Vec<Result<(), E>>, E2>>
    for BatchResult
{
    fn from(result: Result<Vec<Result<(), E>>, E2>) -> Self {
        result.map_or_else(|error| Self::All(Err(HandlerError::from_owned(error))), Self::from)
    }
}

/// The messages behind a batch of payloads, and a token that is cancelled when the handler must stop.
#[derive(Clone)]
pub struct BatchContext {
    contexts: Vec<Context>,
    cancellation: CancellationToken,
}

impl BatchContext {
    /// Creates a context, to call a handler without a consumer.
    pub fn new(messages: impl IntoIterator<Item = Message>, cancellation: CancellationToken) -> Self {
        let contexts = messages.into_iter().map(|message| Context::new(message, cancellation.clone()));
        Self::for_queue(contexts.collect(), cancellation)
    }

    pub(crate) fn for_queue(contexts: Vec<Context>, cancellation: CancellationToken) -> Self {
        Self { contexts, cancellation }
    }

    /// Returns the context of each message, in the order of the payloads.
    pub fn contexts(&self) -> &[Context] {
        &self.contexts
    }

    /// Returns a token like that of [`Context::cancellation`]. One lost lease cancels it for the whole batch, so all
    /// its messages are then delivered again.
    pub fn cancellation(&self) -> &CancellationToken {
        if let Some(first) = self.contexts.first() {
            first.record().note_watched_token();
        }
        &self.cancellation
    }

    /// Begins the shutdown of the consumer, like [`Context::stop_consumer`].
    pub fn stop_consumer(&self) {
        self.contexts.iter().take(1).for_each(Context::stop_consumer);
    }
}

impl fmt::Debug for BatchContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchContext")
            .field("messages", &self.contexts.len())
            .field("cancelled", &self.cancellation.is_cancelled())
            .finish()
    }
}
