//! Sends new messages, and copies of received ones.
//!
//! [`Publisher`] turns a message into an [`Outgoing`], with its attributes, its message group and its deduplication id.
//! A [`Batcher`] for each queue collects those, and its [`Sender`] sends them, alone or in a batch. A copy is a
//! received message that is sent again, such as a dead letter. `is_dead` is true if the message is sent as a dead
//! letter.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use aws_sdk_sqs::types::{
    MessageSystemAttributeNameForSends as SystemName, MessageSystemAttributeValue as SystemValue,
    SendMessageBatchRequestEntry as Entry,
};
use parking_lot::Mutex;
use tokio::runtime::{self, Handle};
use uuid::Uuid;

use super::connection::{BATCH, CALL_TIMEOUT, Connection, Effect};
use super::errors::{is_absent, is_unsent, of_reply};
use super::message::{
    self, Attributes, DEDUPLICATION, DEFAULT_GROUP, GROUP, Properties, identifier, incomplete, size,
};
use super::names::Name;
use super::queue::Queue;
use crate::clock::{Clock, SystemClock, after};
use crate::codec::queue::{is_dead_letter_queue, missing};
use crate::drivers::shared::publishing::batcher::{BatchSink, Batcher, Item, Limits};
use crate::drivers::shared::publishing::deduplication::deduplication_id;
use crate::drivers::shared::publishing::size::check_size;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::DeadLetter;

/// The longest delay of a new message.
const LONGEST_DELAY: Duration = Duration::from_secs(900);

/// The limit for the body and the attributes of a message. A queue can only lower it.
pub(super) const MAX_BYTES: usize = 1 << 20;

const OPERATION: &str = "publish once";

/// The time for which the setting of a queue is reused. Each request costs as much as a publish.
const SCOPE_CACHE_TTL: Duration = Duration::from_secs(60);

/// The features of SQS that the user has turned on.
#[derive(Clone, Copy, Default)]
pub(super) struct Features {
    pub(super) native_attributes: bool,
    pub(super) content_deduplication: bool,
    pub(super) only_short_polls: bool,
}

/// A runtime and a queue. Runtimes share no batcher, because each can end by itself.
type Route = (runtime::Id, String);

/// Has a batcher for each queue to which messages are being sent.
struct Batchers {
    connection: Arc<Connection>,
    timeout: Duration,
    by_route: Mutex<HashMap<Route, Arc<Batcher<Sender>>>>,
}

impl Batchers {
    /// Returns the batcher of a queue. Creating one drops those that are idle and unused.
    fn batcher(&self, queue: &str) -> Arc<Batcher<Sender>> {
        let key = (Handle::current().id(), queue.to_owned());
        let mut batchers = self.by_route.lock();
        if let Some(batcher) = batchers.get(&key) {
            return Arc::clone(batcher);
        }
        batchers.retain(|_, batcher| Arc::strong_count(batcher) > 1 || !batcher.is_idle());
        let sender = Sender::new(Arc::clone(&self.connection), queue, self.timeout);
        Arc::clone(batchers.entry(key).or_insert(Arc::new(Batcher::new(sender, self.timeout))))
    }

    async fn send(&self, queue: &str, outgoing: Outgoing) -> Result<()> {
        let fix = "send a smaller message (the size includes the id, the headers and the Base64 encoding of \
                   a binary body)";
        // SQS itself reports such a message as invalid, and programs rely on that kind.
        check_size("publish", outgoing.bytes(), MAX_BYTES, fix).map_err(|refused| {
            let invalid = Error::new(ErrorKind::Invalid, "publish").with_context("queue", queue);
            invalid.with_message(refused.message().unwrap_or(fix))
        })?;
        self.batcher(queue).publish(outgoing).await.map_err(for_caller)
    }
}

pub(super) struct Publisher {
    features: Features,
    new: Batchers,
    /// Separate, so that a burst of new messages delays no settlement.
    copies: Batchers,
    scopes: DeduplicationScopes,
}

impl Publisher {
    pub(super) fn new(connection: &Arc<Connection>, features: Features, timeout: Duration) -> Self {
        let batchers =
            |timeout| Batchers { connection: Arc::clone(connection), timeout, by_route: Mutex::default() };
        Self {
            features,
            new: batchers(timeout),
            copies: batchers(CALL_TIMEOUT),
            scopes: DeduplicationScopes::default(),
        }
    }

    pub(super) async fn publish(&self, queue: &str, message: &Message, delay: Duration) -> Result<()> {
        let is_fifo = Name::new(queue).is_fifo();
        let refused = |kind, text| Err(Error::new(kind, "publish").with_message(text));
        if delay > LONGEST_DELAY {
            return refused(
                ErrorKind::Invalid,
                "SQS cannot delay a message by more than 15 minutes; use a shorter delay, or publish \
                 the message later",
            );
        }
        if !delay.is_zero() && is_fifo {
            return refused(
                ErrorKind::Unsupported,
                "SQS FIFO queues do not support per-message delays; \
                                                    publish without a delay, or use a standard queue",
            );
        }
        let (is_dead, delay) = (is_dead_letter_queue(queue), Some(delay).filter(|delay| !delay.is_zero()));
        if message.is_copy() && message.metadata::<Properties>().is_some() {
            return self.send_copy(&self.new, queue, message, delay, is_dead, None).await.map(drop);
        }
        let body = message::body(message);
        let mut outgoing =
            Outgoing { delay, ..self.outgoing(queue, body, message, Attributes::new(), is_dead)? };
        // `outgoing` ignores an invalid group header. For a new message, the first call below turns it into an error.
        if is_fifo && !message.is_copy() {
            identifier(message, GROUP)?;
            match identifier(message, DEDUPLICATION)? {
                Some(id) => outgoing.deduplication = Some(id),
                None if self.features.content_deduplication => {
                    match self.new.send(queue, Outgoing { deduplication: None, ..outgoing.clone() }).await {
                        // A queue without this feature needs an id.
                        Err(error) if error.kind() == ErrorKind::Invalid => {}
                        sent => return sent,
                    }
                }
                None => {}
            }
        }
        self.new.send(queue, outgoing).await
    }

    /// Sends a message to a FIFO queue, with a key in place of any other deduplication id.
    pub(super) async fn publish_once(&self, queue: &str, message: &Message, key: &str) -> Result<()> {
        let (is_dead, deduplication) = (is_dead_letter_queue(queue), Some(deduplication_id(key)));
        if !message.is_copy() {
            identifier(message, GROUP)?;
        }
        let outgoing = self.outgoing(queue, message::body(message), message, Attributes::new(), is_dead)?;
        // Messages without a group of their own share one, so the scope makes no difference to them.
        if outgoing.group.as_deref() != Some(DEFAULT_GROUP) {
            Box::pin(self.scopes.check(&self.new.connection, queue)).await.map_err(for_caller)?;
        }
        if message.is_copy() && message.metadata::<Properties>().is_some() {
            return self.send_copy(&self.new, queue, message, None, is_dead, deduplication).await.map(drop);
        }
        self.new.send(queue, Outgoing { deduplication, ..outgoing }).await
    }

    /// Sends a received message in the form in which it arrived. SQS never drops the copy as a duplicate.
    pub(super) async fn copy(&self, queue: &str, message: &Message, delay: Option<Duration>) -> Result<()> {
        let (delay, is_dead) =
            (delay.map(|delay| delay.min(LONGEST_DELAY)), DeadLetter::of(message).is_some());
        self.send_copy(&self.copies, queue, message, delay, is_dead, None).await.map(drop)
    }

    /// Sends a dead letter, and warns if SQS has no room for its cause.
    pub(super) async fn dead_letter(&self, queue: &str, letter: &Message) -> Result<()> {
        let sent = self.send_copy(&self.copies, queue, letter, None, true, None).await;
        let sent = sent.map_err(|error| match error.kind() {
            ErrorKind::Unroutable => missing("dead-letter", queue),
            _ => error,
        })?;
        if DeadLetter::of(&sent).is_none() {
            let cause = DeadLetter::of(letter).map(|record| record.cause.to_string());
            tracing::warn!(
                target: "windlass::sqs", queue, id = letter.id(), cause,
                "a message was dead-lettered without its cause, because it is at the SQS size or attribute \
                 limit; the cause appears only in this log line"
            );
        }
        Ok(())
    }

    /// Sends the first [form](message::forms) of a copy that is short enough, and returns it. Without a `deduplication`
    /// id, the copy gets a random one.
    async fn send_copy(
        &self,
        batchers: &Batchers,
        queue: &str,
        message: &Message,
        delay: Option<Duration>,
        is_dead: bool,
        deduplication: Option<String>,
    ) -> Result<Message> {
        let (body, message) = message::restore(message);
        let message = message.into_copy();
        let (mut refusal, mut refused_bytes) = (Error::new(ErrorKind::Invalid, "publish"), usize::MAX);
        for (form, native) in message::forms(&message, is_dead && !is_dead_letter_queue(queue))? {
            let mut outgoing =
                Outgoing { delay, ..self.outgoing(queue, body.clone(), &form, native, is_dead)? };
            outgoing.deduplication = deduplication.clone().or(outgoing.deduplication);
            let bytes = outgoing.bytes();
            // A form that is no shorter than a refused one would be refused, too.
            if bytes < refused_bytes {
                match batchers.send(queue, outgoing).await {
                    Err(error) if may_be_too_long(&error) => (refusal, refused_bytes) = (error, bytes),
                    sent => return sent.map(|()| form),
                }
            }
        }
        Err(refusal)
    }

    /// Builds the request for a message. `native` has the attributes that a copy keeps. On a FIFO queue, the result has
    /// a message group, and a random deduplication id.
    fn outgoing(
        &self,
        queue: &str,
        body: String,
        message: &Message,
        mut native: Attributes,
        is_dead: bool,
    ) -> Result<Outgoing> {
        let (sent, is_fifo) = (message.metadata::<Properties>(), Name::new(queue).is_fifo());
        // A "foreign" group is one that another program has set. Its copy stays in that group, even as a dead letter. On
        // a FIFO queue, the header is then removed, so that the group still counts as foreign when the copy is received.
        let foreign_group = sent.and_then(|sent| sent.group.clone()).filter(|_| message.is_copy());
        let mut message = message.clone();
        if is_fifo && let Some(group) = group_for_key(&message) {
            message = message.with_header(GROUP, group);
        }
        // A stored message must not be refused for its header.
        let header = identifier(&message, GROUP).ok().flatten().filter(|_| !native.contains_key(GROUP));
        let group = header.or(foreign_group.clone());
        let is_foreign = foreign_group.is_some() && group == foreign_group;
        if is_foreign && is_fifo && !native.contains_key(GROUP) {
            let mut headers = message.headers().clone();
            headers.remove(GROUP);
            message = message.with_headers(headers);
        }
        if self.features.native_attributes {
            message::add_headers(&mut native, &message)?;
        }
        let (attributes, unique) = (message::attributes(&message, native)?, || Uuid::new_v4().to_string());
        let group = match group {
            group if !is_fifo => group.filter(|tenant| !tenant.is_empty()).map(group_id),
            group if is_foreign => group,
            // A dead letter gets a group of its own, for the reason in `fifo_dead_letters`. The properties keep the
            // group.
            group if is_dead && (group.is_none() || attributes.contains_key(message::PROPERTIES)) => {
                Some(unique())
            }
            group => group.or_else(|| Some(DEFAULT_GROUP.into())),
        };
        let trace = sent.and_then(|sent| sent.trace_header.clone());
        Ok(Outgoing {
            group,
            trace,
            deduplication: is_fifo.then(unique),
            ..Outgoing::new(queue, body, attributes)
        })
    }
}

/// Returns the text, or its hash if SQS would refuse it.
fn group_id(text: String) -> String {
    let is_valid = (1..=128).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
    if is_valid { text } else { Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes()).to_string() }
}

/// Returns the group for the key of a message, unless the program has set one.
fn group_for_key(message: &Message) -> Option<String> {
    let key =
        message.key().filter(|_| message.is_grouped_by_key() && message.headers().get(GROUP).is_none())?;
    Some(group_id(key.into_owned()))
}

fn may_be_too_long(error: &Error) -> bool {
    error.kind() == ErrorKind::Invalid && !error.is_transient()
}

/// Returns whole seconds, rounded up.
pub(super) fn seconds(duration: Duration) -> i32 {
    let seconds = duration.as_secs() + u64::from(duration.subsec_nanos() > 0);
    i32::try_from(seconds).unwrap_or(i32::MAX)
}

/// The parts of a request that stores a message.
#[derive(Clone)]
struct Outgoing {
    body: String,
    attributes: Attributes,
    /// `None` stands for the delay of the queue.
    delay: Option<Duration>,
    group: Option<String>,
    deduplication: Option<String>,
    trace: Option<String>,
    /// True for a FIFO queue. On a standard queue, a group has no order.
    has_order: bool,
}

impl Outgoing {
    fn new(queue: &str, body: String, attributes: Attributes) -> Self {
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

impl Item for Outgoing {
    fn bytes(&self) -> usize {
        size(&self.body, &self.attributes)
    }

    fn group(&self) -> Option<&str> {
        self.group.as_deref().filter(|_| self.has_order)
    }
}

/// Sends the messages for one queue, alone or in a batch.
struct Sender {
    connection: Arc<Connection>,
    queue: String,
    timeout: Duration,
    /// True from a request that could not connect until SQS replies again.
    is_unreachable: AtomicBool,
}

impl Sender {
    fn new(connection: Arc<Connection>, queue: &str, timeout: Duration) -> Self {
        Self { connection, queue: queue.to_owned(), timeout, is_unreachable: AtomicBool::new(false) }
    }

    async fn send_one(&self, url: &str, outgoing: &Outgoing) -> Result<()> {
        let system = outgoing.system_attributes()?;
        let sent = self.connection.call("publish", &self.queue, Effect::Stores(self.timeout), |client| {
            client
                .send_message()
                .queue_url(url)
                .message_body(&outgoing.body)
                .set_message_attributes(Some(outgoing.attributes.clone()))
                .set_message_system_attributes(system.clone())
                .set_delay_seconds(outgoing.delay.map(seconds))
                .set_message_group_id(outgoing.group.clone())
                .set_message_deduplication_id(outgoing.deduplication.clone())
                .send()
        });
        sent.await?.message_id.map(drop).ok_or_else(no_id)
    }

    /// Returns a result for each message. One that SQS has refused is sent again alone, unless that would reorder its
    /// group.
    async fn send_batch(&self, url: &str, batch: &[Outgoing]) -> Result<Vec<Result<()>>> {
        let entries: Vec<_> =
            batch.iter().enumerate().map(|(index, outgoing)| outgoing.entry(index)).collect::<Result<_>>()?;
        let tries = AtomicUsize::new(0);
        let reply = self.connection.call("publish", &self.queue, Effect::Stores(self.timeout), |client| {
            tries.fetch_add(1, Ordering::Relaxed);
            client.send_message_batch().queue_url(url).set_entries(Some(entries.clone())).send()
        });
        let (reply, mut results) = (reply.await?, Vec::with_capacity(batch.len()));
        let is_stored = |index: usize| reply.successful.iter().any(|stored| stored.id == entries[index].id);
        for (index, outgoing) in batch.iter().enumerate() {
            let Some(failed) = reply.failed.iter().find(|failed| failed.id == entries[index].id) else {
                results.push(if is_stored(index) { Ok(()) } else { Err(no_id()) });
                continue;
            };
            let is_overtaken = outgoing.group().is_some()
                && (index..batch.len()).any(|later| batch[later].group == outgoing.group && is_stored(later));
            let result = if is_overtaken {
                // Repeating it would change the order without the knowledge of the caller.
                let (status, code) = (if failed.sender_fault { 400 } else { 500 }, Some(failed.code()));
                Err(of_reply("publish", &self.queue, status, code, failed.message()))
            } else {
                // Alone, the message is repeated after throttling, or gets the exact error.
                Box::pin(self.send_one(url, outgoing)).await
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
fn for_caller(error: Error) -> Error {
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

impl BatchSink for Sender {
    type Item = Outgoing;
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

    async fn send(&self, url: &String, batch: &[Outgoing]) -> Result<Vec<Result<()>>> {
        let results = match batch {
            [outgoing] => self.send_one(url, outgoing).await.map(|()| vec![Ok(())]),
            _ => self.send_batch(url, batch).await,
        };
        self.is_unreachable.fetch_or(results.as_ref().is_err_and(is_unsent), Ordering::Relaxed);
        results
    }

    fn is_unsent(error: &Error) -> bool {
        is_unsent(error)
    }

    fn may_concern_some(error: &Error, _: &[Outgoing]) -> bool {
        matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Unsupported)
    }
}

/// Refuses `publish_once` where SQS would not compare its key with those of all other messages. In high throughput
/// mode, a FIFO queue [compares keys](https://github.com/localstack/localstack/pull/10274) only within a message group.
///
/// Caches the queues that deduplicate across groups, each with the expiry of its entry. The lock is fair, so that
/// messages keep their order while one of them asks.
#[derive(Default)]
struct DeduplicationScopes(tokio::sync::Mutex<HashMap<String, Instant>>);

impl DeduplicationScopes {
    /// Returns an error if a key would count only within its group. A role that may not read the setting passes.
    async fn check(&self, connection: &Arc<Connection>, queue: &str) -> Result<()> {
        let mut checked = self.0.lock().await;
        checked.retain(|_, end| SystemClock.now() < *end);
        if checked.contains_key(queue) {
            return Ok(());
        }
        if Queue::find(connection, OPERATION, queue).await?.settings().await?.deduplicates_by_group {
            let text = "the queue deduplicates only within a message group, so the same key could be published \
                        once for each group; set its `DeduplicationScope` to `queue`, or call `publish` with \
                        the `MessageDeduplicationId` header if that is enough";
            return Err(Error::new(ErrorKind::Unsupported, OPERATION)
                .with_message(text)
                .with_context("queue", queue));
        }
        checked.insert(queue.to_owned(), after(SystemClock.now(), SCOPE_CACHE_TTL));
        Ok(())
    }
}
