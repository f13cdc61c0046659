//! Shows a controlled clock whether a task of windlass can still run.
//!
//! A task is busy from its wake-up to the end of its poll. One task wakes the next within that time, so the count never
//! falls to 0 while work is passed on, even between threads.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};

use futures::future::Either;
use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::yield_now;

use super::Clock;

/// Prepares a future for `spawn`, so that a controlled clock waits for it. With any other clock, it runs unchanged.
pub(crate) fn tracked<F: Future>(clock: &dyn Clock, task: F) -> impl Future<Output = F::Output> + use<F> {
    match clock.controlled() {
        None => Either::Left(task),
        Some(clock) => Either::Right(Tracked::new(clock.tasks(), task)),
    }
}

/// The tasks on one clock.
#[derive(Debug, Clone, Default)]
pub(super) struct Tasks(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// The tracked tasks that have not been dropped.
    alive: AtomicUsize,
    /// The [`Busy`] guards that exist. At 0, no tracked task can run.
    busy: AtomicUsize,
    /// The tracked tasks that are being polled.
    polling: AtomicUsize,
}

impl Tasks {
    pub(super) fn alive(&self) -> usize {
        self.0.alive.load(SeqCst)
    }

    pub(super) fn are_busy(&self) -> bool {
        self.0.busy.load(SeqCst) > 0
    }

    /// Returns true while a task is polled. With a single thread, the caller then is that task.
    pub(super) fn are_polling(&self) -> bool {
        self.0.polling.load(SeqCst) > 0
    }

    fn begin_work(&self) -> Busy {
        self.0.busy.fetch_add(1, SeqCst);
        Busy(self.clone())
    }

    fn begin_poll(&self) -> Polling<'_> {
        self.0.polling.fetch_add(1, SeqCst);
        Polling(self)
    }
}

/// Counts a poll until it returns or panics.
struct Polling<'a>(&'a Tasks);

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        self.0.0.polling.fetch_sub(1, SeqCst);
    }
}

/// Keeps the tasks busy until it is dropped.
struct Busy(Tasks);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.0.busy.fetch_sub(1, SeqCst);
    }
}

#[allow(unknown_lints, clippy::manual_noop_waker, reason = "waking drops the value")]
impl Wake for Busy {
    fn wake(self: Arc<Self>) {}
}

/// The state of a tracked task. It starts as `Woken`, each poll sets `Waiting` before it runs the future, and a wake-up
/// sets `Woken` again. `Ended` is final, so that a waker that outlives its task cannot keep the clock busy.
enum State {
    Waiting,
    Woken { _busy: Busy },
    Ended,
}

/// The waker of a tracked future.
struct TaskWaker {
    tasks: Tasks,
    state: Mutex<State>,
    runtime_waker: AtomicWaker,
}

impl TaskWaker {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let mut state = self.state();
        if matches!(*state, State::Waiting) {
            *state = State::Woken { _busy: self.tasks.begin_work() };
        }
        drop(state);
        self.runtime_waker.wake();
    }
}

/// A future that reports its wake-ups and its polls to [`Tasks`].
struct Tracked<F> {
    future: Pin<Box<F>>,
    task: Arc<TaskWaker>,
    waker: Waker,
}

impl<F> Tracked<F> {
    fn new(tasks: &Tasks, future: F) -> Self {
        tasks.0.alive.fetch_add(1, SeqCst);
        let state = Mutex::new(State::Woken { _busy: tasks.begin_work() });
        let task = Arc::new(TaskWaker { tasks: tasks.clone(), state, runtime_waker: AtomicWaker::new() });
        Self { future: Box::pin(future), waker: Waker::from(Arc::clone(&task)), task }
    }
}

impl<F: Future> Future for Tracked<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { future, task, waker } = self.get_mut();
        let _polling = task.tasks.begin_poll();
        let busy = Waker::from(Arc::new(task.tasks.begin_work()));
        task.runtime_waker.register(context.waker());
        *task.state() = State::Waiting;
        // A future that yields, or has used up its budget, is not woken at once: tokio keeps its waker in a list. With
        // `busy` on both sides of it there, the task stays busy until then, in whichever direction tokio reads the list.
        defer(&busy);
        let polled = future.as_mut().poll(&mut Context::from_waker(waker));
        defer(&busy);
        polled
    }
}

impl<F> Drop for Tracked<F> {
    fn drop(&mut self) {
        *self.task.state() = State::Ended;
        self.task.tasks.0.alive.fetch_sub(1, SeqCst);
    }
}

/// Adds a waker to those of the tasks that have yielded on this thread.
fn defer(waker: &Waker) {
    let _ = pin!(yield_now()).poll(&mut Context::from_waker(waker));
}
