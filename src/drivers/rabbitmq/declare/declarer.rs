//! Sends declarations, if necessary on a connection whose loss affects no consumer.
//!
//! RabbitMQ closes the whole connection if it cannot start a quorum queue, or dislikes a type or a deprecated setting.
//! On the consuming connection, that would requeue every message in flight. The publishing connection is no
//! alternative, because a memory or disk alarm blocks it. So each command has a `Via`: `Separate` is a third
//! connection, which is open only while it is needed. `Consuming` is for harmless commands, and for exclusive queues,
//! which belong to their connection.
//!
//! A queue that can be a quorum queue is declared under its [lock](lock), which keeps other processes from using it
//! before the broker has started it. The lock is a queue, and is held by being its only consumer. Invariants of a
//! `Session`:
//!
//! - It holds at most one lock, and the channel of that consumer is also the one in `channels` for the same `Via`. So
//!   the lock cannot end before a command that the broker is still running.
//! - RabbitMQ closes a channel when it refuses a command. So a channel is taken out of `channels` for each command, and
//!   put back only after a success. A failure also ends the lock.
//! - If the channel of the lock has closed unnoticed, the next command fails instead of running without it.
//!
//! This file also does the I/O of the *restorer*, which repeats the program's declarations after a lost connection. Its
//! contract is in `restore/protocol.rs`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use lapin::options::{BasicConsumeOptions, ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::{Consumer, ExchangeKind};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::broker::topology::{DECLARE, QueueSpec};
use crate::clock::{SystemClock, within};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::connect::REPLY_TIMEOUT;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::connection::Connection;
use crate::drivers::rabbitmq::connect::count::count;
use crate::drivers::rabbitmq::connect::difference::{is_conflict, is_type_conflict};
use crate::drivers::rabbitmq::connect::errors::{
    classify, has_failed_to_start, is_unavailable, lacks_permission,
};
use crate::drivers::rabbitmq::connect::login::GetConfig;
use crate::drivers::rabbitmq::message::{short, write_table};
use crate::drivers::rabbitmq::restore::lock::{self, Attempt, Locking, lock_of, needs_lock};
use crate::drivers::rabbitmq::restore::{Declared, Object, Protocol, Requests, Via};
use crate::drivers::shared::connecting::dialer::Dialer;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::network::url::Address;

/// The most locks that a process holds or tries at once, and so the most queues that it creates at once. Many creations
/// slow each other down, and the broker gives up on each queue that it cannot start within 5 s.
const CONCURRENT_LOCKS: usize = 8;

/// The number of times that a queue is declared while the broker fails to start it.
const CREATION_ATTEMPTS: u32 = 3;

/// Opens [sessions](Session), and shares one separate connection between them. It is also the restorer's I/O.
pub(in crate::drivers::rabbitmq) struct Declarer {
    consuming: Arc<Connection>,
    /// Reports no events, because the loss of the separate connection is no outage.
    dialer: Arc<Dialer>,
    config: GetConfig,
    /// Open only while a session uses it.
    separate: Mutex<Option<(Arc<Address>, Weak<Connection>)>>,
    locks: Semaphore,
}

impl Declarer {
    pub(in crate::drivers::rabbitmq) fn new(
        consuming: Arc<Connection>,
        dialer: Arc<Dialer>,
        config: GetConfig,
    ) -> Self {
        let locks = Semaphore::new(CONCURRENT_LOCKS);
        Self { consuming, dialer, config, separate: Mutex::default(), locks }
    }

    /// Begins a series of declarations. `limit` is the timeout for each one.
    pub(in crate::drivers::rabbitmq) fn session(
        &self,
        operation: &'static str,
        limit: Duration,
    ) -> Session<'_> {
        Session { declarer: self, operation, limit, lock: None, channels: [None, None], separate: None }
    }

    /// Returns the connection that concurrent sessions share.
    fn separate(&self, host: Arc<Address>) -> Arc<Connection> {
        let mut separate = self.separate.lock();
        if let Some((known, connection)) = &*separate
            && *known == host
            && let Some(connection) = connection.upgrade()
        {
            return connection;
        }
        let connection =
            Arc::new(Connection::new(&self.dialer, &self.config, "declare", Some((*host).clone())));
        *separate = Some((host, Arc::downgrade(&connection)));
        connection
    }
}

impl Protocol for Declarer {
    /// Opens the consuming connection if it is closed. The dialer is sure to have counted a loss only once the lost
    /// connection has been replaced.
    fn reconnect(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { self.consuming.host().await.map(drop) })
    }

    fn requests(&self) -> Box<dyn Requests + '_> {
        Box::new(self.session(DECLARE, REPLY_TIMEOUT))
    }
}

/// Declarations that share their channels, so that each takes one round trip.
pub(in crate::drivers::rabbitmq) struct Session<'a> {
    declarer: &'a Declarer,
    operation: &'static str,
    limit: Duration,
    lock: Option<HeldLock<'a>>,
    /// One for each [`Via`], which is the index.
    channels: [Option<Channel>; 2],
    separate: Option<Arc<Connection>>,
}

/// The consumer of a lock. Its channel runs all commands for its [`Via`].
struct HeldLock<'a> {
    name: String,
    via: Via,
    channel: Channel,
    consumer: Option<Consumer>,
    _permit: SemaphorePermit<'a>,
}

impl Drop for HeldLock<'_> {
    fn drop(&mut self) {
        // One poll starts the close, which releases the lock. That must happen before `consumer` is dropped, because
        // lapin must not cancel the consumer after the channel has closed. 200 is AMQP's code for a normal close.
        let _ = self.channel.close(200, "".into()).now_or_never();
    }
}

impl Session<'_> {
    /// Declares an object. The outer error means that the broker was not reached, and the inner one is about the object.
    ///
    /// Keeps the lock of a queue until it needs another one, because its dead-letter queue has the same.
    pub(in crate::drivers::rabbitmq) async fn declare(
        &mut self,
        via: Via,
        object: &Object,
    ) -> Result<Result<()>> {
        let mut attempts = 1;
        loop {
            // This is inside the loop, because a failed attempt has released the lock.
            if let Object::Queue(queue) = object
                && needs_lock(queue)
            {
                Box::pin(self.lock(via, &queue.name)).await?;
            }
            match Box::pin(self.declare_all(via, std::slice::from_ref(object))).await? {
                Err(error) if has_failed_to_start(&error) && attempts < CREATION_ATTEMPTS => attempts += 1,
                Err(error) if has_failed_to_start(&error) => {
                    let text = "the broker keeps failing to start the quorum queue; check its load, and restart the \
                        node if its log has errors about `rabbit_fifo_dlx_sup`";
                    return Ok(Err(error.with_message(text)));
                }
                reply => return Ok(reply),
            }
        }
    }

    /// Sends declarations at once, so that they take one round trip. The caller takes the lock that they need.
    pub(in crate::drivers::rabbitmq) async fn declare_all(
        &mut self,
        via: Via,
        objects: &[Object],
    ) -> Result<Result<()>> {
        let tables =
            objects.iter().map(|object| write_table(object.arguments())).collect::<Result<Vec<_>>>()?;
        let declare = async |channel: &Channel| {
            let commands =
                objects.iter().zip(tables).map(|(object, table)| object.declare_on(channel, table));
            try_join_all(Vec::from_iter(commands)).await.map(drop)
        };
        self.run(via, declare).await
    }

    /// Deletes those of these exchanges that exist, in their order.
    pub(in crate::drivers::rabbitmq) async fn delete_exchanges(
        &mut self,
        exchanges: &[String],
    ) -> Result<()> {
        let names =
            exchanges.iter().map(|name| short("the exchange name", name)).collect::<Result<Vec<_>>>()?;
        let delete = async |channel: &Channel| {
            let commands = names.into_iter().map(|name| channel.exchange_delete(name, Default::default()));
            try_join_all(Vec::from_iter(commands)).await.map(drop)
        };
        self.run(Via::Consuming, delete).await?
    }

    /// Takes the lock of a queue. A failed command for `via` releases it, and so does the end of the session.
    pub(in crate::drivers::rabbitmq) async fn lock(&mut self, via: Via, queue: &str) -> Result<()> {
        if self.lock.as_ref().is_some_and(|held| held.via == via && held.name == lock_of(queue)) {
            return Ok(());
        }
        self.release_lock().await;
        lock::acquire(self, via, self.operation, queue).await
    }

    /// Releases the lock, and waits until the separate connection has closed, unless another session uses it. A connection
    /// limit may leave no room for publishing until then.
    pub(in crate::drivers::rabbitmq) async fn end(&mut self) {
        self.release_lock().await;
        // It is dropped last. lapin logs an error if a channel closes at the same time as its connection.
        let _channel = self.channels[Via::Separate as usize].take();
        if let Some(connection) = self.separate.take().and_then(Arc::into_inner) {
            connection.close().await;
        }
    }

    /// Runs a command. The errors are those of [`declare`](Self::declare).
    pub(super) async fn run<T>(
        &mut self,
        via: Via,
        command: impl AsyncFnOnce(&Channel) -> lapin::Result<T>,
    ) -> Result<Result<T>> {
        let channel = self.take_channel(via).await?;
        let reply = self.call(&channel, command(&channel)).await;
        if reply.is_ok() {
            self.channels[via as usize] = Some(channel);
        } else {
            self.lock.take_if(|held| held.via == via);
        }
        Ok(reply)
    }

    /// Sends commands at once, so that they share a round trip. Returns their replies up to the first error, after which the
    /// broker ignores the rest.
    async fn run_all<T>(
        &mut self,
        via: Via,
        channel: &Channel,
        mut commands: FuturesOrdered<impl Future<Output = lapin::Result<T>>>,
    ) -> Vec<Result<T>> {
        let mut replies = Vec::new();
        while !commands.is_empty() {
            let reply = self.call(channel, commands.select_next_some()).await;
            if replies.push_mut(reply).is_err() {
                return replies;
            }
        }
        self.channels[via as usize] = Some(channel.clone());
        replies
    }

    async fn call<T>(&self, channel: &Channel, command: impl Future<Output = lapin::Result<T>>) -> Result<T> {
        match within(&SystemClock, self.limit, channel.run(command)).await {
            Some(reply) => reply.map_err(|error| classify(self.operation, &error)),
            None => Err(Error::new(ErrorKind::Timeout, self.operation)),
        }
    }

    /// Returns an open channel. The caller stores it in `channels` again unless a command fails.
    async fn take_channel(&mut self, via: Via) -> Result<Channel> {
        match self.channels[via as usize].take() {
            Some(channel) if channel.status().connected() => Ok(channel),
            // Another channel would run the command without the lock.
            _ if self.lock.take_if(|held| held.via == via).is_some() => {
                Err(Error::new(ErrorKind::Disconnected, self.operation))
            }
            _ => Box::pin(self.open_channel(via)).await,
        }
    }

    async fn open_channel(&mut self, via: Via) -> Result<Channel> {
        let consuming = &self.declarer.consuming;
        if let Via::Separate = via {
            // Use the node of the consuming connection, because a new queue lives on the node that declares it, and is
            // visible there first.
            let connection = self.separate.insert(self.declarer.separate(consuming.host().await?));
            match connection.channel().await {
                // The user is at a connection limit, or its password has changed. A timeout points to overload instead.
                Err(error) if error.kind() != ErrorKind::Timeout => tracing::debug!(
                    target: LOG, error = %Escaped(Chain(&error)),
                    "declaring on the consuming connection, because the broker accepts no further one"
                ),
                opened => return opened,
            }
        }
        consuming.channel().await
    }
}

impl Locking for Session<'_> {
    async fn try_lock(&mut self, via: Via, lock: &QueueSpec) -> Result<Attempt> {
        let closed = |_| Error::new(ErrorKind::Closed, self.operation);
        let _permit = self.declarer.locks.acquire().await.map_err(closed)?;
        let channel = self.take_channel(via).await?;
        let QueueSpec { durable, auto_delete, .. } = *lock;
        let options = QueueDeclareOptions { durable, auto_delete, ..QueueDeclareOptions::default() };
        let declare = channel.queue_declare(lock.name().into(), options, write_table(&lock.arguments)?);
        let is_free = match channel.call(self.operation, declare).await {
            Ok(found) => found.consumer_count() == 0,
            Err(error) => return failed_attempt(error),
        };
        // The exclusive consumer below is what decides. This check only avoids a refusal, which the broker would log.
        if !is_free {
            self.channels[via as usize] = Some(channel);
            return Ok(Attempt::Taken);
        }
        // This exists before the request, so that it closes the channel if this call ends early. The broker could
        // otherwise start the consumer later, and nobody would ever release the lock.
        let mut held =
            HeldLock { name: lock.name.clone(), via, channel: channel.clone(), consumer: None, _permit };
        let exclusive = BasicConsumeOptions { exclusive: true, ..BasicConsumeOptions::default() };
        let consume = channel.basic_consume(lock.name().into(), "".into(), exclusive, Default::default());
        match channel.call(self.operation, consume).await {
            Ok(consumer) => {
                held.consumer = Some(consumer);
                (self.channels[via as usize], self.lock) = (Some(channel.clone()), Some(held));
                Ok(Attempt::Acquired)
            }
            Err(error) if error.kind() == ErrorKind::AlreadyClaimed => Ok(Attempt::Taken),
            Err(error) => failed_attempt(error),
        }
    }

    async fn release_lock(&mut self) {
        let Some(held) = self.lock.take() else { return };
        self.channels[held.via as usize] = None;
        if let Err(error) = held.channel.call(self.operation, held.channel.close(200, "".into())).await {
            tracing::debug!(
                target: LOG, queue = held.name, error = %Escaped(Chain(&error)),
                "the lock ends with its channel or its connection"
            );
        }
    }
}

/// Maps an error of `try_lock`. The lock is auto-delete, so `NotFound` means that its holder has released it just now.
/// Only a lost connection is an error for the caller, unless its cause is that the node of the lock is down.
fn failed_attempt(error: Error) -> Result<Attempt> {
    match error.kind() {
        ErrorKind::NotFound => Ok(Attempt::Taken),
        ErrorKind::Timeout => Ok(Attempt::Silent(error)),
        ErrorKind::Disconnected if !is_unavailable(&error) => Err(error),
        _ => Ok(Attempt::Unavailable(error)),
    }
}

fn outcome(object: &Object, reply: Result<()>) -> Declared {
    match reply {
        Ok(()) => Declared::Done,
        Err(error) if is_type_conflict(&error) => Declared::OtherType(object.explain(error)),
        Err(error) if is_conflict(&error) => Declared::Conflict(object.explain(error)),
        Err(error) => Declared::Failed(object.explain(error)),
    }
}

impl Requests for Session<'_> {
    fn restore<'a>(&'a mut self, via: Via, objects: &'a [Object]) -> BoxFuture<'a, Result<Vec<Declared>>> {
        Box::pin(async move {
            let channel = self.take_channel(via).await?;
            let mut commands = FuturesOrdered::new();
            for object in objects {
                commands.push_back(object.declare_on(&channel, write_table(object.arguments())?));
            }
            let replies = self.run_all(via, &channel, commands).await;
            Ok(objects.iter().zip(replies).map(|(object, reply)| outcome(object, reply)).collect())
        })
    }

    fn create<'a>(&'a mut self, via: Via, queue: &'a Object) -> BoxFuture<'a, Result<Vec<Declared>>> {
        Box::pin(async move {
            let reply = self.declare(via, queue).await?;
            self.release_lock().await;
            Ok(vec![outcome(queue, reply)])
        })
    }

    fn lacks_queues<'a>(&'a mut self, via: Via, queues: &'a [String]) -> BoxFuture<'a, Result<Vec<bool>>> {
        Box::pin(async move {
            let channel = self.take_channel(via).await?;
            let commands = queues.iter().map(|queue| count(&channel, queue)).collect();
            let mut replies = Vec::new();
            for found in self.run_all(via, &channel, commands).await {
                match is_missing(found) {
                    // This queue is the first one of the next call, which then fails.
                    Err(_) if !replies.is_empty() => break,
                    reply => replies.push(reply?),
                }
            }
            Ok(replies)
        })
    }

    fn lacks_exchange<'a>(&'a mut self, via: Via, exchange: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let options = ExchangeDeclareOptions { passive: true, ..ExchangeDeclareOptions::default() };
            let found = self.run(via, async |channel: &Channel| {
                channel
                    .exchange_declare(exchange.into(), ExchangeKind::Direct, options, Default::default())
                    .await
            });
            is_missing(found.await?)
        })
    }
}

/// Reads the reply to a passive declaration. An object counts as present if it is exclusive to another connection, or
/// if this user may not ask for it.
fn is_missing<T>(found: Result<T>) -> Result<bool> {
    match found {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyClaimed || lacks_permission(&error) => Ok(false),
        found => found.map(|_| false),
    }
}
