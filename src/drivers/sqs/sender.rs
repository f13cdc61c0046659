//! Sends the messages for one queue, alone or in a batch.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use aws_sdk_sqs::types::{
    MessageSystemAttributeNameForSends as SystemName, MessageSystemAttributeValue as SystemValue,
    SendMessageBatchRequestEntry as Entry,
};

use super::connection::{Connection, Effect};
use super::deliveries::BATCH;
use super::errors::{is_absent, is_unsent, of_reply};
use super::message::{Attributes, incomplete, size};
use super::names::Name;
use super::publisher::seconds;
use crate::drivers::shared::publishing::batcher::{Item, Limits, Outlet};
use crate::error::{Error, ErrorKind, Result};

/// The parts of a request that stores a message.
#[derive(Clone)]
pub(super) struct Draft {
    pub(super) body: String,
    pub(super) attributes: Attributes,
    /// `None` stands for the delay of the queue.
    pub(super) delay: Option<Duration>,
    pub(super) group: Option<String>,
    pub(super) deduplication: Option<String>,
    pub(super) trace: Option<String>,
    /// True for a FIFO queue. On a standard queue, a group has no order.
    pub(super) has_order: bool,
}

impl Draft {
    pub(super) fn new(queue: &str, body: String, attributes: Attributes) -> Self {
        let has_order = Name::new(queue).is_fifo();
        Self { body, attributes, delay: None, group: None, deduplication: None, trace: None, has_order }
    }

    fn system_attributes(&self) -> Result<Option<HashMap<SystemName, SystemValue>>> {
        let value = |text| SystemValue::builder().data_type("String").string_value(text).build();
        let trace = self.trace.as_ref().map(value).transpose().map_err(incomplete)?;
        Ok(trace.map(|trace| HashMap::from([(SystemName::AwsTraceHeader, trace)])))
    }

    fn entry(&self, index: usize) -> Result<Entry> {
        Entry::builder()
            .id(index.to_string())
            .message_body(&self.body)
            .set_message_attributes(Some(self.attributes.clone()))
            .set_message_system_attributes(self.system_attributes()?)
            .set_delay_seconds(self.delay.map(seconds))
            .set_message_group_id(self.group.clone())
            .set_message_deduplication_id(self.deduplication.clone())
            .build()
            .map_err(incomplete)
    }
}

impl Item for Draft {
    fn bytes(&self) -> usize {
        size(&self.body, &self.attributes)
    }

    fn group(&self) -> Option<&str> {
        self.group.as_deref().filter(|_| self.has_order)
    }
}

pub(super) struct Sender {
    connection: Arc<Connection>,
    queue: String,
    limit: Duration,
    /// True from a request that could not connect until SQS replies again.
    is_unreachable: AtomicBool,
}

impl Sender {
    pub(super) fn new(connection: Arc<Connection>, queue: &str, limit: Duration) -> Self {
        Self { connection, queue: queue.to_owned(), limit, is_unreachable: AtomicBool::new(false) }
    }

    async fn send_one(&self, url: &str, draft: &Draft) -> Result<()> {
        let system = draft.system_attributes()?;
        let sent = self.connection.call("publish", &self.queue, Effect::Stores(self.limit), |client| {
            client
                .send_message()
                .queue_url(url)
                .message_body(&draft.body)
                .set_message_attributes(Some(draft.attributes.clone()))
                .set_message_system_attributes(system.clone())
                .set_delay_seconds(draft.delay.map(seconds))
                .set_message_group_id(draft.group.clone())
                .set_message_deduplication_id(draft.deduplication.clone())
                .send()
        });
        sent.await?.message_id.map(drop).ok_or_else(no_id)
    }

    async fn send_batch(&self, url: &str, drafts: &[Draft]) -> Result<Vec<Result<()>>> {
        let entries: Vec<_> =
            drafts.iter().enumerate().map(|(index, draft)| draft.entry(index)).collect::<Result<_>>()?;
        let tries = AtomicUsize::new(0);
        let reply = self.connection.call("publish", &self.queue, Effect::Stores(self.limit), |client| {
            tries.fetch_add(1, Ordering::Relaxed);
            client.send_message_batch().queue_url(url).set_entries(Some(entries.clone())).send()
        });
        let (reply, mut results) = (reply.await?, Vec::with_capacity(drafts.len()));
        let is_stored = |index: usize| reply.successful.iter().any(|stored| stored.id == entries[index].id);
        for (index, draft) in drafts.iter().enumerate() {
            let Some(failed) = reply.failed.iter().find(|failed| failed.id == entries[index].id) else {
                results.push(if is_stored(index) { Ok(()) } else { Err(no_id()) });
                continue;
            };
            let is_overtaken = draft.group().is_some()
                && (index..drafts.len()).any(|later| drafts[later].group == draft.group && is_stored(later));
            let result = if is_overtaken {
                // Repeating it would change the order without the knowledge of the caller.
                let (status, code) = (if failed.sender_fault { 400 } else { 500 }, Some(failed.code()));
                Err(of_reply("publish", &self.queue, status, code, failed.message()))
            } else {
                // Alone, the message is repeated after throttling, or gets the exact error.
                Box::pin(self.send_one(url, draft)).await
            };
            results.push(result.map_err(|error| {
                // An earlier try of the batch may have stored the message.
                let is_unknown = tries.load(Ordering::Relaxed) > 1 && error.kind() != ErrorKind::Invalid;
                if is_unknown { Error::new(ErrorKind::Other, "publish").with_source(error) } else { error }
            }));
        }
        Ok(results)
    }
}

/// Returns the error that the caller of a publish gets.
pub(super) fn for_caller(error: Error) -> Error {
    match error.kind() {
        _ if is_absent(&error) => Error::new(ErrorKind::Unroutable, "publish"),
        // The queue may exist, so a message must not be given up as unroutable.
        ErrorKind::NotFound => Error::new(ErrorKind::Refused, "publish")
            .with_message(error.message().unwrap_or_default())
            .with_transient(false),
        _ => error,
    }
}

fn no_id() -> Error {
    Error::new(ErrorKind::Other, "publish").with_message(
        "the SQS response has no message id, so the \
                                                          message may not have been stored",
    )
}

impl Outlet for Sender {
    type Item = Draft;
    /// The URL of the queue.
    type Link = String;

    /// SQS takes 1 MiB, but servers that imitate it may take only 256 KiB. Each batch needs an HTTP connection.
    const LIMITS: Limits = Limits { messages: BATCH, bytes: 256 << 10, batches: 100, first_capacity: 50 };

    async fn connect(&self) -> Result<String> {
        // A batch that is in flight when its time ends has an unknown outcome, so none leaves during a known outage.
        if self.is_unreachable.load(Ordering::Relaxed) {
            Box::pin(self.connection.ping("connect")).await?;
            self.is_unreachable.store(false, Ordering::Relaxed);
        }
        self.connection.url("publish", &self.queue).await
    }

    async fn send(&self, url: &String, drafts: &[Draft]) -> Result<Vec<Result<()>>> {
        let results = match drafts {
            [draft] => self.send_one(url, draft).await.map(|()| vec![Ok(())]),
            _ => self.send_batch(url, drafts).await,
        };
        self.is_unreachable.fetch_or(results.as_ref().is_err_and(is_unsent), Ordering::Relaxed);
        results
    }

    fn is_unsent(error: &Error) -> bool {
        is_unsent(error)
    }

    fn may_concern_some(error: &Error, _: &[Draft]) -> bool {
        matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Unsupported)
    }
}
