//! Gives handlers of single messages and of batches one shape, so that the consumer treats both alike.

use smallvec::smallvec;
use tokio_util::sync::CancellationToken;

use super::scheduler::Batch;
use crate::handler::{BatchContext, BatchHandler, BatchResult, Context, Handler, HandlerError};

pub(super) type Results<O> = Batch<Result<O, HandlerError>>;

pub(super) trait Callee<T>: Send + Sync + 'static {
    type Output: Send + 'static;

    /// Takes the payloads. Returns one result for each, or one error for all.
    fn call(
        &self,
        payloads: &mut Batch<(T, Context)>,
        cancellation: &CancellationToken,
    ) -> impl Future<Output = Result<Results<Self::Output>, HandlerError>> + Send;
}

pub(super) struct OneByOne<H>(pub(super) H);

impl<H: Handler<T>, T: Send + 'static> Callee<T> for OneByOne<H> {
    type Output = H::Output;

    async fn call(
        &self,
        payloads: &mut Batch<(T, Context)>,
        _: &CancellationToken,
    ) -> Result<Results<H::Output>, HandlerError> {
        let mut results = Batch::new();
        for (payload, context) in payloads.drain(..) {
            results.push(self.0.handle_owned(payload, context).await);
        }
        Ok(results)
    }
}

pub(super) struct Together<H>(pub(super) H);

impl<H: BatchHandler<T>, T: Send + 'static> Callee<T> for Together<H> {
    type Output = ();

    async fn call(
        &self,
        payloads: &mut Batch<(T, Context)>,
        cancellation: &CancellationToken,
    ) -> Result<Results<()>, HandlerError> {
        let (count, (payloads, contexts)) = (payloads.len(), payloads.drain(..).unzip());
        match self.0.handle_batch(payloads, BatchContext::for_queue(contexts, cancellation.clone())).await {
            BatchResult::All(result) => Ok(smallvec![result; count]),
            BatchResult::Each(results) if results.len() == count => Ok(results.into()),
            BatchResult::Each(results) => Err(HandlerError::failed(format!(
                "the handler returned {} results for {count} payloads; return one for each, or one for all",
                results.len()
            ))),
        }
    }
}
