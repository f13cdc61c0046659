//! Stops consumers when the process is asked to end.

use std::io;
use std::pin::Pin;

use futures::StreamExt;
use futures::future::ready;
use futures::stream::FuturesUnordered;

use super::consumers::Consumers;
use super::control::LOG;
use super::handle::ConsumerHandle;
use super::status::ShutdownReport;
use crate::error::{Escaped, Result};
use crate::precompiled::Precompiled;

/// Waits until the process is asked to stop, by Ctrl-C or SIGTERM. Pass it to [`run`](super::QueueConsumer::run), or to
/// `take_until` of a stream.
///
/// On Unix, once this future has been polled, these signals no longer end the process by themselves. So a second Ctrl-C has
/// no effect.
///
/// On Windows, it waits for Ctrl-C, Ctrl-Break, and the console's close and shutdown events. After these two events,
/// Windows ends the process within about 5 s. Messages whose handlers are still running are then delivered again.
#[inline(never)]
#[must_use = "the signals are only awaited when this future is polled"]
pub fn shutdown_signal() -> impl Future<Output = ()> + Unpin + Send + Sync {
    // Like a `Precompiled` future, but also `Sync`, because callers pass it to servers that may need that.
    let signal: Pin<Box<dyn Future<Output = ()> + Send + Sync>> = Box::pin(wait_for_signal());
    signal
}

#[cfg(unix)]
async fn wait_for_signal() {
    use tokio::signal::unix::{SignalKind, signal};

    tokio::select! {
        () = listen("Ctrl-C", tokio::signal::ctrl_c()) => {}
        () = listen("SIGTERM", async { Ok(signal(SignalKind::terminate())?.recv().await) }) => {}
    }
}

/// Leaves out the logoff event, which a service gets when any user logs off.
#[cfg(windows)]
async fn wait_for_signal() {
    use tokio::signal::windows::{ctrl_break, ctrl_close, ctrl_shutdown};

    tokio::select! {
        () = listen("Ctrl-C", tokio::signal::ctrl_c()) => {}
        () = listen("Ctrl-Break", async { Ok(ctrl_break()?.recv().await) }) => {}
        () = listen("close", async { Ok(ctrl_close()?.recv().await) }) => {}
        () = listen("shutdown", async { Ok(ctrl_shutdown()?.recv().await) }) => {}
    }
}

/// Waits for one signal. Never returns if its handler cannot be installed, so that the others still work.
async fn listen<T>(signal: &'static str, received: impl Future<Output = io::Result<T>>) {
    if let Err(error) = received.await {
        tracing::warn!(
            target: LOG, signal, error = %Escaped(error),
            "failed to install a signal handler, so this signal will end the process without a graceful \
             shutdown"
        );
        std::future::pending().await
    }
}

/// Waits for Ctrl-C or SIGTERM, drains all consumers at once, and returns their reports.
///
/// If one consumer ends earlier, for example after an error that is not transient, the others are drained, too. A consumer
/// that [stops when idle](super::QueueConsumer::stop_when_idle) lets the others go on.
///
/// ```no_run
/// # use windlass::ConsumerHandle;
/// # async fn serve(orders: ConsumerHandle, mails: ConsumerHandle) -> windlass::Result<()> {
/// windlass::run([orders, mails]).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// The error of the first consumer whose report has one. Return it from `main`, so that the process is restarted. To read
/// the reports even then, keep clones of the handles, and call [`ConsumerHandle::wait`].
pub async fn run(consumers: impl IntoIterator<Item = ConsumerHandle>) -> Result<Vec<ShutdownReport>> {
    run_boxed(Consumers::new(consumers)).await
}

#[inline(never)]
fn run_boxed(consumers: Consumers) -> Precompiled<'static, Result<Vec<ShutdownReport>>> {
    Box::pin(async move {
        if consumers.handles().is_empty() {
            return Ok(Vec::new());
        }
        let ends =
            FuturesUnordered::from_iter(consumers.handles().iter().map(ConsumerHandle::ends_when_idle));
        tokio::select! {
            () = shutdown_signal() => {}
            _ = ends.all(ready) => {}
        }
        let reports = consumers.stop().await;
        reports.iter().find_map(|report| report.error.clone()).map_or(Ok(reports), Err)
    })
}
