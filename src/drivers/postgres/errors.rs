//! Maps the errors of PostgreSQL, of PgBouncer and of the client to their kinds.

use std::error::Error as _;
use std::io;

use tokio_postgres::error::{DbError, Severity, SqlState};

use crate::error::{Error, ErrorKind};
use crate::network::tls;

const PASSWORD: &str = "the server refused the password; check the credentials";
const NO_DATABASE: &str = "the database does not exist; create it, or correct its name in the URL";
pub(super) const LOCKED_KEY: &str = "an open transaction is using the same deduplication key, or has locked \
                                     the queue; publish again after that transaction ends";
const LAGGING_SEQUENCE: &str = "the sequence for message numbers is behind the table, which can happen after \
                                logical replication; run \
                                `SELECT setval(pg_get_serial_sequence('windlass.messages', 'number'), \
                                max(number)) FROM windlass.messages`";

/// The errors of PgBouncer, by a part of their text, because they have the same code. All others are lost connections.
const POOLER_ERRORS: [(&[&str], ErrorKind, &str); 8] = [
    (&["password authentication failed", "SASL authentication failed"], ErrorKind::Unauthorized, PASSWORD),
    (
        &["authentication", "no such user", "login rejected", "role \"", "pg_hba.conf", "empty password"],
        ErrorKind::Unauthorized,
        "the connection pooler refused this user; check the pooler's `auth_file` and its log",
    ),
    (&["SSL required"], ErrorKind::Unauthorized, "the connection pooler requires TLS; set `sslmode=require`"),
    (&["no such database", "\" does not exist"], ErrorKind::NotFound, NO_DATABASE),
    (
        &["no more connections", "connections exceeded"],
        ErrorKind::Refused,
        "the connection pooler has too many clients; raise its `max_client_conn`, or its connection limit \
         for the user or the database",
    ),
    (
        &["startup parameter"],
        ErrorKind::Invalid,
        "the connection pooler does not accept the `options` parameter; remove it from the URL, and \
         unset `PGOPTIONS`",
    ),
    (
        &["statement pooling"],
        ErrorKind::Unsupported,
        "the connection pooler is in statement mode, which does not allow transactions; set its `pool_mode` \
         to `transaction`",
    ),
    (
        &["PQexec disallowed"],
        ErrorKind::Unsupported,
        "the connection pooler does not allow the simple query protocol; turn off its \
         `disable_pqexec` setting",
    ),
];

/// Returns the kind of an SQLSTATE, and true if it makes sense to try again.
fn kind_of(code: &SqlState) -> (ErrorKind, bool) {
    match (code.code(), code.code().get(..2).unwrap_or_default()) {
        // Missing: the database, the schema, a table, a function, and the queue of a message.
        ("3D000" | "3F000" | "42P01" | "42883" | "23503", _) => (ErrorKind::NotFound, true),
        ("57014", _) => (ErrorKind::Timeout, true),
        (_, "08" | "57") => (ErrorKind::Disconnected, true),
        // The server does not know the outcome.
        ("40003", _) => (ErrorKind::Other, true),
        // A standby, a conflict of transactions, a lack of resources, and a lock.
        ("25006", _) | (_, "40" | "53" | "55" | "72") => (ErrorKind::Refused, true),
        // A permission, a constraint, and a trigger.
        ("42501", _) | (_, "09" | "23" | "27" | "44" | "P0") => (ErrorKind::Refused, false),
        (_, "28") => (ErrorKind::Unauthorized, false),
        // A value, a setting or a column that does not fit, and a fixed limit.
        (_, "22" | "42" | "54") => (ErrorKind::Invalid, false),
        (_, "0A") => (ErrorKind::Unsupported, false),
        _ => (ErrorKind::Other, true),
    }
}

/// Returns the grants on tables that an operation needs.
fn grants(operation: &str) -> &'static str {
    match operation {
        "publish" | "broadcast" => "`GRANT INSERT ON windlass.messages`",
        "publish once" => {
            "`GRANT INSERT ON windlass.messages` and `GRANT SELECT, INSERT, UPDATE, DELETE ON windlass.keys`"
        }
        "start schedule" => {
            "`GRANT SELECT ON windlass.queues`, `GRANT INSERT ON windlass.messages` and \
             `GRANT SELECT, INSERT, UPDATE, DELETE ON windlass.keys`"
        }
        "claim" | "subscribe" | "renew" | "close" => "`GRANT SELECT, INSERT, UPDATE ON windlass.queues`",
        "create queue" => "`GRANT INSERT ON windlass.queues` (only `SELECT` if the queues exist)",
        "create keyed queue" => "`GRANT SELECT, INSERT ON windlass.queues`",
        "convert queue" => "`GRANT SELECT, UPDATE ON windlass.queues`",
        "use shared limit" => "`GRANT SELECT, INSERT, UPDATE ON windlass.limits`",
        "delete queue" => {
            "`GRANT SELECT, DELETE ON windlass.queues` and `GRANT SELECT, UPDATE, DELETE ON windlass.messages`"
        }
        "stats" | "browse" => "`GRANT SELECT ON windlass.queues` and `GRANT SELECT ON windlass.messages`",
        _ => "`GRANT SELECT ON windlass.queues` and `GRANT SELECT, UPDATE, DELETE ON windlass.messages`",
    }
}

fn pooler_error(refusal: &DbError) -> Option<(ErrorKind, &'static str)> {
    let known = POOLER_ERRORS
        .into_iter()
        .find(|(parts, ..)| parts.iter().any(|part| refusal.message().contains(part)));
    known.filter(|_| *refusal.code() == SqlState::PROTOCOL_VIOLATION).map(|(_, kind, text)| (kind, text))
}

fn is_disconnect(error: &tokio_postgres::Error) -> bool {
    let Some(refusal) = error.as_db_error() else {
        return error.is_closed() || error.source().is_some_and(|cause| cause.is::<io::Error>());
    };
    // PgBouncer sends only the severity that a server would translate.
    matches!(refusal.parsed_severity(), Some(Severity::Fatal | Severity::Panic))
        || refusal.severity() == "FATAL"
        || kind_of(refusal.code()).0 == ErrorKind::Disconnected
}

/// Returns true if the connection is lost, or its server has become a standby.
pub(super) fn ends_session(error: &tokio_postgres::Error) -> bool {
    is_disconnect(error) || error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION)
}

/// Returns true if a login may have failed because of its encryption, or the lack of it.
pub(super) fn refuses_transport(error: &tokio_postgres::Error) -> bool {
    error.as_db_error().is_some_and(|refusal| {
        *refusal.code() == SqlState::INVALID_AUTHORIZATION_SPECIFICATION
            || refusal.message() == "SSL required"
    })
}

/// Maps the error of an open connection. Only `Disconnected`, `Timeout` and `Other` leave the outcome unknown.
pub(super) fn classify(operation: &'static str, error: tokio_postgres::Error) -> Error {
    let (kind, transient) = match error.code() {
        _ if is_disconnect(&error) => (ErrorKind::Disconnected, true),
        Some(code) => kind_of(code),
        None => (ErrorKind::Other, false),
    };
    let classified = Error::new(kind, operation).with_transient(transient);
    let Some(refusal) = error.as_db_error() else { return classified.with_source(error) };
    // A pooler passes on the errors of its logins, which name the user.
    let text = explain_login(refusal).unwrap_or(refusal.message());
    if *refusal.code() == SqlState::UNIQUE_VIOLATION && refusal.constraint() == Some("messages_pkey") {
        return classified.with_message(LAGGING_SEQUENCE);
    }
    if *refusal.code() == SqlState::OBJECT_IN_USE && refusal.constraint() == Some("queues_exclusive") {
        return Error::new(ErrorKind::AlreadyClaimed, operation).with_message(text);
    }
    if *refusal.code() == SqlState::LOCK_NOT_AVAILABLE && operation == "publish once" {
        return classified.with_message(LOCKED_KEY);
    }
    if *refusal.code() == SqlState::UNDEFINED_COLUMN {
        return classified
            .with_message(format!("{text}; if an older schema was restored, run `windlass migrate`"));
    }
    if *refusal.code() != SqlState::INSUFFICIENT_PRIVILEGE {
        return classified.with_message(text);
    }
    let text = match operation {
        _ if text.starts_with("permission denied for function") => {
            format!("{text}; windlass requires `GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA windlass`")
        }
        "migrate" => {
            format!(
                "{text}; connect as the owner of the `windlass` schema, or as a role that is allowed \
                 to create it"
            )
        }
        _ => format!(
            "{text}; this operation requires `GRANT USAGE ON SCHEMA windlass` and {}",
            grants(operation)
        ),
    };
    classified.with_message(text).for_missing_permission()
}

/// Returns a text with the fix and without the user, for the usual errors of a login.
fn explain_login(refusal: &DbError) -> Option<&'static str> {
    Some(match refusal.code().code() {
        "28P01" => PASSWORD,
        "28000" if refusal.message().contains("certificate") => {
            "the server refused this user, because it requires a valid client certificate; set `sslcert` \
             and `sslkey`"
        }
        "28000" => {
            "the server refused this user; check that `pg_hba.conf` allows it to connect from this host, and \
             that the role exists and can log in"
        }
        "3D000" => NO_DATABASE,
        "53300" => {
            "the server has too many connections; raise `max_connections`, or the `CONNECTION LIMIT` of the user or the database"
        }
        _ => pooler_error(refusal)?.1,
    })
}

/// Maps the error of a connect.
pub(super) fn classify_login(error: tokio_postgres::Error, user: &str) -> Error {
    let Some(refusal) = error.as_db_error() else { return classify_client_error(error) };
    let pooler_error = pooler_error(refusal).map(|(kind, _)| (kind, kind.is_transient()));
    let (kind, transient) = pooler_error.unwrap_or_else(|| kind_of(refusal.code()));
    let mut text = explain_login(refusal).map_or_else(|| redact_user(user, refusal.message()), Into::into);
    if *refusal.code() == SqlState::INSUFFICIENT_PRIVILEGE {
        text += "; the user needs `GRANT CONNECT` on the database, and permission to set anything in the \
                 `options` parameter";
    }
    Error::new(kind, "connect").with_transient(transient).with_message(text)
}

/// Maps the error of a connect that the client has ended. The client has only texts for its reasons.
fn classify_client_error(error: tokio_postgres::Error) -> Error {
    if is_disconnect(&error) {
        return tls::explain(&error).unwrap_or_else(|| classify("connect", error));
    }
    let (kind, fix) = match &*error.source().map(ToString::to_string).unwrap_or_default() {
        "password missing" => (
            ErrorKind::Unauthorized,
            "the server requires a password; add it to the URL, or set `PGPASSWORD`",
        ),
        "server does not support TLS" => (
            ErrorKind::Disconnected,
            "TLS is disabled on the server; set `ssl = on` in `postgresql.conf`, or connect with \
             `sslmode=disable` and no `tls` settings",
        ),
        "server did not use channel binding" => (
            ErrorKind::Unauthorized,
            "channel binding is required, but the server did not use it; log in with SCRAM over TLS, or set \
             `channel_binding=prefer`",
        ),
        "unsupported authentication method" | "unsupported SASL mechanism" => (
            ErrorKind::Unsupported,
            "windlass does not support the server's authentication method; allow password or client \
             certificate authentication in `pg_hba.conf`",
        ),
        _ => return classify("connect", error),
    };
    Error::new(kind, "connect").with_transient(false).with_message(fix).with_source(error)
}

/// Replaces the user in a text, if it is quoted or a word by itself.
fn redact_user(user: &str, text: &str) -> String {
    let text = text.replace(&format!("\"{user}\""), "<user>");
    let is_user = |word: &str| word.trim_matches(|c: char| c != '_' && !c.is_alphanumeric()) == user;
    text.split(' ').map(|word| if is_user(word) { "<user>" } else { word }).collect::<Vec<_>>().join(" ")
}

#[test]
fn an_unknown_text_loses_the_user() {
    assert_eq!(redact_user("a", r#"role "a" and 'a' and a"#), "role <user> and <user> and <user>");
}
