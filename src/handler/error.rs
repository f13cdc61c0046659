//! The errors of handlers, and their conversion from other errors.
//!
//! The variant decides what happens to a message, so it must survive when a program wraps a [`HandlerError`] in `anyhow` or
//! in its own type. Each [`Failure`] therefore stores its [`Class`], and [`HandlerError::from_error`] searches the chain
//! for it.

use std::any::Any;
use std::error::Error as StdError;
use std::iter::successors;
use std::mem::replace;
use std::num::{ParseFloatError, ParseIntError};
use std::str::Utf8Error;
use std::string::FromUtf8Error;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use crate::error::{BoxError, Error, panic_text};

/// The reason why a handler did not succeed. It decides what happens to the message.
///
/// Handlers create it with [`terminal`](Self::terminal), [`failed`](Self::failed), [`later`](Self::later) and
/// [`invalid_input`](Self::invalid_input). The other variants come from the consumer and from
/// [policies](super::WithPolicies). [`default_on_result`](crate::consumer::default_on_result) has a table of their
/// effects.
///
/// `?` converts a string, a [`BoxError`], and the errors of I/O, number parsing, UTF-8, serde_json, anyhow and windlass. The
/// message is then retried. For other types, use `.map_err(HandlerError::failed)?`, or let the handler return
/// `anyhow::Result`.
///
/// `Display` prints the variant and the message, as in `failed: node is down`. [`Chain`](crate::error::Chain) adds the causes
/// of that error, and prints each text once.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum HandlerError {
    /// No further attempt can succeed.
    Terminal(Failure),
    /// This attempt failed. Another one may succeed.
    Failed(Failure),
    /// The payload or the output is invalid.
    Validation {
        /// The side that is invalid.
        direction: Direction,
        /// The error.
        failure: Failure,
    },
    /// The handler took too long.
    Timeout {
        /// The timeout. With a timeout layer of tower, the time that passed.
        after: Duration,
    },
    /// The handler panicked.
    Panicked {
        /// The message of the panic.
        message: String,
    },
    /// All attempts of [`WithPolicies::retry`](super::WithPolicies::retry) failed.
    RetryExhausted {
        /// The number of attempts.
        attempts: u32,
        /// The last error.
        last: Failure,
    },
    /// The handler was not called, because its circuit breaker is open.
    CircuitOpen {
        /// The time until the next call is possible.
        retry_after: Duration,
    },
    /// The handler was not called, because too many calls wait for it.
    BackpressureReject,
    /// The handler was not called, because a newer call took its place among those that wait.
    Dropped,
    /// The handler was not called, because its message [expired](crate::Message::with_expiration) while it waited for
    /// its codec or for a [policy](super::WithPolicies).
    Expired,
    /// The handler could not finish, because the consumer, its broker or a tower buffer was closed.
    NotRunning,
    /// The handler has asked to be called again after a delay.
    #[non_exhaustive]
    Later {
        /// The delay.
        delay: Duration,
        /// The error that carries the delay through wrappers.
        failure: Failure,
    },
    /// No handler was called, because the router has no route for the kind of the message, or the typed queue
    /// has [another kind](crate::Queue::with_kind).
    #[non_exhaustive]
    UnknownKind {
        /// The kind.
        kind: String,
        /// The delay after which a newer process may take the message. `None` if the kind has waited for long enough.
        retry_after: Option<Duration>,
    },
}

/// The side of a handler that failed a validation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    /// The payload. Payloads that cannot be decoded are of this kind, too.
    Input,
    /// The output.
    Output,
}

/// Stored with the error, so that the variant survives in the error chain of wrappers such as `anyhow`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Class {
    Terminal,
    Failed,
    Validation(Direction),
    RetryExhausted(u32),
    Later(Duration),
}

impl Class {
    fn with(self, error: BoxError) -> HandlerError {
        let failure = Failure::new(self, error);
        match self {
            Self::Terminal => HandlerError::Terminal(failure),
            Self::Failed => HandlerError::Failed(failure),
            Self::Validation(direction) => HandlerError::Validation { direction, failure },
            Self::RetryExhausted(attempts) => HandlerError::RetryExhausted { attempts, last: failure },
            Self::Later(delay) => HandlerError::Later { delay, failure },
        }
    }
}

impl HandlerError {
    /// Creates an error that dead-letters the message at once.
    #[doc(alias("fatal", "permanent"))]
    pub fn terminal(error: impl Into<BoxError>) -> Self {
        Class::Terminal.with(error.into())
    }

    /// Creates an error that retries the message, whatever its causes are. [`from_error`](Self::from_error) looks at them.
    #[doc(alias("retry", "transient"))]
    pub fn failed(error: impl Into<BoxError>) -> Self {
        Class::Failed.with(error.into())
    }

    /// Creates an error that delivers the message again after `delay`, for example the `Retry-After` of a service.
    ///
    /// This [uses no attempt](crate::guide::failures#try-later), and opens no circuit.
    ///
    /// ```
    /// use std::time::Duration;
    /// use windlass::{Context, HandlerError};
    ///
    /// async fn notify(status: u16, _: Context) -> anyhow::Result<()> {
    ///     if status == 429 {
    ///         return Err(HandlerError::later(Duration::from_secs(30)).into());
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn later(delay: Duration) -> Self {
        Class::Later(delay).with("it returned `HandlerError::later`".into())
    }

    /// Creates an error for an invalid payload, which dead-letters the message.
    pub fn invalid_input(error: impl Into<BoxError>) -> Self {
        Class::Validation(Direction::Input).with(error.into())
    }

    /// Creates an error for an invalid output, which dead-letters the message.
    pub fn invalid_output(error: impl Into<BoxError>) -> Self {
        Class::Validation(Direction::Output).with(error.into())
    }

    pub(super) fn retry_exhausted(attempts: u32, last: Self) -> Self {
        Class::RetryExhausted(attempts).with(last.into())
    }

    pub(crate) fn from_panic(panic: Box<dyn Any + Send>) -> Self {
        Self::Panicked { message: panic_text(panic) }
    }

    /// Converts any error. Keeps the variant of a `HandlerError` in its chain. Other errors become
    /// [`Failed`](Self::Failed).
    pub fn from_error(error: impl Into<BoxError>) -> Self {
        Self::from_boxed(error.into())
    }

    fn from_boxed(error: BoxError) -> Self {
        match Self::find(&*error) {
            Ok(class) => class.with(error),
            Err(Some(own)) => own,
            Err(None) => Self::failed(error),
        }
    }

    /// Looks for a `HandlerError` in a chain.
    ///
    /// - `Ok` has its class, if it has a [`Failure`] and wrappers, whose text is worth keeping.
    /// - `Err(Some(..))` has the error itself, if it is the outermost one or has no `Failure`.
    /// - `Err(None)` means that the chain has none.
    fn find(error: &(dyn StdError + 'static)) -> Result<Class, Option<Self>> {
        for (depth, link) in chain(error).enumerate() {
            if let Some(failure) = link.downcast_ref::<Failure>() {
                return Ok(failure.class());
            }
            if let Some(own) = link.downcast_ref::<Self>().filter(|own| depth == 0 || own.failure().is_none())
            {
                return Err(Some(own.clone()));
            }
        }
        let context = context_of(error);
        context.and_then(Self::failure).map(Failure::class).ok_or_else(|| context.cloned())
    }

    /// Returns true if the chain has a `HandlerError` that leads to another delivery. `None` if it has none at all.
    pub(super) fn asks_for_retry(error: &(dyn StdError + 'static)) -> Option<bool> {
        match Self::find(error) {
            Ok(class) => Some(matches!(class, Class::Failed | Class::RetryExhausted(_) | Class::Later(_))),
            Err(own) => own.map(|own| own.is_transient() || own.retry_after().is_some()),
        }
    }

    /// Like [`from_error`](Self::from_error), but also finds the outermost error of an `anyhow::Error`.
    pub(crate) fn from_owned(error: impl Into<BoxError> + 'static) -> Self {
        Self::from_boxed(boxed(error))
    }

    /// Returns a short name for logs and metric labels, such as `terminal`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Terminal(_) => "terminal",
            Self::Failed(_) => "failed",
            Self::Validation { .. } => "invalid",
            Self::Timeout { .. } => "timeout",
            Self::Panicked { .. } => "panicked",
            Self::RetryExhausted { .. } => "retry_exhausted",
            Self::CircuitOpen { .. } => "circuit_open",
            Self::BackpressureReject => "backpressure_reject",
            Self::Dropped => "dropped",
            Self::Expired => "expired",
            Self::NotRunning => "not_running",
            Self::Later { .. } => "later",
            Self::UnknownKind { .. } => "unknown_kind",
        }
    }

    /// Returns the HTTP status for a handler that also serves a route.
    ///
    /// | error | status |
    /// |---|---|
    /// | `Validation` of the input, `UnknownKind` | 400 |
    /// | `Terminal` | 422 |
    /// | `Later` | 429 |
    /// | `Failed`, `Panicked`, `Validation` of the output | 500 |
    /// | `Timeout`, `Expired` | 504 |
    /// | `CircuitOpen`, `BackpressureReject`, `Dropped`, `NotRunning` | 503 |
    /// | `RetryExhausted` | the status of the last error |
    pub fn http_status(&self) -> u16 {
        match self {
            Self::Validation { direction: Direction::Input, .. } | Self::UnknownKind { .. } => 400,
            Self::Terminal(_) => 422,
            Self::Later { .. } => 429,
            Self::Failed(_) | Self::Panicked { .. } | Self::Validation { .. } => 500,
            Self::Timeout { .. } | Self::Expired => 504,
            Self::CircuitOpen { .. } | Self::BackpressureReject | Self::Dropped | Self::NotRunning => 503,
            Self::RetryExhausted { last, .. } => last.downcast_ref::<Self>().map_or(500, Self::http_status),
        }
    }

    /// Returns the delay of `Later` and `CircuitOpen`, for the header `Retry-After`.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Later { delay, .. } | Self::CircuitOpen { retry_after: delay } => Some(*delay),
            _ => None,
        }
    }

    /// Returns the inner error, if there is one.
    pub fn failure(&self) -> Option<&Failure> {
        match self {
            Self::Terminal(failure)
            | Self::Failed(failure)
            | Self::Validation { failure, .. }
            | Self::Later { failure, .. }
            | Self::RetryExhausted { last: failure, .. } => Some(failure),
            Self::Timeout { .. }
            | Self::Panicked { .. }
            | Self::CircuitOpen { .. }
            | Self::BackpressureReject
            | Self::Dropped
            | Self::Expired
            | Self::NotRunning
            | Self::UnknownKind { .. } => None,
        }
    }

    /// Returns a delay if the error comes from a codec that knows that its service is down.
    pub(crate) fn outage_delay(&self) -> Option<Duration> {
        self.failure()?.downcast_ref::<Error>()?.outage_delay()
    }

    /// Returns true if the cause may be temporary, such as a database that is down.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Failed(_) | Self::Timeout { .. } | Self::Panicked { .. } | Self::RetryExhausted { .. }
        )
    }
}

macro_rules! convert_to_failed {
    ($($error:ty),+) => {
        $(
            /// Lets a handler use `?`. The message is retried.
            impl From<$error> for HandlerError {
                fn from(error: $error) -> Self {
                    Self::failed(error)
                }
            }
        )+
    };
}

convert_to_failed!(Error, io::Error, &str, String, ParseIntError, ParseFloatError, Utf8Error, FromUtf8Error);
#[cfg(feature = "json")]
convert_to_failed!(serde_json::Error);

/// Like [`HandlerError::from_error`].
impl From<BoxError> for HandlerError {
    fn from(error: BoxError) -> Self {
        Self::from_error(error)
    }
}

/// Like [`HandlerError::from_error`].
impl From<anyhow::Error> for HandlerError {
    fn from(error: anyhow::Error) -> Self {
        Self::from_owned(error)
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Terminal(failure) => write_failure(f, "failed permanently", failure),
            Self::Failed(failure) => write_failure(f, "failed", failure),
            Self::Validation { direction: Direction::Input, failure } => {
                write_failure(f, "invalid payload", failure)
            }
            Self::Validation { direction: Direction::Output, failure } => {
                write_failure(f, "invalid output", failure)
            }
            Self::Timeout { after } => write!(f, "timed out after {after:?}"),
            Self::Panicked { message } => write!(f, "panicked: {message}"),
            Self::RetryExhausted { attempts, last } => {
                write_failure(f, &format!("the handler failed on all {attempts} attempts"), last)
            }
            Self::CircuitOpen { retry_after } => {
                write!(
                    f,
                    "the handler was not called, because its circuit breaker is open for another \
                     {retry_after:?}"
                )
            }
            Self::BackpressureReject => {
                f.write_str("the handler was not called, because too many calls are already waiting for it")
            }
            Self::Dropped => f.write_str(
                "the handler was not called, because too many calls were waiting and `drop_oldest` dropped \
                 this one",
            ),
            Self::Expired => f.write_str("the handler was not called, because its message has expired"),
            Self::NotRunning => f.write_str(
                "the handler did not finish, because the consumer, its broker or a tower `Buffer` was \
                 closed",
            ),
            Self::Later { delay, .. } => write!(f, "the handler asked to be called again in {delay:?}"),
            Self::UnknownKind { kind, .. } => write!(f, "no route for the kind {kind:?}"),
        }
    }
}

/// Writes a failure after its label. One that has passed through a transparent wrapper has that label already.
fn write_failure(f: &mut fmt::Formatter<'_>, label: &str, failure: &Failure) -> fmt::Result {
    let (label, text) = (format!("{label}: "), failure.to_string());
    write!(f, "{label}{}", text.strip_prefix(&label).unwrap_or(&text))
}

impl StdError for HandlerError {
    // The failure is a source although `Display` has its text, because a transparent wrapper shows nothing else by which
    // `find` could tell a terminal error from another one.
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.failure().map(|failure| failure as &(dyn StdError + 'static))
    }
}

/// The error inside a [`HandlerError`].
#[derive(Debug, Clone)]
pub struct Failure(Arc<(Class, BoxError)>);

impl Failure {
    fn new(class: Class, error: BoxError) -> Self {
        Self(Arc::new((class, error)))
    }

    fn class(&self) -> Class {
        self.0.0
    }

    /// Returns the error. Use `downcast_ref` to get its type, or [`Failure::downcast_ref`] to search its causes, too.
    pub fn error(&self) -> &(dyn StdError + Send + Sync + 'static) {
        self.0.1.downcast_ref().map_or(&*self.0.1, |Anyhow(error)| &**error)
    }

    /// Returns the error or the first of its causes that has the type `E`. A `context` of anyhow is only text here.
    ///
    /// ```
    /// use std::io;
    /// use windlass::HandlerError;
    ///
    /// let error = anyhow::Error::from(io::Error::from(io::ErrorKind::TimedOut)).context("charge");
    /// let error = HandlerError::from(error);
    /// let cause = error.failure().and_then(|failure| failure.downcast_ref::<io::Error>());
    /// assert_eq!(cause.map(io::Error::kind), Some(io::ErrorKind::TimedOut));
    /// ```
    ///
    /// This cannot find the outermost type of an `anyhow::Error` that was boxed, as by a tower layer or by
    /// `HandlerError::terminal(error)`. Convert it with `HandlerError::from` before that, or add a `context`. A handler that
    /// returns the error, or uses `?`, needs neither.
    pub fn downcast_ref<E: StdError + 'static>(&self) -> Option<&E> {
        self.links().find_map(|link| link.downcast_ref())
    }

    /// Returns the error and its causes, also those inside of other failures.
    fn links(&self) -> impl Iterator<Item = &(dyn StdError + 'static)> {
        chain(self.error()).map(|link| link.downcast_ref::<Self>().map_or(link, |inner| inner.error()))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.1.fmt(f)
    }
}

impl StdError for Failure {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.0.1.source()
    }
}

/// An error of anyhow. Its own conversion to a box would hide the type of the outermost error.
#[derive(thiserror::Error)]
#[error(transparent)]
struct Anyhow(anyhow::Error);

impl fmt::Debug for Anyhow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Boxes an error, so that [`chain`] finds the type of each link.
pub(super) fn boxed(mut error: impl Into<BoxError> + 'static) -> BoxError {
    match take_anyhow(&mut error) {
        Some(anyhow) => anyhow,
        None => error.into(),
    }
}

/// Moves an error of anyhow into a box. Leaves errors of other types as they are.
fn take_anyhow(error: &mut dyn Any) -> Option<BoxError> {
    Some(Box::new(Anyhow(replace(error.downcast_mut()?, anyhow::Error::msg("moved")))))
}

/// Returns the `HandlerError` that an error of anyhow has as a context. Its chain shows only the text of a context.
fn context_of<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a HandlerError> {
    error.downcast_ref::<Anyhow>()?.0.downcast_ref()
}

/// Returns an error and its causes.
pub(super) fn chain<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    let first: &dyn StdError = error.downcast_ref().map_or(error, |Anyhow(error)| &**error);
    successors(Some(first), |link| (*link).source())
}

#[cfg(test)]
mod tests {
    use super::HandlerError;
    use crate::error::Chain;

    #[derive(Debug, thiserror::Error)]
    #[error("while shipping")]
    struct Wrapper(#[source] HandlerError);

    #[test]
    fn a_handler_error_is_found_in_the_chain_of_another_error() {
        let wrapped = HandlerError::from_error(Wrapper(HandlerError::terminal("declined")));
        assert!(matches!(wrapped, HandlerError::Terminal(_)), "{wrapped:?}");
        assert!(Chain(&wrapped).to_string().contains("while shipping"), "{}", Chain(&wrapped));
        let wrapped = HandlerError::from_error(Wrapper(HandlerError::NotRunning));
        assert!(matches!(wrapped, HandlerError::NotRunning), "{wrapped:?}");
    }

    #[test]
    fn any_other_error_is_a_failed_attempt() {
        let error = HandlerError::from_error(std::io::Error::other("reset"));
        let HandlerError::Failed(failure) = &error else { panic!("{error:?}") };
        assert!(failure.error().is::<std::io::Error>());
        assert_eq!(Chain(&error).to_string(), "failed: reset");
    }
}
