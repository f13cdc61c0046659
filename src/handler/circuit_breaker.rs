//! Stops the calls of a handler that fails again and again.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

use super::HandlerError;
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, after};

/// The calls within this fraction of a window share an entry, which bounds the memory.
const RESOLUTION: u32 = 128;

/// Stops calls that fail again and again. Clones share their state.
///
/// - **Closed**: all calls go through, and failures are counted. `Failed`, `Timeout`, `Panicked` and `RetryExhausted`
///   are failures. Invalid payloads and terminal errors are not, because they say nothing about the service behind the
///   handler.
/// - **Open**, after too many failures: calls fail with [`HandlerError::CircuitOpen`]. The pause starts at 1 s and
///   doubles up to 30 s with each failed trial.
/// - **Half-open**, after the pause: one call goes through as a trial. If it succeeds, the circuit closes. If it takes
///   longer than the pause, another call goes through, and the first result counts. A consumer waits up to 30 s for
///   its own trial before it starts that call.
///
/// Bad messages fail in each retry, so retries say little about the service. Their failures never open the circuit. After
/// a retry has failed as the trial, the circuit refuses retries for one more pause, so that a new message can be the next trial.
///
/// Put it around a handler with [`WithPolicies`](super::WithPolicies), or around a whole consumer with
/// [`QueueConsumer::circuit_breaker`](crate::QueueConsumer::circuit_breaker).
///
/// ```
/// use std::time::Duration;
/// use windlass::handler::CircuitBreaker;
///
/// let after_five_failures = CircuitBreaker::after_failures(5);
/// let half_of_all_calls = CircuitBreaker::failure_rate(0.5, 10, Duration::from_mins(1));
/// # let _ = (after_five_failures, half_of_all_calls);
/// ```
#[derive(Clone)]
pub struct CircuitBreaker {
    condition: Condition,
    pauses: Backoff,
    circuit: Arc<Mutex<Circuit>>,
}

#[derive(Debug, Clone, Copy)]
enum Condition {
    InARow(u32),
    Rate { rate: f64, min_calls: u32, window: Duration },
}

/// The state of a [`CircuitBreaker`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CircuitState {
    /// Calls go through.
    Closed,
    /// Calls fail. After the pause, the next call is the trial.
    Open,
    /// One call goes through as a trial, and other calls fail.
    HalfOpen,
}

/// The state that the clones of a breaker share. Change `state` and `until` only with `set`, which wakes the consumers.
struct Circuit {
    state: CircuitState,
    /// The time at which the next call can go through. `None` if the circuit is closed.
    until: Option<Instant>,
    /// The time until which only a first attempt can be the trial.
    refuses_retries_until: Option<Instant>,
    /// Changes when the circuit opens or closes, so that results of earlier calls are ignored.
    generation: u64,
    /// The number of times that it opened in a row.
    openings: u32,
    /// The number of failures in a row, or among the recent calls.
    failures: u64,
    /// The number of recent calls. It and `failures` are the sums of the counts in `recent`.
    calls: u64,
    recent: VecDeque<Calls>,
    /// Wakes the consumers that share the circuit when `until` changes.
    /// A `watch` channel would wake the consumers in a random order.
    changed: Arc<Notify>,
}

/// The calls that ended at about the same time.
struct Calls {
    first: Instant,
    count: u64,
    failures: u64,
}

impl CircuitBreaker {
    /// Opens after `count` failures in a row.
    pub fn after_failures(count: u32) -> Self {
        Self::new(Condition::InARow(count.max(1)))
    }

    /// Opens when at least `min_calls` calls ended within `window`, and at least `rate` of them failed, such as 0.5.
    pub fn failure_rate(rate: f64, min_calls: u32, window: Duration) -> Self {
        Self::new(Condition::Rate { rate, min_calls: min_calls.max(1), window })
    }

    fn new(condition: Condition) -> Self {
        let circuit = Circuit {
            state: CircuitState::Closed,
            until: None,
            refuses_retries_until: None,
            generation: 0,
            openings: 0,
            failures: 0,
            calls: 0,
            recent: VecDeque::new(),
            changed: Arc::default(),
        };
        let pauses = Backoff::new(Duration::from_secs(1)).with_jitter(0.0);
        Self { condition, pauses, circuit: Arc::new(Mutex::new(circuit)) }
    }

    /// Sets the pauses. Default: 1 s, 2 s, 4 s and so on, up to 30 s.
    #[must_use]
    pub fn pauses(mut self, pauses: Backoff) -> Self {
        self.pauses = pauses;
        self
    }

    /// Returns the state.
    pub fn state(&self) -> CircuitState {
        self.lock().state
    }

    /// Returns the time at which the next call can go through. `None` if the circuit is closed.
    pub(crate) fn opens_until(&self) -> Option<Instant> {
        self.lock().until
    }

    /// Returns a future that ends at the first change of [`opens_until`](Self::opens_until) after this call.
    pub(crate) fn next_change(&self) -> OwnedNotified {
        Arc::clone(&self.lock().changed).notified_owned()
    }

    /// Lets a call through, or returns the error for it. `is_retry` is true if its message has failed before.
    pub(crate) fn admit<'a>(
        &'a self,
        is_retry: bool,
        clock: &'a dyn Clock,
    ) -> Result<Admitted<'a>, HandlerError> {
        let mut circuit = self.lock();
        if let Some(until) = circuit.until {
            let now = clock.now();
            if until > now {
                return Err(HandlerError::CircuitOpen { retry_after: until - now });
            }
            if let Some(end) = circuit.refuses_retries_until.filter(|end| is_retry && *end > now) {
                return Err(HandlerError::CircuitOpen { retry_after: end - now });
            }
            // If the trial takes longer than this, another call may try.
            let trial_timeout = self.pauses.delay(circuit.openings, 0);
            circuit.set(CircuitState::HalfOpen, Some(after(now, trial_timeout)));
        }
        Ok(Admitted {
            breaker: self,
            clock,
            is_retry,
            generation: circuit.generation,
            trial_until: circuit.until,
        })
    }

    fn record(&self, call: &Admitted<'_>, failed: bool) {
        let mut circuit = self.lock();
        if circuit.generation != call.generation {
            return;
        }
        let opens = match (circuit.state, failed) {
            (CircuitState::Closed, true) if call.is_retry => false,
            (CircuitState::Closed, _) => circuit.count(self.condition, failed, call.clock),
            (_, true) => true,
            (_, false) => {
                circuit.openings = 0;
                circuit.enter(CircuitState::Closed, None);
                false
            }
        };
        if opens {
            circuit.openings = circuit.openings.saturating_add(1);
            let pause = self.pauses.delay(circuit.openings, 0);
            let until = after(call.clock.now(), pause);
            circuit.refuses_retries_until = call.is_retry.then(|| after(until, pause));
            circuit.enter(CircuitState::Open, Some(until));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Circuit> {
        self.circuit.lock()
    }
}

impl Circuit {
    fn set(&mut self, state: CircuitState, until: Option<Instant>) {
        (self.state, self.until) = (state, until);
        self.changed.notify_waiters();
    }

    /// Opens or closes the circuit, and forgets all earlier calls.
    fn enter(&mut self, state: CircuitState, until: Option<Instant>) {
        self.set(state, until);
        self.generation += 1;
        (self.failures, self.calls) = (0, 0);
        self.recent.clear();
    }

    /// Counts a call. Returns true if the circuit must open.
    fn count(&mut self, condition: Condition, failed: bool, clock: &dyn Clock) -> bool {
        match condition {
            Condition::InARow(count) => {
                self.failures = if failed { self.failures + 1 } else { 0 };
                self.failures >= count.into()
            }
            Condition::Rate { rate, min_calls, window } => {
                self.count_within(window, failed, clock.now());
                self.calls >= min_calls.into() && self.failures as f64 >= (rate * self.calls as f64).max(1.0)
            }
        }
    }

    fn count_within(&mut self, window: Duration, failed: bool, now: Instant) {
        let age = |calls: &Calls| now.saturating_duration_since(calls.first);
        while let Some(old) = self.recent.front().filter(|calls| age(calls) > window) {
            (self.calls, self.failures) = (self.calls - old.count, self.failures - old.failures);
            self.recent.pop_front();
        }
        let failures = u64::from(failed);
        match self.recent.back_mut().filter(|calls| age(calls) <= window / RESOLUTION) {
            Some(last) => (last.count, last.failures) = (last.count + 1, last.failures + failures),
            None => self.recent.push_back(Calls { first: now, count: 1, failures }),
        }
        (self.calls, self.failures) = (self.calls + 1, self.failures + failures);
    }
}

impl fmt::Debug for CircuitBreaker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CircuitBreaker")
            .field("condition", &self.condition)
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}

/// A call that went through.
pub(crate) struct Admitted<'a> {
    breaker: &'a CircuitBreaker,
    clock: &'a dyn Clock,
    is_retry: bool,
    generation: u64,
    /// The time at which the next trial can start, if this call is one.
    trial_until: Option<Instant>,
}

impl Admitted<'_> {
    /// Counts the result. Results that say nothing about the service behind the handler are not counted.
    pub(crate) fn finish<T>(self, result: &Result<T, HandlerError>) {
        match result {
            Ok(_) => self.breaker.record(&self, false),
            Err(error) if error.is_transient() => self.breaker.record(&self, true),
            // If this call was the trial, `drop` lets the next call be one.
            Err(_) => {}
        }
    }
}

/// A trial without a result makes room for another one.
impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        let Some(until) = self.trial_until else { return };
        let mut circuit = self.breaker.lock();
        if (circuit.state, circuit.until) == (CircuitState::HalfOpen, Some(until)) {
            circuit.set(CircuitState::Open, Some(self.clock.now()));
        }
    }
}

#[test]
fn the_memory_does_not_grow_with_the_rate() {
    let (window, start) = (Duration::from_secs(60), crate::clock::SystemClock.now());
    let breaker = CircuitBreaker::failure_rate(0.5, 10, window);
    let mut circuit = breaker.lock();
    for millisecond in 0..200_000 {
        circuit.count_within(window, millisecond % 4 == 0, start + Duration::from_millis(millisecond));
    }
    assert!(circuit.recent.len() <= RESOLUTION as usize + 1, "{} entries", circuit.recent.len());
    assert!((59_500..=60_001).contains(&circuit.calls) && circuit.calls.abs_diff(circuit.failures * 4) < 4);
}
