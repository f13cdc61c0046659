//! The contract between [`Broker`](super::Broker) and the code for one kind of broker. It is public in `engine`, so its
//! docs are for outside authors, and must link to no private item.
//!
//! A backend opens sources, publishes, and manages queues. It declares its abilities in [`BrokerFacts`], and serves the
//! tools for operators through [`Tools`]. `hazard.rs`, `report.rs` and `refusals.rs` are internal.

mod count;
mod facts;
mod hazard;
pub(crate) mod refusals;
mod report;
mod request;
mod scan;
pub(super) mod shared_limit;
mod survey;
mod tools;

pub use self::count::Count;
pub use self::facts::{BrokerFacts, CheckText, FindCaveats};
pub(crate) use self::hazard::PolicyWarning;
#[cfg(feature = "admin")]
pub(crate) use self::hazard::{Hazard, Hazards, Limit};
pub(crate) use self::report::{Catalog, Report, Step, WaitQueue};
pub use self::request::{Binding, Publish, PublishOnce, RegisterSchedule, Registration, Routed, View};
pub use self::scan::{Reach, Visitor};
pub use self::shared_limit::{Grant, Pause, Reservation, Schedule};
pub(crate) use self::survey::ReportedFlow;
pub use self::survey::{
    Estimates, KeyCounts, Presence, Purpose, Remark, Retries, RetryingKey, Survey, Totals,
};
pub use self::tools::{Change, Emptying, Hold, LiveFacts, Part, RetryPlace, StorageKey, Tools};

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, ready};

use self::refusals::{
    cannot_convert, cannot_declare, cannot_deduplicate, cannot_key, cannot_limit, cannot_list,
    cannot_request, cannot_route, cannot_schedule, fail, unsupported,
};
use self::tools::NoTools;
use super::topology::Topology;
use super::{ListedQueue, Migration, Published, QueueStats};
use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{MessageSource, SourceOptions};

/// The implementation of a [`Broker`](super::Broker). Each built-in broker has one, and so does
/// [a new one](crate::guide::reference::writing_a_driver#the-backend).
///
/// **This contract may change in any minor release**, such as from 0.2 to 0.3.
///
/// The methods of `Broker` with the same names describe the behaviour and the errors. `Broker` has checked each request
/// against the [facts](Self::facts). An optional method returns `Unsupported`, unless it names another default.
pub trait Backend: Send + Sync + 'static {
    /// Returns the facts about the broker. [`Broker::new`](super::Broker::new) calls it once.
    fn facts(&self) -> BrokerFacts;

    /// Opens a source, usually an [`Engine`](crate::engine::Engine). Returns `NotFound` if the queue does not exist.
    ///
    /// An engine obeys [`SourceOptions::discard_dead_letters`] by itself. Any other source must obey it, or be refused here.
    fn source<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>>;

    /// Stores a message, and returns when the broker has confirmed it. Returns `Unroutable` if the queue does not exist.
    fn publish<'a>(&'a self, request: Publish<'a>) -> BoxFuture<'a, Result<()>>;

    /// Creates a queue and its dead-letter queue, `<queue>.dlq`, unless it is one. Leaves existing ones as they are.
    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>>;

    /// Deletes a queue with its messages, but not its dead-letter queue. Succeeds if it does not exist.
    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>>;

    /// Counts the messages of a queue. Returns `NotFound` if it does not exist.
    fn stats<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<QueueStats>>;

    /// Passes the messages of the [wanted part](Visitor::part) to `visitor`, oldest first and page by page, until it
    /// [wants](Visitor::wanted) no more. Leaves them in the queue. Returns `NotFound` if that does not exist.
    ///
    /// [`DeadLetters`](crate::dead_letters::DeadLetters) reads a dead-letter queue with options that name the queue itself
    /// as its dead-letter queue.
    fn scan<'a>(&'a self, view: View<'a>, visitor: Visitor<'a>) -> BoxFuture<'a, Result<()>>;

    /// Disconnects, after all sources are closed. Default: does nothing.
    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Returns the clock of the broker. Default: the real time.
    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(SystemClock)
    }

    /// Sends one small request, for [`Broker::health`](super::Broker::health), which applies the timeout.
    ///
    /// Default: calls `stats` for the queue `windlass-health-check`, where `NotFound` and `Refused` also show that it is up.
    fn ping(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            let options = &SourceOptions::default();
            match self.stats(View { queue: "windlass-health-check", options }).await {
                Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Refused) => Err(error),
                _ => Ok(()),
            }
        })
    }

    /// Returns `Invalid` if `create_queue` would refuse this name. Creates nothing. Default: accepts all names.
    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        let _ = queue;
        Box::pin(ready(Ok(())))
    }

    /// Publishes a received message again, as a redrive does. Other groups must not see it. Default: calls `publish`.
    fn republish<'a>(&'a self, view: View<'a>, message: Message) -> BoxFuture<'a, Result<()>> {
        self.publish(Publish { queue: view.queue, message, delay: None })
    }

    /// Returns the queues and the dead-letter queues, in any order.
    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        fail(cannot_list())
    }

    /// Creates a [keyed queue](crate::guide::reference::writing_a_driver#keyed-queues) and its plain dead-letter queue, unless the name
    /// is in use. Returns the limit that the queue then has, or `None` if it is a plain one.
    fn create_keyed_queue<'a>(
        &'a self,
        queue: &'a str,
        max_per_key: u32,
    ) -> BoxFuture<'a, Result<Option<u32>>> {
        let _ = max_per_key;
        fail(cannot_key(queue))
    }

    /// Gives an existing queue this limit, or with `None` makes it a plain one.
    fn convert_queue<'a>(&'a self, queue: &'a str, max_per_key: Option<u32>) -> BoxFuture<'a, Result<()>> {
        let _ = max_per_key;
        fail(cannot_convert(queue))
    }

    /// [Applies](Reservation::apply) a request to the stored [`Schedule`] of the shared limit with this
    /// name, in one atomic step.
    fn reserve<'a>(&'a self, limit: &'a str, request: Reservation) -> BoxFuture<'a, Result<Grant>> {
        let _ = (limit, request);
        fail(cannot_limit())
    }

    /// [Applies](Pause::apply) a request to the pause of the shared limit with this name, in one atomic step. Returns the
    /// result of `apply`.
    fn pause_limit<'a>(&'a self, limit: &'a str, request: Pause) -> BoxFuture<'a, Result<i64>> {
        let _ = (limit, request);
        fail(cannot_limit())
    }

    /// Stores the deduplication key and the message in one atomic step, unless the key is in use.
    fn publish_once<'a>(&'a self, request: PublishOnce<'a>) -> BoxFuture<'a, Result<Published>> {
        let _ = request;
        fail(cannot_deduplicate())
    }

    /// Stores the time and the checksum of a schedule's start, unless its key has that checksum already. Returns `Unroutable` if
    /// the queue does not exist.
    ///
    /// A schedule publishes with [`publish_once`](Self::publish_once). A broker that cannot store the time returns that
    /// of the request, and then runs no missed tick.
    fn register_schedule<'a>(&'a self, request: RegisterSchedule<'a>) -> BoxFuture<'a, Result<Registration>> {
        let _ = request;
        fail(cannot_schedule())
    }

    /// Publishes to an exchange. Returns `Unroutable` if no queue is bound for the key.
    fn publish_to<'a>(&'a self, request: Routed<'a>) -> BoxFuture<'a, Result<()>> {
        let _ = request;
        fail(cannot_route())
    }

    /// Adds a binding, and creates its exchange if that is missing.
    fn bind<'a>(&'a self, binding: Binding<'a>) -> BoxFuture<'a, Result<()>> {
        let _ = binding;
        fail(unsupported("bind"))
    }

    /// Removes a binding. Succeeds if it does not exist.
    fn unbind<'a>(&'a self, binding: Binding<'a>) -> BoxFuture<'a, Result<()>> {
        let _ = binding;
        fail(unsupported("unbind"))
    }

    /// Publishes to all current subscribers of a topic. Succeeds if there are none.
    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        let _ = (topic, message);
        fail(unsupported("broadcast"))
    }

    /// Opens a source for the messages that are broadcast to a topic from now on.
    fn subscribe<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        let _ = topic;
        fail(unsupported("subscribe"))
    }

    /// Creates an exclusive queue, and opens its only source.
    fn claim<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        let _ = queue;
        fail(unsupported("claim"))
    }

    /// Declares exchanges, queues and bindings, and declares them again after a lost connection.
    fn declare<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Result<()>> {
        let _ = topology;
        fail(cannot_declare())
    }

    /// Publishes a request, and waits for the message with its correlation id. The empty exchange stands for a queue.
    /// Needs [`BrokerFacts::has_requests`].
    fn request<'a>(&'a self, request: Routed<'a>) -> BoxFuture<'a, Result<Message>> {
        let _ = request;
        fail(cannot_request("request"))
    }

    /// Creates or updates the schema, and waits at most `lock_wait` for each lock. Default: `None`, for a broker without a
    /// schema.
    fn migrate(&self, lock_wait: Duration) -> BoxFuture<'_, Result<Option<Migration>>> {
        let _ = lock_wait;
        Box::pin(ready(Ok(None)))
    }

    /// Adds context to the error of any other method, such as a recent error of the connection. Default: changes nothing.
    fn explain(&self, error: Error) -> Error {
        error
    }

    /// Returns the methods that only the tools for operators call. A backend that implements [`Tools`] returns `self`.
    ///
    /// Default: an implementation with the defaults of that trait.
    fn tools(&self) -> &dyn Tools {
        &NoTools
    }
}
