use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant, SystemTime};

use futures::future;
use tokio::sync::Notify;

use super::{Clock, Sleep, after, until};
use crate::error::Result;

/// A clock for tests. It moves only when the test calls [`advance`](Self::advance). Clones share the time.
///
/// On tokio's current-thread runtime, which `#[tokio::test]` uses by default, a test takes the same steps in every run.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// use std::time::Duration;
/// use windlass::clock::{Clock, ControlledClock};
///
/// let clock = ControlledClock::new();
/// let start = clock.now();
/// let nap = tokio::spawn(clock.sleep(Duration::from_secs(3_600)));
/// clock.advance(Duration::from_secs(3_600)).await;
/// nap.await.unwrap();
/// assert_eq!(clock.now() - start, Duration::from_secs(3_600));
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct ControlledClock(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// Notified when a sleep begins.
    slept: Notify,
}

#[derive(Debug)]
struct State {
    now: Instant,
    wall: SystemTime,
    sleepers: BTreeMap<(Instant, u64), Waker>,
    next_id: u64,
    /// The number of sleeps that began or ended. `until_idle` uses it to see whether tasks still run.
    activity: u64,
}

impl ControlledClock {
    /// Creates a clock that shows 2026-01-01 00:00:00 UTC.
    pub fn new() -> Self {
        let wall = SystemTime::UNIX_EPOCH + Duration::from_secs(1_767_225_600);
        let state = State { now: Instant::now(), wall, sleepers: BTreeMap::new(), next_id: 0, activity: 0 };
        Self(Arc::new(Shared { state: Mutex::new(state), slept: Notify::new() }))
    }

    /// Moves the time forward by `duration`.
    ///
    /// The clock stops at each deadline on the way and lets the woken tasks run. So a task that sleeps for 1 s three
    /// times in a row is done after `advance(3 s)`.
    pub async fn advance(&self, duration: Duration) {
        self.until_idle().await;
        let end = after(self.now(), duration);
        while self.step(end) {
            self.until_idle().await;
        }
    }

    /// Returns the number of sleeps in progress.
    pub fn sleepers(&self) -> usize {
        self.lock().sleepers.len()
    }

    /// Waits until at least `count` sleeps are in progress. Cancel safe.
    ///
    /// # Errors
    ///
    /// `Timeout` after 10 s of real time.
    pub async fn until_sleepers(&self, count: usize) -> Result<()> {
        let explain = || format!("{} sleeps are in progress, expected {count}", self.sleepers());
        until(&self.0.slept, || self.sleepers() >= count, explain).await
    }

    /// Lets all tasks run until they wait. Cancel safe.
    ///
    /// Yields until no sleep has begun or ended for 16 rounds. Does not wait for sockets, files or other threads.
    pub async fn until_idle(&self) {
        const QUIET_ROUNDS: u32 = 16;
        const MAX_ROUNDS: u32 = 10_000;
        let mut quiet = 0;
        let mut seen = self.lock().activity;
        for _ in 0..MAX_ROUNDS {
            tokio::task::yield_now().await;
            let activity = self.lock().activity;
            quiet = if activity == seen { quiet + 1 } else { 0 };
            seen = activity;
            if quiet == QUIET_ROUNDS {
                return;
            }
        }
    }

    /// Moves to the next deadline, and ends its sleeps. If there is none up to `end`, moves to `end` and returns false.
    pub(crate) fn step(&self, end: Instant) -> bool {
        let mut woken = Vec::new();
        let more = {
            let mut state = self.lock();
            let next =
                state.sleepers.keys().next().map(|(deadline, _)| *deadline).filter(|next| *next <= end);
            let target = next.unwrap_or(end).max(state.now);
            let moved = target - state.now;
            state.wall = state.wall.checked_add(moved).unwrap_or(state.wall);
            state.now = target;
            while let Some(entry) = state.sleepers.first_entry().filter(|entry| entry.key().0 <= target) {
                woken.push(entry.remove());
            }
            state.activity += woken.len() as u64;
            next.is_some()
        };
        // A waker can run any code, so the lock is released before.
        woken.into_iter().for_each(Waker::wake);
        more
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for ControlledClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for ControlledClock {
    fn now(&self) -> Instant {
        self.lock().now
    }

    fn wall(&self) -> SystemTime {
        self.lock().wall
    }

    fn sleep_until(&self, deadline: Instant) -> Sleep {
        let mut sleeper = Sleeper { clock: self.clone(), deadline, id: None };
        Box::pin(future::poll_fn(move |context| sleeper.poll(context.waker())))
    }
}

/// A sleep in progress, from its first poll until it ends or is dropped.
struct Sleeper {
    clock: ControlledClock,
    deadline: Instant,
    id: Option<u64>,
}

impl Sleeper {
    fn poll(&mut self, waker: &Waker) -> Poll<()> {
        // A waker can own another sleep of this clock, so it is cloned and dropped without the lock.
        let waker = waker.clone();
        let mut state = self.clock.lock();
        if state.now >= self.deadline {
            let entry = self.id.take().and_then(|id| state.sleepers.remove(&(self.deadline, id)));
            drop(state);
            drop(entry);
            return Poll::Ready(());
        }
        if self.id.is_none() {
            self.id = Some(state.next_id);
            state.next_id += 1;
            state.activity += 1;
        }
        let before = self.id.and_then(|id| state.sleepers.insert((self.deadline, id), waker));
        drop(state);
        drop(before);
        self.clock.0.slept.notify_waiters();
        Poll::Pending
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let mut state = self.clock.lock();
        let entry = state.sleepers.remove(&(self.deadline, id));
        state.activity += u64::from(entry.is_some());
        drop(state);
        drop(entry);
    }
}
