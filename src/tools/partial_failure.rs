//! Says what is known about a change that has failed midway. Does no I/O.

use crate::error::{Error, ErrorKind};

/// Returns true if the request was turned down. After any other error, the broker may have carried it out.
pub(super) fn is_refusal(error: &Error) -> bool {
    use ErrorKind::{AlreadyClaimed, Invalid, NotFound, Refused, Unauthorized, Unroutable, Unsupported};
    matches!(
        error.kind(),
        AlreadyClaimed | Invalid | NotFound | Refused | Unauthorized | Unroutable | Unsupported
    )
}

/// Combines the results of requests that ran together. Keeps the first error, unless a refusal would hide a doubt.
pub(super) fn worse(first: Result<(), Error>, second: Result<(), Error>) -> Result<(), Error> {
    match (first, second) {
        (Err(first), Err(second)) if is_refusal(&first) && !is_refusal(&second) => Err(second),
        (first, second) => first.and(second),
    }
}

/// A change of many messages, in the words of its errors.
pub(super) struct BulkChange {
    pub(super) operation: &'static str,
    pub(super) things: &'static str,
    pub(super) participle: &'static str,
    /// True if each message is copied before it is deleted.
    pub(super) copies: bool,
}

impl BulkChange {
    /// Adds to an error how far the change has got. Keeps its kind.
    pub(super) fn explain(&self, error: Error, done: u64) -> Error {
        let Self { operation, things, participle, copies } = *self;
        if is_refusal(&error) {
            return if done > 0 { error.with_context(participle, done.to_string()) } else { error };
        }
        let advice = match copies {
            true => "none is lost, but some may be in both queues, and will arrive twice if you repeat this",
            false => "check what remains before you repeat this",
        };
        let text = format!(
            "it is unknown how many {things} were {participle} ({done} before the failure); {advice}"
        );
        Error::new(error.kind(), operation)
            .with_message(text)
            .with_transient(error.is_transient())
            .with_source(error)
    }
}
