//! The methods of [`Broker`] that manage queues: create, delete, list and browse them, make them keyed, declare a topology,
//! and migrate the schema.
//!
//! Each checks its arguments, and then calls the backend. The `_boxed` methods return a [`Precompiled`] future.

use std::ops::ControlFlow;
use std::time::Duration;

use futures::future::BoxFuture;

use super::backend::{Backend, Catalog, Part, Reach, Visitor};
use super::topology::{DECLARE, Topology};
use super::{Broker, ListedQueue, Migration};
use crate::codec::queue::{check_existing_name, check_name, is_dead_letter_queue};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::precompiled::Precompiled;
use crate::source::SourceOptions;

pub(super) const CREATE: &str = "create queue";

const CREATE_KEYED: &str = "create keyed queue";
const CONVERT: &str = "convert queue";

/// A broker counts the running messages of a key at each settlement, so their number needs a bound.
const HIGHEST_LIMIT: u32 = 10_000;

/// The time for which a migration waits for each lock.
const LOCK_WAIT: Duration = Duration::from_secs(2);

/// Creates queues through RabbitMQ's management API. The connection then finds that they exist.
pub(crate) type Deploy = Box<dyn Fn(&[String]) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// The argument of [`Broker::create_queues`]: an iterator, or a tuple of up to 12 items, of names or typed queues.
///
/// The compiler infers `M`, which keeps the two cases apart.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a list of queues",
    note = "pass an array of names, or a tuple such as `(ORDERS, PARCELS, \"audit\")`; for one queue, use `create_queue`"
)]
pub trait QueueNames<M> {
    #[doc(hidden)]
    fn into_names(self) -> Vec<String>;
}

#[diagnostic::do_not_recommend]
impl<I: IntoIterator<Item: AsRef<str>>> QueueNames<[(); 0]> for I {
    fn into_names(self) -> Vec<String> {
        self.into_iter().map(|queue| queue.as_ref().to_owned()).collect()
    }
}

macro_rules! tuples {
    () => {};
    ($first:ident $($rest:ident)*) => {
        #[doc(hidden)]
        #[diagnostic::do_not_recommend]
        impl<$first: AsRef<str>, $($rest: AsRef<str>),*> QueueNames<()> for ($first, $($rest),*) {
            #[allow(non_snake_case)]
            fn into_names(self) -> Vec<String> {
                let ($first, $($rest),*) = self;
                vec![$first.as_ref().to_owned(), $($rest.as_ref().to_owned()),*]
            }
        }
        tuples!($($rest)*);
    };
}

tuples!(A B C D E F G H I J K L);

/// # Creating and deleting queues
impl Broker {
    /// Creates several queues like [`create_queue`](Self::create_queue), after checking all their names.
    ///
    /// Takes names or typed [`Queue`](crate::Queue)s. For queues with different payloads, pass a tuple.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use windlass::Queue;
    ///
    /// const ORDERS: Queue<u64> = Queue::new("orders");
    /// const PARCELS: Queue<String> = Queue::new("parcels");
    ///
    /// let broker = windlass::open("memory:").await?;
    /// broker.create_queues((ORDERS, PARCELS, "audit")).await?;
    /// broker.create_queues((0..4).map(|shard| ORDERS.numbered(shard))).await?;
    /// assert_eq!(broker.stats("orders_3.dlq").await?.ready, 0);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// On RabbitMQ, `Connector::admin` makes this call use the management API. The queues then also get the policies and
    /// the dead-letter limits of a deployment. That needs the feature `admin`.
    ///
    /// # Errors
    ///
    /// `Invalid` for a name that this broker cannot use. No queue is created then.
    ///
    /// Otherwise, the first error of `create_queue`, with the name of its queue. Earlier queues stay, so call it again
    /// after the fix.
    pub fn create_queues<M>(&self, queues: impl QueueNames<M>) -> impl Future<Output = Result<()>> + Send {
        // With copies of the names, the future is `Send` for any iterator.
        self.create_queues_boxed(queues.into_names())
    }

    #[inline(never)]
    pub(super) fn create_queues_boxed(&self, queues: Vec<String>) -> Precompiled<'_, Result<()>> {
        Box::pin(async move {
            self.0.sources.check_open(CREATE)?;
            for queue in &queues {
                check_name(CREATE, queue)?;
                self.check_queue_name(queue).await.map_err(with_queue(queue))?;
            }
            if let Some(deploy) = self.0.deploy.get() {
                deploy(&queues).await?;
            }
            // After a deployment, this finds the queues, and refuses those of the wrong type.
            for queue in &queues {
                self.call(CREATE, |backend| backend.create_queue(queue)).await.map_err(with_queue(queue))?;
            }
            Ok(())
        })
    }

    /// Deletes a queue with its messages. Its dead-letter queue stays. Succeeds if the queue does not exist.
    ///
    /// On RabbitMQ over `amqp://`, delayed messages stay, too, and arrive if the queue is created again.
    ///
    /// # Errors
    ///
    /// `Unsupported` for what another program may still read: its stream on NATS or Redis, or a Kafka topic in which another
    /// group has unread records. Otherwise, the error of the broker.
    pub async fn delete_queue(&self, queue: &str) -> Result<()> {
        check_existing_name("delete queue", queue)?;
        self.call("delete queue", |backend| backend.delete_queue(queue)).await
    }

    /// Refuses a name that no queue of this broker can have.
    pub(super) fn check_new_name(&self, operation: &'static str, queue: &str) -> Result<()> {
        check_name(operation, queue)?;
        (self.0.facts.check_name)(operation, queue)
    }

    /// Returns `Invalid` if `create_queue` would refuse this name. Creates nothing.
    pub(crate) async fn check_queue_name(&self, queue: &str) -> Result<()> {
        (self.0.facts.check_name)(CREATE, queue)?;
        self.call(CREATE, |backend| backend.check_queue_name(queue)).await
    }

    /// Makes a new connection create its queues with `deploy`.
    pub(crate) fn deploy_with(&self, deploy: Deploy) {
        self.0.deploy.get_or_init(|| deploy);
    }
}

/// Returns a function that adds the queue to an error, unless its context has it.
fn with_queue(queue: &str) -> impl Fn(Error) -> Error {
    move |error| if error.has_context("queue", queue) { error } else { error.with_context("queue", queue) }
}

/// # Listing queues
impl Broker {
    /// Returns the queues and the dead-letter queues, sorted by name. [`Overview`](crate::overview::Overview) also counts
    /// their messages.
    ///
    /// On Redis and NATS, a stream has one entry for each of its groups. On Kafka, each topic is a queue. Kafka and BullMQ
    /// list no dead-letter queues. Redis and BullMQ search all keys of the database, which takes long if there are millions.
    ///
    /// # Errors
    ///
    /// `Refused` if a permission is missing. `Unsupported` on RabbitMQ, unless the connection has a
    /// `Connector::management_api`.
    pub async fn list_queues(&self) -> Result<Vec<ListedQueue>> {
        self.list_queues_boxed().await
    }

    #[inline(never)]
    fn list_queues_boxed(&self) -> Precompiled<'_, Result<Vec<ListedQueue>>> {
        Box::pin(async move {
            let list =
                |backend| self.0.catalog.get().map_or_else(|| Backend::list_queues(backend), |list| list());
            let mut queues = self.call("list queues", list).await?;
            queues.sort_by(|one, other| (&one.name, &one.group).cmp(&(&other.name, &other.group)));
            queues.dedup();
            Ok(queues)
        })
    }

    /// Makes a new connection list its queues with `catalog`.
    pub(crate) fn list_with(&self, catalog: Catalog) {
        self.0.catalog.get_or_init(|| catalog);
    }
}

/// # Browsing messages
impl Broker {
    /// Returns up to `limit` messages that wait in a queue, in the order of their delivery, and leaves them there.
    ///
    /// On RabbitMQ and SQS, consumers do not get these messages during the call, and their order can change. On SQS,
    /// each call adds one to [`Message::attempt`].
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist. `Unsupported` if browsing could dead-letter a message, as on an SQS queue
    /// with a redrive policy.
    #[doc(alias("peek"))]
    pub async fn browse(&self, queue: &str, limit: usize) -> Result<Vec<Message>> {
        self.browse_with(queue, &SourceOptions::default(), limit).await
    }

    /// Returns waiting messages as a source with these options would receive them, and leaves them in the queue.
    ///
    /// # Errors
    ///
    /// The errors of [`browse`](Self::browse), and `Unsupported` for an option that the broker does not have.
    pub async fn browse_with(
        &self,
        queue: &str,
        options: &SourceOptions,
        limit: usize,
    ) -> Result<Vec<Message>> {
        self.browse_with_boxed(queue, options, limit).await
    }

    #[inline(never)]
    fn browse_with_boxed<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        limit: usize,
    ) -> Precompiled<'a, Result<Vec<Message>>> {
        Box::pin(async move {
            let mut messages = Vec::new();
            let mut keep = |message, _| {
                messages.push(message);
                ControlFlow::Continue(())
            };
            let visitor = Visitor::new(Part::Ready, Reach::Browsed, limit, &mut keep);
            let view = self.view(queue, options)?;
            self.call("browse", |backend| backend.scan(view, visitor)).await?;
            Ok(messages)
        })
    }
}

/// # Keyed queues
impl Broker {
    /// Creates a [keyed queue](crate::guide::ordering#keyed-queues) and its dead-letter queue. Succeeds if they exist.
    ///
    /// At most `max_per_key` messages with the same [key](crate::Message::with_key) are in flight at once, in all processes
    /// together. A limit of 1 keeps the order of each key. A higher limit shares the workers among the keys.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use windlass::Message;
    ///
    /// let broker = windlass::open("memory:").await?;
    /// broker.create_keyed_queue("bookings", 1).await?;
    /// broker.publish("bookings", Message::new("deposit").with_key("account-7")).await?;
    /// broker.publish("bookings", Message::new("withdraw").with_key("account-7")).await?;
    ///
    /// let source = broker.source("bookings").await?;
    /// assert_eq!(source.receive_batch(10).await?.len(), 1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// An existing queue keeps its limit, which an operator may have [changed](Self::convert_queue). A difference is logged.
    ///
    /// The broker records that the queue is keyed, so other processes need not make this call. On RabbitMQ and Kafka, the
    /// consumer or the stream keeps the order, and a loop that calls [`receive`](crate::MessageSource::receive) must do that itself.
    ///
    /// # Errors
    ///
    /// - `Invalid` if the limit is not between 1 and 10,000, if you ask for order and the queue has a higher limit, or if a
    ///   plain queue has this name. On Kafka, an existing topic becomes keyed instead.
    /// - `Unsupported` on NATS, BullMQ, standard SQS queues and over `amqp10://`, for a limit above 1 on RabbitMQ, Kafka and
    ///   SQS, and on PostgreSQL until [`migrate`](Self::migrate) has indexed a large table of an older schema.
    pub async fn create_keyed_queue(&self, queue: &str, max_per_key: usize) -> Result<()> {
        let wanted = check_max_per_key(CREATE_KEYED, queue, max_per_key)?;
        self.check_new_name(CREATE_KEYED, queue)?;
        let found = self.call(CREATE_KEYED, |backend| backend.create_keyed_queue(queue, wanted)).await?;
        compare_limits(queue, found, wanted)
    }

    /// Converts an existing queue with its backlog to a [keyed queue](crate::guide::reference::ordering#convert-a-queue), changes
    /// its limit, or with `None` converts it back to a plain queue.
    ///
    /// Publishers and consumers can keep running, but consumers get no new messages until the conversion has ended. If the
    /// call is interrupted, nothing is lost: repeat it.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist. `Invalid` for a limit that is not between 1 and 10,000. `Unsupported` except
    /// on PostgreSQL, SQLite, Redis and in memory, and for a Redis stream that other groups read.
    pub async fn convert_queue(&self, queue: &str, max_per_key: Option<usize>) -> Result<()> {
        check_name(CONVERT, queue)?;
        let limit = max_per_key.map(|limit| check_max_per_key(CONVERT, queue, limit)).transpose()?;
        self.call(CONVERT, |backend| backend.convert_queue(queue, limit)).await
    }

    /// Returns true if a queue keeps the order of each key. The command that asks reports an error by itself.
    pub(crate) async fn keeps_order(&self, queue: &str) -> bool {
        matches!(self.call("find queue", |backend| backend.tools().max_per_key(queue)).await, Ok(Some(1)))
    }
}

fn check_max_per_key(operation: &'static str, queue: &str, max_per_key: usize) -> Result<u32> {
    check_name(operation, queue)?;
    let text = match u32::try_from(max_per_key) {
        _ if is_dead_letter_queue(queue) => {
            format!(
                "{queue:?} is a dead-letter queue, which cannot be keyed; use the name of the original \
                 queue"
            )
        }
        Ok(limit @ 1..=HIGHEST_LIMIT) => return Ok(limit),
        _ => {
            format!(
                "`max_per_key` is {max_per_key}, which is out of range; use 1 for ordering, or up to \
                 {HIGHEST_LIMIT} for fairness between keys"
            )
        }
    };
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}

/// Refuses an existing queue that cannot keep the promise on which the program relies.
fn compare_limits(queue: &str, found: Option<u32>, wanted: u32) -> Result<()> {
    let cause = match found {
        Some(found) if found == wanted => return Ok(()),
        Some(found) if wanted > 1 => {
            tracing::warn!(
                target: "windlass::broker", queue, found, wanted,
                "the queue already exists and keeps its `max_per_key` of {found:?}; to change it to \
                 {wanted:?}, use `windlass convert` or `convert_queue`"
            );
            return Ok(());
        }
        Some(found) => {
            format!("already exists with a `max_per_key` of {found}, so it does not guarantee ordering")
        }
        None => "already exists as a plain queue".to_owned(),
    };
    Err(Error::new(ErrorKind::Invalid, CREATE_KEYED).with_message(format!(
        "queue {queue:?} {cause}; run `windlass convert {queue} --max-per-key {wanted}`, or use \
         `convert_queue`"
    )))
}

/// # Topologies
impl Broker {
    /// Declares exchanges, queues and bindings. Succeeds if they exist already.
    ///
    /// Only [`QueueSpec::quorum`](crate::topology::QueueSpec::quorum) adds to what you describe: it has the settings and the
    /// dead-letter queue of [`create_queue`](Self::create_queue).
    ///
    /// Only on RabbitMQ over `amqp://`, and in memory. The [`topology`](crate::topology) module has an example.
    ///
    /// After a lost connection, the topology is [declared again](crate::guide::topologies#after-a-lost-connection) before
    /// sources resume. Further calls add to it, and [`unbind`](Self::unbind) and [`delete_queue`](Self::delete_queue)
    /// remove from it.
    ///
    /// # Errors
    ///
    /// - `Invalid` for a name or a combination of settings that RabbitMQ never accepts, and for a misspelt argument
    ///   such as `message-ttl`, which it would ignore. Nothing is declared then.
    /// - `Refused` if an object exists with other settings, or if the user lacks a permission.
    /// - `NotFound` if an end of a binding does not exist.
    /// - `AlreadyClaimed` if another connection has an exclusive queue with the same name.
    /// - `Unsupported` on other brokers.
    ///
    /// The call stops at the first error. Earlier objects stay, so call it again after the fix.
    #[doc(alias(
        "exchange_declare",
        "queue_declare",
        "exchange_bind",
        "create_exchange",
        "declare_topology"
    ))]
    pub async fn declare(&self, topology: &Topology) -> Result<()> {
        topology.check()?;
        self.call(DECLARE, |backend| backend.declare(topology)).await
    }

    /// Returns the virtual host in the URL of RabbitMQ, which is `/` if the URL has no path.
    ///
    /// `None` on other brokers, and if the broker was not opened by a URL.
    #[doc(alias = "vhost")]
    pub fn virtual_host(&self) -> Option<&str> {
        self.0.virtual_host.get().map(String::as_str)
    }

    pub(crate) fn set_virtual_host(&self, name: String) {
        self.0.virtual_host.get_or_init(|| name);
    }
}

/// # Schema migrations
impl Broker {
    /// Updates the schema of the broker to this version of windlass, or creates it. Returns `None` if the broker needs no
    /// schema: only PostgreSQL and SQLite have one.
    ///
    /// Other processes can publish and consume meanwhile, also those of earlier versions. [`open`](crate::open) already
    /// migrates where that is quick, but this call waits longer, for 2 s at a time, and builds the indexes of large tables.
    ///
    /// # Errors
    ///
    /// `Refused` if the user does not own the schema. A [transient](crate::Error::is_transient) error if other
    /// transactions keep the tables locked. Then call it again, or [wait longer](crate::Connector::migrate).
    pub async fn migrate(&self) -> Result<Option<Migration>> {
        self.migrate_with_lock_wait(LOCK_WAIT).await
    }

    pub(crate) async fn migrate_with_lock_wait(&self, lock_wait: Duration) -> Result<Option<Migration>> {
        self.call("migrate", |backend| backend.migrate(lock_wait)).await
    }
}
