//! Maps the errors of the protocol to kinds.

use std::io;

use fe2o3_amqp::connection::OpenError;
use fe2o3_amqp::types::definitions::{self, AmqpError, ErrorCondition};
use tokio_util::codec::LengthDelimitedCodecError;

use crate::error::{BoxError, Error, ErrorKind};
use crate::network::tls;

/// Maps an error while logging in.
pub(super) fn not_opened(error: OpenError) -> Error {
    let fail = |kind| Error::new(kind, "connect");
    match error {
        OpenError::SaslError { .. } => {
            fail(ErrorKind::Unauthorized).with_message("SASL authentication failed; check the credentials")
        }
        OpenError::ProtocolHeaderMismatch(_) => fail(ErrorKind::Unsupported).with_message(
            "the server did not respond with AMQP 1.0; if this is a TLS port, use `amqps10://`; if the broker \
             supports only AMQP 0-9-1, use `amqp://` with the `rabbitmq` feature",
        ),
        OpenError::NotImplemented(_) => fail(ErrorKind::Unsupported).with_message(
            "the broker does not offer this authentication mechanism; check the `auth_mechanism` parameter",
        ),
        OpenError::Io(error) if exceeds_frame(&error) => fail(ErrorKind::Invalid).with_message(
            "the user name and password exceed the 512 bytes that AMQP 1.0 allows for a login; for a longer \
             password or OAuth 2 token, use `amqp://` with the `rabbitmq` feature",
        ),
        // With TLS 1.3, a refused client certificate shows at the first read.
        OpenError::Io(error) => tls::explain(&error).unwrap_or_else(|| lost(error)),
        error => lost(error),
    }
}

/// Returns true if a frame was too large to be sent.
fn exceeds_frame(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidInput
        && error.get_ref().is_some_and(|cause| cause.is::<LengthDelimitedCodecError>())
}

/// Maps an error of the socket.
pub(super) fn lost(error: impl Into<BoxError>) -> Error {
    Error::new(ErrorKind::Disconnected, "connection").with_source(error)
}

/// Maps the reason for which the broker ends a session or a link.
pub(super) fn ended(reason: Option<&definitions::Error>) -> Error {
    let text = explain(reason);
    match reason.map(|reason| &reason.condition) {
        Some(ErrorCondition::AmqpError(AmqpError::UnauthorizedAccess)) => forbidden(&text),
        Some(ErrorCondition::AmqpError(AmqpError::NotFound | AmqpError::ResourceDeleted)) => {
            Error::new(ErrorKind::NotFound, "access").with_message(text)
        }
        Some(ErrorCondition::AmqpError(AmqpError::ResourceLimitExceeded)) => {
            Error::new(ErrorKind::Refused, "access").with_message(text)
        }
        Some(ErrorCondition::AmqpError(AmqpError::ResourceLocked)) => {
            Error::new(ErrorKind::AlreadyClaimed, "access").with_message(text).with_transient(true)
        }
        _ => lost(text),
    }
}

/// Returns the error for a missing permission.
pub(super) fn forbidden(text: &str) -> Error {
    let text = format!("{text}; see the permissions in `docs/reference/amqp10.md`");
    Error::new(ErrorKind::Refused, "access").with_message(text).with_transient(false).for_missing_permission()
}

/// Returns the error that ends a connection to a node which cannot reach a queue.
pub(super) fn cut_off(queue: &str) -> Error {
    let text = format!(
        "queue \"{queue}\" is not responding on the current node, which may be cut off from its cluster; \
         reconnecting"
    );
    Error::new(ErrorKind::Disconnected, "receive").with_message(text)
}

/// The reason for which the broker accepts neither messages nor requests during an alarm.
pub(super) const ALARM: &str = "it is short of memory or disk space";

pub(super) fn in_alarm(operation: &'static str) -> Error {
    let text = format!(
        "the broker is blocking messages and requests, because {ALARM}; free up memory or disk space on the \
         broker to clear the alarm"
    );
    Error::new(ErrorKind::Refused, operation).with_message(text)
}

/// Returns true for a missing permission, as `forbidden` reports it. An alarm or a limit is `Refused`, too, but
/// transient. Callers skip work that is forbidden, so any other lasting `Refused` that reaches them is taken for a
/// missing permission.
pub(super) fn is_forbidden(error: &Error) -> bool {
    error.kind() == ErrorKind::Refused && !error.is_transient()
}

/// Returns the text of the broker, without the name of the user.
pub(super) fn explain(reason: Option<&definitions::Error>) -> String {
    let Some(reason) = reason else { return "the broker gave no reason".to_owned() };
    let text = reason.description.clone().unwrap_or_else(|| format!("{:?}", reason.condition));
    let Some((start, rest)) = text.split_once("user '") else { return text };
    format!("{start}this user{}", rest.rsplit_once('\'').map_or("", |(_, end)| end))
}
