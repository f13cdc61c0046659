//! Follows how a worker's calls behave, and keeps the worker from holding up other tasks.
//!
//! A handler may never wait, or even block its thread. Tokio then runs no other task on that thread, and two kinds of
//! tasks cannot move to another one: the task that was woken last, and those that have called `yield_now`.

use std::future::poll_fn;
use std::mem::{replace, take};
use std::task::Poll;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::task::yield_now;

use crate::clock::Clock;

/// The longest call that counts as quick, and the time after which calls that never wait let other tasks run.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// The time in calls after which timers and I/O run at once. Otherwise, tokio runs them after every 61st task.
const LONG_CALL: Duration = Duration::from_millis(20);

/// The least that a call counts for, because a controlled clock stands still.
const SHORTEST_CALL: Duration = Duration::from_micros(1);

pub(super) struct Tempo {
    /// True if the last call was quick, and the next messages were there.
    pub(super) is_quick: bool,
    /// True if the last call has waited for something, as most handlers do.
    pub(super) has_waited: bool,
    pub(super) call_began: Instant,
    /// The time in calls since the worker last waited or yielded.
    busy: Duration,
    has_other_threads: bool,
}

impl Tempo {
    pub(super) fn new(now: Instant) -> Self {
        let has_other_threads = Handle::current().metrics().num_workers() > 1;
        Self { is_quick: false, has_waited: false, call_began: now, busy: Duration::ZERO, has_other_threads }
    }

    /// Hands the thread over, unless the worker has reason to expect that the call does not block it.
    ///
    /// A handover costs as much as two quick calls, so quick workers rely on the free ones that they have woken earlier. They
    /// cannot if they have just woken the last one.
    pub(super) async fn begin_call(&mut self, has_woken_last: bool, clock: &dyn Clock) {
        if self.has_other_threads && !self.has_waited && (!self.is_quick || has_woken_last) {
            hand_over().await;
            self.call_began = clock.now();
        }
    }

    pub(super) fn end_call(&mut self, now: Instant) {
        let took = now.saturating_duration_since(self.call_began);
        self.is_quick = took < TIME_SLICE;
        self.busy = if self.has_waited { Duration::ZERO } else { self.busy + took.max(SHORTEST_CALL) };
    }

    /// Yields if the time slice is used up.
    pub(super) async fn share_thread(&mut self) {
        if self.busy < TIME_SLICE {
            return;
        }
        if take(&mut self.busy) < LONG_CALL && self.has_other_threads {
            hand_over().await;
        } else {
            yield_now().await;
        }
    }
}

/// Lets the task run that this one has woken last, and puts this one where any thread can take it.
async fn hand_over() {
    let mut is_done = false;
    poll_fn(|context| {
        if replace(&mut is_done, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
