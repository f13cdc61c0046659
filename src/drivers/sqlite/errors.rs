//! Maps the failures of SQLite to errors.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rusqlite::ErrorCode;

use super::VERSION;
use crate::codec::queue::missing;
use crate::error::{Error, ErrorKind, Fix};

/// The result of work on the worker thread.
pub(super) type Outcome<T> = Result<T, Failure>;

/// A failure on the worker thread. It can end all jobs of a transaction, so it names no operation until
/// [`explain`](Self::explain) turns it into an error for one caller.
#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// The work has found this error before it changed anything, so its transaction can go on.
    Rejected(Error),
    Sqlite(Arc<rusqlite::Error>),
    /// The commit has failed, and may still take effect.
    Uncertain(Arc<rusqlite::Error>),
    /// Another connection has the lock. The call is repeated, so no caller sees this.
    Busy,
    /// The call could not start within this time.
    Locked(Duration),
    /// The call has started, and not ended within this time.
    Hanging(Duration),
    IsFolder,
    NoFolder,
    NoFile,
    NoSchema,
    NewerSchema(u32),
    NoWal,
    OnNetwork,
    MountedAlone,
    NoRoom,
    Moved,
    Closed,
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::FileLockingProtocolFailed) => Self::Busy,
            // SQLite has no code for this.
            _ if error.to_string().starts_with("no such table: windlass_schema") => Self::NoSchema,
            _ => Self::Sqlite(Arc::new(error)),
        }
    }
}

impl Failure {
    pub(super) fn missing_queue(operation: &'static str, queue: &str) -> Self {
        Self::Rejected(missing(operation, queue))
    }

    /// Returns true if no queue exists, because the first one creates the file and its tables.
    pub(super) fn has_no_queues(&self) -> bool {
        matches!(self, Self::NoFile | Self::NoSchema)
    }

    pub(super) fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Sqlite(error) => error.sqlite_error_code(),
            _ => None,
        }
    }

    pub(super) fn explain(self, operation: &'static str, path: &Path) -> Error {
        let of_file = |kind| Error::new(kind, operation).with_context("file", path.display().to_string());
        let error = |kind, text: &str| of_file(kind).with_message(text);
        let not_found = |cause, fix| of_file(ErrorKind::NotFound).with_fix(cause, fix);
        // Only a publish can be unconfirmed. The other operations can be repeated.
        let unknown =
            |kind| if matches!(operation, "publish" | "broadcast") { ErrorKind::Unconfirmed } else { kind };
        match self {
            Self::Rejected(error) => error,
            Self::Sqlite(cause) => {
                let (kind, is_transient, text) = classify(&cause);
                let error = error(kind, text).with_transient(is_transient);
                let error = if text == READ_ONLY { error.for_missing_permission() } else { error };
                error.with_source(cause.to_string())
            }
            Self::Uncertain(cause) => error(unknown(ErrorKind::Other), DISK).with_source(cause.to_string()),
            Self::Busy => error(ErrorKind::Timeout, "another connection has locked the database; try again"),
            Self::Locked(time) => error(
                ErrorKind::Timeout,
                &format!(
                    "another connection has locked the database for {time:?}; end its transaction, or \
                     publish inside that transaction by inserting into the `windlass_publish` view"
                ),
            ),
            Self::Hanging(time) => error(
                unknown(ErrorKind::Timeout),
                &format!("the disk has not responded for {time:?}; check its health and load"),
            ),
            Self::IsFolder => error(ErrorKind::Invalid, "the path is a directory; add a file name"),
            Self::NoFolder => {
                error(ErrorKind::NotFound, "the directory does not exist; create it, or check the path")
            }
            Self::NoFile => not_found("the database file does not exist", Fix::CreateSqliteFile),
            Self::NoSchema => {
                not_found("the queue does not exist, as the database has no queues", Fix::CreateQueue)
            }
            Self::NewerSchema(found) => error(
                ErrorKind::Unsupported,
                &format!(
                    "the database has schema version {found}, but this windlass release supports only \
                     version {VERSION}; upgrade windlass"
                ),
            ),
            Self::NoWal => error(
                ErrorKind::Unsupported,
                "failed to switch the database to WAL mode; move the file to a local disk",
            ),
            Self::OnNetwork => error(
                ErrorKind::Unsupported,
                "the database file is on a network file system, where it is corrupted if two machines open it; \
                 move it to a local disk, or add `single_host=true` to the URL if that can never happen, not \
                 even during a deploy",
            ),
            Self::MountedAlone => error(
                ErrorKind::Unsupported,
                "the database file is mounted without its directory, so the latest messages, which are in the \
                 `-wal` file, would be lost with the container; mount the directory instead",
            ),
            Self::NoRoom => error(
                ErrorKind::Refused,
                "the disk is full (the remaining space is reserved for consumers); free some space, or \
                 consume messages",
            ),
            Self::Moved => error(
                ErrorKind::Other,
                "the database file or its `-wal` file was deleted, moved or replaced while it was open; stop \
                 all programs that use it, and then start them again",
            )
            .with_transient(false),
            Self::Closed => Error::new(ErrorKind::Closed, operation),
        }
    }
}

const READ_ONLY: &str = "cannot open or write to the database; check that its directory and files (including \
     `-wal` and `-shm`) are writable, that the URL does not set `mode=ro`, and that the process has not reached \
     its open file limit";

const DISK: &str = "a disk I/O error occurred; check the disk's health, free space and quota";

/// Returns the kind of an error, whether it is transient, and its cause with the fix.
fn classify(error: &rusqlite::Error) -> (ErrorKind, bool, &'static str) {
    match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => (ErrorKind::Refused, true, "the disk is full; free some space"),
        Some(ErrorCode::CannotOpen | ErrorCode::ReadOnly | ErrorCode::PermissionDenied) => {
            (ErrorKind::Refused, false, READ_ONLY)
        }
        Some(ErrorCode::NotADatabase) => (
            ErrorKind::Invalid,
            false,
            "the file is not a SQLite database, or it is encrypted; check the path",
        ),
        Some(ErrorCode::DatabaseCorrupt) => (
            ErrorKind::Other,
            false,
            "the database file is corrupt; restore a backup, or use `.recover` in the `sqlite3` shell",
        ),
        Some(ErrorCode::TooBig) => {
            (ErrorKind::Refused, false, "the message is too large; send a smaller message")
        }
        Some(ErrorCode::ConstraintViolation) => (
            ErrorKind::Refused,
            false,
            "a constraint or trigger rejected the change; check the constraints and triggers in the database",
        ),
        Some(ErrorCode::SystemIoFailure) => (ErrorKind::Other, true, DISK),
        _ => (
            ErrorKind::Other,
            true,
            "SQLite reported an error; if a windlass table or column is missing, run `windlass migrate`",
        ),
    }
}
