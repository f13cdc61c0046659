//! Describes, creates and deletes queues, creates exchanges, and finds out what the user may do.
//!
//! These are requests to RabbitMQ's management node, which takes HTTP-like methods and returns HTTP status codes inside
//! AMQP messages. Permissions are tested by attaching a link.
//!
//! RabbitMQ refuses in two ways. A *response* with a status such as 404 or 409 leaves the session open. A missing
//! permission, or a link to a missing queue or exchange, ends the session. `Management` then reconnects for its next
//! request.
//!
//! The *lock* of a queue lets one process at a time create or delete it (`restore/lock.rs` has the reason). It is a
//! consumer on this session, so **it ends silently with the session**, even if the call returns `Ok`, as `exists` does
//! for a missing queue. That is why `declare` calls `lock` again. Run tests that may be refused on a second `Management`.

use std::time::Duration;

use fe2o3_amqp::types::performatives::Attach;
use fe2o3_amqp::types::primitives::Value;

use super::connection::{LOG, Server, with_timeout};
use super::errors::{forbidden, in_alarm, is_forbidden, lost};
use super::message::read_value;
use super::names;
use super::request::{Request, Response, arguments, attach_to_node, map};
use super::wire::{Session, receiving, sending};
use crate::broker::topology::standard::AT_LEAST_ONCE;
use crate::broker::topology::{ExchangeSpec, QueueSpec};
use crate::clock::{Clock, SystemClock};
use crate::codec::queue::missing;
use crate::drivers::rabbitmq::restore::Via;
use crate::drivers::rabbitmq::restore::lock::{self, Attempt, Locking, lock_of};
use crate::drivers::rabbitmq::rules::declaration::{DeadLetterTarget, Declaration, stream_refused};
use crate::drivers::rabbitmq::rules::{Counter, Depth, count_reliably, unanswered};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::{HeaderValue, Headers};
use crate::source::SourceOptions;

/// The handle of the link that tests a permission. Requests have 0, and responses 1.
const PROBE: u32 = 2;

/// The handle of the link that consumes a lock. A source's session can use the same one for `OpenRequests`, so take no
/// lock on a session from `Management::on`.
const LOCK: u32 = 3;

/// The result of opening a link.
pub(super) enum Access {
    Granted,
    Missing,
    Forbidden(Error),
}

/// The result of declaring an exchange.
pub(super) enum Exchange {
    /// It has the declared settings.
    Own,
    /// It exists with other settings.
    Foreign { kind: String },
    /// The user may not configure it, so it may be missing or have any type.
    Forbidden(Error),
}

/// A connection for the requests of one call. It reports no events.
pub(super) struct Management<'a> {
    server: &'a Server,
    pub(super) operation: &'static str,
    was_forbidden: bool,
    /// `None` at first, and after any failure that is not a response. Each request takes the session out, and puts it
    /// back only if it is still in step with the broker, so a cancelled request closes it, too.
    session: Option<Session>,
    /// The name of the lock that `session` has taken. It is held only while `session` is `Some`.
    lock: Option<String>,
}

impl<'a> Management<'a> {
    pub(super) fn new(server: &'a Server, operation: &'static str) -> Self {
        Self { server, operation, was_forbidden: false, session: None, lock: None }
    }

    /// Sends the requests on the connection of a source, which has no link yet.
    pub(super) fn on(server: &'a Server, operation: &'static str, mut session: Session) -> Result<Self> {
        attach_to_node(&mut session, 0)?;
        Ok(Self { session: Some(session), ..Self::new(server, operation) })
    }

    /// Closes the links to the management node, and returns their session.
    pub(super) async fn into_session(mut self) -> Result<Session> {
        let mut session = self.session.take().ok_or_else(|| lost("the session has ended"))?;
        for handle in [0, 1] {
            with_timeout(self.operation, session.detach(handle)).await?;
        }
        Ok(session)
    }

    /// Returns true if a test of a permission has ended with [`Access::Forbidden`].
    pub(super) fn was_forbidden(&self) -> bool {
        self.was_forbidden
    }

    /// Connects now, and not with the first request.
    pub(super) async fn connect(&mut self) -> Result<()> {
        self.session = Some(self.take_session().await?);
        Ok(())
    }

    /// Fails if the open connection can send no request, because of an alarm.
    pub(super) fn check_alarm(&self) -> Result<()> {
        let is_blocked = self.session.as_ref().is_some_and(|session| !session.accepts_transfers());
        if is_blocked { Err(in_alarm(self.operation)) } else { Ok(()) }
    }

    pub(super) async fn describe(&mut self, queue: &str) -> Result<Description> {
        match self.request("GET", names::queue(queue), Value::Null).await {
            Ok(response) if response.status == "404" => Err(missing(self.operation, queue)),
            Ok(response) => Description::read(queue, response.body(self.operation)?),
            // Any permission on the queue would do, but the broker's refusal names `configure`. A consumer needs `read`.
            Err(error) if is_forbidden(&error) => {
                Err(forbidden(&format!("read access to queue '{queue}' refused for this user")))
            }
            Err(error) => Err(error),
        }
    }

    /// Counts the waiting messages. Asks again if the queue is slow.
    pub(super) async fn count(&mut self, queue: &str) -> Result<Depth> {
        self.connect().await?; // so that connecting is not timed
        let counted = count_reliably(self, self.operation, queue).await;
        counted.map_err(|error| match error.kind() {
            ErrorKind::Timeout => error.with_context("queue", queue),
            _ => error,
        })
    }

    /// Returns `None` while the broker refuses requests, as in a memory alarm. Consumers must still start, to end it.
    pub(super) async fn try_describe(&mut self, queue: &str) -> Result<Option<Description>> {
        match self.describe(queue).await {
            Err(error) if error.kind() == ErrorKind::Refused && error.is_transient() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Takes the lock of a queue, unless this session still holds it. A queue shares its lock with its dead-letter queue.
    /// Also returns `Ok` without the lock if that is unavailable, as for a user without the permission.
    pub(super) async fn lock(&mut self, queue: &str) -> Result<()> {
        if self.session.is_some() && self.lock == Some(lock_of(queue)) {
            return Ok(());
        }
        self.release_lock().await;
        lock::acquire(self, Via::Separate, self.operation, queue).await
    }

    /// Creates a quorum queue under its lock, which it keeps. Returns false if the queue exists with other settings.
    pub(super) async fn declare(&mut self, queue: &QueueSpec) -> Result<bool> {
        Box::pin(self.lock(&queue.name)).await?;
        self.put_queue(queue).await
    }

    /// Waits for another process that creates a quorum queue, or else creates a missing one.
    pub(super) async fn ensure_exists(&mut self, queue: &QueueSpec) -> Result<()> {
        Box::pin(self.lock(&queue.name)).await?;
        if !self.exists(&queue.name).await? {
            self.declare(queue).await?;
        }
        self.release_lock().await;
        Ok(())
    }

    /// Declares any durable queue. Returns true if it is new or has these settings, and false if it exists and the broker
    /// refuses them. The caller takes the lock that it needs.
    pub(super) async fn put_queue(&mut self, queue: &QueueSpec) -> Result<bool> {
        let body = map([
            ("durable", true.into()),
            ("auto_delete", queue.auto_delete.into()),
            ("arguments", arguments(&queue.arguments)?),
        ]);
        match self.request("PUT", names::queue(&queue.name), body).await?.body(self.operation) {
            Err(refused) if !self.exists(&queue.name).await? => Err(refused),
            declared => Ok(declared.is_ok()),
        }
    }

    /// Creates a queue that ends with this connection. Returns `AlreadyClaimed` if any queue has the name.
    pub(super) async fn declare_exclusive(&mut self, queue: &str) -> Result<Description> {
        let arguments = map([("x-queue-type", "classic".into())]);
        let body = map([("exclusive", true.into()), ("durable", false.into()), ("arguments", arguments)]);
        let response = self.request("PUT", names::queue(queue), body).await?;
        if response.status == "409" || response.is_locked() {
            let text =
                "a queue with this name exists; use another name, or wait until its owner has closed it";
            return Err(Error::new(ErrorKind::AlreadyClaimed, self.operation).with_message(text));
        }
        Description::read(queue, response.body(self.operation)?)
    }

    pub(super) async fn put_exchange(&mut self, exchange: &ExchangeSpec) -> Result<Response> {
        let body = map([
            ("type", exchange.kind.as_str().into()),
            ("durable", exchange.durable.into()),
            ("auto_delete", exchange.auto_delete.into()),
            ("internal", exchange.internal.into()),
            ("arguments", arguments(&exchange.arguments)?),
        ]);
        self.request("PUT", names::exchange(&exchange.name), body).await
    }

    /// Creates a durable exchange, if it is missing. This is also the only way to learn the type of an exchange.
    pub(super) async fn declare_exchange(&mut self, exchange: &str, kind: &str) -> Result<Exchange> {
        match self.put_exchange(&ExchangeSpec::new(exchange, kind)).await {
            // The broker names only the first difference, and compares the type first. If it names another, the type is
            // ours.
            Ok(response) if response.status == "409" => {
                Ok(Exchange::Foreign { kind: response.conflicting_type().unwrap_or(kind).to_owned() })
            }
            Ok(response) => response.body(self.operation).map(|_| Exchange::Own),
            Err(error) if is_forbidden(&error) => Ok(Exchange::Forbidden(error)),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn delete(&mut self, queue: &str) -> Result<()> {
        self.change("DELETE", names::queue(queue), Value::Null).await
    }

    pub(super) async fn delete_exchange(&mut self, exchange: &str) -> Result<()> {
        self.change("DELETE", names::exchange(exchange), Value::Null).await
    }

    /// Returns the number of deleted messages.
    pub(super) async fn empty(&mut self, queue: &str) -> Result<u64> {
        let response = self.request("DELETE", names::queue(queue) + "/messages", Value::Null).await?;
        if let Value::Map(reply) = response.body(self.operation)?
            && let Some(Value::Ulong(count)) = reply.get(&Value::from("message_count"))
        {
            return Ok(*count);
        }
        Err(Error::new(ErrorKind::Other, self.operation)
            .with_message("unexpected response from the broker: the reply to a purge has no message count"))
    }

    /// Opens a session, and fails during a memory or disk alarm, in which the broker gives it no window for transfers.
    pub(super) async fn ping(&mut self) -> Result<()> {
        if self.take_session().await?.accepts_transfers() { Ok(()) } else { Err(in_alarm(self.operation)) }
    }

    /// Needs no permission, because the broker looks for a queue before it checks one.
    pub(super) async fn exists(&mut self, queue: &str) -> Result<bool> {
        Ok(!matches!(self.try_writing(names::queue(queue)).await?, Access::Missing))
    }

    /// Opens a link to a queue or an exchange, and sends no message.
    pub(super) async fn try_writing(&mut self, address: String) -> Result<Access> {
        self.probe(sending(PROBE, Some(address))).await
    }

    /// Opens a link from a queue, and takes no message. Do not use it on an auto-delete queue: the link counts as a
    /// consumer, and the broker deletes such a queue when its last consumer leaves.
    pub(super) async fn try_reading(&mut self, queue: &str) -> Result<Access> {
        self.connect().await?;
        self.probe(receiving(PROBE, names::queue(queue))).await.map_err(|error| match error.kind() {
            ErrorKind::Timeout => unanswered(self.operation, queue),
            _ => error,
        })
    }

    async fn probe(&mut self, link: Attach) -> Result<Access> {
        let mut session = self.take_session().await?;
        let probed = async {
            session.attach(Attach { name: "windlass-probe".to_owned(), ..link }).await?;
            session.detach(PROBE).await
        };
        match with_timeout(self.operation, probed).await {
            Ok(()) => {
                self.session = Some(session);
                Ok(Access::Granted)
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Access::Missing),
            Err(error) if is_forbidden(&error) => {
                self.was_forbidden = true;
                Ok(Access::Forbidden(error))
            }
            Err(error) => Err(error),
        }
    }

    async fn change(&mut self, method: &'static str, address: String, body: Value) -> Result<()> {
        self.request(method, address, body).await?.body(self.operation).map(drop)
    }

    async fn request(&mut self, method: &'static str, address: String, body: Value) -> Result<Response> {
        self.send(Request { method, address, body }).await
    }

    pub(super) async fn send(&mut self, request: Request) -> Result<Response> {
        let mut session = self.take_session().await?;
        if !session.accepts_transfers() {
            return Err(in_alarm(self.operation));
        }
        request.queue(&mut session, 0)?;
        let response = with_timeout(self.operation, Response::receive(&mut session)).await?;
        self.session = Some(session);
        Ok(response)
    }

    async fn take_session(&mut self) -> Result<Session> {
        if let Some(session) = self.session.take() {
            return Ok(session);
        }
        self.lock = None;
        let (mut session, _) = self.server.open().await?;
        attach_to_node(&mut session, 0)?;
        Ok(session)
    }

    /// Tries to become the only consumer of the lock queue. AMQP 1.0 has no exclusive consumers, so this attaches, counts
    /// the consumers, and leaves again if it is not alone. Two processes that attach together may both leave, and try
    /// again. The first count keeps a latecomer from attaching while another process is making its second count.
    async fn consume_alone(&mut self, lock: &QueueSpec) -> Result<Attempt> {
        if !self.put_queue(lock).await? {
            return Ok(Attempt::Unavailable(Error::new(ErrorKind::AlreadyClaimed, self.operation)));
        }
        if self.describe(&lock.name).await?.consumers > 0 {
            return Ok(Attempt::Taken);
        }
        let mut session = self.take_session().await?;
        let link = Attach { name: "windlass-lock".to_owned(), ..receiving(LOCK, names::queue(&lock.name)) };
        with_timeout(self.operation, session.attach(link)).await?;
        (self.session, self.lock) = (Some(session), Some(lock.name.clone()));
        if self.describe(&lock.name).await?.consumers == 1 {
            return Ok(Attempt::Acquired);
        }
        self.release_lock().await;
        Ok(Attempt::Taken)
    }
}

/// A connection has one session, so there is no choice of [`Via`].
impl Locking for Management<'_> {
    async fn try_lock(&mut self, _: Via, lock: &QueueSpec) -> Result<Attempt> {
        self.connect().await?;
        self.consume_alone(lock).await.or_else(|error| match error.kind() {
            // The lock queue is auto-delete, so its last holder has just released it. The caller tries again.
            ErrorKind::NotFound => Ok(Attempt::Taken),
            // A process has taken it over AMQP 0-9-1.
            _ if Chain(&error).to_string().contains("in exclusive use") => Ok(Attempt::Taken),
            ErrorKind::Timeout => Ok(Attempt::Silent(error)),
            ErrorKind::Disconnected => Err(error),
            _ => Ok(Attempt::Unavailable(error)),
        })
    }

    async fn release_lock(&mut self) {
        let Some(name) = self.lock.take() else { return };
        let Some(mut session) = self.session.take() else { return };
        match with_timeout(self.operation, session.detach(LOCK)).await {
            Ok(()) => self.session = Some(session),
            Err(error) => tracing::debug!(
                target: LOG, queue = name, error = %Escaped(Chain(&error)),
                "the lock ends with its connection"
            ),
        }
    }
}

impl Counter for Management<'_> {
    async fn ask(&mut self, queue: &str) -> Result<Depth> {
        Ok(self.describe(queue).await?.count)
    }

    async fn round_trip(&mut self) -> Result<Duration> {
        let start = SystemClock.now();
        // A link without an address needs no permission. Opening and closing it takes two round trips.
        self.probe(sending(PROBE, None)).await?;
        Ok((SystemClock.now() - start) / 2)
    }
}

/// A queue, as the broker describes it. It decides whether AMQP 1.0 can consume from the queue.
pub(super) struct Description {
    pub(super) name: String,
    /// The broker also reports zero for a quorum queue that does not answer in time. `Management::count` detects that.
    count: Depth,
    consumers: u32,
    pub(super) declaration: Declaration,
    is_exclusive: bool,
}

impl Description {
    fn read(name: &str, reply: Value) -> Result<Self> {
        let Value::Map(mut reply) = reply else {
            return Err(Error::new(ErrorKind::Other, "find queue")
                .with_message("unexpected response from the broker: the queue description is not a map"));
        };
        let mut take = |name: &str| reply.swap_remove(&Value::from(name)).unwrap_or(Value::Null);
        let mut arguments = match read_value(take("arguments")) {
            HeaderValue::Table(arguments) => arguments,
            _ => Headers::new(),
        };
        let kind = if let Value::String(kind) = take("type") { kind } else { "quorum".to_owned() };
        arguments.insert("x-queue-type", kind);
        let consumers = if let Value::Uint(count) = take("consumer_count") { count } else { 0 };
        Ok(Self {
            name: name.to_owned(),
            count: Depth {
                messages: if let Value::Ulong(count) = take("message_count") { count } else { 0 },
                has_consumers: consumers > 0,
            },
            consumers,
            declaration: Declaration {
                durable: take("durable") != Value::Bool(false),
                auto_delete: take("auto_delete") == Value::Bool(true),
                arguments,
            },
            is_exclusive: take("exclusive") == Value::Bool(true),
        })
    }

    /// Returns an error if a source cannot work. Dead letters need no delays, so their queue can be a classic one.
    pub(super) fn check_type(&self, options: &SourceOptions) -> Result<()> {
        let name = &self.name;
        let kind = self.declaration.text("x-queue-type").unwrap_or_default();
        let cause = match kind {
            "quorum" => return Ok(()),
            "stream" => return Err(stream_refused("find queue", name)),
            _ if self.is_exclusive => {
                let text = format!(
                    "queue \"{name}\" is exclusive to another connection; use another name, or wait until \
                     that connection closes"
                );
                return Err(Error::new(ErrorKind::AlreadyClaimed, "find queue").with_message(text));
            }
            _ if self.declaration.auto_delete => {
                "an auto-delete queue, which the AMQP 1.0 driver does not support".to_owned()
            }
            "classic" if options.dead_letters_of(name) == *name => return Ok(()),
            _ => format!("a {kind} queue, but only quorum queues can delay retries over AMQP 1.0"),
        };
        let text = format!("queue \"{name}\" is {cause}; use `amqp://` with the `rabbitmq` feature");
        Err(Error::new(ErrorKind::Unsupported, "find queue").with_message(text))
    }

    pub(super) fn dead_letter_target(&self) -> Option<DeadLetterTarget<'_>> {
        self.declaration.dead_letter_target(&self.name)
    }

    pub(super) fn confirms_dead_letters(&self) -> bool {
        AT_LEAST_ONCE.iter().all(|(name, value)| self.declaration.text(name) == Some(value))
    }

    /// Returns the place to which the broker moves the dead letters of a source. `None` if the source publishes copies.
    ///
    /// The *expected* queue is the one that `dead_letter_queue` names, or else `<queue>.dlq`.
    ///
    /// | the queue's arguments lead to | with `native_dead_letters` | without it |
    /// |---|---|---|
    /// | nothing | copied | copied |
    /// | the expected queue | moved | moved only if at least once, because the broker could otherwise drop a letter |
    /// | another queue | moved, unless `dead_letter_queue` is set | copied |
    /// | an exchange | moved; `dead_letter_queue` is taken to be behind it | copied |
    pub(super) fn moves_dead_letters_to(&self, options: &SourceOptions) -> Option<DeadLetterTarget<'_>> {
        let target = self.dead_letter_target()?;
        let is_expected = target == DeadLetterTarget::Queue(&options.dead_letters_of(&self.name));
        let is_moved = if options.native_dead_letters {
            is_expected
                || options.dead_letter_queue.is_none()
                || matches!(target, DeadLetterTarget::Exchange(_))
        } else {
            is_expected && self.confirms_dead_letters()
        };
        is_moved.then_some(target)
    }
}
