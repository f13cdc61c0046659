//! Amazon SQS, over the official SDK.
//!
//! ```no_run
//! # async fn connect() -> windlass::Result<()> {
//! let broker = windlass::open("sqs://eu-central-1").await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Connect
//!
//! Credentials come from the environment, as for the AWS command line: variables, profiles, SSO, `aws login`, and the
//! roles of instances, containers and Kubernetes service accounts. So do the region for `sqs:`, `AWS_CA_BUNDLE`,
//! `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`. [`Sqs`] takes a configuration of the SDK instead.
//!
//! | parameter | meaning |
//! |---|---|
//! | `endpoint=http://localhost:4566` | a test server, or a private endpoint |
//! | `profile=work` | a profile, whose credentials override those in variables |
//! | `native_attributes=true` | see [Stored format](#stored-format) |
//! | `long_polls=false` | see [Requests](#requests) |
//! | `content_deduplication=true` | see [`Sqs::content_deduplication`] |
//!
//! | [setting](crate::connection::Settings) | on SQS |
//! |---|---|
//! | `host`, `port` | They replace those of `endpoint`. Without `endpoint` and `tls`, only this machine is reached by plain HTTP. |
//! | `user`, `password`, a credentials function | An access key id and its secret, without a session token. They are read again when SQS refuses them. |
//! | `tls` | It needs an `https://` endpoint. `server_name` is refused. |
//! | `startup_timeout_ms` | If it is set, `open` waits for SQS. By default, the broker connects at its first use. |
//! | `publish_timeout_ms` | Default: 9,000 ms. |
//! | `lease_ms` | The [visibility timeout](Sqs::visibility_timeout). |
//!
//! The [event](crate::connection::ConnectionEvent) `Connected` follows the first reply of a region. `Lost` follows when
//! requests no longer reach it.
//!
//! # Existing queues
//!
//! Name a queue by its name, its URL or its ARN. The last two also reach other accounts and regions. Requests go to the
//! endpoint of the region, not to the host in the URL.
//!
//! The dead-letter queue is the first of these. A source logs a warning if that queue is missing.
//!
//! 1. The [option](crate::source::SourceOptions) `dead_letter_queue`. A plain name is in the account of the queue.
//! 2. `orders.dlq` for `orders`, if it exists. SQS allows no dots in names, so this queue is named `orders-dlq` there.
//! 3. The target of the redrive policy. `create_queue` adds no `orders-dlq` to a queue with a policy.
//!
//! If the last two both exist, [`DeadLetters`](crate::dead_letters::DeadLetters) reads `orders-dlq` while it has
//! messages, and otherwise the target. The option chooses one of them.
//!
//! ## Redrive policies
//!
//! SQS moves a message after `maxReceiveCount` receives, whatever their reason. Set the count well above the attempts of
//! your retry policy. On a queue with a redrive policy:
//!
//! - [`browse`](crate::Broker::browse) is refused, and so is `DeadLetters` on such a dead-letter queue. Both are also
//!   refused without the permission to read the policy, except on `orders.dlq`.
//! - Nothing is prefetched. Raise `max_concurrent` for more throughput.
//! - If a message is requeued or postponed at its last receive, a copy replaces it, so that SQS counts from the start.
//!   The copy is delayed by at most 15 minutes.
//! - SQS can still move a healthy message after crashes, if the copy is refused, or on a FIFO queue, where a copy would
//!   lose its place.
//!
//! A message that SQS has moved has the cause `max_receive_count`, and is redriven to its own queue. Its age counts from
//! its `SentTimestamp`, and its attempts include each listing. Other messages without a record have the cause `unknown`
//! if only one queue has this target. Otherwise a redrive keeps them.
//!
//! SQS knows the origin only of messages that it has moved. To redrive the others in the AWS console, choose a destination.
//!
//! ## Amazon SNS
//!
//! Without raw delivery, SNS puts each message in an envelope. The option [`Body::Sns`](crate::source::Body::Sns) opens
//! it, and turns its attributes, `TopicArn` and `Subject` into headers. The signature is not checked. Other bodies pass
//! unchanged. Dead letters and redriven messages keep the envelope.
//!
//! ## FIFO queues and groups
//!
//! The names of FIFO queues end with `.fifo`. The header `MessageGroupId` sets the group of a message, and
//! `MessageDeduplicationId` its deduplication id. By default, all messages are in one group, and none is a duplicate.
//! On a standard queue, `MessageGroupId` names the tenant for fair queuing.
//!
//! The next message of a group is delivered when the previous one is settled, also if that takes several retries. Each
//! request receives only one message, because a larger reply could have several of one group. So the quota of SQS for
//! requests limits the rate: 300 a second, unless the queue has the mode for high throughput.
//!
//! Messages that SQS has moved stay in their group. So a listing shows at most 10 of each group, and a redrive does not
//! get past one that it keeps.
//!
//! # Requests
//!
//! Concurrent publishes to a queue share requests of up to 10 messages. A source with a backlog runs up to 64 receives at
//! once, and as many deletes. On a standard queue, a consumer with one worker or with keys runs one receive at a time,
//! to keep the order as far as SQS does.
//!
//! An idle source sends three receives a minute, each of which waits for 20 s. Stopping does not wait for such a long
//! poll. If it still receives a message, a task requeues that at once. If the process has ended, the message returns
//! after the visibility timeout. Both count as an [attempt](#attempts-are-deliveries).
//!
//! With `long_polls=false`, each receive waits for 2 s, and none outlives its source. That costs ten times the requests.
//! Queues with a `maxReceiveCount` of 1 always work this way.
//!
//! # Permissions
//!
//! Each action has the prefix `sqs:`.
//!
//! | task | on the queue | on its dead-letter queue |
//! |---|---|---|
//! | publish | `GetQueueUrl`, `SendMessage` | |
//! | consume | `GetQueueUrl`, `GetQueueAttributes`, `ReceiveMessage`, `DeleteMessage`, `ChangeMessageVisibility` | `GetQueueUrl`, `SendMessage` |
//! | `stats` | `GetQueueUrl`, `GetQueueAttributes` | |
//! | `browse` | `GetQueueUrl`, `GetQueueAttributes`, `ReceiveMessage`, `ChangeMessageVisibility` | |
//! | list dead letters | `GetQueueUrl`, `GetQueueAttributes` | `GetQueueUrl`, `GetQueueAttributes`, `ReceiveMessage`, `ChangeMessageVisibility` |
//! | redrive or purge | `GetQueueUrl`, `GetQueueAttributes`, `SendMessage` | `GetQueueUrl`, `GetQueueAttributes`, `ReceiveMessage`, `DeleteMessage`, `ChangeMessageVisibility`, `SendMessage` |
//! | `list_queues` | `ListQueues`, for the account | |
//! | `create_queue` | `CreateQueue` | `CreateQueue` |
//! | `delete_queue` | `GetQueueUrl`, `DeleteQueue` | |
//!
//! - Give consumers `SendMessage` on their queue, too, if you can. They need it to copy a message at its last receive, or
//!   a dead letter that its queue has refused.
//! - A consumer without `GetQueueAttributes` logs a warning, and cannot take a redrive policy into account.
//! - For existing queues, `create_queue` needs only `GetQueueUrl`, and `GetQueueAttributes` to see a redrive policy.
//! - Finding the origin of a dead letter with the cause `unknown` needs `ListDeadLetterSourceQueues`.
//! - With a KMS key of your own, receiving needs `kms:Decrypt`. Sending also needs `kms:GenerateDataKey`.
//!
//! # Limits
//!
//! - SQS deletes all messages after the retention period of their queue, even dead letters. For new queues,
//!   [`create_queue`](crate::Broker::create_queue) sets 14 days, which is the longest. Other tools often set 4 days.
//! - A retry is delayed by at most 12 hours, and [`publish_after`](crate::Broker::publish_after) by at most 15 minutes.
//! - A handler can run for at most 12 hours. Then SQS delivers its message again.
//! - Messages that wait for a retry count as [`in_flight`](crate::broker::QueueStats::in_flight). While a queue has
//!   about 120,000 messages in flight, consumers receive nothing.
//! - A message that is almost as large as SQS allows can lose the detail of its cause, or its headers, when it is
//!   dead-lettered.
//!
//! ## Attempts are deliveries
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
//! # Stored format
//!
//! Other programs can send messages with only a body. Message attributes become headers. To read messages of windlass,
//! note that:
//!
//! - A body that SQS does not take as text, such as binary data, is sent as `data:;base64,AP8=`.
//! - The attribute `windlass-id` has the id, and `windlass-properties` has the headers and properties as JSON.
//! - A redriven or copied message keeps the attributes with which it was received. The header
//!   `windlass-earlier-deliveries` of a copy adds to its attempt.
//!
//! With `native_attributes`, dead letters keep their attributes, too. Up to 8 headers with text or bytes are sent as
//! attributes instead of JSON. SQS allows 10 attributes. So a message that arrived with 9 can get a new id, and one with
//! 10 has no room for its cause.

mod backend;
mod connection;
mod deliveries;
mod driver;
mod errors;
mod http;
mod inspection;
mod long_poll;
mod message;
mod name;
mod options;
mod origins;
mod publisher;
mod queue;
mod receiver;
mod sender;
mod sns;
mod targets;

pub use self::options::Sqs;
pub(crate) use self::options::connect;
