//! Waits in real time, for the limits of test tools. The timers of tokio cannot do that while a test has paused them.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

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
