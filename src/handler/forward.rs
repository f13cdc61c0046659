//! Publishes the messages that a handler returns, before its own message is acked.
//!
//! [`Forwarding`] wraps the handler. After each call, [`prepare`] gives the messages ids that a repeated call derives
//! again, and the [`Pipeline`] publishes them.

use std::collections::HashMap;
use std::iter::repeat;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::poll;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::RwLock;
use tokio::task::unconstrained;
use uuid::Uuid;

use super::{Context, Handler, HandlerError, InnerHandler};
use crate::broker::{Admission, Broker};
use crate::clock::after;
use crate::codec::Codec;
use crate::codec::queue::Queue;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Digest, Message};

/// The UUID namespace of derived ids. With another one, an inbox would not recognize the duplicates of an earlier release.
const ID_NAMESPACE: Uuid = Uuid::from_u128(0x8d1c_3f0e_27b5_4a6b_9c64_51e2_0b7a_f3d9);

/// The number of bulks of one call that are published at once.
const MAX_CONCURRENT_BULKS: usize = 100;

/// The time after a confirmation for which the path to its queue counts as open. So an outage soon holds up the workers,
/// too.
const OPEN_TIME: Duration = Duration::from_secs(1);

/// Messages that a handler returns, to be published before its own message is acked.
///
/// Wrap the handler in [`Forward::with`].
///
/// Each message inherits the [key](Message::with_key) of the handled message, unless it has its own. So a pipeline of
/// [keyed queues](crate::guide::ordering#keyed-queues) keeps the order of each key.
///
/// A crash at any moment can repeat messages, but never lose one. The next service can skip the repetitions with an
/// [inbox](crate::inbox), because each message gets an id that is derived from these facts:
///
/// - the queue and the id of the handled message, which its publisher must have set
/// - the reader: the [consumer group](crate::source::SourceOptions::group), or the subscriber of a topic
/// - the destination
/// - the id that you have [set](Message::with_id), or else the body and the headers
///
/// So if a payload differs from call to call, as with a timestamp, give each message an id of its own. If several
/// messages of one call have the same id or the same content, all of them still get different ids.
///
/// A handler with an inbox of its own needs the `outbox` instead, because it would skip the delivery that must repeat its
/// messages. The inbox therefore returns an error in place of a key.
///
/// ```
/// # #[cfg(feature = "json")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// use windlass::handler::Forward;
/// use windlass::memory::MemoryBroker;
/// use windlass::{Context, HandlerError, Queue, QueueConsumer};
///
/// const PARCELS: Queue<String> = Queue::new("parcels");
///
/// async fn pack(items: Vec<String>, _: Context) -> Result<Forward, HandlerError> {
///     Ok(items.iter().fold(Forward::new(), |forward, item| forward.send(&PARCELS, item)))
/// }
///
/// let memory = MemoryBroker::new();
/// let (orders, parcels) = (memory.queue("orders"), memory.queue("parcels"));
/// orders.publish(r#"["lamp", "desk"]"#);
///
/// let pack = Forward::with(memory.broker(), pack);
/// let consumer = QueueConsumer::new(orders.source(), pack).start()?;
/// orders.until(|orders| orders.acked() == 1).await?;
/// assert_eq!(parcels.messages().len(), 2);
/// # consumer.stop().await;
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "json"))]
/// # fn main() {}
/// ```
#[derive(Debug, Default)]
#[must_use = "only returned messages are published"]
pub struct Forward {
    /// The queue, the message or the error of its codec, and the delay.
    messages: Vec<(String, Result<Message>, Duration)>,
}

impl Forward {
    /// Creates an empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a payload for a typed queue.
    pub fn send<T: 'static, C: Codec<T>>(self, queue: &Queue<T, C>, payload: &T) -> Self {
        self.send_after(queue, payload, Duration::ZERO)
    }

    /// Like [`send`](Self::send), with another [key](Message::with_key) than that of the handled message.
    ///
    /// ```
    /// # #[cfg(feature = "json")]
    /// # mod example {
    /// use windlass::handler::Forward;
    /// use windlass::{Context, HandlerError, Queue};
    ///
    /// const STATEMENTS: Queue<i64> = Queue::new("statements");
    ///
    /// async fn book((account, cents): (u64, i64), _: Context) -> Result<Forward, HandlerError> {
    ///     Ok(Forward::new().send_with_key(&STATEMENTS, &cents, account))
    /// }
    /// # }
    /// ```
    pub fn send_with_key<T: 'static, C: Codec<T>>(
        mut self,
        queue: &Queue<T, C>,
        payload: &T,
        key: impl ToString,
    ) -> Self {
        let message = queue.message(payload).map(|message| message.with_key(key));
        self.messages.push((queue.name().to_owned(), message, Duration::ZERO));
        self
    }

    /// Like [`send`](Self::send), with the delay of [`Broker::publish_after`].
    pub fn send_after<T: 'static, C: Codec<T>>(
        mut self,
        queue: &Queue<T, C>,
        payload: &T,
        delay: Duration,
    ) -> Self {
        self.messages.push((queue.name().to_owned(), queue.message(payload), delay));
        self
    }

    /// Adds a message. Its id is replaced by a [derived one](Self).
    pub fn publish(self, queue: impl Into<String>, message: impl Into<Message>) -> Self {
        self.publish_after(queue, message, Duration::ZERO)
    }

    /// Like [`publish`](Self::publish), with the delay of [`Broker::publish_after`].
    pub fn publish_after(
        mut self,
        queue: impl Into<String>,
        message: impl Into<Message>,
        delay: Duration,
    ) -> Self {
        self.messages.push((queue.into(), Ok(message.into()), delay));
        self
    }

    /// Returns a handler that publishes the output of `handler`. It succeeds when the broker has confirmed all
    /// messages.
    ///
    /// If a payload cannot be encoded, or the broker cannot take such a message, the handled message is dead-lettered.
    /// If the broker is closed, it is requeued. After any other error, it is retried.
    ///
    /// A consumer starts its next call while the broker confirms, so one worker is enough for a distant broker. Up to 256
    /// messages can wait like this, and a crash repeats them. For this, pass the result of `with` to the consumer as it is,
    /// and put other wrappers around `handler`. A message keeps its key until it is acked, so each key takes at least two
    /// round trips for a message.
    pub fn with<T: Send + 'static>(
        broker: Broker,
        handler: impl Handler<T, Output = Self>,
    ) -> impl Handler<T, Output = ()> {
        Forwarding::new(broker, None, handler)
    }

    /// Like [`with`](Self::with), but derives the ids from `scope` instead of the reader.
    ///
    /// The replicas of a service that each subscribe to a topic then forward the same ids, so an inbox keeps one message. Use
    /// different scopes for services that each get the same message from your own [`MessageSource`](crate::MessageSource).
    pub fn with_scope<T: Send + 'static>(
        broker: Broker,
        scope: impl Into<String>,
        handler: impl Handler<T, Output = Self>,
    ) -> impl Handler<T, Output = ()> {
        Forwarding::new(broker, Some(scope.into()), handler)
    }
}

/// The handler that [`Forward::with`] returns.
struct Forwarding<H> {
    pipeline: Pipeline,
    scope: Option<String>,
    handler: H,
}

impl<H> Forwarding<H> {
    fn new(broker: Broker, scope: Option<String>, handler: H) -> Self {
        Self { pipeline: Pipeline::new(broker), scope, handler }
    }
}

impl<T: Send + 'static, H: Handler<T, Output = Forward>> Handler<T> for Forwarding<H> {
    type Output = ();

    async fn handle(&self, payload: T, context: Context) -> Result<(), HandlerError> {
        let forward = self.handler.handle_owned(payload, context.before_forward()).await?;
        let messages = prepare(forward, self.scope.as_deref(), &context)?;
        self.pipeline.publish(messages, &context).await.map_err(classify)
    }

    async fn handle_outermost(&self, payload: T, context: Context) -> Result<(), HandlerError> {
        let forward = self.handler.handle_owned(payload, context.before_forward()).await?;
        let messages = prepare(forward, self.scope.as_deref(), &context)?;
        self.pipeline.publish_without_worker(messages, &context).await.map_err(classify)
    }

    fn inner_handler(&self) -> Option<InnerHandler<'_>> {
        Some(InnerHandler::new(&self.handler))
    }
}

/// Gives each message its id, its key and its trace context.
fn prepare(forward: Forward, scope: Option<&str>, context: &Context) -> Result<Vec<Outgoing>, HandlerError> {
    // A partial result could take the id of the complete one.
    if context.may_have_given_up() {
        return Err(HandlerError::NotRunning);
    }
    let mut messages = Vec::with_capacity(forward.messages.len());
    for (queue, message, delay) in forward.messages {
        messages.push(Outgoing { queue, message: message.map_err(HandlerError::invalid_output)?, delay });
    }
    let (cause, identity) = (context.message(), context.message().identity());
    let input = Input { queue: context.queue(), reader: scope.or(context.reader()), id: cause.id() };
    let ids = derive_ids(&input, &messages);
    let prepared = messages.into_iter().zip(ids).map(|(outgoing, id)| {
        let message = outgoing.message.with_derived_id(id.to_string(), &identity).with_randomness_of(cause);
        Outgoing { message: context.carry(message).or_key_of(cause), ..outgoing }
    });
    Ok(prepared.collect())
}

fn classify(error: Error) -> HandlerError {
    match error.kind() {
        _ if error.is_about_message() => HandlerError::invalid_output(error),
        ErrorKind::Unsupported => HandlerError::terminal(error),
        ErrorKind::Closed => HandlerError::NotRunning,
        _ => HandlerError::failed(error),
    }
}

/// A message to publish. A delay of zero means none.
struct Outgoing {
    queue: String,
    message: Message,
    delay: Duration,
}

/// The delivery for which messages are forwarded.
struct Input<'a> {
    queue: &'a str,
    /// The consumer group, the subscriber or the scope. It tells apart readers that each get the message.
    reader: Option<&'a str>,
    id: &'a str,
}

/// Returns the id of each message.
///
/// An inbox skips a message whose id it has seen. So two messages may share an id only if they are the same, even if the
/// handler returns others, or another order, in its next call. A message that gets two ids is only a duplicate.
fn derive_ids(input: &Input<'_>, messages: &[Outgoing]) -> Vec<Uuid> {
    let mut ids = Vec::from_iter(messages.iter().map(|outgoing| own_id(input, outgoing)));
    if ids.len() > 1 {
        tell_apart(&mut ids, messages);
    }
    ids
}

/// Returns the id of a message that is unlike all others of its call.
fn own_id(input: &Input<'_>, Outgoing { queue, message, .. }: &Outgoing) -> Uuid {
    let mut digest = Digest::default();
    [input.queue, input.id, queue].into_iter().for_each(|part| digest.add(part));
    if let Some(reader) = input.reader {
        digest.add(reader);
    }
    match message.chosen_id() {
        Some(id) => digest.add([b"id ", id.as_bytes()].concat()),
        None => digest.add([b"content ", &message.content_digest()[..]].concat()),
    }
    digest.finish(&ID_NAMESPACE)
}

/// Changes each id that several messages have: by the content and the delay, and then by a number. Only messages that are
/// equal in all respects depend on their order, and those can take each other's place.
fn tell_apart(ids: &mut [Uuid], messages: &[Outgoing]) {
    let mut uses = HashMap::<Uuid, usize>::new();
    ids.iter().for_each(|id| *uses.entry(*id).or_default() += 1);
    let mut numbers = HashMap::<_, u64>::new();
    for (id, Outgoing { message, delay, .. }) in ids.iter_mut().zip(messages).filter(|(id, _)| uses[*id] > 1)
    {
        let content = message.content_digest();
        let number = numbers.entry((*id, content, *delay)).or_default();
        *number += 1;
        let mut digest = Digest::default();
        digest.add(content);
        digest.add(delay.as_nanos().to_be_bytes());
        digest.add(number.to_be_bytes());
        *id = digest.finish(id);
    }
}

/// The messages of one call with the same queue and the same delay, in their order.
struct Bulk {
    queue: String,
    delay: Duration,
    messages: Vec<Message>,
    is_open: bool,
}

/// Publishes the messages of a [`Forward`], and lets the next call start while the broker confirms them.
///
/// The messages for each destination are a [`Bulk`], and keep their order by the rules of `publish_all`. With one worker,
/// those of several calls must also reach a queue in the order of the calls. They do if all start at once, on a path that
/// is open (see [`Admission`]). Any other call waits for the earlier ones, and keeps its worker.
///
/// A *path* is a queue with a delay. It is *open* for `OPEN_TIME` after the broker has confirmed a message on it.
struct Pipeline {
    broker: Broker,
    /// Each call that has freed its worker holds a read lock. A call that may not overlap waits for them with the write
    /// lock.
    overlapping: RwLock<()>,
    /// The time until which the path to each queue, with each delay, counts as open.
    open_until: Mutex<HashMap<(String, Duration), Instant>>,
}

impl Pipeline {
    fn new(broker: Broker) -> Self {
        Self { broker, overlapping: RwLock::new(()), open_until: Mutex::default() }
    }

    async fn publish(&self, messages: Vec<Outgoing>, context: &Context) -> Result<()> {
        self.publish_bulks(self.bulks(messages, context.clock().now()), context).await
    }

    /// Like [`publish`](Self::publish), but frees the worker of the call once all messages are sent.
    async fn publish_without_worker(&self, messages: Vec<Outgoing>, context: &Context) -> Result<()> {
        if messages.is_empty() {
            return Ok(());
        }
        let bytes = messages.iter().map(|outgoing| outgoing.message.size()).sum();
        let bulks = self.bulks(messages, context.clock().now());
        let starts_at_once = |Bulk { queue, messages, is_open, .. }: &Bulk| {
            self.admission(queue, messages.len(), *is_open).starts_at_once(messages)
        };
        let may_overlap = bulks.len() <= MAX_CONCURRENT_BULKS && bulks.iter().all(starts_at_once);
        if !may_overlap {
            drop(self.overlapping.write().await);
        }
        // A forced yield of tokio would let the messages of the next call overtake these.
        let mut publishing = pin!(unconstrained(self.publish_bulks(bulks, context)));
        if let Poll::Ready(published) = poll!(publishing.as_mut()) {
            return published;
        }
        let overlapping = may_overlap.then(|| self.overlapping.try_read().ok()).flatten();
        let _free = overlapping.and_then(|lock| Some((lock, context.free_worker(bytes)?)));
        publishing.await
    }

    fn bulks(&self, messages: Vec<Outgoing>, now: Instant) -> Vec<Bulk> {
        let (mut bulks, mut places) = (Vec::new(), HashMap::new());
        let open_until = self.open_until.lock();
        for Outgoing { queue, message, delay } in messages {
            let place = *places.entry((queue, delay)).or_insert_with_key(|path| {
                let is_open = open_until.get(path).is_some_and(|end| now < *end);
                bulks.push(Bulk { queue: path.0.clone(), delay, messages: Vec::new(), is_open });
                bulks.len() - 1
            });
            bulks[place].messages.push(message);
        }
        bulks
    }

    fn admission<'a>(&self, queue: &'a str, count: usize, is_open: bool) -> Admission<'a> {
        // A queue that drops repeated ids would keep a message that has overtaken a failed one in front of it.
        let is_serial = count > 1 && self.broker.needs_serial_publishing(queue);
        Admission::new(&self.broker, queue, if is_serial { 1 } else { usize::MAX }).with_open_path(is_open)
    }

    async fn publish_bulks(&self, bulks: Vec<Bulk>, context: &Context) -> Result<()> {
        stream::iter(bulks)
            .map(Ok)
            .try_for_each_concurrent(MAX_CONCURRENT_BULKS, |bulk| self.publish_bulk(bulk, context))
            .await
    }

    async fn publish_bulk(&self, bulk: Bulk, context: &Context) -> Result<()> {
        let Bulk { queue, delay, messages, is_open } = bulk;
        let admission = self.admission(&queue, messages.len(), is_open);
        let opens_path = messages.iter().any(|message| admission.takes_usual_path(message));
        let messages = stream::iter(messages.into_iter().zip(repeat(())));
        let results = self.broker.publish_stream(admission, messages, (!delay.is_zero()).then_some(delay));
        let published = results.map(|((), result)| result).try_collect::<()>().await;
        self.note((queue, delay), opens_path && published.is_ok(), context.clock().now());
        published
    }

    /// Notes whether a path is open.
    fn note(&self, path: (String, Duration), is_open: bool, now: Instant) {
        let mut open_until = self.open_until.lock();
        // A program can have a queue for each customer. Forgets the old ones before the map would grow.
        if open_until.len() == open_until.capacity() {
            open_until.retain(|_, end| now < *end);
        }
        open_until.insert(path, if is_open { after(now, OPEN_TIME) } else { now });
    }
}
