//! All requests except receiving and settling, and the errors of all requests.

use std::collections::HashMap;
use std::error::Error as StdError;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use aws_config::{BehaviorVersion, SdkConfig};
use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::{Builder, retry::RetryConfig, timeout::TimeoutConfig};
use aws_sdk_sqs::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_sqs::types::QueueAttributeName;
use uuid::Uuid;

use super::message;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Message};
use crate::queue::missing;

/// The time limits for one try, and for all tries of a request. The engine waits for 10 s.
const TRY_LIMIT: Duration = Duration::from_secs(3);
pub(super) const LIMIT: Duration = Duration::from_secs(9);

/// The time for which SQS keeps a message, in seconds: 14 days, the longest.
const RETENTION: &str = "1209600";

pub(super) struct Requests {
    pub(super) client: Client,
    /// The client for receiving. It has no time limit and tries once, because SQS still hides the messages of a request
    /// that was given up.
    pub(super) receiver: Client,
    pub(super) visibility_timeout: Duration,
    /// The URLs of queues by name. They never change, even if a queue is deleted and created again.
    urls: Mutex<HashMap<String, String>>,
}

impl Requests {
    pub(super) fn new(config: &SdkConfig, visibility_timeout: Duration) -> Self {
        let mut builder = Builder::from(config).behavior_version(BehaviorVersion::latest());
        if config.http_client().is_none() {
            builder = builder.http_client(super::http_client());
        }
        let connect = TimeoutConfig::builder().connect_timeout(TRY_LIMIT);
        let limits = connect.clone().operation_attempt_timeout(TRY_LIMIT).operation_timeout(LIMIT);
        let tries = RetryConfig::standard().with_initial_backoff(Duration::from_millis(100));
        let receiver = builder.clone().retry_config(RetryConfig::disabled()).timeout_config(connect.build());
        let client = builder.retry_config(tries).timeout_config(limits.build());
        Self {
            client: Client::from_conf(client.build()),
            receiver: Client::from_conf(receiver.build()),
            visibility_timeout,
            urls: Mutex::default(),
        }
    }

    /// Returns the URL of a queue, which all other requests need.
    pub(super) async fn url(&self, operation: &'static str, queue: &str) -> Result<String> {
        let known = self.urls.lock().unwrap_or_else(PoisonError::into_inner).get(queue).cloned();
        if let Some(url) = known {
            return Ok(url);
        }
        check_name(operation, queue)?;
        let found = self.client.get_queue_url().queue_name(native_name(queue)).send().await;
        let found = found.map_err(|error| classify(operation, queue, error))?;
        let url = found.queue_url.unwrap_or_default();
        self.urls.lock().unwrap_or_else(PoisonError::into_inner).insert(queue.to_owned(), url.clone());
        Ok(url)
    }

    pub(super) async fn send(&self, queue: &str, message: &Message, delay: Duration) -> Result<()> {
        let unroutable = |error: Error| match error.kind() {
            ErrorKind::NotFound => Error::new(ErrorKind::Unroutable, "publish"),
            _ => error,
        };
        let url = self.url("publish", queue).await.map_err(unroutable)?;
        let mut request = self.client.send_message().queue_url(url).message_body(message::body(message));
        request = request.set_message_attributes(Some(message::attributes(message)?));
        if !delay.is_zero() {
            request = request.delay_seconds(seconds(delay));
        }
        if is_fifo(queue) {
            let header = |name| message.headers().get(name).and_then(HeaderValue::as_str).map(str::to_owned);
            let unique = || Uuid::new_v4().to_string();
            // A dead letter must not wait until the previous one is settled.
            let is_dead = native_name(queue).ends_with("-dlq.fifo");
            let group = if is_dead { unique() } else { header(message::GROUP).unwrap_or("windlass".into()) };
            let deduplication = header(message::DEDUPLICATION).unwrap_or_else(unique);
            request = request.message_group_id(group).message_deduplication_id(deduplication);
        }
        let sent = request.send().await.map(drop).map_err(|error| classify("publish", queue, error));
        sent.map_err(|error| match error.kind() {
            // An earlier try may have succeeded.
            ErrorKind::Disconnected | ErrorKind::Timeout | ErrorKind::Other => {
                Error::new(ErrorKind::Unconfirmed, "publish").with_source(error)
            }
            _ => unroutable(error),
        })
    }

    /// Creates a queue, or accepts the one that exists.
    pub(super) async fn create(&self, queue: &str) -> Result<()> {
        check_name("create queue", queue)?;
        let request = self.client.create_queue().queue_name(native_name(queue));
        let mut request = request.attributes(QueueAttributeName::MessageRetentionPeriod, RETENTION);
        if is_fifo(queue) {
            request = request.attributes(QueueAttributeName::FifoQueue, "true");
        }
        match request.send().await {
            // The queue has other settings. Consumers can work with all of them.
            Err(error) if error.code().is_some_and(|code| code.ends_with("Exists")) => Ok(()),
            created => created.map(drop).map_err(|error| classify("create queue", queue, error)),
        }
    }

    pub(super) async fn delete(&self, queue: &str) -> Result<()> {
        let url = self.url("delete queue", queue).await?;
        let deleted = self.client.delete_queue().queue_url(url).send().await;
        deleted.map(drop).map_err(|error| classify("delete queue", queue, error))
    }

    pub(super) async fn attributes<const N: usize>(
        &self,
        operation: &'static str,
        queue: &str,
        names: [QueueAttributeName; N],
    ) -> Result<[Option<String>; N]> {
        let request = self.client.get_queue_attributes().queue_url(self.url(operation, queue).await?);
        let found = request.set_attribute_names(Some(names.to_vec())).send().await;
        let mut found =
            found.map_err(|error| classify(operation, queue, error))?.attributes.unwrap_or_default();
        Ok(names.map(|name| found.remove(&name)))
    }
}

/// Returns the name of a queue in SQS, which allows only the dot of `.fifo`.
pub(super) fn native_name(queue: &str) -> String {
    let Some(origin) = queue.strip_suffix(".dlq") else { return queue.to_owned() };
    match origin.strip_suffix(".fifo") {
        Some(name) => format!("{name}-dlq.fifo"),
        None => format!("{origin}-dlq"),
    }
}

/// Refuses the names that dead-letter queues have in SQS. Otherwise, consumers would not know what they are.
fn check_name(operation: &'static str, queue: &str) -> Result<()> {
    let native = queue.strip_suffix(".dlq").unwrap_or(queue);
    let name = match (native.strip_suffix("-dlq"), native.strip_suffix("-dlq.fifo")) {
        (Some(origin), _) => format!("{origin}.dlq"),
        (_, Some(origin)) => format!("{origin}.fifo.dlq"),
        _ => return Ok(()),
    };
    let text = format!("`{native}` is a dead-letter queue, whose name is `{name}` here");
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}

pub(super) fn is_fifo(queue: &str) -> bool {
    native_name(queue).ends_with(".fifo")
}

/// Returns whole seconds, rounded up.
pub(super) fn seconds(duration: Duration) -> i32 {
    let seconds = duration.as_secs() + u64::from(duration.subsec_nanos() > 0);
    i32::try_from(seconds).unwrap_or(i32::MAX)
}

/// Maps an error of the SDK.
pub(super) fn classify<E>(operation: &'static str, queue: &str, error: SdkError<E>) -> Error
where
    E: ProvideErrorMetadata + StdError + Send + Sync + 'static,
{
    let queue = native_name(queue);
    let kind = match &error {
        SdkError::ServiceError(_) => return refused(operation, &queue, error.code(), error.message()),
        SdkError::TimeoutError(_) => ErrorKind::Timeout,
        SdkError::DispatchFailure(failure) if failure.is_timeout() => ErrorKind::Timeout,
        SdkError::DispatchFailure(_) => ErrorKind::Disconnected,
        _ => ErrorKind::Other,
    };
    Error::new(kind, operation).with_context("queue", queue).with_source(error)
}

/// Maps an error code of SQS.
pub(super) fn refused(
    operation: &'static str,
    queue: &str,
    code: Option<&str>,
    message: Option<&str>,
) -> Error {
    let code = code.unwrap_or_default();
    let kind = match code.rsplit('.').next().unwrap_or_default() {
        "QueueDoesNotExist" | "NonExistentQueue" => return missing(operation, queue),
        "ReceiptHandleIsInvalid" | "MessageNotInflight" => ErrorKind::Stale,
        // An expired receipt, or a delivery that is 12 hours old. The other parameters of this operation are valid.
        "InvalidParameterValue" if operation == "settle" => ErrorKind::Stale,
        // Each error has one name in the current protocol, and one in the older protocol.
        "UnrecognizedClientException" | "InvalidClientTokenId" => ErrorKind::Unauthorized,
        "InvalidSignatureException" | "SignatureDoesNotMatch" => ErrorKind::Unauthorized,
        "InvalidParameterValue" | "InvalidMessageContents" => ErrorKind::Invalid,
        // The engine repeats settlements after this kind.
        "InternalError" | "InternalFailure" | "ServiceUnavailable" | "RequestThrottled"
            if operation == "settle" =>
        {
            ErrorKind::Disconnected
        }
        "InternalError" | "InternalFailure" | "ServiceUnavailable" => ErrorKind::Other,
        _ => ErrorKind::Refused,
    };
    let text = format!("{code}: {}", message.unwrap_or_default());
    Error::new(kind, operation).with_message(text).with_context("queue", queue)
}

#[test]
fn an_expired_receipt_is_stale() {
    let kind = |operation| refused(operation, "orders.fifo", Some("InvalidParameterValue"), None).kind();
    assert_eq!((kind("settle"), kind("publish")), (ErrorKind::Stale, ErrorKind::Invalid));
}

#[test]
fn dead_letter_queues_have_names_that_sqs_allows() {
    let names = [
        ("orders", "orders"),
        ("orders.dlq", "orders-dlq"),
        ("orders.fifo", "orders.fifo"),
        ("orders.fifo.dlq", "orders-dlq.fifo"),
    ];
    for (queue, expected) in names {
        assert_eq!(native_name(queue), expected);
        assert!(check_name("open", queue).is_ok());
        let refused = check_name("open", expected).err().map(|error| error.to_string());
        assert_eq!(refused.is_some(), queue != expected);
        assert!(refused.is_none_or(|error| error.contains(queue)));
    }
}
