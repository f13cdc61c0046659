//! The error inside a `HandlerError`, which keeps its type behind wrappers.

use std::any::{Any, type_name};
use std::collections::BTreeSet;
use std::error::Error as StdError;
use std::fmt;
use std::iter::successors;
use std::mem::replace;
use std::sync::{Arc, Mutex, PoisonError};

use super::error::{Class, HandlerError};
use crate::error::{BoxError, Escaped};

/// The error inside a [`HandlerError`](super::HandlerError).
#[derive(Debug, Clone)]
pub struct Failure(Arc<(Class, BoxError)>);

impl Failure {
    pub(super) fn new(class: Class, error: BoxError) -> Self {
        Self(Arc::new((class, error)))
    }

    pub(super) fn class(&self) -> Class {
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
    /// An `anyhow::Error` hides its outermost type for good when it is boxed, as by a tower layer or by
    /// `HandlerError::terminal(error)`. Convert it with `HandlerError::from` before that, or add a `context`. If this call finds
    /// nothing in such an error, it warns once. A handler that returns the error, or uses `?`, needs neither.
    pub fn downcast_ref<E: StdError + 'static>(&self) -> Option<&E> {
        let found = self.find();
        if found.is_none() {
            self.warn_if_hidden(type_name::<E>());
        }
        found
    }

    /// Warns once for each `wanted` type that an error may be hiding.
    fn warn_if_hidden(&self, wanted: &'static str) {
        static WARNED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());

        let has_warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner).contains(wanted);
        if !has_warned
            && self.links().any(is_boxed_anyhow)
            && WARNED.lock().unwrap_or_else(PoisonError::into_inner).insert(wanted)
        {
            tracing::warn!(
                target: "windlass::consumer::worker", wanted, error = %Escaped(self),
                "`downcast_ref` cannot see the type of an `anyhow::Error` that was boxed, as by a tower layer; \
                 add `.map_err(HandlerError::from)` as the innermost layer, or give the error a `context`"
            );
        }
    }

    pub(super) fn find<E: StdError + 'static>(&self) -> Option<&E> {
        self.links().find_map(|link| link.downcast_ref())
    }

    /// Returns the error and its causes, also those inside of other failures.
    fn links(&self) -> impl Iterator<Item = &(dyn StdError + 'static)> {
        chain(self.error()).map(|link| link.downcast_ref::<Self>().map_or(link, |inner| inner.error()))
    }
}

/// Returns true if this looks like a boxed `anyhow::Error` around a typed error.
///
/// The type in that box is private, so only its formats show it: `{:?}` prints a report, and `{:#?}` the inner value.
fn is_boxed_anyhow(error: &(dyn StdError + 'static)) -> bool {
    let inner = format!("{error:#?}");
    let is_text_or_context = inner.starts_with('"') || inner.starts_with("Error {\n    context:");
    if is_text_or_context {
        return false;
    }
    let report = format!("{error:?}");
    report != inner
        && report
            .strip_prefix(&error.to_string())
            .is_some_and(|rest| rest.is_empty() || rest.starts_with("\n\n"))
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
pub(super) fn context_of<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a HandlerError> {
    error.downcast_ref::<Anyhow>()?.0.downcast_ref()
}

/// Returns an error and its causes.
pub(super) fn chain<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    let first: &dyn StdError = error.downcast_ref().map_or(error, |Anyhow(error)| &**error);
    successors(Some(first), |link| (*link).source())
}
