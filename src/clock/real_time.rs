//! Waits in real time, for the limits of test tools. The timers of tokio cannot do that while a test has paused them.

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

/// Waits on a separate thread, which ends when this future is dropped.
pub(super) async fn sleep(duration: Duration) {
    // Nothing is sent. Each side waits until the other one drops its sender.
    let (_waiting, cancelled) = mpsc::sync_channel::<()>(0);
    let (running, ended) = oneshot::channel::<()>();
    thread::spawn(move || {
        let _ = cancelled.recv_timeout(duration);
        drop(running);
    });
    let _ = ended.await;
}

/// Returns true if a test has paused the time of tokio, which then stands still while the real time passes.
pub(crate) fn is_tokio_paused() -> bool {
    let before = tokio::time::Instant::now();
    let real = Instant::now();
    // The limit is for simulators, in which the real time stands still, too.
    let has_passed = (0..100_000).any(|_| Instant::now() > real);
    has_passed && tokio::time::Instant::now() == before
}
