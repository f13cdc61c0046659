//! Lets the program, or else the default mapping, choose a settlement for the result of a handler.

use std::any::Any;

use crate::error::Chain;
use crate::handler::{Direction, Done, HandlerError};
use crate::message::Message;
use crate::source::{Cause, Nack, Settlement, expiry};

/// The value of a successful call. For `()`, the box allocates nothing.
pub(super) type Output = Box<dyn Any + Send>;

pub(super) type OnResult = Box<dyn Fn(Result<Output, HandlerError>, &Message) -> Settlement + Send + Sync>;

/// Turns the user's function for the results of a handler with the output `O` into one for any handler.
pub(super) fn erase<O: 'static>(
    choose: impl Fn(&Result<O, HandlerError>, &Message) -> Settlement + Send + Sync + 'static,
) -> OnResult {
    Box::new(move |result, message| {
        let result = match result {
            Ok(output) => match output.downcast() {
                Ok(output) => Ok(*output),
                Err(_) => unreachable!("the builder takes the handler and this function for the same output"),
            },
            Err(error) => Err(error),
        };
        choose(&result, message)
    })
}

/// Maps the result of a handler to a settlement. Replace it with [`on_result`](super::QueueConsumer::on_result).
///
/// | result | settlement | cause |
/// |---|---|---|
/// | `Ok` | ack | |
/// | `Terminal` | dead-letter | `terminal` |
/// | `Failed` | retry | `handler_error` |
/// | `Panicked` | retry | `panic` |
/// | `Timeout` | retry | `timeout:<N>ms` |
/// | `Validation` of the input, or an invalid payload | dead-letter | `validation:input` |
/// | `Validation` of the output | dead-letter | `validation:output` |
/// | `RetryExhausted` | dead-letter | `retry_exhausted:<N>` |
/// | `Expired` | dead-letter | `expired` |
/// | `Later` | requeue after its delay | `later` |
/// | `UnknownKind` | requeue after its `retry_after`, or else dead-letter | `unknown_kind` |
/// | `CircuitOpen` | requeue after its `retry_after` | `circuit_open` |
/// | `BackpressureReject` | requeue | `queue_full` |
/// | `Dropped` | requeue | `dropped` |
/// | `NotRunning` | requeue | `shutting_down` |
///
/// The [`RetryPolicy`](super::RetryPolicy) sets the delay of each retry. If the last retry fails, the message is
/// dead-lettered with the cause `retry_exhausted:<N>`, where `<N>` is the number of attempts. A requeue is not an
/// attempt, except on SQS and NATS. There, only a [delayed one](crate::guide::failures#try-later) can keep its attempt.
///
/// If a consumer [knows the circuit breaker](crate::handler::Handler::circuit_breakers), it requeues the message at once,
/// and receives nothing until the circuit allows a call. A message that the concurrency limit of its route rejects or
/// drops waits for 1 s, so that the other kinds pass it.
///
/// Every `Ok` is acked, so the output must be [`Done`]. Match any other output yourself, and pass only the errors to
/// [`default_on_error`].
pub fn default_on_result<T: Done>(result: &Result<T, HandlerError>) -> Settlement {
    result.as_ref().map_or_else(default_on_error, |_| Settlement::Ack)
}

/// Maps an error to a settlement, as [`default_on_result`] does. It is the last arm of an
/// [`on_result`](super::QueueConsumer::on_result) that matches each output itself.
///
/// ```
/// use windlass::consumer::default_on_error;
/// use windlass::source::{Nack, Settlement};
/// use windlass::{HandlerError, Message};
///
/// fn settle(is_paid: &Result<bool, HandlerError>, _: &Message) -> Settlement {
///     match is_paid {
///         Ok(true) => Settlement::Ack,
///         Ok(false) => Nack::dead_letter("declined").into(),
///         Err(error) => default_on_error(error),
///     }
/// }
/// ```
pub fn default_on_error(error: &HandlerError) -> Settlement {
    default_nack(error).into()
}

/// Returns the row of the table of [`default_on_result`].
pub(super) fn default_nack(error: &HandlerError) -> Nack {
    let cause = |code: String| match error.failure() {
        Some(failure) => Cause::new(code).with_detail(Chain(failure.error()).to_string()),
        None => Cause::new(code),
    };
    match error {
        HandlerError::Terminal(_) => Nack::dead_letter(cause("terminal".into())),
        HandlerError::Failed(_) => Nack::retry(cause("handler_error".into())),
        HandlerError::Panicked { message } => Nack::retry(Cause::new("panic").with_detail(message)),
        HandlerError::Timeout { after } => Nack::retry(cause(format!("timeout:{}ms", after.as_millis()))),
        HandlerError::Validation { direction: Direction::Input, .. } => {
            Nack::dead_letter(cause("validation:input".into()))
        }
        HandlerError::Validation { direction: Direction::Output, .. } => {
            Nack::dead_letter(cause("validation:output".into()))
        }
        HandlerError::RetryExhausted { attempts, last } => {
            let exhausted = cause(format!("retry_exhausted:{attempts}"));
            // The detail has the same form as after the retries of a consumer, so that the same filters find it.
            Nack::dead_letter(match last.error().downcast_ref() {
                Some(last) => exhausted.with_detail(default_nack(last).cause().to_string()),
                None => exhausted,
            })
        }
        HandlerError::Later { delay, .. } => Nack::requeue_after(*delay, "later"),
        HandlerError::UnknownKind { retry_after, .. } => {
            let cause = Cause::new("unknown_kind").with_detail(error.to_string());
            match retry_after {
                Some(delay) => Nack::requeue_after(*delay, cause),
                None => Nack::dead_letter(cause),
            }
        }
        HandlerError::CircuitOpen { retry_after } => Nack::requeue_after(*retry_after, "circuit_open"),
        HandlerError::BackpressureReject => Nack::requeue_now("queue_full"),
        HandlerError::Dropped => Nack::requeue_now("dropped"),
        HandlerError::NotRunning => Nack::requeue_now("shutting_down"),
        HandlerError::Expired => expiry::dead_letter(),
    }
}
