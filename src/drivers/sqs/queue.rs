//! The requests about a queue itself: finds, creates and purges it, and reads its settings and counts.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aws_sdk_sqs::error::ProvideErrorMetadata;
use aws_sdk_sqs::types::QueueAttributeName as Attribute;
use serde_json::Value;

use super::connection::{Connection, Effect};
use super::errors::{is_denial, is_inaccessible};
use super::names::Name;
use crate::broker::QueueStats;
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Error, ErrorKind, Result};

pub(super) const CREATE: &str = "create queue";

/// The time for which SQS keeps a message, in seconds: 14 days, the longest.
const RETENTION: &str = "1209600";

/// SQS refuses the name of a deleted queue for 60 s. These are the timeout and the pause for that wait.
const NAME_REUSE_TIMEOUT: Duration = Duration::from_secs(75);
const NAME_REUSE_PAUSE: Duration = Duration::from_secs(3);

/// SQS accepts only one `PurgeQueue` in 60 s. These are the timeout and the pause for that wait.
const PURGE_TIMEOUT: Duration = Duration::from_secs(75);
const PURGE_PAUSE: Duration = Duration::from_secs(3);

/// The redrive policy of a queue.
#[derive(Clone, Default, PartialEq)]
pub(super) enum Policy {
    None,
    /// SQS moves a message to `target` instead of delivering it more than `receives` times.
    Moves {
        target: String,
        receives: u32,
    },
    /// The permission to read the policy is missing.
    #[default]
    Unknown,
}

impl Policy {
    /// Returns true if SQS would move a message instead of delivering it again after this many receives.
    pub(super) fn moves_after(&self, count: u32) -> bool {
        matches!(self, Self::Moves { receives, .. } if count >= *receives)
    }
}

/// The attributes of a queue. Servers that imitate SQS lack some of them.
#[derive(Clone, Default)]
pub(super) struct Settings {
    pub(super) policy: Policy,
    pub(super) created_at: Option<u64>,
    pub(super) retention: Option<Duration>,
    pub(super) max_bytes: Option<usize>,
    /// True if a deduplication id counts only within its message group, as in high throughput mode.
    pub(super) deduplicates_by_group: bool,
    pub(super) ready: u64,
    pub(super) in_flight: u64,
}

/// A queue whose URL is known.
#[derive(Clone)]
pub(super) struct Queue {
    pub(super) connection: Arc<Connection>,
    /// The name, the URL or the ARN, as the user has written it.
    pub(super) text: String,
    pub(super) url: String,
    /// The operation that errors name.
    pub(super) operation: &'static str,
}

impl Queue {
    pub(super) async fn find(
        connection: &Arc<Connection>,
        operation: &'static str,
        text: &str,
    ) -> Result<Self> {
        let url = connection.url(operation, text).await?;
        Ok(Self { connection: Arc::clone(connection), text: text.to_owned(), url, operation })
    }

    pub(super) fn name(&self) -> Name<'_> {
        Name::new(&self.text)
    }

    /// Names another queue in the form of this one. Returns `None` if it is in another account or region.
    pub(super) fn sibling(&self, other: &str) -> Option<String> {
        let (name, region) = (Name::new(other), self.connection.region_of(&self.text));
        let is_near = name.account().is_none_or(|account| Some(account) == Name::new(&self.url).account())
            && name.region().is_none_or(|other| other == region);
        is_near.then(|| self.name().sibling(other))
    }

    pub(super) async fn stats(&self) -> Result<QueueStats> {
        let all = self.attributes().await?;
        let count = |name| all.get(&name)?.parse().ok();
        Ok(QueueStats {
            ready: count(Attribute::ApproximateNumberOfMessages).unwrap_or(0),
            delayed: count(Attribute::ApproximateNumberOfMessagesDelayed),
            in_flight: count(Attribute::ApproximateNumberOfMessagesNotVisible),
        })
    }

    pub(super) async fn policy(&self) -> Result<Policy> {
        Ok(self.settings().await?.policy)
    }

    /// Returns the default if the permission is missing.
    pub(super) async fn settings(&self) -> Result<Settings> {
        let all = match self.attributes().await {
            Err(error) if is_denial(&error) => return Ok(Settings::default()),
            all => all?,
        };
        let policy = match all.get(&Attribute::RedrivePolicy).filter(|text| !text.is_empty()) {
            Some(text) => read_policy(self.name(), text).ok_or_else(|| {
                let text = format!(
                    "the redrive policy `{text}` has no valid `deadLetterTargetArn`; correct the policy"
                );
                Error::new(ErrorKind::Invalid, self.operation)
                    .with_message(text)
                    .with_context("queue", &self.text)
            })?,
            None => Policy::None,
        };
        let number = |name| all.get(&name)?.parse::<u64>().ok();
        Ok(Settings {
            policy,
            created_at: number(Attribute::CreatedTimestamp),
            retention: number(Attribute::MessageRetentionPeriod).map(Duration::from_secs),
            max_bytes: number(Attribute::MaximumMessageSize).and_then(|bytes| bytes.try_into().ok()),
            deduplicates_by_group: all
                .get(&Attribute::DeduplicationScope)
                .is_some_and(|scope| scope == "messageGroup"),
            ready: number(Attribute::ApproximateNumberOfMessages).unwrap_or(0),
            in_flight: number(Attribute::ApproximateNumberOfMessagesNotVisible).unwrap_or(0),
        })
    }

    async fn attributes(&self) -> Result<HashMap<Attribute, String>> {
        let found = self.connection.call(self.operation, &self.text, Effect::Idempotent, |client| {
            client.get_queue_attributes().queue_url(&self.url).attribute_names(Attribute::All).send()
        });
        Ok(found.await?.attributes.unwrap_or_default())
    }
}

fn read_policy(queue: Name<'_>, text: &str) -> Option<Policy> {
    let policy: Value = serde_json::from_str(text).ok()?;
    // SQS allows only targets in the same account and region.
    let target = queue.sibling(policy["deadLetterTargetArn"].as_str()?);
    // The count is a number or a string. The default of SQS is 10.
    let receives = policy["maxReceiveCount"].to_string().trim_matches('"').parse().unwrap_or(10);
    Some(Policy::Moves { target, receives })
}

/// Creates a queue, or accepts the one that exists.
pub(super) async fn create(connection: &Connection, queue: &str) -> Result<()> {
    create_by(connection, queue, SystemClock.now() + NAME_REUSE_TIMEOUT).await
}

/// Like [`create`], but returns `Refused` instead of waiting for the name of a deleted queue.
pub(super) async fn create_now(connection: &Connection, queue: &str) -> Result<()> {
    create_by(connection, queue, SystemClock.now()).await
}

/// Creates a queue, and waits until `end` for its name to be free. If it may not be created, it is enough that it
/// exists.
async fn create_by(connection: &Connection, queue: &str, end: Instant) -> Result<()> {
    let name = Name::new(queue);
    let refusal = if name.is_plain() {
        match Box::pin(request_creation(connection, queue, end)).await {
            Err(error) if is_denial(&error) => error,
            created => return created,
        }
    } else {
        // `CreateQueue` takes no account, so it could create the queue in the wrong one.
        let text = format!(
            "queue \"{}\" does not exist, and cannot be created from a URL or ARN; create it by name in \
             its own AWS account",
            name.native()
        );
        Error::new(ErrorKind::Invalid, CREATE).with_message(text)
    };
    let found = connection.find_url(CREATE, queue).await;
    found.map(drop).map_err(|error| if is_inaccessible(&error) { refusal } else { error })
}

/// Sends `CreateQueue`, and waits until the queue can be used.
async fn request_creation(connection: &Connection, queue: &str, end: Instant) -> Result<()> {
    let name = Name::new(queue);
    // Returns true once the queue exists, and false while the name of a deleted queue is still blocked.
    let create = || {
        connection.call(CREATE, queue, Effect::Idempotent, |client| {
            let request = client.create_queue().queue_name(name.native());
            let mut request = request.attributes(Attribute::MessageRetentionPeriod, RETENTION);
            if name.is_fifo() {
                request = request.attributes(Attribute::FifoQueue, "true");
            }
            async move {
                let Err(error) = request.send().await else { return Ok(true) };
                match error.code().unwrap_or_default() {
                    // The queue has other settings. Consumers can work with all of them.
                    code if code.ends_with("Exists") => Ok(true),
                    code if code.ends_with("DeletedRecently") && SystemClock.now() < end => Ok(false),
                    _ => Err(error),
                }
            }
        })
    };
    let mut is_created = create().await?;
    if !is_created {
        tracing::warn!(
            target: "windlass::sqs", queue,
            "a queue with this name was deleted recently; waiting up to a minute until SQS allows it to \
             be created again"
        );
    }
    while !is_created {
        SystemClock.sleep(NAME_REUSE_PAUSE).await;
        is_created = create().await?;
    }
    connection.note_creation(queue, true);
    // Other processes do not know that the queue is new.
    match connection.find_url(CREATE, queue).await {
        Err(error) if !is_inaccessible(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Empties a queue.
///
/// An earlier purge does not promise to delete later messages. So this waits until they are gone, or SQS accepts
/// another.
pub(super) async fn purge(queue: &Queue) -> Result<()> {
    let end = after(SystemClock.now(), PURGE_TIMEOUT);
    let mut has_warned = false;
    while !request_purge(queue, end).await? && has_messages(queue).await? {
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(target: "windlass::sqs", queue = queue.text, "waiting up to a minute, because SQS is still purging the queue");
        }
        SystemClock.sleep(PURGE_PAUSE).await;
    }
    Ok(())
}

/// Returns false if another purge is in progress. After `end`, that is an error.
async fn request_purge(queue: &Queue, end: Instant) -> Result<bool> {
    let was_sent = AtomicBool::new(false);
    let sent = queue.connection.call(queue.operation, &queue.text, Effect::Idempotent, |client| {
        let request = client.purge_queue().queue_url(&queue.url);
        // If a reply is lost, the repeated request meets its own purge.
        let is_repeated = was_sent.swap(true, Ordering::Relaxed);
        async move {
            let Err(error) = request.send().await else { return Ok(true) };
            let is_in_progress = error.code().is_some_and(|code| code.ends_with("PurgeQueueInProgress"));
            if is_in_progress && SystemClock.now() < end { Ok(is_repeated) } else { Err(error) }
        }
    });
    sent.await
}

async fn has_messages(queue: &Queue) -> Result<bool> {
    let stats = queue.stats().await?;
    Ok(stats.ready > 0 || stats.delayed > Some(0) || stats.in_flight > Some(0))
}
