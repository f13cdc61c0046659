//! Maps the errors of librdkafka to kinds and fixes.
//!
//! [`Request::failed`] maps the error of a request by its code. [`of_connection`] maps the errors of a client's
//! callback, whose codes are too coarse, so it also matches librdkafka's texts. Check those when librdkafka is updated.
//! Callers act on the kind: `NotFound` and `Refused` mean that a topic or a permission is missing, and transient errors
//! are retried.

use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

use super::names::{Role, Topic};
use super::options::STRATEGY;
use super::signals::BadBatch;
use crate::codec::queue::missing;
use crate::error::{Error, ErrorKind};

/// Phrases with which a broker refuses a login because of a quota. Amazon MSK says "Too many connects".
///
/// The code is that of a wrong password. Each phrase has a space, so that the name of a user does not match by chance.
const QUOTA_PHRASES: [&str; 5] =
    ["too many connect", "too many requests", "rate exceeded", "rate limit", "quota exceeded"];

/// Replaces the text of the broker, which can name the user.
const QUOTA: &str = "the broker's quota for new connections was exceeded; raise that quota, or start fewer \
    processes at the same time";

/// Replaces the broker's text for any other refused login. [`of_expired_token`] recognizes such an error by this text.
const WRONG_LOGIN: &str = "check the credentials";

/// The subject of a request, for its errors.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    operation: &'static str,
    pub(super) topic: &'a str,
    role: Role,
    group: &'a str,
    /// The name of the permission on the topic.
    permission: &'static str,
}

impl<'a> Request<'a> {
    pub(super) fn new(operation: &'static str, permission: &'static str, topic: &'a str, role: Role) -> Self {
        Self { operation, topic, role, group: "", permission }
    }

    pub(super) fn read(operation: &'static str, topic: &'a Topic) -> Self {
        Self { group: &topic.group, ..Self::new(operation, "Read", &topic.name, topic.role) }
    }

    pub(super) fn undecodable(self, batch: &BadBatch) -> Error {
        Error::new(ErrorKind::Other, self.operation).with_message(format!(
            "a record batch in topic {:?} is corrupt: {}; make an intact replica the leader, or set \
             `check.crcs=false` to accept damaged records",
            self.topic, batch.reason
        ))
    }

    pub(super) fn failed(self, cause: KafkaError) -> Error {
        let Self { operation, topic, role, group, permission } = self;
        let error = |kind, text: String| Error::new(kind, operation).with_message(text);
        let refused = |text| error(ErrorKind::Refused, text).with_transient(false);
        let forbidden =
            |needed| refused(format!("permission denied; grant {needed}")).for_missing_permission();
        let plain = |kind| Error::new(kind, operation).with_context("topic", topic);
        let code =
            if let KafkaError::AdminOp(code) = cause { Some(code) } else { cause.rdkafka_error_code() };
        let error = match code.unwrap_or(Code::Unknown) {
            Code::UnknownTopic
            | Code::UnknownTopicOrPartition
            | Code::UnknownPartition
            | Code::UnknownTopicId => {
                return missing_topic(operation, topic, role);
            }
            Code::TopicAuthorizationFailed => forbidden(format!("`{permission}` on the topic {topic:?}")),
            Code::GroupAuthorizationFailed => forbidden(format!("`Read` on the group {group:?}")),
            Code::ClusterAuthorizationFailed => forbidden(format!(
                "`{permission}` on the topic {topic:?} and, before Kafka 2.8, `IdempotentWrite` on the \
                 cluster"
            )),
            Code::MessageSizeTooLarge | Code::MessageBatchTooLarge => refused(format!(
                "the record is too large; raise `max.message.bytes` on the topic {topic:?}, or the client's \
                 `message.max.bytes`"
            )),
            Code::TopicDeletionDisabled => {
                refused("topic deletion is disabled; set `delete.topic.enable=true` on the brokers".into())
            }
            Code::InvalidRecord | Code::InvalidDifferentRecord => refused(format!(
                "the record is invalid; if the topic {topic:?} is compacted, give the message a key with \
                 `with_key` or the `kafka::KEY` header"
            )),
            Code::InvalidTopic if role != Role::Main => refused(format!(
                "the topic name {topic:?} collides with an existing topic that differs only in `.` and `_`; \
                 set `retry_topic` and `dead_letter_queue` to existing topics"
            )),
            Code::InvalidTopic => refused(format!(
                "the topic name {topic:?} is reserved, or collides with an existing topic that differs only \
                 in `.` and `_`; choose another name"
            )),
            Code::PolicyViolation | Code::InvalidConfig => refused(format!(
                "the cluster's topic policy rejected the settings for {topic:?}; create the topic with \
                 Kafka's own tools, which show the violated rule (see `docs/reference/kafka.md`)"
            )),
            Code::InvalidReplicationFactor => refused(format!(
                "the cluster rejected the replication factor for the topic {topic:?}; start any brokers that \
                 are down, or create the topic yourself"
            )),
            Code::InconsistentGroupProtocol | Code::UnsupportedAssignor => refused(format!(
                "the consumer group {group:?} uses a different partition assignment strategy; set \
                 `{STRATEGY}` to match its other members"
            )),
            Code::FencedInstanceId | Code::UnreleasedInstanceId => refused(format!(
                "another member of the group {group:?} has the same `group.instance.id`; give each process a \
                 unique one"
            )),
            Code::InvalidSessionTimeout => refused(
                "the broker does not allow this `session.timeout.ms`; by default, it accepts 6000 to 1800000"
                    .into(),
            ),
            Code::UnsupportedVersion | Code::UnsupportedFeature => error(
                ErrorKind::Unsupported,
                "the broker is too old for one of the settings; for example, `group.protocol=consumer` \
                 requires Kafka 4.0"
                    .into(),
            ),
            // The code is the same for a quota and a wrong password. The context of the client has the cause.
            Code::Authentication => plain(ErrorKind::Disconnected),
            Code::SaslAuthenticationFailed => plain(ErrorKind::Unauthorized).with_message(WRONG_LOGIN),
            Code::QueueFull | Code::GroupMaxSizeReached => plain(ErrorKind::Refused),
            Code::OperationTimedOut | Code::MessageTimedOut | Code::RequestTimedOut | Code::TimedOutQueue => {
                plain(ErrorKind::Timeout)
            }
            Code::BrokerTransportFailure
            | Code::AllBrokersDown
            | Code::Resolve
            | Code::SSL
            | Code::WaitingForCoordinator => plain(ErrorKind::Disconnected),
            _ => plain(ErrorKind::Other),
        };
        error.with_source(cause)
    }
}

/// The end of the error for a missing retry or dead-letter topic.
pub(super) const CREATION_FIX: &str = "; to create it, use `create_queue` or `windlass create` on the main topic, with \
     `group` in the URL (see `docs/reference/kafka.md`)";

fn missing_topic(operation: &'static str, topic: &str, role: Role) -> Error {
    let purpose = match role {
        Role::Main => return missing(operation, topic),
        Role::Retries => "retry",
        Role::DeadLetters => "dead-letter",
    };
    Error::new(ErrorKind::NotFound, operation)
        .with_message(format!("the {purpose} topic {topic:?} does not exist{CREATION_FIX}"))
}

/// Returns the error for a failed connection, or `None` if the code is about something else. A client that
/// `has_connected` before shows that the settings fit the port.
pub(super) fn of_connection(code: Code, reason: &str, has_connected: bool) -> Option<Error> {
    let error = |kind, fix: &str| Error::new(kind, "connect").with_message(format!("{reason}{fix}"));
    let permanent = |fix: &str| error(ErrorKind::Disconnected, fix).with_transient(false);
    Some(match code {
        Code::Authentication if names_quota(reason) => {
            Error::new(ErrorKind::Disconnected, "connect").with_message(QUOTA)
        }
        // A request has waited for a login that failed. That failure has its own report, with the cause.
        Code::Authentication if reason.contains("Local: Authentication failure") => return None,
        // librdkafka also uses this code if the connection ends during the handshake.
        Code::Authentication if reason.contains("handshake failed: Local:") => disconnected(reason),
        Code::Authentication if reason.contains("not valid in current SASL state") => match has_connected {
            // A broker refuses two renewals of a login within 1 s, which a token near its end causes.
            true => disconnected(reason),
            false => error(ErrorKind::Unauthorized, "; remove the credentials, or connect to a SASL port"),
        },
        Code::Authentication if reason.starts_with("Failed to acquire") => error(ErrorKind::Unauthorized, ""),
        Code::Authentication if reason.contains("supported mechanisms") => {
            error(ErrorKind::Unauthorized, "; set `sasl.mechanism` to one that the broker supports")
        }
        // The text of the broker can name the user.
        Code::Authentication => Error::new(ErrorKind::Unauthorized, "connect").with_message(WRONG_LOGIN),
        Code::SSL if reason.contains("certificate verify failed") => {
            let first = match crate::network::tls::is_trust_store_empty() {
                true => "the system trust store is empty; install the package `ca-certificates`, or ",
                false => "",
            };
            permanent(&format!(
                "; {first}set `tls_ca_file`; if the certificate is for another host name, also set \
                 `tls_verify=ca`"
            ))
        }
        Code::SSL | Code::BrokerTransportFailure
            if reason.contains("alert") && reason.contains("certificate") =>
        {
            permanent(
                "; set `tls_certificate_file` and `tls_key_file` to a certificate that the broker accepts",
            )
        }
        Code::SSL | Code::BrokerTransportFailure | Code::Resolve => disconnected(reason),
        _ => return None,
    })
}

fn names_quota(reason: &str) -> bool {
    let response =
        reason.split_once("SASL authentication error: ").map(|(_, text)| text.to_ascii_lowercase());
    response.is_some_and(|text| QUOTA_PHRASES.iter().any(|phrase| text.contains(phrase)))
}

/// Returns true if the broker has said that a login exceeds its quota.
pub(super) fn is_over_quota(error: &Error) -> bool {
    error.message() == Some(QUOTA)
}

/// Turns the refusal of a login into a transient error, for a client whose token may have expired.
pub(super) fn of_expired_token(error: Error) -> Error {
    if error.message() != Some(WRONG_LOGIN) {
        return error;
    }
    Error::new(ErrorKind::Disconnected, "connect").with_message(
        "the broker refused an OAuth token, which may have just expired; if new tokens are refused too, check the \
         credentials",
    )
}

/// Returns true if a quota may be the cause of a failed connection. Some brokers close it without a reason.
pub(super) fn may_be_over_quota(error: &Error) -> bool {
    // The reason names either the state of the connection, or the request that has failed with it.
    let states = ["in state SSL_HANDSHAKE", "in state APIVERSION_QUERY", "in state AUTH"];
    let requests = ["ApiVersionRequest failed", "handshake failed", "SaslAuthenticateRequest failed"];
    let is_closed_early = |reason: &str| states.iter().chain(&requests).any(|words| reason.contains(words));
    is_over_quota(error) || error.is_transient() && error.message().is_some_and(is_closed_early)
}

/// Adds the fix if a new client has reached the host of the URL, but not the address that this host gave it.
pub(super) fn of_start(error: Error) -> Error {
    // A reason starts with `host:port/id`. The hosts of the URL have the id `bootstrap`.
    let is_advertised = |reason: &str| {
        let id = reason.split_once(": ").and_then(|(name, _)| name.rsplit_once('/'));
        id.is_some_and(|(_, id)| id.parse::<u32>().is_ok())
    };
    match error.message().filter(|reason| error.is_transient() && is_advertised(reason)) {
        Some(reason) => {
            let text = format!(
                "{reason}; this address comes from the broker's `advertised.listeners`, and must be \
                 reachable from this host"
            );
            error.with_message(text)
        }
        None => error,
    }
}

/// Returns a transient error, with a hint if the port may expect TLS or SASL. It cannot be permanent, because a port
/// with another protocol closes a connection just as a stopping broker does.
pub(super) fn disconnected(reason: &str) -> Error {
    let has = |words| reason.contains(words);
    let is_turned_away = has("/bootstrap: Disconnected");
    let hint = if has("SSL handshake failed") {
        "; check that this port uses TLS"
    } else if has("Invalid response size")
        || is_turned_away && !has("ssl://") && has("state APIVERSION_QUERY")
    {
        "; if this port uses TLS, set `tls=true`"
    } else if is_turned_away && !has("sasl_") && has("state UP") {
        "; if this port requires SASL, use `kafka://user:password@host`"
    } else {
        ""
    };
    Error::new(ErrorKind::Disconnected, "connect")
        .with_message(format!("{reason}{hint}"))
        .with_unreachable(hint.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_response_to_a_login_can_name_a_quota() {
        let kind = |reason| of_connection(Code::Authentication, reason, false).map(|error| error.kind());
        let over = "sasl_ssl://kafka:9098/1: SASL authentication error: [446c81dc]: Too many connects";
        assert_eq!(kind(over), Some(ErrorKind::Disconnected));
        let wrong = "sasl_ssl://quota:9098/1: SASL authentication error: [446c81dc]: Access denied";
        assert_eq!(kind(wrong), Some(ErrorKind::Unauthorized));
        assert_eq!(kind("Failed to query logical offset END: Local: Authentication failure"), None);
    }

    #[test]
    fn a_failed_start_blames_the_listeners_only_for_an_advertised_address() {
        let blames = |name| {
            let reason = format!("{name}: Connect to ipv4#127.0.0.1:9092 failed: Connection refused");
            of_start(disconnected(&reason)).to_string().contains("advertised.listeners")
        };
        assert!(blames("kafka:9092/1") && blames("ssl://kafka:9092/26457"));
        assert!(!blames("kafka:9092/bootstrap") && !blames("ssl://kafka:9092/bootstrap"));
    }
}
