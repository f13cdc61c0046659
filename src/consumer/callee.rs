//! The only code that depends on the user's types: decoding, and the call itself.
//!
//! The user's crate compiles this file again for each handler, so it leaves all other work to its caller.

use std::any::Any;

use futures::future::BoxFuture;

use super::in_flight::Batch;
use crate::error::BoxError;
use crate::handler::{BatchContext, BatchHandler, BatchResult, Context, Handler, HandlerError};
use crate::message::Message;

pub(super) type Decode<T> = Box<dyn Fn(&Message) -> Result<T, BoxError> + Send + Sync>;

/// The value of a successful call. For `()`, the box allocates nothing.
pub(super) type Output = Box<dyn Any + Send>;

pub(super) enum Results {
    One(Result<Output, HandlerError>),
    Batch(BatchResult),
}

/// The messages of a call.
pub(super) trait Messages {
    /// Calls `decode` with each message. Returns the contexts of those for which it succeeds.
    fn decode(&mut self, decode: &mut dyn FnMut(&Message) -> Result<(), BoxError>) -> Batch<Context>;
}

/// A handler of single messages or of batches, with its codec.
pub(super) trait Callee: Send + Sync {
    /// Decodes the messages. Returns the call, which begins when it is polled, or `None` if there is no payload.
    fn prepare(&self, messages: &mut dyn Messages) -> Option<BoxFuture<'_, Results>>;
}

pub(super) struct OneByOne<H, T>(pub(super) H, pub(super) Decode<T>);

impl<H: Handler<T>, T: Send + 'static> Callee for OneByOne<H, T> {
    fn prepare(&self, messages: &mut dyn Messages) -> Option<BoxFuture<'_, Results>> {
        let mut payload = None;
        let mut contexts = messages.decode(&mut |message| {
            payload = Some(self.1(message)?);
            Ok(())
        });
        let (payload, context) = (payload?, contexts.pop()?);
        Some(Box::pin(async move {
            Results::One(match self.0.handle_owned(payload, context).await {
                Ok(output) => Ok(Box::new(output)),
                Err(error) => Err(error),
            })
        }))
    }
}

pub(super) struct Together<H, T>(pub(super) H, pub(super) Decode<T>);

impl<H: BatchHandler<T>, T: Send + 'static> Callee for Together<H, T> {
    fn prepare(&self, messages: &mut dyn Messages) -> Option<BoxFuture<'_, Results>> {
        let mut payloads = Vec::new();
        let contexts = messages.decode(&mut |message| {
            payloads.push(self.1(message)?);
            Ok(())
        });
        let cancellation = contexts.first()?.cancellation().clone();
        let context = BatchContext::for_queue(contexts.into_vec(), cancellation);
        Some(Box::pin(async move { Results::Batch(self.0.handle_batch(payloads, context).await) }))
    }
}
