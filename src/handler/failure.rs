//! The error inside a `HandlerError`, which keeps its type behind wrappers.

use std::any::Any;
use std::error::Error as StdError;
use std::fmt;
use std::iter::successors;
use std::mem::replace;
use std::sync::Arc;

use super::error::{Class, HandlerError};
use crate::error::BoxError;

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
