//! Starts the thread of a worker, and waits for its end before the process exits.
//!
//! SQLite moves the write-ahead log into the file when the last connection closes. If the process exited before that, a
//! copy of the file alone would lack the latest messages.

use std::cell::RefCell;
use std::convert::Infallible;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::LOG;
use super::options::Options;
use super::worker::{Jobs, Worker};
use crate::clock::{SystemClock, within};
use crate::drivers::shared::thread_logs::with_logs;
use crate::error::{Error, ErrorKind, Result};

/// The longest wait for the worker to close its file. It needs a few milliseconds, unless the disk hangs.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(8);

/// The thread of a worker. Dropping it blocks until the file is closed.
pub(super) struct WorkerThread {
    id: ThreadId,
    jobs: Arc<Jobs>,
    ended: CancellationToken,
    /// Like `ended`, for a caller that blocks. `None` once a wait has used up the timeout.
    running: Mutex<Option<Receiver<Infallible>>>,
}

impl WorkerThread {
    pub(super) fn start(options: &Options, jobs: Arc<Jobs>) -> Result<Arc<Self>> {
        let worker = Worker::new(options.clone(), Arc::clone(&jobs));
        let ended = CancellationToken::new();
        let (sender, running) = mpsc::sync_channel(0);
        let guards = (sender, ended.clone().drop_guard());
        let spawned = thread::Builder::new().name("windlass-sqlite".into()).spawn(with_logs(move || {
            worker.run();
            drop(guards);
        }));
        let handle = spawned.map_err(|error| {
            let text = "failed to start a thread; raise the limit on processes and threads (`ulimit -u`)";
            Error::new(ErrorKind::Other, "open").with_message(text).with_source(error)
        })?;
        let started =
            Arc::new(Self { id: handle.thread().id(), jobs, ended, running: Mutex::new(Some(running)) });
        AtExit::add(&started);
        Ok(started)
    }

    /// Waits until the worker has done its jobs, and has closed the file.
    pub(super) async fn stop(&self) {
        self.jobs.close();
        if within(&SystemClock, CLOSE_TIMEOUT, self.ended.cancelled()).await.is_none() {
            self.take_running();
            warn_of_busy_file();
        }
    }

    /// Like [`stop`](Self::stop), without a runtime. Returns false after a timeout.
    fn stop_blocking(&self) -> bool {
        self.jobs.close();
        self.take_running()
            .is_none_or(|running| running.recv_timeout(CLOSE_TIMEOUT) != Err(RecvTimeoutError::Timeout))
    }

    fn take_running(&self) -> Option<Receiver<Infallible>> {
        self.running.lock().take()
    }
}

impl Drop for WorkerThread {
    fn drop(&mut self) {
        // The worker drops the messages of a caller that has left, and their metadata can own the broker.
        if thread::current().id() == self.id {
            self.jobs.close();
        } else if !self.stop_blocking() {
            warn_of_busy_file();
        }
    }
}

fn warn_of_busy_file() {
    tracing::warn!(
        target: LOG,
        "the database is still busy, so it will be closed in the background; do not delete its `-wal` file, \
         which may hold the latest messages"
    );
}

/// The workers that the main thread has started. They are stopped when it exits.
///
/// A broker in a `static` is never dropped, and no broker is after `process::exit`. Thread-local values still are, on most
/// Unix systems. Windows would end the workers first.
#[derive(Default)]
struct AtExit(Vec<Weak<WorkerThread>>);

impl AtExit {
    fn add(worker: &Arc<WorkerThread>) {
        // Only the destructor of a thread-local runs at the exit of the process without `unsafe`.
        thread_local!(static AT_EXIT: RefCell<AtExit> = RefCell::default());
        if cfg!(unix) && thread::current().name() == Some("main") {
            AT_EXIT.with_borrow_mut(|Self(workers)| {
                workers.retain(|worker| worker.strong_count() > 0);
                workers.push(Arc::downgrade(worker));
            });
        }
    }
}

impl Drop for AtExit {
    fn drop(&mut self) {
        for worker in self.0.iter().filter_map(Weak::upgrade) {
            // A timeout cannot be logged, because subscribers panic once their own thread-local values are gone.
            worker.stop_blocking();
        }
    }
}
