//! Creates several queues, with the help of a deployment if the connection has one, and deletes queues.

use std::ops::ControlFlow;

use futures::future::BoxFuture;

use super::Broker;
use super::backend::{Backend, Catalog, Part, Reach, Report, Visitor};
use crate::codec::queue::{check_existing_name, check_name};
use crate::error::{Error, Result};
use crate::message::Message;
use crate::precompiled::Precompiled;
use crate::source::SourceOptions;

pub(super) const CREATE: &str = "create queue";

/// Creates queues by other means than the connection, which then finds them.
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

/// A queue that [`Broker::list_queues`] has found.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedQueue {
    /// The name.
    pub name: String,
    /// The [group](crate::source::SourceOptions::group) that reads the queue, unless it is the default one.
    pub group: Option<String>,
    pub(crate) report: Option<Box<Report>>,
}

impl ListedQueue {
    /// Creates an entry. For authors of a [`Backend`].
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), group: None, report: None }
    }

    /// Sets [`group`](Self::group).
    #[must_use]
    pub fn with_group(self, group: impl Into<String>) -> Self {
        Self { group: Some(group.into()), ..self }
    }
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
    /// `NotFound` if the queue does not exist. `Unsupported` if looking could dead-letter a message, as on an SQS queue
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
