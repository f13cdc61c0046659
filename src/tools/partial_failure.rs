//! Words the error of a bulk change that has failed midway: how far it got, and whether the outcome is known. Does no
//! I/O.

use crate::error::{Error, ErrorKind};

/// Returns true if the request was turned down. After any other error, the broker may have carried it out.
pub(super) fn is_refusal(error: &Error) -> bool {
    use ErrorKind::{AlreadyClaimed, Invalid, NotFound, Refused, Unauthorized, Unroutable, Unsupported};
    matches!(
        error.kind(),
        AlreadyClaimed | Invalid | NotFound | Refused | Unauthorized | Unroutable | Unsupported
    )
}

/// Combines the results of concurrent requests. Keeps the first error, unless that is a refusal and the second leaves the
/// outcome unknown. The user must hear that something may have changed.
pub(super) fn worse(first: Result<(), Error>, second: Result<(), Error>) -> Result<(), Error> {
    match (first, second) {
        (Err(first), Err(second)) if is_refusal(&first) && !is_refusal(&second) => Err(second),
        (first, second) => first.and(second),
    }
}

/// The words with which errors describe a change of many messages.
pub(super) struct BulkChange {
    pub(super) operation: &'static str,
    /// A plural, such as "dead letters".
    pub(super) things: &'static str,
    /// Such as "redriven".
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
