//! Finds a queue, and reads its settings.

use std::sync::Arc;

use aws_sdk_sqs::types::QueueAttributeName;
use serde_json::Value;

use super::connection::{Connection, Effect};
use super::errors::is_denial;
use super::names::Name;
use crate::broker::QueueStats;
use crate::error::{Error, ErrorKind, Result};

/// The redrive policy of a queue.
pub(super) enum Policy {
    None,
    /// SQS moves a message to `target` instead of delivering it more than `receives` times.
    Moves {
        target: String,
        receives: u32,
    },
    /// The permission to read the policy is missing.
    Unknown,
}

/// A queue whose URL is known.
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
        let counts = self.attributes([
            QueueAttributeName::ApproximateNumberOfMessages,
            QueueAttributeName::ApproximateNumberOfMessagesDelayed,
            QueueAttributeName::ApproximateNumberOfMessagesNotVisible,
        ]);
        let [ready, delayed, in_flight] = counts.await?.map(|count| count?.parse().ok());
        Ok(QueueStats { ready: ready.unwrap_or(0), delayed, in_flight })
    }

    pub(super) async fn policy(&self) -> Result<Policy> {
        match self.attributes([QueueAttributeName::RedrivePolicy]).await {
            Ok([Some(text)]) if !text.is_empty() => read_policy(self.name(), &text).ok_or_else(|| {
                let text = format!("the redrive policy `{text}` lacks a target; correct it");
                Error::new(ErrorKind::Invalid, self.operation)
                    .with_message(text)
                    .with_context("queue", &self.text)
            }),
            Ok(_) => Ok(Policy::None),
            Err(error) if is_denial(&error) => Ok(Policy::Unknown),
            Err(error) => Err(error),
        }
    }

    async fn attributes<const N: usize>(
        &self,
        names: [QueueAttributeName; N],
    ) -> Result<[Option<String>; N]> {
        let found = self.connection.call(self.operation, &self.text, Effect::Idempotent, |client| {
            client
                .get_queue_attributes()
                .queue_url(&self.url)
                .set_attribute_names(Some(names.to_vec()))
                .send()
        });
        let mut found = found.await?.attributes.unwrap_or_default();
        Ok(names.map(|name| found.remove(&name)))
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
