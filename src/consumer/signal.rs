//! Stops consumers when the process is asked to end.

use std::pin::Pin;

use futures::future::select_all;

use super::consumers::Consumers;
use super::handle::ConsumerHandle;
use super::status::ShutdownReport;
use crate::precompiled::Precompiled;

/// Waits until the process is asked to stop, by Ctrl-C or SIGTERM.
///
/// Once this future has been polled, these signals no longer end the process by themselves. So a second Ctrl-C has no
/// effect.
pub async fn shutdown_signal() {
    shutdown_signal_boxed().await;
}

/// Like a [`Precompiled`] future, but also `Sync`, because callers pass it to servers that may need that.
#[inline(never)]
fn shutdown_signal_boxed() -> Pin<Box<dyn Future<Output = ()> + Send + Sync>> {
    Box::pin(wait_for_signal())
}

async fn wait_for_signal() {
    let interrupted = async {
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending().await
        }
    };
    #[cfg(unix)]
    let terminated = async {
        match tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()) {
            Ok(mut signal) => drop(signal.recv().await),
            Err(_) => std::future::pending().await,
        }
    };
    #[cfg(not(unix))]
    let terminated = std::future::pending::<()>();
    tokio::select! {
        () = interrupted => {}
        () = terminated => {}
    }
}

/// Waits for Ctrl-C or SIGTERM, drains all consumers at once, and returns their reports.
///
/// If one consumer ends earlier, for example after an error that is not transient, the others are drained, too. After
/// an error, exit the process, so that its supervisor restarts it.
///
/// ```no_run
/// # use windlass::ConsumerHandle;
/// # async fn serve(orders: ConsumerHandle, mails: ConsumerHandle) {
/// let reports = windlass::run([orders, mails]).await;
/// if reports.iter().any(|report| report.error.is_some()) {
///     std::process::exit(1);
/// }
/// # }
/// ```
pub async fn run(consumers: impl IntoIterator<Item = ConsumerHandle>) -> Vec<ShutdownReport> {
    run_boxed(Consumers::new(consumers)).await
}

#[inline(never)]
fn run_boxed(consumers: Consumers) -> Precompiled<'static, Vec<ShutdownReport>> {
    Box::pin(async move {
        if consumers.handles().is_empty() {
            return Vec::new();
        }
        let ended = select_all(consumers.handles().iter().map(|consumer| Box::pin(consumer.wait())));
        tokio::select! {
            () = shutdown_signal() => {}
            _ = ended => {}
        }
        consumers.stop().await
    })
}
