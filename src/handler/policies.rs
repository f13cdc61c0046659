//! [`WithPolicies`], which wraps a handler in validation, a concurrency limit, retries, a circuit breaker and a timeout.
//!
//! `apply`, `attempts` and `attempt` nest the policies in the order that the type documents. These retries happen within one
//! delivery. Those that go through the broker are in `retry_policy.rs`.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::concurrency::{Concurrency, Limit};
use super::event::{CallEvent, Observer, Outcome, emit};
use super::guard::{caught, guarded};
use super::{CircuitBreaker, Context, Handler, HandlerError, InnerHandler};
use crate::clock::backoff::{Backoff, seed};
use crate::error::BoxError;
use crate::error::warnings::{WarningLimit, limited_error};

type Check<T> = Box<dyn Fn(&T) -> Result<(), BoxError> + Send + Sync>;

/// A handler with policies around it: validation, a concurrency limit, quick retries, a circuit breaker, a timeout.
///
/// All policies are optional. Without a consumer, use [`call`](Self::call). To [share](crate::guide::payloads#share-a-handler-with-http) the handler
/// with an HTTP route, put it into an `Arc`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), windlass::HandlerError> {
/// use std::time::Duration;
/// use windlass::backoff::Backoff;
/// use windlass::handler::{CircuitBreaker, WithPolicies};
/// use windlass::{Context, HandlerError};
///
/// async fn charge(cents: u64, _: Context) -> Result<u64, HandlerError> {
///     Ok(cents)
/// }
///
/// let charge = WithPolicies::new(charge)
///     .validate_input(|cents: &u64| if *cents > 0 { Ok(()) } else { Err("nothing to charge") })
///     .retry(3, Backoff::new(Duration::from_millis(100)))
///     .circuit_breaker(CircuitBreaker::after_failures(5))
///     .timeout(Duration::from_secs(5));
///
/// assert_eq!(charge.call(250).await?, 250);
/// assert!(matches!(charge.call(0).await, Err(HandlerError::Validation { .. })));
/// # Ok(())
/// # }
/// ```
///
/// # Order
///
/// The order of the calls does not matter. The policies always surround the handler like this, from the outside in:
///
/// 1. input validation: an invalid payload does not wait for the concurrency limit
/// 2. concurrency limit: a call counts until its last attempt ends
/// 3. output validation: an invalid output is not retried
/// 4. retries
/// 5. circuit breaker: each attempt counts, and an open circuit ends the attempts
/// 6. timeout, for each attempt
#[must_use]
pub struct WithPolicies<H, T> {
    handler: H,
    input: Option<Check<T>>,
    /// Takes any type, because naming the output would need a bound on this struct.
    output: Option<Check<dyn Any>>,
    limit: Option<Limit>,
    drop_oldest: bool,
    retry: Option<Retry<T>>,
    breaker: Option<CircuitBreaker>,
    timeout: Option<Duration>,
    name: Arc<str>,
    on_event: Vec<Observer<CallEvent>>,
    on_event_panics: WarningLimit,
}

struct Retry<T> {
    attempts: u32,
    backoff: Backoff,
    /// Stored as a function, so that handlers without retries need no `Clone`.
    clone: fn(&T) -> T,
}

impl<H: Handler<T>, T: Send + 'static> WithPolicies<H, T> {
    /// Wraps a handler. Without policies, this only turns panics into errors.
    pub fn new(handler: H) -> Self {
        Self {
            name: handler.handler_name().into(),
            on_event: Vec::new(),
            on_event_panics: WarningLimit::default(),
            handler,
            input: None,
            output: None,
            limit: None,
            drop_oldest: false,
            retry: None,
            breaker: None,
            timeout: None,
        }
    }

    /// Checks each output. An invalid output dead-letters the message, although the handler has done its work.
    pub fn validate_output<F, E>(mut self, check: F) -> Self
    where
        F: Fn(&H::Output) -> Result<(), E> + Send + Sync + 'static,
        E: Into<BoxError>,
    {
        let check = move |output: &dyn Any| match output.downcast_ref() {
            Some(output) => check(output).map_err(Into::into),
            None => unreachable!("the check gets only the output of this handler"),
        };
        self.output = Some(Box::new(check));
        self
    }

    /// Calls the handler without a consumer.
    ///
    /// # Errors
    ///
    /// The error of the handler or of a policy.
    pub async fn call(&self, payload: T) -> Result<H::Output, HandlerError> {
        self.handle(payload, Context::for_request("direct")).await
    }

    /// Like [`call`](Self::call), with the transport and the correlation id of a [request](Context::for_request).
    ///
    /// # Errors
    ///
    /// The error of the handler or of a policy.
    pub async fn call_with(&self, payload: T, context: Context) -> Result<H::Output, HandlerError> {
        self.handle(payload, context.fork()).await
    }

    async fn apply(&self, payload: T, context: &Context) -> Result<H::Output, HandlerError> {
        if let Some(check) = &self.input {
            caught(|| check(&payload))?.map_err(HandlerError::invalid_input)?;
        }
        let _permit = match &self.limit {
            Some(limit) => {
                context.record().begin_wait(context.clock().now());
                let entering = limit.enter(self.drop_oldest, context.record().is_queue_full);
                let permit = context.token().run_until_cancelled(entering).await;
                context.record().end_wait(context.clock().now());
                Some(permit.ok_or(HandlerError::NotRunning)??)
            }
            None => None,
        };
        let output = self.attempts(payload, context).await?;
        if let Some(check) = &self.output {
            caught(|| check(&output))?.map_err(HandlerError::invalid_output)?;
        }
        Ok(output)
    }

    async fn attempts(&self, payload: T, context: &Context) -> Result<H::Output, HandlerError> {
        let Some(Retry { attempts, backoff, clone }) = &self.retry else {
            return self.attempt(payload, context).await;
        };
        let (mut attempt, mut failure) = (1, None);
        loop {
            let copy = caught(|| clone(&payload))?;
            let error = match self.attempt(copy, context).await {
                // If this message has opened the circuit, it must cost the message an attempt.
                Err(open @ HandlerError::CircuitOpen { .. }) => return Err(failure.unwrap_or(open)),
                Err(error) if error.is_transient() => error,
                done => return done,
            };
            if attempt == *attempts {
                return Err(HandlerError::retry_exhausted(attempt, error));
            }
            let delay = context.clock().sleep(backoff.delay(attempt, seed(&context.message().jitter_seed())));
            if context.token().run_until_cancelled(delay).await.is_none() {
                return Err(error);
            }
            (attempt, failure) = (attempt + 1, Some(error));
        }
    }

    async fn attempt(&self, payload: T, context: &Context) -> Result<H::Output, HandlerError> {
        context.check_expiry()?;
        let (is_retry, clock) = (context.attempt() > 1, &**context.clock());
        let admitted = self.breaker.as_ref().map(|breaker| breaker.admit(is_retry, clock)).transpose()?;
        // If the timeout or the handler cancels the token of one attempt, the next one must still start.
        let context = if self.timeout.is_some() || self.retry.is_some() { &context.child() } else { context };
        let call = || self.handler.handle_owned(payload, context.clone());
        let result = guarded(call, self.timeout, clock, || false, || context.token().cancel()).await;
        if let Some(admitted) = admitted {
            admitted.finish(&result);
        }
        result
    }
}

// Without bounds, so that a wrong handler causes one error, and not one for each method.
impl<H, T: 'static> WithPolicies<H, T> {
    /// Sets the name of the handler in events. Default: the name of its function.
    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.name = name.into().into();
        self
    }

    /// Adds a function that gets one event for each call, from a queue or from a request. It must not block.
    ///
    /// A call that a policy refuses has an event, too. A call that is dropped has the outcome `Interrupted`.
    pub fn on_event(mut self, observe: impl Fn(&CallEvent) + Send + Sync + 'static) -> Self {
        self.on_event.push(Box::new(observe));
        self
    }

    /// Sets the timeout for each attempt. Default: none.
    ///
    /// After that time, the attempt fails with [`HandlerError::Timeout`]. Its future is dropped, and the token in
    /// [`Context::cancellation`] is cancelled. A handler that blocks its thread cannot be stopped.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.timeout = Some(limit);
        self
    }

    /// Repeats a failed call. `attempts` includes the first call, so 3 means up to two repetitions. Default: 1.
    ///
    /// The message stays in flight in the meantime. **If the last attempt fails, a consumer dead-letters the message at
    /// once**, whatever its retry policy says. So leave retries to the consumer, unless these are all that a message may get.
    pub fn retry(mut self, attempts: u32, backoff: Backoff) -> Self
    where
        T: Clone,
    {
        // Otherwise, the consumer would dead-letter a message after a single attempt.
        self.retry = (attempts > 1).then_some(Retry { attempts, backoff, clone: T::clone });
        self
    }

    /// Stops calling a handler that fails again and again. Default: none.
    pub fn circuit_breaker(mut self, breaker: CircuitBreaker) -> Self {
        self.breaker = Some(breaker);
        self
    }

    /// Allows at most `max` calls at once, and `max_waiting` calls that wait. Further calls fail with
    /// `BackpressureReject`.
    ///
    /// If this handler is a route of the consumer's router, its messages wait without occupying a worker, so the other kinds
    /// [go on](crate::guide::concurrency#limit-one-kind-of-message).
    pub fn concurrency(mut self, max: usize, max_waiting: usize) -> Self {
        self.limit = Some(Limit::new(max, max_waiting));
        self
    }

    /// Changes [`concurrency`](Self::concurrency): if too many calls wait, the oldest of them fails with `Dropped`, and
    /// the new one waits.
    pub fn drop_oldest(mut self) -> Self {
        self.drop_oldest = true;
        self
    }

    /// Checks each payload before the handler is called. An invalid payload dead-letters the message.
    pub fn validate_input<F, E>(mut self, check: F) -> Self
    where
        F: Fn(&T) -> Result<(), E> + Send + Sync + 'static,
        E: Into<BoxError>,
    {
        self.input = Some(Box::new(move |payload| check(payload).map_err(Into::into)));
        self
    }
}

#[diagnostic::do_not_recommend]
impl<H: Handler<T>, T: Send + 'static> Handler<T> for WithPolicies<H, T> {
    type Output = H::Output;

    async fn handle(&self, payload: T, context: Context) -> Result<H::Output, HandlerError> {
        let mut observed = (!self.on_event.is_empty()).then(|| Observed {
            name: &self.name,
            observers: &self.on_event,
            panics: &self.on_event_panics,
            context: &context,
            began: context.clock().now(),
            outcome: Outcome::Interrupted,
        });
        let result = self.apply(payload, &context).await;
        if let Some(observed) = observed.as_mut().filter(|_| result.is_err() || !context.may_have_given_up())
        {
            observed.outcome = Outcome::of(&result);
        }
        result
    }

    fn circuit_breakers(&self) -> Vec<CircuitBreaker> {
        let inner = self.handler.circuit_breakers();
        self.breaker.iter().cloned().chain(inner).collect()
    }

    fn concurrency_limit(&self) -> Option<Concurrency> {
        let own = self.limit.as_ref().map(|limit| limit.settings(self.drop_oldest));
        own.or_else(|| self.handler.concurrency_limit())
    }

    fn handler_name(&self) -> &str {
        &self.name
    }

    fn inner_handler(&self) -> Option<InnerHandler<'_>> {
        Some(InnerHandler::new(&self.handler))
    }
}

/// A call whose event is emitted when it ends or is dropped.
struct Observed<'a> {
    name: &'a Arc<str>,
    observers: &'a [Observer<CallEvent>],
    panics: &'a WarningLimit,
    context: &'a Context,
    began: Instant,
    outcome: Outcome,
}

impl Drop for Observed<'_> {
    fn drop(&mut self) {
        let Self { name, observers, context, began, .. } = *self;
        let (record, time) = (Arc::clone(context.record()), (began, context.clock().now()));
        let event = CallEvent::new(Arc::clone(name), context.message(), record, self.outcome.clone(), time);
        if !emit(observers, &event) {
            limited_error!(
                self.panics, context.clock().now(), target: module_path!(), handler = &**name,
                "an `on_event` function panicked; the panic was caught, and does not affect the message"
            );
        }
    }
}

impl<H: Handler<T>, T> fmt::Debug for WithPolicies<H, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WithPolicies")
            .field("name", &self.name)
            .field("timeout", &self.timeout)
            .field("circuit_breaker", &self.breaker)
            .finish_non_exhaustive()
    }
}
