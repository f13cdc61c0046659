//! Finds a queue, and reads its settings.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use aws_sdk_sqs::types::QueueAttributeName as Attribute;
use serde_json::Value;

use super::connection::{Connection, Effect};
use super::errors::is_denial;
use super::names::Name;
use crate::broker::QueueStats;
use crate::error::{Error, ErrorKind, Result};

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
