//! Maps the errors of lapin to kinds.

use lapin::protocol::{AMQPErrorKind, AMQPHardError, AMQPSoftError};

use crate::error::{Chain, Error, ErrorKind};

/// The words with which the broker reports a queue as missing that exists, but does not run.
const UNAVAILABLE: [&str; 4] =
    [" is down or inaccessible", " process is stopped", " has crashed and ", "- failed to perform operation"];

/// Returns true if the broker has refused a command because of the permissions of the user.
pub(super) fn lacks_permission(error: &Error) -> bool {
    error.kind() == ErrorKind::Refused && Chain(error).to_string().contains("ACCESS_REFUSED")
}

/// Returns true if the broker creates no more queues, because of a limit of the virtual host or the cluster.
pub(super) fn is_at_queue_limit(error: &Error) -> bool {
    error.kind() == ErrorKind::Refused && Chain(error).to_string().contains("queue limit")
}

/// Returns true if the user lacks a permission.
pub(super) fn is_forbidden(error: &lapin::Error) -> bool {
    let forbidden = AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED);
    matches!(error.kind(), lapin::ErrorKind::ProtocolError(error) if *error.kind() == forbidden)
}

/// Maps an error of the client to its kind.
pub(super) fn classify(operation: &'static str, error: &lapin::Error) -> Error {
    let text = error.to_string();
    let kind = match error.kind() {
        lapin::ErrorKind::ProtocolError(error) => match error.kind() {
            AMQPErrorKind::Soft(AMQPSoftError::CONTENTTOOLARGE) => ErrorKind::Invalid,
            AMQPErrorKind::Soft(AMQPSoftError::NOTFOUND)
                if UNAVAILABLE.iter().any(|sign| text.contains(sign)) =>
            {
                ErrorKind::Disconnected
            }
            AMQPErrorKind::Soft(AMQPSoftError::NOTFOUND) => ErrorKind::NotFound,
            AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED) if operation == "connect" => {
                ErrorKind::Unauthorized
            }
            AMQPErrorKind::Soft(AMQPSoftError::RESOURCELOCKED) => ErrorKind::AlreadyClaimed,
            AMQPErrorKind::Soft(_) if text.ends_with("in exclusive use") => ErrorKind::AlreadyClaimed,
            AMQPErrorKind::Soft(_) => ErrorKind::Refused,
            // The user has no access to the virtual host, or it does not exist.
            AMQPErrorKind::Hard(_) if text.contains(" refused for user ") => ErrorKind::Unauthorized,
            AMQPErrorKind::Hard(AMQPHardError::NOTALLOWED) if operation == "connect" => ErrorKind::NotFound,
            AMQPErrorKind::Hard(AMQPHardError::NOTALLOWED | AMQPHardError::RESOURCEERROR) => {
                ErrorKind::Refused
            }
            AMQPErrorKind::Hard(_) => ErrorKind::Disconnected,
        },
        lapin::ErrorKind::ChannelsLimitReached => ErrorKind::Refused,
        lapin::ErrorKind::AuthProviderError(_) => ErrorKind::Unauthorized,
        lapin::ErrorKind::SerialisationError(_) => ErrorKind::Invalid,
        _ => ErrorKind::Disconnected,
    };
    match text.split_once(" for user '") {
        // Errors must not name the user.
        Some((text, _)) => Error::new(kind, operation).with_source(text),
        None => Error::new(kind, operation).with_source(error.clone()),
    }
}

/// Returns the error for a message that was not sent, because the broker has blocked its connection.
pub(super) fn alarm(operation: &'static str) -> Error {
    let text = "the broker has an alarm, because it is short of memory or disk space";
    Error::new(ErrorKind::Refused, operation).with_message(text)
}
