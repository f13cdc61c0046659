//! Wakes the worker when a connection writes to the write-ahead log, so that it need not poll a quiet file.
//!
//! A thread blocks on an inotify descriptor. This is for Linux only, and `no_inotify.rs` must have the same methods.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::JoinHandle;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;

use super::{Jobs, LOG};

/// Fires once after each [`arm`](Self::arm), so a busy file causes no flood. It does not open the log.
pub(super) struct WalWatcher {
    shared: Arc<Shared>,
    log: PathBuf,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    events: OwnedFd,
    has_fired: AtomicBool,
    /// True once the watcher is dropped, or reading the events has failed.
    has_ended: AtomicBool,
}

impl Shared {
    fn listen(&self, jobs: &Jobs) {
        while !self.has_ended.load(SeqCst) {
            if !matches!(rustix::io::read(&self.events, &mut [0; 1024]), Ok(_) | Err(Errno::INTR)) {
                self.has_ended.store(true, SeqCst);
            }
            self.has_fired.store(true, SeqCst);
            jobs.interrupt();
        }
    }
}

impl WalWatcher {
    /// Returns a watcher that counts as fired, so that the worker polls once and then arms it.
    pub(super) fn new(log: &Path, jobs: Arc<Jobs>) -> std::io::Result<Self> {
        let events = inotify::init(CreateFlags::CLOEXEC)?;
        let shared = Arc::new(Shared { events, has_fired: true.into(), has_ended: false.into() });
        let listener = Arc::clone(&shared);
        let thread =
            std::thread::Builder::new().name("windlass-bell".into()).spawn(move || listener.listen(&jobs))?;
        Ok(Self { shared, log: log.to_owned(), thread: Some(thread) })
    }

    pub(super) fn has_fired(&self) -> bool {
        self.shared.has_fired.load(SeqCst)
    }

    pub(super) fn arm(&self) -> std::io::Result<()> {
        self.shared.has_fired.store(false, SeqCst);
        if self.shared.has_ended.load(SeqCst) {
            return Err(std::io::Error::other("failed to watch the database file for changes"));
        }
        inotify::add_watch(&self.shared.events, &self.log, WatchFlags::MODIFY | WatchFlags::ONESHOT)?;
        Ok(())
    }
}

impl Drop for WalWatcher {
    fn drop(&mut self) {
        self.shared.has_ended.store(true, SeqCst);
        // Removing a watch causes an event, which ends the read of the thread. The log may be gone, so this uses the root.
        let watch = inotify::add_watch(&self.shared.events, "/", WatchFlags::DELETE_SELF);
        let is_woken = watch.and_then(|watch| inotify::remove_watch(&self.shared.events, watch)).is_ok();
        if self.thread.take().filter(|_| is_woken).is_none_or(|thread| thread.join().is_err()) {
            tracing::debug!(target: LOG, "cannot end the thread that watches the log");
        }
    }
}
