//! Maps the errors of lapin to kinds.
//!
//! RabbitMQ uses few reply codes, so many causes can be told apart only by the text of its error.

use lapin::protocol::{AMQPErrorKind, AMQPHardError, AMQPSoftError};

use crate::drivers::rabbitmq::rules::declaration::Version;
use crate::error::{Chain, Error, ErrorKind};

/// The words with which the broker reports a queue as missing that exists, but does not run.
const UNAVAILABLE: [&str; 4] =
    [" is down or inaccessible", " process is stopped", " has crashed and ", "- failed to perform operation"];

const CONNECTION_LIMIT: &str = "connection limit (";

/// The releases in which a passive declaration needs the configure permission:
/// <https://github.com/rabbitmq/rabbitmq-server/pull/16272>.
const STRICT_RELEASES: [Version; 2] = [[4, 2, 6], [4, 3, 0]];

/// Returns true if the broker has refused a command because of the permissions of the user.
pub(in crate::drivers::rabbitmq) fn lacks_permission(error: &Error) -> bool {
    error.kind() == ErrorKind::Refused && Chain(error).to_string().contains("ACCESS_REFUSED")
}

/// Adds the fix to the error of a passive declaration, if only this release refuses it.
///
/// There is no fallback, because a source needs the message count in the reply to keep requeued messages in order.
pub(in crate::drivers::rabbitmq) fn explain_look_up(error: Error, version: Option<Version>) -> Error {
    if !lacks_permission(&error) || !version.is_some_and(|version| STRICT_RELEASES.contains(&version)) {
        return error;
    }
    error.with_message(
        "RabbitMQ 4.2.6 and 4.3.0 show a queue only to a user who may configure it; upgrade the broker to a later \
         patch release, or grant the configure permission on the queue",
    )
}

/// Returns true if the broker creates no more queues, because of a limit of the virtual host or the cluster.
pub(in crate::drivers::rabbitmq) fn is_at_queue_limit(error: &Error) -> bool {
    error.kind() == ErrorKind::Refused && Chain(error).to_string().contains("queue limit")
}

/// Returns true if the broker accepts no further connection, because of a limit of the user, the virtual host or the node.
pub(in crate::drivers::rabbitmq) fn is_at_connection_limit(error: &Error) -> bool {
    error.operation() == "connect" && error.message().is_some_and(|text| text.contains(CONNECTION_LIMIT))
}

/// Returns true if the broker has given up on starting a quorum queue, and has deleted it again.
pub(in crate::drivers::rabbitmq) fn has_failed_to_start(error: &Error) -> bool {
    Chain(error).to_string().contains("cluster_not_formed")
}

/// Returns true if a queue exists, but does not run.
pub(in crate::drivers::rabbitmq) fn is_unavailable(error: &Error) -> bool {
    let text = Chain(error).to_string();
    UNAVAILABLE.iter().any(|sign| text.contains(sign))
}

/// Returns true if the connection cannot be opened, or has broken during a command.
pub(in crate::drivers::rabbitmq) fn is_outage(error: &Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<lapin::Error>());
    error.operation() == "connect" || cause.is_some_and(lapin::Error::is_io_error)
}

/// Like `lacks_permission`, for an error that is not classified yet.
pub(in crate::drivers::rabbitmq) fn is_forbidden(error: &lapin::Error) -> bool {
    let forbidden = AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED);
    matches!(error.kind(), lapin::ErrorKind::ProtocolError(error) if *error.kind() == forbidden)
}

/// Maps an error of lapin to its kind. In AMQP, a *soft* error closes the channel, and a *hard* one the connection.
///
/// The `operation` `"connect"` has a meaning: the same codes then stand for a refused login or a missing virtual host.
/// `is_outage`, `is_at_connection_limit` and `client.rs` test for that word, too. Other functions search the broker's
/// text, so it must stay in the error's chain.
pub(in crate::drivers::rabbitmq) fn classify(operation: &'static str, error: &lapin::Error) -> Error {
    let text = error.to_string();
    if let Some(limit) = connection_limit(&text).filter(|_| operation == "connect") {
        let text = format!("the broker's {limit}; raise the limit, or close other connections");
        return Error::new(ErrorKind::Disconnected, operation).with_message(text);
    }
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
            // The user has no access to the virtual host.
            AMQPErrorKind::Hard(AMQPHardError::NOTALLOWED) if without_user(&text).is_some() => {
                ErrorKind::Unauthorized
            }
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
    match without_user(&text) {
        Some(text) => Error::new(kind, operation).with_source(text),
        None => Error::new(kind, operation).with_source(error.clone()),
    }
}

/// Returns the end of a refusal such as `…: user connection limit (5) is reached`.
fn connection_limit(refusal: &str) -> Option<&str> {
    let reason = refusal.rsplit_once(": ")?.1;
    (reason.contains(CONNECTION_LIMIT) && reason.ends_with(") is reached")).then_some(reason)
}

/// Removes the name of the user, which errors must not contain. Returns `None` if the refusal has none.
fn without_user(refusal: &str) -> Option<String> {
    if let Some((start, _)) = refusal.split_once(" for user '") {
        return Some(start.to_owned());
    }
    // LavinMQ writes `User 'name' doesn't have permissions to …`, or `'name' doesn't have access to …`.
    let (start, missing) = refusal.rsplit_once("' doesn't have ")?;
    Some(format!("{} - the user doesn't have {missing}", start.split_once(" - ")?.0))
}

/// Returns the error for a message that was not sent, because the broker has blocked its connection.
pub(in crate::drivers::rabbitmq) fn alarm(operation: &'static str) -> Error {
    let text = "the broker is blocking publishers because of a memory or disk alarm; free up memory or disk \
        space on the broker";
    Error::new(ErrorKind::Refused, operation).with_message(text)
}

#[test]
fn a_refused_look_up_names_the_releases_that_need_the_configure_permission() {
    let names_release = |version| {
        let refusal = "ACCESS_REFUSED - configure access to queue 'orders' in vhost '/' refused";
        let error =
            explain_look_up(Error::new(ErrorKind::Refused, "open").with_source(refusal), Some(version));
        assert!(lacks_permission(&error));
        error.to_string().contains("upgrade the broker")
    };
    let versions = [[4, 2, 5], [4, 2, 6], [4, 2, 7], [4, 3, 0], [4, 3, 1]];
    assert_eq!(versions.map(names_release), [false, true, false, true, false]);
}

#[test]
fn a_broken_connection_is_an_outage_and_a_cancelled_consumer_is_none() {
    let reset = lapin::Error::from(std::io::Error::from(std::io::ErrorKind::ConnectionReset));
    assert!(is_outage(&classify("open channel", &reset).with_context("queue", "orders")));
    assert!(is_outage(&Error::new(ErrorKind::Unauthorized, "connect")));
    assert!(!is_outage(&Error::new(ErrorKind::Disconnected, "receive")));
}
