//! Builds the `rabbitmqctl` commands that errors and warnings suggest, with names escaped for patterns and for the
//! shell.

use crate::error::{Chain, Error, ErrorKind};

/// Returns a part of a regular expression that matches only `text`.
pub(super) fn escape(text: &str) -> String {
    let escape = |letter| r"\^$.|?*+()[]{}".contains(letter).then_some('\\').into_iter().chain([letter]);
    text.chars().flat_map(escape).collect()
}

/// Returns `text` as one word for a shell.
pub(super) fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Adds the fix to the error of a user who may not declare or use the wait queues of `queue`. These hold its retries
/// and delayed messages, and their names and those of their exchanges start with `<queue>.wait.` (see `delay.rs`).
///
/// `set_permissions` replaces all three patterns of a user, so the command must extend the present ones. It has
/// placeholders for them, because AMQP does not show them, and for the user, because errors contain no user name.
///
/// The broker names only the first permission that is missing, so the command grants all three. `write` includes the
/// queue itself, because RabbitMQ asks for that to bind it.
pub(crate) fn permission_refused(virtual_host: &str, queue: &str, refusal: Error) -> Error {
    let reason = Chain(&refusal).to_string();
    let is_missing = |permission: &&str| reason.contains(&format!("{permission} access to "));
    let missing = match ["configure", "write", "read"].into_iter().find(is_missing) {
        Some(permission) => format!("the `{permission}` permission"),
        None => "a permission".to_owned(),
    };
    // Only a temporary wait queue returns its messages through the default exchange.
    let default_exchange = if reason.contains("'amq.default'") { r"|^amq\.default$" } else { "" };
    let (virtual_host, pattern) = (quote(virtual_host), escape(queue));
    let configure = quote(&format!(r"CONFIGURE|^{pattern}\.wait\."));
    let write = quote(&format!(r"WRITE|^{pattern}$|^{pattern}\.wait\.{default_exchange}"));
    let read = quote(&format!(r"READ|^{pattern}\.wait\."));
    let text = format!(
        "the user lacks {missing} to delay a message of queue {queue:?}, or to return it there; run \
         `rabbitmqctl set_permissions --vhost={virtual_host} USER {configure} {write} {read}`, with the user and \
         its present patterns in place of the capitals (^$ for an empty pattern)"
    );
    Error::new(ErrorKind::Refused, refusal.operation())
        .with_message(text)
        .with_source(refusal)
        .with_transient(false)
}

#[test]
fn the_command_for_the_permissions_has_the_queue_as_text() {
    let error = permission_refused("/", "it's.a", Error::new(ErrorKind::Refused, "retry")).to_string();
    let patterns = r"'CONFIGURE|^it'\''s\.a\.wait\.' 'WRITE|^it'\''s\.a$|^it'\''s\.a\.wait\.' 'READ|";
    assert!(error.contains(&format!("rabbitmqctl set_permissions --vhost='/' USER {patterns}")), "{error}");
}
