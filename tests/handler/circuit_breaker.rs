use std::future::{pending, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, poll};
use proptest::prelude::*;
use tokio::sync::oneshot;
use windlass::clock::{Clock, ControlledClock};
use windlass::handler::{CircuitBreaker, CircuitState, Handler, WithPolicies};
use windlass::{Context, HandlerError};

use super::OnClock;

const SECOND: Duration = Duration::from_secs(1);

type Work = BoxFuture<'static, Result<(), HandlerError>>;

/// Returns a handler whose payload is its work.
fn guarded(clock: &ControlledClock, breaker: &CircuitBreaker) -> OnClock<impl Handler<Work, Output = ()>> {
    let policies = WithPolicies::new(|work: Work, _: Context| work).circuit_breaker(breaker.clone());
    OnClock(policies, clock.clone())
}

fn success() -> Work {
    ready(Ok(())).boxed()
}

fn failure() -> Work {
    ready(Err(HandlerError::failed("reset"))).boxed()
}

fn terminal() -> Work {
    ready(Err(HandlerError::terminal("declined"))).boxed()
}

/// Returns work that ends when the test sends its result.
fn later() -> (oneshot::Sender<Result<(), HandlerError>>, Work) {
    let (result, work) = oneshot::channel();
    (result, work.map(Result::unwrap).boxed())
}

/// Returns the time until the next trial. The handler must not be called.
async fn rejected(service: &OnClock<impl Handler<Work, Output = ()>>) -> Duration {
    match service.call(async { panic!("called") }.boxed()).await {
        Err(HandlerError::CircuitOpen { retry_after }) => retry_after,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_circuit_opens_after_failures_in_a_row() {
    let (clock, breaker) = (ControlledClock::new(), CircuitBreaker::after_failures(3));
    let service = guarded(&clock, &breaker);
    for work in [failure(), failure(), success(), failure(), failure(), terminal()] {
        let _ = service.call(work).await;
        assert_eq!(breaker.state(), CircuitState::Closed);
    }
    let _ = service.call(failure()).await;
    assert_eq!(breaker.state(), CircuitState::Open);
    assert_eq!(rejected(&guarded(&clock, &breaker.clone())).await, SECOND, "clones share the state");
}

#[tokio::test]
async fn a_circuit_opens_at_a_share_of_recent_failures() {
    let (clock, breaker) = (ControlledClock::new(), CircuitBreaker::failure_rate(0.5, 4, 60 * SECOND));
    let service = guarded(&clock, &breaker);
    for work in [failure(), failure(), failure()] {
        let _ = service.call(work).await;
    }
    assert_eq!(breaker.state(), CircuitState::Closed, "too few calls");
    clock.advance(61 * SECOND).await;
    for work in [success(), success(), failure(), success(), terminal(), failure()] {
        assert_eq!(breaker.state(), CircuitState::Closed, "the old failures no longer count");
        let _ = service.call(work).await;
    }
    assert_eq!(breaker.state(), CircuitState::Closed, "2 of 5 failed");
    let _ = service.call(failure()).await;
    assert_eq!(breaker.state(), CircuitState::Open, "3 of 6 failed");
}

#[tokio::test]
async fn a_share_of_zero_opens_at_the_first_failure_and_not_before() {
    let (clock, breaker) = (ControlledClock::new(), CircuitBreaker::failure_rate(0.0, 1, SECOND));
    let service = guarded(&clock, &breaker);
    service.call(success()).await.unwrap();
    assert_eq!(breaker.state(), CircuitState::Closed);
    let _ = service.call(failure()).await;
    assert_eq!(breaker.state(), CircuitState::Open);
}

#[tokio::test]
async fn pauses_double_until_a_trial_succeeds() {
    let (clock, breaker) = (ControlledClock::new(), CircuitBreaker::after_failures(1));
    let service = guarded(&clock, &breaker);
    for pause in [1, 2, 4, 8, 16, 30, 30] {
        let _ = service.call(failure()).await;
        assert_eq!(rejected(&service).await, pause * SECOND);
        clock.advance(pause * SECOND - Duration::from_millis(1)).await;
        assert_eq!(rejected(&service).await, Duration::from_millis(1));
        clock.advance(Duration::from_millis(1)).await;
    }
    service.call(success()).await.unwrap();
    assert_eq!(breaker.state(), CircuitState::Closed);
    let _ = service.call(failure()).await;
    assert_eq!(rejected(&service).await, SECOND);
}

#[tokio::test]
async fn a_half_open_circuit_allows_one_call_at_a_time() {
    let (clock, breaker) = (ControlledClock::new(), CircuitBreaker::after_failures(1));
    let service = guarded(&clock, &breaker);
    let _ = service.call(failure()).await;
    clock.advance(SECOND).await;

    let mut trial = Box::pin(service.call(pending().boxed()));
    assert!(poll!(&mut trial).is_pending());
    assert_eq!(breaker.state(), CircuitState::HalfOpen);
    rejected(&service).await;
    drop(trial);

    assert_eq!(service.call(terminal()).await.unwrap_err().name(), "terminal");
    assert_ne!(breaker.state(), CircuitState::Closed, "a terminal error says nothing about the service");
    service.call(success()).await.unwrap();
    assert_eq!(breaker.state(), CircuitState::Closed);
}

#[tokio::test]
async fn a_slow_trial_allows_another_and_can_still_close_the_circuit() {
    let (clock, breaker) = (ControlledClock::new(), CircuitBreaker::after_failures(1));
    let service = guarded(&clock, &breaker);
    let _ = service.call(failure()).await;
    clock.advance(SECOND).await;
    let (result, work) = later();
    let mut slow = Box::pin(service.call(work));
    assert!(poll!(&mut slow).is_pending());
    clock.advance(SECOND).await;
    let mut hanging = Box::pin(service.call(pending().boxed()));
    assert!(poll!(&mut hanging).is_pending(), "the second trial is called");
    result.send(Ok(())).unwrap();
    slow.await.unwrap();
    assert_eq!(breaker.state(), CircuitState::Closed);
    drop(hanging);
    assert_eq!(breaker.state(), CircuitState::Closed);
}

#[tokio::test]
async fn calls_that_started_before_the_circuit_changed_do_not_count() {
    let (clock, breaker) = (ControlledClock::new(), CircuitBreaker::after_failures(1));
    let service = guarded(&clock, &breaker);
    let (succeed, work) = later();
    let mut late_success = Box::pin(service.call(work));
    let (fail, work) = later();
    let mut late_failure = Box::pin(service.call(work));
    assert!(poll!(&mut late_success).is_pending() && poll!(&mut late_failure).is_pending());

    let _ = service.call(failure()).await;
    succeed.send(Ok(())).unwrap();
    late_success.await.unwrap();
    assert_eq!(breaker.state(), CircuitState::Open);

    clock.advance(SECOND).await;
    service.call(success()).await.unwrap();
    fail.send(Err(HandlerError::failed("reset"))).unwrap();
    late_failure.await.unwrap_err();
    assert_eq!(breaker.state(), CircuitState::Closed);
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Succeed,
    Fail,
    Decline,
    Wait(u64),
}

/// Computes from all results when a circuit must be open.
#[derive(Default)]
struct Model {
    /// The time of each counted result since the circuit closed, and whether it failed.
    results: Vec<(u64, bool)>,
    openings: u32,
    open_until: Option<u64>,
}

impl Model {
    fn count(&mut self, now: u64, failed: bool, must_open: impl Fn(&[(u64, bool)]) -> bool) {
        self.results.push((now, failed));
        let trial = self.open_until.take().is_some();
        if trial && !failed {
            *self = Self::default();
        } else if trial || must_open(&self.results) {
            self.openings += 1;
            self.open_until = Some(now + 2_u64.pow(self.openings - 1).min(30));
            self.results.clear();
        }
    }
}

proptest! {
    #![proptest_config(crate::support::seeded())]

    #[test]
    fn a_circuit_behaves_like_a_simple_model(
        in_a_row in any::<bool>(),
        steps in prop::collection::vec(
            prop_oneof![
                3 => Just(Step::Succeed),
                6 => Just(Step::Fail),
                1 => Just(Step::Decline),
                3 => (1..20_u64).prop_map(Step::Wait),
            ],
            1..80,
        ),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let clock = ControlledClock::new();
            let breaker = match in_a_row {
                true => CircuitBreaker::after_failures(3),
                false => CircuitBreaker::failure_rate(0.5, 4, 10 * SECOND),
            };
            let must_open = |results: &[(u64, bool)]| match in_a_row {
                true => results.len() >= 3 && results[results.len() - 3..].iter().all(|(_, failed)| *failed),
                false => {
                    let now = results[results.len() - 1].0;
                    let recent: Vec<_> = results.iter().filter(|(at, _)| now - at <= 10).collect();
                    let failures = recent.iter().filter(|(_, failed)| *failed).count();
                    recent.len() >= 4 && failures * 2 >= recent.len()
                }
            };
            let (service, mut model) = (guarded(&clock, &breaker), Model::default());
            let start = clock.now();
            for step in steps {
                let now = (clock.now() - start).as_secs();
                let (work, counted) = match step {
                    Step::Succeed => (success(), Some(false)),
                    Step::Fail => (failure(), Some(true)),
                    Step::Decline => (terminal(), None),
                    Step::Wait(seconds) => {
                        clock.advance(Duration::from_secs(seconds)).await;
                        continue;
                    }
                };
                let result = service.call(work).await;
                match model.open_until.filter(|until| *until > now) {
                    Some(until) => {
                        let expected = Duration::from_secs(until - now);
                        assert!(matches!(result, Err(HandlerError::CircuitOpen { retry_after }) if retry_after == expected));
                    }
                    None => {
                        assert!(!matches!(result, Err(HandlerError::CircuitOpen { .. })));
                        if let Some(failed) = counted {
                            model.count(now, failed, must_open);
                        }
                    }
                }
                assert_eq!(breaker.state() == CircuitState::Closed, model.open_until.is_none());
            }
        });
    }
}
