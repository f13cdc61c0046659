//! Maps the errors of the socket, of the NATS server (`-ERR`) and of the JetStream API to an [`Error`] with a kind and
//! advice.
//!
//! An API error stays the source of its `Error`, so callers can test its code with [`Refusal::is`].

use std::io;

use serde::Deserialize;

use crate::error::{Error, ErrorKind};
use crate::network::tls;

pub(super) fn io_error(error: io::Error) -> Error {
    tls::explain(&error).unwrap_or_else(|| Error::new(ErrorKind::Disconnected, "connect").with_source(error))
}

pub(super) fn socket_closed() -> Error {
    Error::new(ErrorKind::Disconnected, "read").with_message("the socket was closed")
}

/// Returns the error for a text with which the server ends a connection.
pub(super) fn server_error(text: &str) -> Error {
    let lower = text.to_lowercase();
    if lower.starts_with("permissions violation for subscription") {
        let text = "the user lacks the permission to receive replies; allow it to subscribe to `_INBOX.>`, \
                    or set `inbox_prefix` to a prefix that it can subscribe to";
        return forbidden("connect", text.into());
    }
    let is_about_login = lower.contains("authorization") || lower.contains("authentication");
    let kind = match is_about_login && !lower.contains("timeout") {
        true => ErrorKind::Unauthorized,
        false => ErrorKind::Disconnected,
    };
    Error::new(kind, "connect").with_message(format!("the server reports: {text}"))
}

/// Returns the subject to which the user may not publish, if that is the text of an error. The connection stays open.
pub(super) fn denied_subject(text: &str) -> Option<String> {
    let quoted = text.strip_prefix("Permissions Violation for Publish to ")?;
    Some(serde_json::from_str(quoted).unwrap_or_else(|_| quoted.trim_matches('"').to_owned()))
}

/// Returns the error for a subject to which the user may not publish.
pub(super) fn denied(operation: &'static str, subject: &str) -> Error {
    let tokens: Vec<_> = subject.split('.').collect();
    // The other tokens differ for each message.
    let rule = match tokens[..] {
        // An ack subject ends with five numbers.
        ["$JS", "ACK", ..] if tokens.len() > 7 => format!("{}.>", tokens[..tokens.len() - 5].join(".")),
        ["windlass", stream, _, ..] => format!("windlass.{stream}.>"),
        _ => subject.to_owned(),
    };
    forbidden(operation, format!("the user lacks a permission; allow it to publish to `{rule}`"))
}

fn forbidden(operation: &'static str, text: String) -> Error {
    Error::new(ErrorKind::Refused, operation)
        .with_message(text)
        .with_transient(false)
        .for_missing_permission()
}

/// Returns the error for the status 503: the request has reached no stream, consumer or server.
pub(super) fn no_responders(operation: &'static str) -> Error {
    let text = "the stream or its consumer was deleted, or has no leader; check with `nats stream info` and \
        `nats consumer info`";
    Error::new(ErrorKind::NotFound, operation).with_message(text)
}

/// Returns the error for a JetStream that cannot serve a call yet, and has done nothing.
pub(super) fn unready(operation: &'static str, text: impl Into<String>) -> Error {
    let text: String = text.into();
    // The cause only carries the code. `Chain` omits it, because it repeats the text.
    let cause = Refusal { code: 503, err_code: Refusal::UNAVAILABLE, description: text.clone() };
    Error::new(ErrorKind::Refused, operation).with_message(text).with_source(cause)
}

/// Returns the error for a key that belongs to no stored message. NATS 2.10 keeps the key of a message that has failed.
pub(super) fn reserved_key(operation: &'static str) -> Error {
    Error::new(ErrorKind::Refused, operation).with_transient(true).with_message(
        "the message was not stored, because an earlier publish with the same deduplication key failed or is \
         still in progress; try again later (on NATS 2.10, after the stream's duplicate window)",
    )
}

/// Returns the error for a claim or a subscription whose consumer is gone.
pub(super) fn lost_exclusive_queue(operation: &'static str, queue: &str) -> Error {
    let text = "this process has lost the exclusive queue, because the queue's JetStream consumer expired or \
        was deleted; if the process froze for longer than the lease, raise `lease_ms`";
    Error::new(ErrorKind::NotFound, operation).with_message(text).with_context("queue", queue)
}

/// Returns true if a call may succeed when all servers have started, and have elected their leaders.
pub(super) fn is_unready(error: &Error) -> bool {
    error.kind() == ErrorKind::Timeout || Refusal::is(error, &Refusal::UNREADY)
}

/// Returns true if a stream cannot be placed because a known server is down or starting. Only the text has that cause.
pub(super) fn lacks_running_server(error: &Error) -> bool {
    let names_cause = |text: &str| text.contains("peer offline") || text.contains("miscellaneous issue");
    Refusal::is(error, &[Refusal::NO_PEERS]) && error.message().is_some_and(names_cause)
}

/// The `error` object in a JetStream API reply. The constants are values of its `err_code`.
#[derive(Debug, Deserialize, thiserror::Error)]
#[error("{description}")]
pub(super) struct Refusal {
    /// A status as in HTTP.
    #[serde(default)]
    code: u16,
    #[serde(default)]
    err_code: u16,
    #[serde(default)]
    description: String,
}

impl Refusal {
    /// The name of the consumer is in use, or the consumer already exists.
    pub(super) const CONSUMER_EXISTS: [u16; 2] = [10013, 10148];
    /// The replicas of a stream have not yet agreed on an earlier message with the same id.
    pub(super) const DUPLICATE_IN_FLIGHT: u16 = 10158;
    pub(super) const NO_CONSUMER: u16 = 10014;
    pub(super) const NO_MESSAGE: u16 = 10037;
    /// Too few servers, too little storage, or a limit of the account. Each number of replicas can have its own limits.
    pub(super) const NO_CAPACITY: [u16; 7] = [Self::NO_PEERS, 10002, 10023, 10027, 10047, 10120, 10122];
    pub(super) const NO_STREAM: u16 = 10059;
    pub(super) const NOT_CLUSTERED: u16 = 10074;
    /// The subject belongs to another stream than the one in `Nats-Expected-Stream`.
    pub(super) const OTHER_STREAM: u16 = 10060;
    pub(super) const STREAM_EXISTS: u16 = 10058;
    /// The message, or its header block, is too large.
    pub(super) const TOO_LARGE: [u16; 2] = [10054, 10097];
    pub(super) const UNAVAILABLE: u16 = 10008;
    const NEEDS_MAX_BYTES: u16 = 10113;
    const NO_PEERS: u16 = 10005;
    const NOT_LEADER: u16 = 10009;
    /// The stream, or the consumer, is offline.
    const OFFLINE: [u16; 2] = [10118, 10119];
    const UNREADY: [u16; 5] =
        [Self::UNAVAILABLE, Self::NO_PEERS, Self::NOT_LEADER, Self::OFFLINE[0], Self::OFFLINE[1]];

    /// Returns true if JetStream has caused this error, with one of these codes.
    pub(super) fn is(error: &Error, codes: &[u16]) -> bool {
        let refusal = std::error::Error::source(error).and_then(|source| source.downcast_ref::<Self>());
        refusal.is_some_and(|refusal| codes.contains(&refusal.err_code))
    }

    pub(super) fn into_error(self, operation: &'static str) -> Error {
        let kind = if self.code == 404 { ErrorKind::NotFound } else { ErrorKind::Refused };
        let fix = match self.err_code {
            Self::NEEDS_MAX_BYTES => "; set `max_bytes` in the URL",
            Self::UNAVAILABLE => "; check that a majority of the servers are running",
            Self::NO_PEERS => {
                "; check that enough servers are running for `replicas`, and that they have enough storage"
            }
            code if Self::OFFLINE.contains(&code) => "; start the servers that host it",
            code if Self::TOO_LARGE.contains(&code) => {
                "; send a smaller message, or raise the stream's `max_msg_size`"
            }
            _ => "",
        };
        Error::new(kind, operation)
            .with_message(format!("{self}{fix}"))
            .with_transient(!Self::TOO_LARGE.contains(&self.err_code))
            .with_source(self)
    }
}
