//! Runs the blocking calls of librdkafka on threads of their own. Dropping a client is one of them.
//!
//! Tokio's blocking pool does not fit, because a runtime waits for it at shutdown, and a silent broker would hold that
//! up.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::shared::thread_logs::with_logs;
use crate::error::{Error, ErrorKind, Result};

/// The longest time for which a thread waits before it checks its stop signal.
pub(super) const TICK: Duration = Duration::from_millis(100);

/// The owner of all threads of a `Broker`.
#[derive(Default)]
pub(super) struct Threads {
    tracker: TaskTracker,
    closing: CancellationToken,
}

/// A running thread. Dropping this asks it to stop.
pub(super) struct Thread {
    thread: std::thread::Thread,
    stop: CancellationToken,
    ended: CancellationToken,
}

/// The channel for the result of a thread. The thread can keep running after it has replied.
pub(super) struct Reply<T>(oneshot::Sender<Result<T>>);

impl<T> Reply<T> {
    pub(super) fn send(self, result: Result<T>) {
        // Without a receiver, the caller has given up, and reported that.
        drop(self.0.send(result));
    }
}

impl Threads {
    /// Starts a thread. `work` must end soon after its token is cancelled.
    pub(super) fn spawn(&self, work: impl FnOnce(&CancellationToken) + Send + 'static) -> Result<Thread> {
        let (stop, ended) = (self.closing.child_token(), CancellationToken::new());
        let (signal, guards) = (stop.clone(), (self.tracker.token(), ended.clone().drop_guard()));
        let spawned = std::thread::Builder::new().name("windlass-kafka".into()).spawn(with_logs(move || {
            let _guards = guards;
            work(&signal);
        }));
        Ok(Thread { thread: spawned.map_err(cannot_spawn)?.thread().clone(), stop, ended })
    }

    /// Runs a call on tokio's blocking pool, if it is too short and frequent for a thread of its own.
    pub(super) fn spawn_brief(&self, call: impl FnOnce() + Send + 'static) {
        self.tracker.spawn_blocking(call);
    }

    /// Starts a thread, and waits for its reply.
    pub(super) async fn start<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CancellationToken, Reply<T>) + Send + 'static,
    ) -> Result<(T, Thread)> {
        let (sender, reply) = oneshot::channel();
        let thread = self.spawn(|stop| work(stop, Reply(sender)))?;
        Ok((reply.await.map_err(|_| panicked())??, thread))
    }

    /// Runs a call on a thread.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&CancellationToken) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        Ok(self.start(|stop, reply| reply.send(call(stop))).await?.0)
    }

    /// Stops all threads. Those that wait for a silent broker end later, with the timeout of their request.
    pub(super) async fn close(&self) {
        self.closing.cancel();
        self.tracker.close();
        within(&SystemClock, TICK * 7, self.tracker.wait()).await;
    }
}

impl Thread {
    pub(super) fn wake(&self) {
        self.thread.unpark();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.is_cancelled()
    }

    /// Returns the signal that asks the thread to stop.
    pub(super) fn stopping(&self) -> &CancellationToken {
        &self.stop
    }

    /// Asks the thread to stop, and waits for it.
    pub(super) async fn stop(&self) {
        self.stop.cancel();
        self.wake();
        self.ended.cancelled().await;
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        self.stop.cancel();
        self.wake();
    }
}

/// Waits until the calls that still use a client have ended, and drops it on this thread. Each of them has a timeout.
pub(super) fn drop_here<C>(mut client: Arc<C>) {
    while let Err(shared) = Arc::try_unwrap(client) {
        client = shared;
        std::thread::park_timeout(TICK);
    }
}

/// Blocks for a time, or until `stop`.
pub(super) fn pause(time: Duration, stop: &CancellationToken) {
    let end = after(SystemClock.now(), time);
    while let Some(left) = end.checked_duration_since(SystemClock.now()).filter(|_| !stop.is_cancelled()) {
        std::thread::park_timeout(left.min(TICK));
    }
}

pub(super) fn cannot_spawn(error: std::io::Error) -> Error {
    Error::new(ErrorKind::Other, "start thread").with_source(error)
}

pub(super) fn panicked() -> Error {
    Error::new(ErrorKind::Other, "call Kafka")
        .with_message("the Kafka client thread panicked; this is a bug, please report it")
}
