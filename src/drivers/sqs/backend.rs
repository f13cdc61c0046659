//! Implements [`Backend`] and [`Tools`] for SQS, and so the methods of a `Broker`.
//!
//! A `queue` argument can be a name, a URL or an ARN (see `names`). The methods here pass the work on: to `driver` for
//! a source, `publisher` for a publish, `queue` for creating and purging, and `browse` for reading.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::browse::{self, SHORTEST_LEASE};
use super::checks::check_browsing;
use super::connection::{Connection, Effect};
use super::deliveries::Deliveries;
use super::driver::SqsDriver;
use super::errors::{is_absent, is_denial, is_inaccessible};
use super::names::Name;
use super::publisher::{Features, Publisher};
use super::queue::{self, CREATE, Policy, Queue, Settings, purge};
use super::{message, targets};
use crate::broker::backend::{
    Backend, BrokerFacts, Estimates, Publish, PublishOnce, RegisterSchedule, Registration, Survey, Tools,
    View, Visitor,
};
use crate::broker::{ListedQueue, Published, QueueStats};
use crate::codec::queue::dead_letter_queue;
use crate::drivers::shared::facts::BrokerKind;
use crate::drivers::shared::open_source;
use crate::error::{Error, Result};
use crate::message::Message;
use crate::source::MessageSource;

pub(super) struct SqsBackend {
    pub(super) connection: Arc<Connection>,
    publisher: Arc<Publisher>,
    /// The visibility timeout of received messages.
    lease: Duration,
    polls_long: bool,
}

impl SqsBackend {
    pub(super) fn new(
        connection: Connection,
        features: Features,
        lease: Duration,
        publish_timeout: Duration,
    ) -> Self {
        let connection = Arc::new(connection);
        let publisher = Arc::new(Publisher::new(&connection, features, publish_timeout));
        Self { connection, publisher, lease, polls_long: !features.only_short_polls }
    }

    /// Returns true if the queue exists, and SQS moves its dead letters to a queue of any name.
    async fn has_redrive_policy(&self, queue: &str) -> Result<bool> {
        let read = || async { Queue::find(&self.connection, CREATE, queue).await?.policy().await };
        match self.connection.at_startup(read).await {
            Err(error) if !is_inaccessible(&error) => Err(error),
            policy => Ok(matches!(policy, Ok(Policy::Moves { .. }))),
        }
    }
}

impl Backend for SqsBackend {
    fn facts(&self) -> BrokerFacts {
        BrokerFacts {
            needs_serial_publishing: |queue| Name::new(queue).is_fifo(),
            // The batcher keeps the order of each group, unless a message fails.
            orders_publishes: true,
            max_unconfirmed: 1_000,
            caveats: message::caveats,
            ..BrokerKind::SQS.facts
        }
    }

    /// Marks a missing permission as transient, because it can be granted. Otherwise `Forward` would dead-letter a message.
    fn explain(&self, error: Error) -> Error {
        if is_denial(&error) { error.with_transient(true) } else { error }
    }

    fn source<'a>(
        &'a self,
        View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            // A redrive or a purge opens a queue as its own dead-letter queue.
            let is_tool = options.dead_letter_queue.as_deref() == Some(queue);
            let open = || async {
                let queue = Queue::find(&self.connection, "open", queue).await?;
                let deliveries =
                    Deliveries::new(queue, Settings::default(), &self.publisher, self.lease, options);
                open_source(SqsDriver::new(deliveries, self.polls_long, is_tool)).await
            };
            self.connection.at_startup(open).await
        })
    }

    fn publish<'a>(&'a self, Publish { queue, message, delay }: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.publisher.publish(queue, &message, delay.unwrap_or_default()).await })
    }

    /// Only checks that the queue exists. `Broker` has already refused a standard queue, a delay, and any other
    /// deduplication window than that of SQS.
    fn register_schedule<'a>(&'a self, request: RegisterSchedule<'a>) -> BoxFuture<'a, Result<Registration>> {
        Box::pin(async move {
            let find = || Queue::find(&self.connection, "start schedule", request.queue);
            self.connection.at_startup(find).await?;
            Ok(Registration { since: request.now, fixed_window: BrokerKind::SQS.initial_window })
        })
    }

    fn publish_once<'a>(
        &'a self,
        PublishOnce { queue, message, once }: PublishOnce<'a>,
    ) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            // SQS confirms a duplicate like a new message.
            self.publisher.publish_once(queue, &message, once.key()).await.map(|()| Published::Unknown)
        })
    }

    fn republish<'a>(&'a self, View { queue, .. }: View<'a>, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.publisher.copy(queue, &message, None).await })
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            Name::new(queue).check(CREATE)?;
            if self.has_redrive_policy(queue).await? {
                return Ok(());
            }
            targets::refuse_native_name(CREATE, queue)?;
            Name::new(&dead_letter_queue(queue)).check(CREATE)
        })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if self.has_redrive_policy(queue).await? {
                return Ok(());
            }
            targets::refuse_native_name(CREATE, queue)?;
            // If only the longer name of the dead-letter queue is refused, no queue is created.
            queue::create(&self.connection, &dead_letter_queue(queue)).await?;
            queue::create(&self.connection, queue).await
        })
    }

    fn create_keyed_queue<'a>(
        &'a self,
        queue: &'a str,
        max_per_key: u32,
    ) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(async move {
            BrokerKind::SQS.keying.check_creation(queue, max_per_key)?;
            self.create_queue(queue).await.map(|()| Some(1))
        })
    }

    fn convert_queue<'a>(&'a self, queue: &'a str, max_per_key: Option<u32>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { BrokerKind::SQS.keying.check_conversion(queue, max_per_key) })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.connection.note_creation(queue, false);
            let deleted = async move {
                let url = self.connection.url("delete queue", queue).await?;
                let deleted = self.connection.call("delete queue", queue, Effect::Idempotent, |client| {
                    client.delete_queue().queue_url(&url).send()
                });
                deleted.await
            };
            match deleted.await {
                Err(error) if is_absent(&error) => Ok(()),
                deleted => deleted.map(drop),
            }
        })
    }

    fn stats<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move { Queue::find(&self.connection, "stats", queue).await?.stats().await })
    }

    fn ping(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.connection.ping("check health"))
    }

    fn scan<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        visitor: Visitor<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let queue = Queue::find(&self.connection, "browse", queue).await?;
            let settings = queue.settings().await?;
            check_browsing(&queue, &settings.policy)?;
            let expected = (settings.policy != Policy::Unknown).then_some(settings.ready);
            let lease = self.lease.max(SHORTEST_LEASE);
            let deliveries = Deliveries::new(queue, settings, &self.publisher, lease, options).for_scan();
            browse::scan(&deliveries, visitor, expected).await
        })
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(browse::list(&self.connection))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.connection.close() })
    }

    fn tools(&self) -> &dyn Tools {
        self
    }
}

impl Tools for SqsBackend {
    fn max_per_key<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(async move { Ok(Name::new(queue).is_fifo().then_some(1)) })
    }

    fn survey<'a>(&'a self, view: View<'a>) -> Option<BoxFuture<'a, Result<Survey>>> {
        Some(Box::pin(async move {
            let stats = self.stats(view).await?;
            Ok(Survey { estimates: Estimates::ALL, hides_retries: stats.in_flight > Some(0), ..stats.into() })
        }))
    }

    fn empty<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let queue = Queue::find(&self.connection, "empty queue", queue).await?;
            // The reply to a purge has no number.
            let stats = queue.stats().await?;
            purge(&queue).await.map(|()| Survey::from(stats).known())
        })
    }

    fn dead_letter_queue<'a>(&'a self, View { queue, options }: View<'a>) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            match async {
                targets::to_read(&Queue::find(&self.connection, "find queue", queue).await?, options).await
            }
            .await
            {
                // Dead letters outlive their queue.
                Err(error) if is_inaccessible(&error) => match options.dead_letters_of(queue) {
                    target if Name::new(&target).is_plain() => Ok(Name::new(queue).sibling(&target)),
                    target => Ok(target),
                },
                found => found,
            }
        })
    }
}
