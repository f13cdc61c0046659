//! Amazon SQS, over the official SDK.
//!
//! ```no_run
//! # async fn connect() -> windlass::Result<()> {
//! let broker = windlass::open("sqs://eu-central-1").await?;
//! # Ok(())
//! # }
//! ```
//!
//! Credentials come from the environment, as for the AWS command line: variables, profiles, SSO, and the roles of
//! instances, containers and Kubernetes service accounts. So does the region for `sqs:`. Add
//! `?endpoint=http://localhost:4566` for a local test server. [`Sqs`] takes a configuration of the SDK instead.
//!
//! # Attempts are deliveries
//!
//! SQS counts how often it has delivered a message, not how often a handler has failed. So
//! [`Message::attempt`](crate::Message::attempt) also grows when a process dies, when a shutdown interrupts a handler,
//! when a prefetched message returns to the queue, and when [`browse`](crate::Broker::browse) reads a message. Such a
//! message has fewer retries left before it is dead-lettered. A consumer does not count the deliveries that it has itself
//! postponed during an [outage](crate::guide::failures#outages).
//!
//! The retry policy applies only when a handler returns. A message that crashes its process each time is dead-lettered
//! after 1,000 deliveries, with the cause `too_many_deliveries`.
//!
//! # Queues
//!
//! - SQS allows no dots in names, so the dead-letter queue `orders.dlq` is named `orders-dlq` there.
//! - Remove the redrive policy of a queue. With it, SQS moves messages away, perhaps before their last retry.
//!   [`source`](crate::Broker::source) logs a warning.
//! - SQS deletes all messages after the retention period of their queue, even dead letters. For new queues,
//!   [`create_queue`](crate::Broker::create_queue) sets 14 days, which is the longest. Other tools often set 4 days.
//! - A retry is delayed by at most 12 hours, and [`publish_after`](crate::Broker::publish_after) by at most 15 minutes.
//! - A handler can run for at most 12 hours. Then SQS delivers its message again.
//! - Messages that wait for a retry count as [`in_flight`](crate::broker::QueueStats::in_flight). While a queue has
//!   about 120,000 messages in flight, consumers receive nothing.
//! - A message that is almost as large as SQS allows can lose the detail of its cause, or its headers, when it is
//!   dead-lettered.
//!
//! # Permissions
//!
//! | permission | needed for |
//! |---|---|
//! | `sqs:GetQueueUrl` | everything |
//! | `sqs:SendMessage` | publishing, and consuming: on the queue and on its dead-letter queue |
//! | `sqs:ReceiveMessage`, `sqs:DeleteMessage`, `sqs:ChangeMessageVisibility` | consuming |
//! | `sqs:CreateQueue`, `sqs:DeleteQueue` | [`create_queue`](crate::Broker::create_queue), [`delete_queue`](crate::Broker::delete_queue) |
//! | `sqs:GetQueueAttributes` | [`stats`](crate::Broker::stats), and redriving and purging dead letters |
//!
//! # FIFO queues
//!
//! The names of FIFO queues end with `.fifo`. The header `MessageGroupId` sets the group of a message, and
//! `MessageDeduplicationId` its deduplication id. By default, all messages are in one group, and none is a duplicate.
//!
//! The next message of a group is delivered when the previous one is settled, also if that takes several retries. FIFO
//! queues are slower, because each request receives only one message. A larger batch could have several messages of one
//! group.
//!
//! # Messages of other programs
//!
//! Other programs can send messages with only a body. Message attributes become headers. To read messages of windlass,
//! note that:
//!
//! - A body that SQS does not take as text, such as binary data, is sent as `data:;base64,AP8=`.
//! - The attribute `windlass-id` has the id, and `windlass-properties` has the headers and properties as JSON.

mod driver;
mod message;
mod requests;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_sdk_sqs::types::QueueAttributeName;
use aws_smithy_http_client::tls::{Provider, rustls_provider::CryptoMode};
use futures::future::BoxFuture;

use self::driver::SqsDriver;
use self::requests::{Requests, is_fifo};
use crate::broker::{Backend, Broker, QueueStats};
use crate::clock::SystemClock;
use crate::engine::Engine;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::dead_letter_queue;
use crate::source::MessageSource;

/// The longest delay of a new message.
const LONGEST_DELAY: Duration = Duration::from_secs(900);

/// The options of a connection to Amazon SQS.
///
/// ```no_run
/// # fn connect(sdk_config: aws_config::SdkConfig) -> windlass::Result<()> {
/// use std::time::Duration;
/// use windlass::sqs::Sqs;
///
/// let broker = Sqs::new(sdk_config).visibility_timeout(Duration::from_secs(120)).broker()?;
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct Sqs {
    config: SdkConfig,
    visibility_timeout: Duration,
}

impl Sqs {
    /// Uses the region, the credentials, the endpoint and the HTTP client of this configuration.
    pub fn new(config: SdkConfig) -> Self {
        Self { config, visibility_timeout: Duration::from_secs(60) }
    }

    /// Sets the time after which the messages of a dead process are delivered again. Default: 60 s.
    ///
    /// Rounded down to whole seconds, and limited to 4 s to 12 hours. Consumers renew it while a handler runs.
    pub fn visibility_timeout(mut self, timeout: Duration) -> Self {
        self.visibility_timeout = Duration::from_secs(timeout.as_secs().clamp(4, 43_200));
        self
    }

    /// Creates the broker. It connects when it is used.
    ///
    /// # Errors
    ///
    /// `Invalid` if the configuration has no region.
    pub fn broker(self) -> Result<Broker> {
        if self.config.region().is_none() {
            let text = "there is no region; write `sqs://eu-central-1`, or set AWS_REGION";
            return Err(Error::new(ErrorKind::Invalid, "open").with_message(text));
        }
        let requests = Arc::new(Requests::new(&self.config, self.visibility_timeout));
        Ok(Broker::new(SqsBackend { requests }))
    }
}

impl fmt::Debug for Sqs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sqs").field("visibility_timeout", &self.visibility_timeout).finish_non_exhaustive()
    }
}

/// Opens `sqs:`, `sqs://region` or `sqs://region?endpoint=url`.
pub(crate) async fn open(url: &str) -> Result<Broker> {
    let (scheme, parameters) = url.split_once('?').unwrap_or((url, ""));
    let region = scheme.trim_start_matches("sqs:").trim_start_matches("//");
    let endpoint = parameters.strip_prefix("endpoint=");
    let is_region = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if !region.chars().all(is_region) || endpoint.is_none() && !parameters.is_empty() {
        let text = "write `sqs:`, `sqs://eu-central-1` or `sqs://eu-central-1?endpoint=http://localhost:4566`, and set \
                    the credentials in the environment";
        return Err(Error::new(ErrorKind::Invalid, "open").with_message(text));
    }
    let mut loader = aws_config::defaults(BehaviorVersion::latest()).http_client(http_client());
    if !region.is_empty() {
        loader = loader.region(Region::new(region.to_owned()));
    }
    if let Some(endpoint) = endpoint {
        loader = loader.endpoint_url(endpoint);
    }
    Sqs::new(loader.load().await).broker()
}

fn http_client() -> aws_sdk_sqs::config::SharedHttpClient {
    aws_smithy_http_client::Builder::new().tls_provider(Provider::Rustls(CryptoMode::Ring)).build_https()
}

struct SqsBackend {
    requests: Arc<Requests>,
}

impl Backend for SqsBackend {
    fn system(&self) -> &'static str {
        "aws_sqs"
    }

    fn needs_serial_publishing(&self, queue: &str) -> bool {
        is_fifo(queue)
    }

    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            let url = self.requests.url("open", queue).await?;
            match self.requests.attributes("open", queue, [QueueAttributeName::RedrivePolicy]).await {
                Ok([Some(policy)]) => tracing::warn!(
                    target: "windlass::sqs",
                    queue,
                    policy,
                    "SQS moves messages out of this queue by itself, perhaps before their last retry; remove the \
                     redrive policy of the queue"
                ),
                // Consumers need no permission to read attributes.
                Err(error) if error.kind() != ErrorKind::Refused => return Err(error),
                Ok([None]) | Err(_) => {}
            }
            let driver = SqsDriver::new(Arc::clone(&self.requests), queue, url);
            Ok(Arc::new(Engine::new(driver, Arc::new(SystemClock))) as Arc<dyn MessageSource>)
        })
    }

    fn publish<'a>(&'a self, queue: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        self.publish_after(queue, message, Duration::ZERO)
    }

    fn publish_after<'a>(
        &'a self,
        queue: &'a str,
        message: Message,
        delay: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let refused = |kind, text| Err(Error::new(kind, "publish").with_message(text));
            if delay > LONGEST_DELAY {
                return refused(
                    ErrorKind::Invalid,
                    "SQS delays a message by at most 15 minutes; publish it later",
                );
            }
            if !delay.is_zero() && is_fifo(queue) {
                return refused(ErrorKind::Unsupported, "SQS cannot delay single messages of a FIFO queue");
            }
            self.requests.send(queue, &message, delay).await
        })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // If only the longer name of the dead-letter queue is refused, no queue is created.
            self.requests.create(&dead_letter_queue(queue)).await?;
            self.requests.create(queue).await
        })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match self.requests.delete(queue).await {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                deleted => deleted,
            }
        })
    }

    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            let names = [
                QueueAttributeName::ApproximateNumberOfMessages,
                QueueAttributeName::ApproximateNumberOfMessagesDelayed,
                QueueAttributeName::ApproximateNumberOfMessagesNotVisible,
            ];
            let counts = self.requests.attributes("stats", queue, names).await?;
            let [ready, delayed, in_flight] = counts.map(|count| count.and_then(|count| count.parse().ok()));
            Ok(QueueStats { ready: ready.unwrap_or(0), delayed, in_flight })
        })
    }

    fn browse<'a>(&'a self, queue: &'a str, limit: usize) -> BoxFuture<'a, Result<Vec<Message>>> {
        Box::pin(async move {
            let url = self.requests.url("browse", queue).await?;
            SqsDriver::new(Arc::clone(&self.requests), queue, url).browse(limit).await
        })
    }
}
