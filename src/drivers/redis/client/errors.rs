//! Maps the errors of the `redis` crate and the server's error replies to an [`Error`] with a kind.
//!
//! An error reply stays the source of its `Error`, so callers can inspect it with [`Reply::of`].

use std::error::Error as _;

use redis::RedisError;

use crate::error::{Error, ErrorKind};
use crate::network::tls;

/// An error that the server has sent, without the user and the arguments of the command.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Reply(String);

impl Reply {
    pub(crate) fn new(text: &str) -> Self {
        let text = text.split(", with args beginning").next().unwrap_or_default();
        Self(match text.split_once(" has no permissions ") {
            Some((_, rest)) => format!("NOPERM the user has no permissions {rest}"),
            None => text.to_owned(),
        })
    }

    /// Returns the reply that has caused an error.
    pub(crate) fn of(error: &Error) -> Option<&Self> {
        error.source()?.downcast_ref()
    }

    pub(crate) fn text(&self) -> &str {
        &self.0
    }

    /// Returns true if any word of the reply is one of these error codes.
    ///
    /// Redis 6.2 reports the errors of commands in scripts with the code `ERR`, and their own code further on.
    pub(crate) fn has(&self, codes: &[&str]) -> bool {
        self.0.split(' ').any(|word| codes.contains(&word.trim_start_matches('-')))
    }

    /// Returns true if the reply contains any of these texts.
    pub(crate) fn says(&self, texts: &[&str]) -> bool {
        texts.iter().any(|text| self.0.contains(text))
    }

    /// Returns true if the user lacks a permission, or the host has removed the command.
    pub(crate) fn is_denial(&self) -> bool {
        let texts = ["user executing the script", "ACL failure", "unknown command", "command called from"];
        self.has(&["NOPERM"]) || self.says(&texts)
    }

    /// Returns true if the server runs hardly any command, because it loads its data or runs a long script.
    pub(super) fn is_busy(&self) -> bool {
        self.has(&["LOADING", "BUSY"])
    }

    pub(crate) fn into_error(self, operation: &'static str) -> Error {
        let new = |kind| Error::new(kind, operation);
        let permanent = |text: &str| new(ErrorKind::Refused).with_transient(false).with_message(text);
        let error = if self.is_denial() {
            permanent(&format!("{self}; see the permissions in `docs/reference/redis.md`"))
                .for_missing_permission()
        } else if self.has(&["WRONGPASS", "NOAUTH", "DENIED"]) {
            new(ErrorKind::Unauthorized)
        } else if self.has(&["NOGROUP"]) || self.says(&["no such key"]) {
            new(ErrorKind::NotFound)
        } else if self.has(&["READONLY", "MASTERDOWN"]) || self.says(&["max number of clients"]) {
            // The connection ends. The name of a replica may lead to the new primary by now.
            new(ErrorKind::Disconnected)
        } else if self.has(&["WRONGTYPE"]) {
            permanent(
                "a Redis key for this queue already exists with the wrong type (a queue must be a stream); \
                 choose another queue name",
            )
        } else if self.has(&["CROSSSLOT"]) {
            let text = "the keys of this queue or shared limit map to different Redis Cluster hash slots; remove \
                        the braces from its name, or use them only for a hash tag, as in `{orders}`";
            new(ErrorKind::Invalid).with_message(text)
        } else if self.says(&["DB index", "SELECT is not allowed"]) {
            new(ErrorKind::Invalid)
                .with_message("the server does not have this database number; use database 0")
        } else if self.says(&["Pending Entries List limit"]) {
            let text = "the consumer group has reached the server's limit on pending entries; lower \
                        `max_prefetch`, or reduce the backlog if the queue is keyed";
            new(ErrorKind::Refused).with_message(text)
        } else {
            // Transient: `LOADING`, `BUSY`, `OOM`, `MISCONF`, `NOREPLICAS`, `CLUSTERDOWN`, and the quota of a host.
            new(ErrorKind::Refused)
        };
        error.with_source(self)
    }
}

pub(crate) fn classify(operation: &'static str, error: RedisError) -> Error {
    if let Some(code) = error.code() {
        return Reply::new(&format!("{code} {}", error.detail().unwrap_or_default())).into_error(operation);
    }
    let kind = if error.is_io_error() { ErrorKind::Disconnected } else { ErrorKind::Other };
    Error::new(kind, operation).with_source(error)
}

/// Like [`classify`], for the first exchange. With TLS 1.3, a refused client certificate shows only then.
pub(crate) fn classify_first(error: RedisError) -> Error {
    tls::explain(&error).unwrap_or_else(|| classify("connect", error))
}

pub(crate) fn is_denial(error: &Error) -> bool {
    Reply::of(error).is_some_and(Reply::is_denial)
}

/// Returns true if an error of an operation on a queue should be reported as transient.
///
/// An operator can repair a login, a permission or a key, so a refusal usually counts as transient. The exceptions are
/// opening, which does not wait for a repair, and settling, because the engine holds the message of a forbidden settlement.
pub(crate) fn may_be_transient(error: &Error) -> bool {
    let can_be_repaired = match error.kind() {
        // The message is too large, and was not sent.
        ErrorKind::Refused if error.operation() == "publish" && Reply::of(error).is_none() => false,
        ErrorKind::Refused => !matches!(error.operation(), "open" | "settle" | "dead-letter"),
        kind => kind == ErrorKind::Unauthorized,
    };
    can_be_repaired || error.is_transient()
}

/// Returns true if a settlement that failed with this error may succeed in a moment.
pub(crate) fn is_worth_repeating(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Refused | ErrorKind::Unauthorized | ErrorKind::Disconnected)
        && error.is_transient()
}

/// Returns `None` if the server has refused a command that is not essential.
pub(crate) fn optional<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.kind() == ErrorKind::Refused && Reply::of(&error).is_some() => Ok(None),
        result => result.map(Some),
    }
}

#[test]
fn the_replies_of_each_version_have_their_kind_and_no_secret() {
    use ErrorKind::{Disconnected, NotFound, Refused};
    for (reply, kind, is_transient) in [
        (
            "ERR Error running script (call to f_1): @user_script: 47: -READONLY You can't write",
            Disconnected,
            true,
        ),
        ("ERR Error running script (call to f_1): @user_script:1: ERR no such key", NotFound, true),
        ("ERR The user executing the script can't run this command or subcommand", Refused, false),
        (
            "ERR ACL failure in script: User secret has no permissions to run the 'xdel' command",
            Refused,
            false,
        ),
        ("ERR unknown command 'XADD', with args beginning with: 'secret'", Refused, false),
        ("LOADING Redis is loading the dataset in memory", Refused, true),
    ] {
        let error = Reply::new(reply).into_error("settle");
        assert_eq!((error.kind(), error.is_transient()), (kind, is_transient), "{reply}");
        assert!(!format!("{error:?}").contains("secret"), "{error:?}");
    }
}
