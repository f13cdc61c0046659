//! Turns the panics of sources and drivers, which other crates can implement, into errors.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::{BoxFuture, ready};

use super::{Error, ErrorKind, Result};

pub(crate) fn panic_text(panic: Box<dyn Any + Send>) -> String {
    match panic.downcast::<String>() {
        Ok(text) => *text,
        Err(panic) => match panic.downcast::<&'static str>() {
            Ok(text) => (*text).to_owned(),
            Err(other) => {
                // Its `Drop` could panic again.
                std::mem::forget(other);
                "unknown".to_owned()
            }
        },
    }
}

fn panicked(operation: &'static str, panic: Box<dyn Any + Send>) -> Error {
    Error::new(ErrorKind::Other, operation).with_message(format!("panicked: {}", panic_text(panic)))
}

/// Calls a function. Returns an error if it panics.
pub(crate) fn catch<T>(operation: &'static str, call: impl FnOnce() -> T) -> Result<T> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| panicked(operation, panic))
}

/// Awaits a future. Returns an error if it panics.
pub(crate) fn catch_async<F: Future>(
    operation: &'static str,
    work: F,
) -> impl Future<Output = Result<F::Output>> {
    AssertUnwindSafe(work)
        .catch_unwind()
        .map(move |result| result.map_err(|panic| panicked(operation, panic)))
}

/// Calls a function that starts work, and returns the future of its result. A panic in either becomes an error.
pub(crate) fn catch_started(
    operation: &'static str,
    start: impl FnOnce() -> BoxFuture<'static, Result<()>>,
) -> Caught {
    Caught(operation, catch(operation, start).unwrap_or_else(|panic| Box::pin(ready(Err(panic)))))
}

/// The future of [`catch_started`].
pub(crate) struct Caught(&'static str, BoxFuture<'static, Result<()>>);

impl Future for Caught {
    type Output = Result<()>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        catch(self.0, || self.1.poll_unpin(context))?
    }
}
