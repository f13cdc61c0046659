//! Runs each settlement of a source to its end, even if its future is dropped.
//!
//! An engine settles in its own tasks, so `Drop` can requeue a message without awaiting the result. Most other sources return
//! an `async` block, which does nothing unless it is polled.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use super::LOG;
use crate::clock::{Clock, tracked, within};
use crate::error::warnings::{WarningLimit, limited_warn};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result, catch_async};
use crate::source::MessageSource;

/// The time limit for a settlement that nobody awaits.
const LIMIT: Duration = Duration::from_secs(30);

type Settling = BoxFuture<'static, Vec<Result<()>>>;

/// The settlements of one source that have not ended.
#[derive(Clone)]
pub(super) struct Settlements {
    queue: Arc<str>,
    clock: Arc<dyn Clock>,
    open: TaskTracker,
    warnings: Arc<WarningLimit>,
}

impl Settlements {
    pub(super) fn new(source: &dyn MessageSource) -> Self {
        Self {
            queue: source.queue_name().into(),
            clock: source.clock(),
            open: TaskTracker::new(),
            warnings: Arc::default(),
        }
    }

    pub(super) fn complete(&self, settling: Settling) -> Completing {
        Completing { settling: Some(self.track(settling).boxed()), owner: self.clone() }
    }

    pub(super) fn complete_one(
        &self,
        settling: BoxFuture<'static, Result<()>>,
    ) -> BoxFuture<'static, Result<()>> {
        self.complete(settling.map(|result| vec![result]).boxed()).map(Result::from_iter).boxed()
    }

    /// Lets [`until_ended`](Self::until_ended) wait for a future.
    pub(super) fn track<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        self.open.track_future(future)
    }

    pub(super) async fn until_ended(&self) {
        self.open.close();
        self.open.wait().await;
    }

    /// Awaits a dropped settlement, and logs its errors.
    async fn finish(self, settling: Settling) {
        let errors = match catch_async("settle", within(&*self.clock, LIMIT, settling)).await {
            Ok(Some(results)) => results.into_iter().filter_map(Result::err).collect(),
            Ok(None) => vec![Error::new(ErrorKind::Timeout, "settle")],
            Err(panic) => vec![panic],
        };
        // A stale message has returned by itself.
        for error in errors.iter().filter(|error| error.kind() != ErrorKind::Stale) {
            limited_warn!(
                self.warnings, self.clock.now(), target: LOG, queue = &*self.queue, error = %Escaped(Chain(error)),
                "a settlement (ack or nack) failed, so the message may be redelivered and handled again"
            );
        }
    }
}

/// A settlement that moves to a task if it is dropped before its end.
pub(super) struct Completing {
    /// `None` after its end, or after a panic.
    settling: Option<Settling>,
    owner: Settlements,
}

impl Future for Completing {
    type Output = Vec<Result<()>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(mut settling) = self.settling.take() else { return Poll::Pending };
        let polled = settling.poll_unpin(context);
        self.settling = polled.is_pending().then_some(settling);
        polled
    }
}

impl Drop for Completing {
    fn drop(&mut self) {
        let Some(settling) = self.settling.take() else { return };
        // Without a runtime, the message stays in flight until the broker takes it back.
        let Ok(runtime) = Handle::try_current() else { return };
        let mut finishing = self.owner.clone().finish(settling).boxed();
        // The first step runs here, because the runtime may be about to end.
        if (&mut finishing).now_or_never().is_none() {
            runtime.spawn(tracked(&*self.owner.clock, finishing));
        }
    }
}
