//! Maps the errors of SQS, and of gateways in front of it, to kinds.
//!
//! The predicates at the top read those kinds. `connection` retries a request by them, so the kind and the transience
//! that [`of_code`] gives a code decide whether it is retried.

use std::error::Error as StdError;
use std::io;
use std::iter::successors;

use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_sqs::error::{ProvideErrorMetadata, SdkError};

use crate::codec::queue::missing;
use crate::error::{Chain, Error, ErrorKind};
use crate::network::tls;

/// Returns true if a permission is missing.
pub(super) fn is_denial(error: &Error) -> bool {
    error.kind() == ErrorKind::Refused && !error.is_transient()
}

/// Returns true if SQS has said that a queue does not exist, and not that it may only be hidden.
pub(super) fn is_absent(error: &Error) -> bool {
    error.kind() == ErrorKind::NotFound && !error.is_for_missing_permission()
}

/// Returns true if a queue or a permission is missing.
pub(super) fn is_inaccessible(error: &Error) -> bool {
    error.kind() == ErrorKind::NotFound || is_denial(error)
}

/// Returns true if the same request may succeed in a moment.
pub(super) fn is_retryable(error: &Error) -> bool {
    error.is_transient() && error.kind() != ErrorKind::NotFound
}

/// Returns true if a request has failed before it had a connection.
pub(super) fn is_unsent(error: &Error) -> bool {
    let mut causes = successors(error.source(), |&cause| cause.source());
    error.kind() == ErrorKind::Disconnected && causes.any(is_about_connecting)
}

fn is_about_connecting(cause: &(dyn StdError + 'static)) -> bool {
    cause.downcast_ref().is_some_and(reqwest::Error::is_connect)
        || cause
            .downcast_ref()
            .is_some_and(|error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Maps an error of the SDK.
pub(super) fn classify<E>(operation: &'static str, queue: &str, error: SdkError<E>) -> Error
where
    E: ProvideErrorMetadata + StdError + Send + Sync + 'static,
{
    let mut causes = successors(error.source(), |&cause| cause.source());
    if let Some(cause) = causes.find(|cause| cause.is::<CredentialsError>()) {
        let cause = without_identity(&Chain(cause).to_string());
        let text = format!(
            "cannot load AWS credentials; configure them as you would for the AWS CLI (cause: {cause})"
        );
        return Error::new(ErrorKind::Unauthorized, operation).with_message(text).with_transient(true);
    }
    let kind = match &error {
        SdkError::ServiceError(reply) => {
            return of_reply(operation, queue, reply.raw().status().as_u16(), error.code(), error.message());
        }
        _ if successors(error.source(), |&cause| cause.source()).any(is_about_connecting) => {
            ErrorKind::Disconnected
        }
        SdkError::TimeoutError(_) => ErrorKind::Timeout,
        SdkError::DispatchFailure(failure) if failure.is_timeout() => ErrorKind::Timeout,
        SdkError::DispatchFailure(_) | SdkError::ResponseError(_) => ErrorKind::Disconnected,
        _ => ErrorKind::Other,
    };
    tls::explain(&error)
        .unwrap_or_else(|| Error::new(kind, operation).with_context("queue", queue).with_source(error))
}

/// Maps a reply. Gateways send no code.
pub(super) fn of_reply(
    operation: &'static str,
    queue: &str,
    status: u16,
    code: Option<&str>,
    message: Option<&str>,
) -> Error {
    let (kind, is_transient, fix) = code.and_then(|code| of_code(operation, code)).unwrap_or_else(|| {
        let kind = of_status(status);
        (kind, kind.is_transient(), "")
    });
    let text = match code {
        Some(code) if kind == ErrorKind::NotFound => return not_found(operation, queue, code, message),
        Some(code) => format!("{code}: {}{fix}", without_identity(message.unwrap_or_default())),
        None => {
            format!("the response (HTTP status {status}) is not from SQS; check the endpoint and the proxy")
        }
    };
    Error::new(kind, operation).with_transient(is_transient).with_message(text).with_context("queue", queue)
}

/// Returns the error for a queue that is missing, or may be.
///
/// SQS [uses the same code](https://github.com/spring-attic/spring-cloud-aws/pull/417) for a role that may not see the
/// queue. Only its text then mentions access.
fn not_found(operation: &'static str, queue: &str, code: &str, message: Option<&str>) -> Error {
    let Some(message) = message.filter(|text| text.contains("have access")) else {
        return missing(operation, queue);
    };
    let text = format!(
        "queue \"{queue}\" is missing or hidden ({code}: {}); if it exists, allow `sqs:GetQueueUrl` on it, and \
         the other actions in `docs/reference/sqs.md`",
        without_identity(message)
    );
    Error::new(ErrorKind::NotFound, operation).with_message(text).for_missing_permission()
}

/// Returns the kind, true if the error is transient, and the fix. Many errors have another code in the older protocol.
fn of_code(operation: &str, code: &str) -> Option<(ErrorKind, bool, &'static str)> {
    use ErrorKind::{Invalid, NotFound, Other, Refused, Stale, Timeout, Unauthorized, Unsupported};
    Some(match code.trim_start_matches("AWS.SimpleQueueService.").trim_end_matches("Exception") {
        "QueueDoesNotExist" | "NonExistentQueue" | "ResourceNotFound" => (NotFound, true, ""),
        "ReceiptHandleIsInvalid" | "MessageNotInflight" | "InvalidIdFormat" => (Stale, false, ""),
        // An expired receipt, or a delivery that is 12 hours old. The other parameters of this operation are valid.
        "InvalidParameterValue" if operation == "settle" => (Stale, false, ""),
        "UnrecognizedClient" | "InvalidClientTokenId" | "InvalidAccessKeyId" => (Unauthorized, false, ""),
        "InvalidSignature" | "SignatureDoesNotMatch" | "IncompleteSignature" => (Unauthorized, false, ""),
        "InvalidSecurity" | "MissingAuthenticationToken" | "MissingClientTokenId" => {
            (Unauthorized, false, "")
        }
        "ExpiredToken" => (Unauthorized, true, "; renew the credentials"),
        "RequestExpired" => (Unauthorized, true, "; check the system clock"),
        "AccessDenied" | "NotAuthorized" | "OptInRequired" => {
            (Refused, false, "; see `docs/reference/sqs.md` for the permissions")
        }
        "Throttling" | "RequestThrottled" | "KMS.Throttling" | "KmsThrottled" => (Refused, true, ""),
        "OverLimit" => (Refused, true, "; too many messages may be in flight or waiting for a retry"),
        "QueueDeletedRecently" | "PurgeQueueInProgress" => (Refused, true, "; try again in a minute"),
        "KMS.AccessDenied" | "KmsAccessDenied" => {
            (Refused, false, "; allow `kms:Decrypt` and `kms:GenerateDataKey` on the queue's KMS key")
        }
        code if code.starts_with("KMS.") || code.starts_with("Kms") => {
            (Refused, false, "; check the queue's KMS key")
        }
        "UnsupportedOperation" | "InvalidAction" | "UnknownOperation" => (Unsupported, false, ""),
        "ValidationError" | "BatchRequestTooLong" | "RequestEntityTooLarge" => (Invalid, false, ""),
        code if ["Invalid", "Missing", "Malformed"].iter().any(|start| code.starts_with(start)) => {
            (Invalid, false, "")
        }
        "InternalError" | "InternalFailure" | "ServiceUnavailable" | "RequestAborted" => (Other, true, ""),
        "RequestTimeout" => (Timeout, true, ""),
        _ => return None,
    })
}

fn of_status(status: u16) -> ErrorKind {
    match status {
        401 | 407 => ErrorKind::Unauthorized,
        408 | 504 => ErrorKind::Timeout,
        413 => ErrorKind::Invalid,
        300..500 => ErrorKind::Refused,
        502 => ErrorKind::Disconnected,
        _ => ErrorKind::Other,
    }
}

/// Hides users and access keys. Keeps only the first line, because the others can quote the session token.
fn without_identity(text: &str) -> String {
    let is_identity = |word: &str| [":iam::", ":sts::", "Credential="].iter().any(|part| word.contains(part));
    let words = text.lines().next().unwrap_or_default().split(' ');
    words.map(|word| if is_identity(word) { "(hidden)" } else { word }).collect::<Vec<_>>().join(" ")
}

#[test]
fn an_expired_receipt_is_stale() {
    let kind =
        |operation| of_reply(operation, "orders.fifo", 400, Some("InvalidParameterValue"), None).kind();
    assert_eq!((kind("settle"), kind("publish")), (ErrorKind::Stale, ErrorKind::Invalid));
}
