//! Hides the types of the user's handler and payload behind [`ErasedHandler`], which decodes and then calls the handler.
//!
//! The user's crate compiles this file again for each handler, so it leaves all other work to its caller.

use std::pin::pin;
use std::task::Poll;

use futures::future::{BoxFuture, join, join_all};
use futures::poll;

use super::in_flight::Batch;
use super::on_result::Output;
use crate::handler::{BatchContext, BatchHandler, BatchResult, Context, Decoder, Handler, HandlerError};

/// The errors of the messages that could not be decoded, each with its index in the call, in ascending order.
pub(super) type Failures = Vec<(usize, HandlerError)>;

/// The results for the messages that have a payload.
pub(super) enum Results {
    None,
    One(Output),
    Batch(BatchResult),
}

/// A handler of single messages or of batches, with its codec.
pub(super) trait ErasedHandler: Send + Sync {
    /// Decodes at least one message, and calls the handler with the payloads.
    ///
    /// The messages without one go into `failures` before the handler starts, so that neither its panic nor its timeout
    /// affects them.
    fn call<'a>(
        &'a self,
        contexts: &'a mut Batch<Context>,
        failures: &'a mut Failures,
    ) -> BoxFuture<'a, Result<Results, HandlerError>>;
}

/// A handler of single messages, and the decoder of its payloads.
pub(super) struct SingleAdapter<H, T>(pub(super) H, pub(super) Decoder<T>);

impl<H: Handler<T>, T: Send + 'static> ErasedHandler for SingleAdapter<H, T> {
    fn call<'a>(
        &'a self,
        contexts: &'a mut Batch<Context>,
        failures: &'a mut Failures,
    ) -> BoxFuture<'a, Result<Results, HandlerError>> {
        Box::pin(async move {
            let payload = match self.1.decode_for(&contexts[0]).await {
                Ok(payload) => payload,
                Err(error) => {
                    failures.push((0, error));
                    return Ok(Results::None);
                }
            };
            let output = self.0.handle_outermost(payload, contexts.swap_remove(0)).await?;
            Ok(Results::One(Box::new(output)))
        })
    }
}

/// A handler of batches, and the decoder of its payloads.
pub(super) struct BatchAdapter<H, T>(pub(super) H, pub(super) Decoder<T>);

impl<H: BatchHandler<T>, T: Send + 'static> ErasedHandler for BatchAdapter<H, T> {
    fn call<'a>(
        &'a self,
        contexts: &'a mut Batch<Context>,
        failures: &'a mut Failures,
    ) -> BoxFuture<'a, Result<Results, HandlerError>> {
        Box::pin(async move {
            let decoded = each(0..contexts.len(), |place| self.1.decode_for(&contexts[place])).await;
            let (mut payloads, mut valid) =
                (Vec::with_capacity(decoded.len()), Vec::with_capacity(decoded.len()));
            for (place, (payload, context)) in decoded.into_iter().zip(contexts.drain(..)).enumerate() {
                // It has also waited for the other payloads.
                match self.1.unless_expired(payload, &context) {
                    Ok(payload) => {
                        payloads.push(payload);
                        valid.push(context);
                    }
                    Err(error) => failures.push((place, error)),
                }
            }
            let Some(cancellation) = valid.first().map(|first| first.token().clone()) else {
                return Ok(Results::None);
            };
            let context = BatchContext::for_queue(valid, cancellation);
            Ok(Results::Batch(self.0.handle_batch(payloads, context).await))
        })
    }
}

/// Runs `work` for one item after the other. As soon as one waits, the rest run meanwhile. Until then, no future needs a box.
pub(super) async fn each<I: IntoIterator, F: Future>(
    items: I,
    work: impl Fn(I::Item) -> F,
) -> Vec<F::Output> {
    let mut items = items.into_iter();
    let mut results = Vec::with_capacity(items.size_hint().0);
    while let Some(item) = items.next() {
        let mut first = pin!(work(item));
        if let Poll::Ready(result) = poll!(first.as_mut()) {
            results.push(result);
            continue;
        }
        let rest = join_all(items.by_ref().map(&work));
        let (first, rest) = join(first, rest).await;
        results.extend([first].into_iter().chain(rest));
    }
    results
}
