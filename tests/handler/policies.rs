use std::collections::VecDeque;
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::{FutureExt, poll};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use windlass::backoff::Backoff;
use windlass::clock::{Clock, ControlledClock};
use windlass::error::Chain;
use windlass::handler::{CircuitBreaker, CircuitState, Direction, Handler, WithPolicies};
use windlass::{Context, HandlerError, Message};

use super::OnClock;

const SECOND: Duration = Duration::from_secs(1);

/// 1 s, 2 s, 4 s and so on.
const BACKOFF: Backoff = Backoff::new(SECOND).with_jitter(0.0);

/// A handler that fails with these errors, one per call, and then returns its payload.
struct Script {
    errors: Mutex<VecDeque<HandlerError>>,
    clock: ControlledClock,
    start: Instant,
    calls: Mutex<Vec<u64>>,
}

impl Script {
    fn new(clock: &ControlledClock, errors: impl IntoIterator<Item = HandlerError>) -> Arc<Self> {
        let errors = Mutex::new(errors.into_iter().collect());
        Arc::new(Self { errors, clock: clock.clone(), start: clock.now(), calls: Mutex::default() })
    }

    /// Returns the times of the calls, in seconds since the start.
    fn calls(&self) -> Vec<u64> {
        self.calls.lock().unwrap().clone()
    }
}

impl Handler<u32> for Script {
    type Output = u32;

    async fn handle(&self, payload: u32, _: Context) -> Result<u32, HandlerError> {
        self.calls.lock().unwrap().push((self.clock.now() - self.start).as_secs());
        self.errors.lock().unwrap().pop_front().map_or(Ok(payload), Err)
    }
}

/// Runs a call while `seconds` pass. Panics if it takes longer.
async fn during<R>(clock: &ControlledClock, seconds: u32, call: impl Future<Output = R>) -> R {
    tokio::select! {
        biased;
        result = call => result,
        () = clock.advance(seconds * SECOND) => panic!("the call takes longer than {seconds} s"),
    }
}

fn failures(count: usize) -> impl Iterator<Item = HandlerError> {
    (1..=count).map(|number| HandlerError::failed(format!("reset {number}")))
}

#[tokio::test]
async fn a_time_limit_drops_the_future_and_cancels_its_token() {
    async fn hang(
        payload: (oneshot::Sender<Context>, Arc<()>),
        context: Context,
    ) -> Result<(), HandlerError> {
        let (started, _alive) = payload;
        started.send(context).unwrap();
        pending().await
    }
    let clock = ControlledClock::new();
    let policies = WithPolicies::new(hang).timeout(5 * SECOND);
    let (alive, token) = (Arc::new(()), CancellationToken::new());
    let (started, context) = oneshot::channel();
    let payload = (started, Arc::clone(&alive));
    let outer = Context::new(Message::new(""), token.clone()).with_clock(Arc::new(clock.clone()));
    let call = tokio::spawn(async move { policies.handle(payload, outer).await });
    let context = context.await.unwrap();

    clock.advance(5 * SECOND - Duration::from_millis(1)).await;
    assert!(!call.is_finished() && !context.cancellation().is_cancelled());
    clock.advance(Duration::from_millis(1)).await;
    assert!(context.cancellation().is_cancelled());
    assert_eq!(Arc::strong_count(&alive), 1);
    assert!(!token.is_cancelled(), "the caller still wants a result");
    let result = call.await.unwrap();
    assert!(matches!(result, Err(HandlerError::Timeout { after }) if after == 5 * SECOND), "{result:?}");
}

#[tokio::test]
async fn a_failed_call_is_repeated_after_each_delay() {
    let clock = ControlledClock::new();
    let script = Script::new(&clock, failures(5));
    let policies = OnClock(WithPolicies::new(Arc::clone(&script)).retry(3, BACKOFF), clock.clone());

    let result = during(&clock, 3, policies.call(7)).await;
    let Err(HandlerError::RetryExhausted { attempts: 3, last }) = &result else { panic!("{result:?}") };
    assert_eq!(Chain(last.error()).to_string(), "failed: reset 3");
    assert_eq!(script.calls(), [0, 1, 3]);

    let third = during(&clock, 3, policies.call(7)).await;
    assert_eq!(third.unwrap(), 7);
}

#[tokio::test]
async fn permanent_errors_are_not_retried() {
    let clock = ControlledClock::new();
    for error in
        [HandlerError::terminal("declined"), HandlerError::invalid_input("no item"), HandlerError::Dropped]
    {
        let script = Script::new(&clock, [error.clone()]);
        let policies = OnClock(WithPolicies::new(Arc::clone(&script)).retry(3, BACKOFF), clock.clone());
        let result = policies.call(7).now_or_never().expect("no second attempt");
        assert_eq!(result.unwrap_err().name(), error.name());
        assert_eq!(script.calls().len(), 1, "{error:?}");
    }
}

#[tokio::test]
async fn a_cancelled_context_ends_the_wait_for_the_next_attempt() {
    let clock = ControlledClock::new();
    let script = Script::new(&clock, failures(1));
    let policies = WithPolicies::new(Arc::clone(&script)).retry(3, BACKOFF);
    let token = CancellationToken::new();
    let context = Context::new(Message::new(""), token.clone()).with_clock(Arc::new(clock));
    let mut call = Box::pin(policies.handle(7, context));
    assert!(poll!(&mut call).is_pending());
    token.cancel();
    let error = call.now_or_never().expect("the wait has ended").unwrap_err();
    assert_eq!(Chain(&error).to_string(), "failed: reset 1");
    assert_eq!(script.calls().len(), 1);
}

#[tokio::test]
async fn invalid_payloads_and_outputs_are_refused() {
    let clock = ControlledClock::new();
    let script = Script::new(&clock, []);
    let breaker = CircuitBreaker::after_failures(1);
    let policies = WithPolicies::new(Arc::clone(&script))
        .circuit_breaker(breaker.clone())
        .retry(3, BACKOFF)
        .validate_output(|output: &u32| if *output < 10 { Ok(()) } else { Err("too many") })
        .validate_input(|payload: &u32| if *payload > 0 { Ok(()) } else { Err("nothing to ship") });
    let refused = |payload| match policies.call(payload).now_or_never() {
        Some(Err(HandlerError::Validation { direction, failure })) => (direction, failure.to_string()),
        other => panic!("{other:?}"),
    };

    assert_eq!(refused(0), (Direction::Input, "nothing to ship".into()));
    assert_eq!(script.calls().len(), 0);
    assert_eq!(refused(10), (Direction::Output, "too many".into()));
    assert_eq!(script.calls().len(), 1, "another attempt would return the same");
    assert_eq!(policies.call(9).await.unwrap(), 9, "the circuit is closed");
}

async fn wait(gate: oneshot::Receiver<u32>, _: Context) -> Result<u32, oneshot::error::RecvError> {
    gate.await
}

#[tokio::test]
async fn calls_above_the_limit_wait_or_are_rejected() {
    let policies = WithPolicies::new(wait).concurrency(1, 1);
    let (first_gate, gate) = oneshot::channel();
    let mut first = Box::pin(policies.call(gate));
    let (second_gate, gate) = oneshot::channel();
    let mut second = Box::pin(policies.call(gate));
    assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
    second_gate.send(2).unwrap();
    assert!(poll!(&mut second).is_pending(), "only one call at once");
    for _ in 0..3 {
        let rejected = policies.call(oneshot::channel().1).now_or_never();
        assert!(matches!(rejected, Some(Err(HandlerError::BackpressureReject))), "{rejected:?}");
    }
    first_gate.send(1).unwrap();
    assert_eq!((first.await.unwrap(), second.await.unwrap()), (1, 2));
}

#[tokio::test]
async fn a_new_call_can_replace_the_one_that_has_waited_longest() {
    let policies = WithPolicies::new(wait).drop_oldest().concurrency(1, 2);
    let mut gates = Vec::new();
    let mut calls = Vec::new();
    for _ in 0..4 {
        let (gate, receiver) = oneshot::channel();
        gates.push(gate);
        calls.push(Box::pin(policies.call(receiver)));
        assert!(poll!(calls.last_mut().unwrap()).is_pending());
    }
    let dropped = calls.remove(1).now_or_never();
    assert!(matches!(dropped, Some(Err(HandlerError::Dropped))), "{dropped:?}");
    for (number, gate) in gates.into_iter().enumerate() {
        let _ = gate.send(number as u32);
    }
    for (call, number) in calls.into_iter().zip([0, 2, 3]) {
        assert_eq!(call.await.unwrap(), number);
    }
}

#[tokio::test]
async fn a_dropped_call_lets_the_next_one_start() {
    let policies = WithPolicies::new(wait).concurrency(1, 1);
    let (_gate, gate) = oneshot::channel();
    let mut running = Box::pin(policies.call(gate));
    assert!(poll!(&mut running).is_pending());
    for _ in 0..3 {
        let mut waiting = Box::pin(policies.call(oneshot::channel().1));
        assert!(poll!(&mut waiting).is_pending());
    }
    drop(running);
    let (gate, receiver) = oneshot::channel();
    gate.send(5).unwrap();
    assert_eq!(policies.call(receiver).await.unwrap(), 5);
}

#[tokio::test]
async fn a_waiting_call_ends_when_its_context_is_cancelled() {
    let policies = WithPolicies::new(wait).concurrency(1, 1);
    let (_gate, gate) = oneshot::channel();
    let mut running = Box::pin(policies.call(gate));
    assert!(poll!(&mut running).is_pending());
    let token = CancellationToken::new();
    let context = Context::new(Message::new(""), token.clone());
    let mut waiting = Box::pin(policies.handle(oneshot::channel().1, context));
    assert!(poll!(&mut waiting).is_pending());
    token.cancel();
    let stopped = waiting.now_or_never();
    assert!(matches!(stopped, Some(Err(HandlerError::NotRunning))), "{stopped:?}");
}

#[tokio::test]
async fn a_panic_anywhere_becomes_an_error() {
    struct Fragile;
    impl Clone for Fragile {
        fn clone(&self) -> Self {
            panic!("boom")
        }
    }
    struct Bomb;
    impl Drop for Bomb {
        fn drop(&mut self) {
            panic!("boom")
        }
    }
    async fn succeed<T>(_: T, _: Context) -> Result<(), HandlerError> {
        Ok(())
    }
    async fn explode(at_once: bool, _: Context) -> Result<(), HandlerError> {
        assert!(!at_once, "boom");
        let _bomb = Bomb;
        pending().await
    }
    let clock = ControlledClock::new();
    let before_the_future =
        |_: (), _: Context| -> std::future::Ready<Result<(), HandlerError>> { panic!("boom") };
    let explode = OnClock(WithPolicies::new(explode).timeout(SECOND), clock.clone());
    let invalid = |_: &()| -> Result<(), String> { panic!("boom") };
    let results = [
        WithPolicies::new(before_the_future).call(()).await,
        explode.call(true).await,
        during(&clock, 1, explode.call(false)).await,
        WithPolicies::new(succeed).validate_input(invalid).call(()).await,
        WithPolicies::new(succeed).validate_output(invalid).call(()).await,
        WithPolicies::new(succeed).retry(2, BACKOFF).call(Fragile).await,
    ];
    for (number, result) in results.iter().enumerate() {
        let panicked = matches!(result, Err(HandlerError::Panicked { message }) if message == "boom");
        assert!(panicked, "{number}: {result:?}");
    }
}

#[tokio::test]
async fn the_concurrency_limit_ignores_invalid_payloads_and_counts_retries_once() {
    let clock = ControlledClock::new();
    let policies = WithPolicies::new(Script::new(&clock, failures(1)))
        .retry(2, BACKOFF)
        .concurrency(1, 0)
        .validate_input(|payload: &u32| if *payload > 0 { Ok(()) } else { Err("nothing to ship") });
    let policies = OnClock(policies, clock.clone());
    let mut retried = Box::pin(policies.call(7));
    assert!(poll!(&mut retried).is_pending());
    assert_eq!(policies.call(8).await.unwrap_err().name(), "backpressure_reject");
    assert_eq!(policies.call(0).await.unwrap_err().name(), "invalid");
    assert_eq!(during(&clock, 1, retried).await.unwrap(), 7);
}

#[tokio::test]
async fn an_open_circuit_stops_the_retries() {
    let clock = ControlledClock::new();
    let script = Script::new(&clock, failures(5));
    let policies = WithPolicies::new(Arc::clone(&script))
        .circuit_breaker(CircuitBreaker::after_failures(2).pauses(Backoff::new(10 * SECOND).with_jitter(0.0)))
        .retry(5, BACKOFF);
    let policies = OnClock(policies, clock.clone());
    let result = during(&clock, 3, policies.call(7)).await;
    assert!(matches!(result, Err(HandlerError::Failed(_))), "{result:?}");
    assert_eq!(script.calls(), [0, 1]);
}

#[tokio::test]
async fn each_attempt_has_its_own_time_limit() {
    let clock = ControlledClock::new();
    let hang = |_: (), _: Context| pending::<Result<(), HandlerError>>();
    let breaker = CircuitBreaker::after_failures(2);
    let policies =
        WithPolicies::new(hang).timeout(2 * SECOND).circuit_breaker(breaker.clone()).retry(2, BACKOFF);
    let policies = OnClock(policies, clock.clone());
    let start = clock.now();
    let result = during(&clock, 5, policies.call(())).await;
    assert!(matches!(result, Err(HandlerError::RetryExhausted { attempts: 2, .. })), "{result:?}");
    assert_eq!(clock.now() - start, 5 * SECOND);
    assert_eq!(breaker.state(), CircuitState::Open, "each attempt counts");
}

#[tokio::test]
async fn a_single_attempt_leaves_the_retries_to_the_consumer() {
    let script = Script::new(&ControlledClock::new(), failures(1));
    let error = WithPolicies::new(script).retry(1, BACKOFF).call(7).await.unwrap_err();
    assert_eq!(error.name(), "failed");
}
