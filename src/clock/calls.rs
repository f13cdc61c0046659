//! Shows a controlled clock which handler calls are asleep on it, and which wait for something else, such as I/O.
//!
//! With `wait_for_handlers`, the clock advances only while every running call is asleep. Otherwise, it prints a hint that
//! names the oldest call that is awake.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};

use parking_lot::{Mutex, MutexGuard};

tokio::task_local! {
    /// The call that this task runs. A handler can sleep on any clone of the clock, so no argument of `sleep` names the call.
    static CURRENT: Arc<Call>;
}

/// Returns the words that name the handler and the message of a call.
pub(crate) type Describe = Box<dyn Fn() -> String + Send + Sync>;

/// A running call of a handler.
pub(super) struct Call {
    /// Orders the calls by their start.
    pub(super) number: u64,
    describe: Describe,
    /// The number of its [`Asleep`] guards. At 0, the call is awake.
    sleeps: AtomicUsize,
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&(self.describe)())
    }
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").field("sleeps", &self.sleeps).finish_non_exhaustive()
    }
}

/// The running calls on one clock.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    running: Mutex<BTreeMap<u64, Arc<Call>>>,
    /// The number of calls that began or ended.
    changes: AtomicU64,
}

impl Calls {
    /// Runs a call. The sleeps that it awaits itself count as its own.
    pub(crate) async fn run<F: Future>(&self, describe: Describe, future: F) -> F::Output {
        let number = self.changes.fetch_add(1, SeqCst);
        let call = Arc::new(Call { number, describe, sleeps: AtomicUsize::new(0) });
        self.lock().insert(number, Arc::clone(&call));
        let _running = Running { calls: self, number };
        CURRENT.scope(call, future).await
    }

    pub(super) fn changes(&self) -> u64 {
        self.changes.load(SeqCst)
    }

    pub(super) fn oldest_awake(&self) -> Option<Arc<Call>> {
        self.lock().values().find(|call| call.sleeps.load(SeqCst) == 0).cloned()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Call>>> {
        self.running.lock()
    }
}

/// Removes a call when it ends, or is dropped.
struct Running<'a> {
    calls: &'a Calls,
    number: u64,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.calls.changes.fetch_add(1, SeqCst);
        let _call = self.calls.lock().remove(&self.number);
    }
}

/// Lets the clock move on without a call, until this is dropped.
#[derive(Debug)]
pub(crate) struct Asleep(Arc<Call>);

impl Asleep {
    /// Returns `None` unless the caller is a handler on a controlled clock.
    pub(crate) fn begin() -> Option<Self> {
        let call = CURRENT.try_with(Arc::clone).ok()?;
        call.sleeps.fetch_add(1, SeqCst);
        Some(Self(call))
    }
}

impl Drop for Asleep {
    fn drop(&mut self) {
        self.0.sleeps.fetch_sub(1, SeqCst);
    }
}
