//! The error of sources and brokers.

mod escaped;
mod panic;
#[doc(hidden)]
pub mod text;
pub(crate) mod warnings;

use std::error::Error as StdError;
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

pub(crate) use escaped::{Escaped, OneLine};
pub(crate) use panic::{Caught, catch, catch_async, catch_started, panic_text};

/// A result whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Any error type, boxed.
pub type BoxError = Box<dyn StdError + Send + Sync>;

/// Categories of errors, the same for every broker. After a transient error, it makes sense to try again later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// There is no connection. If `publish` returns this, the message was not sent. Transient.
    Disconnected,
    /// The broker refused the request, because of a full queue, a missing permission or a limit. Transient by default,
    /// but a missing permission or an oversized message may not be: check [`Error::is_transient`].
    Refused,
    /// The message was not published, because its queue does not exist, or no queue is bound for its key.
    Unroutable,
    /// The broker did not confirm the message. Publishing it again can create a duplicate.
    Unconfirmed,
    /// The delivery has ended with its connection, lease, partition or source. The broker delivers the message again.
    Stale,
    /// The source or the broker was closed by this program.
    Closed,
    /// The queue, the virtual host or the database does not exist. Transient, because another program may create it.
    NotFound,
    /// The broker refused the credentials. The error can be transient if the same settings have worked before.
    Unauthorized,
    /// The broker did not answer in time. Transient.
    Timeout,
    /// An option, a name or a message is invalid. The error names the fix.
    Invalid,
    /// The broker does not have this feature.
    Unsupported,
    /// The queue already exists, or belongs to another source.
    AlreadyClaimed,
    /// Any other failure. Transient.
    Other,
}

impl ErrorKind {
    /// Returns true if it usually makes sense to try again later. For a single error, [`Error::is_transient`] is more
    /// exact.
    pub fn is_transient(self) -> bool {
        match self {
            Self::Disconnected | Self::Refused | Self::NotFound | Self::Timeout | Self::Other => true,
            Self::Unroutable
            | Self::Unconfirmed
            | Self::Stale
            | Self::Closed
            | Self::Unauthorized
            | Self::Invalid
            | Self::Unsupported
            | Self::AlreadyClaimed => false,
        }
    }

    /// Returns a short name for logs and metric labels, such as `not_found`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Disconnected => "disconnected",
            Self::Refused => "refused",
            Self::Unroutable => "unroutable",
            Self::Unconfirmed => "unconfirmed",
            Self::Stale => "stale",
            Self::Closed => "closed",
            Self::NotFound => "not_found",
            Self::Unauthorized => "unauthorized",
            Self::Timeout => "timeout",
            Self::Invalid => "invalid",
            Self::Unsupported => "unsupported",
            Self::AlreadyClaimed => "already_claimed",
            Self::Other => "other",
        }
    }

    /// Returns true if an explanation says all that the kind would. The other kinds say what became of the request.
    fn is_implied_by_message(self) -> bool {
        matches!(self, Self::Invalid | Self::NotFound | Self::Unroutable | Self::AlreadyClaimed)
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disconnected => "no connection",
            Self::Refused => "refused by the broker",
            Self::Unroutable => "no such queue",
            Self::Unconfirmed => "not confirmed, so the outcome is unknown",
            Self::Stale => "the delivery is stale, so the message may be redelivered",
            Self::Closed => "closed by this program",
            Self::NotFound => "not found",
            Self::Unauthorized => "login refused",
            Self::Timeout => "timed out",
            Self::Invalid => "invalid",
            Self::Unsupported => "not supported",
            Self::AlreadyClaimed => "the queue is already in use",
            Self::Other => "failed",
        })
    }
}

/// An error of a source or a broker.
///
/// `Display` prints the operation, the explanation and the context, and the kind unless the explanation implies it.
/// `Debug` adds all causes, like [`Chain`], so that an error is readable when `main` returns it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// use windlass::ErrorKind;
///
/// let broker = windlass::open("memory:").await?;
/// let error = broker.publish("orders", "{}").await.unwrap_err();
/// assert_eq!(error.kind(), ErrorKind::Unroutable);
/// assert_eq!(error.to_string(), "publish: queue \"orders\" does not exist; create it with `create_queue`");
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Error(Box<Repr>);

/// The fields of an [`Error`]. They are boxed to keep each `Result` small.
#[derive(Clone)]
struct Repr {
    kind: ErrorKind,
    transient: bool,
    /// See [`Error::for_missing_permission`].
    lacks_permission: bool,
    /// See [`Error::is_unreachable`].
    is_unreachable: bool,
    #[cfg_attr(not(feature = "cli"), allow(dead_code))] // only some drivers need it
    needs_repair: bool,
    /// The delay by which a message is postponed, if the service behind its codec is down.
    outage_delay: Option<Duration>,
    operation: &'static str,
    message: Option<String>,
    /// The fix with which `message` ends, and the byte offset at which its text starts.
    fix: Option<(Fix, usize)>,
    context: Vec<(&'static str, String)>,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

impl Error {
    /// Creates an error. `operation` is what failed, such as `"receive"` or `"publish"`.
    pub fn new(kind: ErrorKind, operation: &'static str) -> Self {
        Self(Box::new(Repr {
            kind,
            transient: kind.is_transient(),
            lacks_permission: false,
            is_unreachable: false,
            needs_repair: false,
            outage_delay: None,
            operation,
            message: None,
            fix: None,
            context: Vec::new(),
            source: None,
        }))
    }

    /// Sets the explanation, such as `the lease is 0 s; use at least 1 s`.
    #[must_use]
    pub fn with_message(mut self, message: impl Into<String>) -> Self {
        self.0.message = Some(message.into());
        self.0.fix = None;
        self
    }

    /// Sets the explanation to a cause and its fix.
    pub(crate) fn with_fix(self, cause: impl Into<String>, fix: Fix) -> Self {
        let mut error = self.with_message(cause);
        let message = error.0.message.get_or_insert_default();
        *message += "; ";
        error.0.fix = Some((fix, message.len()));
        *message += fix.in_code();
        error
    }

    /// Returns this error with other words for its fix, and for those of its causes. Public only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn with_wording(mut self, words: fn(Fix) -> &'static str) -> Self {
        if let (Some(message), Some((fix, start))) = (&mut self.0.message, self.0.fix) {
            message.replace_range(start.., words(fix));
        }
        match self.source().and_then(|source| source.downcast_ref::<Self>()).cloned() {
            Some(cause) => self.with_source(cause.with_wording(words)),
            None => self,
        }
    }

    /// Adds a piece of context, such as the queue. Never pass a password.
    #[must_use]
    pub fn with_context(mut self, key: &'static str, value: impl Into<String>) -> Self {
        self.0.context.push((key, value.into()));
        self
    }

    /// Changes the value of a piece of context, if the error has it.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn replace_context(mut self, key: &str, value: &str) -> Self {
        if let Some(entry) = self.0.context.iter_mut().find(|entry| entry.0 == key) {
            value.clone_into(&mut entry.1);
        }
        self
    }

    pub(crate) fn has_context(&self, key: &str, value: &str) -> bool {
        self.0.context.iter().any(|entry| (entry.0, &*entry.1) == (key, value))
    }

    /// Sets the error that caused this one.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<BoxError>) -> Self {
        self.0.source = Some(Arc::from(source.into()));
        self
    }

    /// Overrides [`is_transient`](Self::is_transient), which follows from the kind by default.
    #[must_use]
    pub fn with_transient(mut self, transient: bool) -> Self {
        self.0.transient = transient;
        self
    }

    /// Makes an error transient, because an operator can repair its cause, such as a password or a certificate.
    #[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
    pub(crate) fn until_repaired(mut self) -> Self {
        self.0.needs_repair |= !self.0.transient;
        self.with_transient(true)
    }

    /// Returns true if this error is transient only because of [`until_repaired`](Self::until_repaired).
    #[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
    pub(crate) fn needs_repair(&self) -> bool {
        self.0.needs_repair
    }

    /// Marks a refusal that is about the user, not about the message.
    #[cfg_attr(not(feature = "cli"), allow(dead_code))] // only some drivers need it
    pub(crate) fn for_missing_permission(mut self) -> Self {
        self.0.lacks_permission = true;
        self
    }

    pub(crate) fn is_for_missing_permission(&self) -> bool {
        self.0.lacks_permission
    }

    /// Says if a failed connect has not reached the broker, for an error whose message replaces its cause.
    #[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
    pub(crate) fn with_unreachable(mut self, is_unreachable: bool) -> Self {
        self.0.is_unreachable = is_unreachable;
        self
    }

    /// Returns true if a failed connect has no explanation, and no cause other than the network.
    pub(crate) fn is_unreachable(&self) -> bool {
        let mut causes = successors(self.source(), |&cause| cause.source());
        let is_network = self.0.source.is_none() || causes.any(|cause| cause.is::<io::Error>());
        self.0.is_unreachable || self.0.message.is_none() && is_network
    }

    /// Marks the error of a codec whose service is down. Its message is postponed by `delay`, because it is not to blame.
    #[cfg(any(feature = "confluent-avro", feature = "confluent-protobuf"))]
    pub(crate) fn for_outage(mut self, delay: Duration) -> Self {
        self.0.outage_delay = Some(delay);
        self
    }

    pub(crate) fn outage_delay(&self) -> Option<Duration> {
        self.0.outage_delay
    }

    /// Returns true if the broker will never accept this message, for example because it is too large.
    pub(crate) fn refuses_message(&self) -> bool {
        self.0.kind == ErrorKind::Refused && !self.0.transient && !self.0.lacks_permission
    }

    /// Returns true if a publish has failed because of its message, so that others can still succeed.
    pub(crate) fn is_about_message(&self) -> bool {
        self.0.kind == ErrorKind::Invalid || self.refuses_message()
    }

    /// Returns the kind.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns true if it makes sense to try again later.
    pub fn is_transient(&self) -> bool {
        self.0.transient
    }

    /// Returns the explanation, if there is one.
    pub fn message(&self) -> Option<&str> {
        self.0.message.as_deref()
    }

    /// Returns the operation that failed, such as `publish`.
    pub fn operation(&self) -> &'static str {
        self.0.operation
    }

    /// Writes what [`Chain`] prints after the operation and the kind.
    pub(crate) fn write_details(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_explanation(f)?;
        write_causes(self, f)
    }

    fn write_explanation(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(message) = &self.0.message {
            write!(f, ": {message}")?;
        }
        for (index, (key, value)) in self.0.context.iter().enumerate() {
            write!(f, "{}{key} {value}", if index == 0 { " (" } else { ", " })?;
        }
        if !self.0.context.is_empty() {
            f.write_str(")")?;
        }
        Ok(())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.operation)?;
        if self.0.message.is_none() || !self.0.kind.is_implied_by_message() {
            write!(f, ": {}", self.0.kind)?;
        }
        self.write_explanation(f)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&Chain(self), f)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.0.source.as_deref().map(|source| source as &(dyn StdError + 'static))
    }
}

/// Prints an error and all its causes on one line. Leaves out causes that the previous text contains.
#[derive(Debug, Clone, Copy)]
pub struct Chain<'a>(pub &'a (dyn StdError + 'static));

impl fmt::Display for Chain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)?;
        write_causes(self.0, f)
    }
}

fn write_causes(error: &dyn StdError, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut previous = error.to_string();
    for cause in successors(error.source(), |&cause| cause.source()) {
        let text = cause.to_string();
        // A cause that repeats its own source adds only the words before it.
        let own = cause.source().and_then(|source| text.strip_suffix(&format!(": {source}")));
        if !previous.contains(own.unwrap_or(&text)) {
            write!(f, ": {text}")?;
            previous = text;
        }
    }
    Ok(())
}

/// The advice at the end of an error, where a program and a user of the CLI must do different things. Public only for the
/// CLI, which has its own words for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
#[allow(missing_docs)] // `in_code` has the words
pub enum Fix {
    CreateQueue,
    CreateOrDeclareQueue,
    CreateSqliteFile,
    NameQueues,
    NameConsumer,
    NameDeadLetterQueue,
    FindDeadLetterQueue,
    LookUpVariables,
    CheckAdminLogin,
    CheckAdminCertificates,
    SetServicePassword,
    CheckRegistryLogin,
    CheckRegistryCertificates,
}

impl Fix {
    /// Returns the advice for a program.
    fn in_code(self) -> &'static str {
        match self {
            Self::CreateQueue => "create it with `create_queue`",
            Self::CreateOrDeclareQueue => "create it with `create_queue`, or `declare` its topology",
            Self::CreateSqliteFile => {
                "check the path, or create the file with `create_queue` (without a `mode` parameter in the URL)"
            }
            Self::NameQueues => {
                "pass the queue names explicitly; on RabbitMQ, you can set `Connector::management_api` instead"
            }
            Self::NameConsumer => {
                "set the `group` option to the name of a durable consumer, or create one with `nats consumer add`"
            }
            Self::NameDeadLetterQueue => "name that one with `dead_letter_queue`",
            Self::FindDeadLetterQueue => {
                "name that one with `dead_letter_queue`, or let `Connector::management_api` find it"
            }
            Self::LookUpVariables => "for the valid names, see the API docs of `Settings`",
            Self::CheckAdminLogin => "check the management API credentials in `Admin::new`",
            Self::CheckAdminCertificates => "check `Admin::ca` and `Admin::client_certificate`",
            Self::SetServicePassword => "to create it, set a password with `Deployment::password`",
            Self::CheckRegistryLogin => "check `basic_auth` or `bearer_token`, and each `header`",
            Self::CheckRegistryCertificates => {
                "check the host in the URL, `SchemaRegistry::ca` and `client_certificate`"
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Chain, Error, ErrorKind, Fix};

    #[test]
    fn display_prints_one_layer_and_chain_prints_all() {
        let io = std::io::Error::other("connection reset");
        let error =
            Error::new(ErrorKind::Disconnected, "receive").with_context("queue", "orders").with_source(io);
        assert_eq!(error.to_string(), "receive: no connection (queue orders)");
        assert_eq!(Chain(&error).to_string(), "receive: no connection (queue orders): connection reset");
        assert_eq!(format!("{error:?}"), Chain(&error).to_string());
    }

    #[test]
    fn display_omits_a_kind_that_the_explanation_implies() {
        let missing = Error::new(ErrorKind::NotFound, "open");
        assert_eq!(missing.to_string(), "open: not found");
        assert_eq!(missing.with_message("the file is missing").to_string(), "open: the file is missing");
        let refused = Error::new(ErrorKind::Refused, "publish").with_message("the queue is full");
        assert_eq!(refused.to_string(), "publish: refused by the broker: the queue is full");
    }

    #[test]
    fn other_words_replace_only_the_fix_also_in_a_cause() {
        let missing = Error::new(ErrorKind::NotFound, "open").with_fix("no `create_queue`", Fix::CreateQueue);
        let error = Error::new(ErrorKind::Other, "move").with_source(missing.with_context("line", "7"));
        assert_eq!(
            Chain(&error.with_wording(|_| "create it")).to_string(),
            "move: failed: open: no `create_queue`; create it (line 7)"
        );
    }

    #[test]
    fn a_driver_can_override_whether_an_error_is_transient() {
        let error = Error::new(ErrorKind::Disconnected, "connect");
        assert!(error.is_transient());
        assert!(!error.with_transient(false).is_transient());
    }
}
