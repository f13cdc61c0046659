//! The methods of a broker on SQS.

use std::sync::Arc;
use std::time::Duration;

use aws_sdk_sqs::error::ProvideErrorMetadata;
use aws_sdk_sqs::types::QueueAttributeName;
use futures::future::{BoxFuture, FutureExt, TryFutureExt};

use super::browse::{self, SHORTEST_LEASE};
use super::connection::{Connection, Effect};
use super::deliveries::Deliveries;
use super::driver::SqsDriver;
use super::errors::is_denial;
use super::names::Name;
use super::publisher::{Features, Publisher};
use super::queue::{Policy, Queue};
use super::receiver::Receiver;
use super::targets::{self, Targets};
use crate::broker::{Backend, ListedQueue, QueueStats, Visitor, browse_by_scan};
use crate::clock::SystemClock;
use crate::engine::Engine;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::{dead_letter_queue, is_dead_letter_queue};
use crate::source::{Body, MessageSource, SourceOptions};

/// The time for which SQS keeps a message, in seconds: 14 days, the longest.
const RETENTION: &str = "1209600";

const CREATE: &str = "create queue";

pub(super) struct SqsBackend {
    pub(super) connection: Arc<Connection>,
    publisher: Arc<Publisher>,
    lease: Duration,
    polls_long: bool,
}

impl SqsBackend {
    pub(super) fn new(
        connection: Connection,
        features: Features,
        lease: Duration,
        publish_limit: Duration,
    ) -> Self {
        let connection = Arc::new(connection);
        let publisher = Arc::new(Publisher::new(&connection, features, publish_limit));
        Self { connection, publisher, lease, polls_long: !features.only_short_polls }
    }

    /// Checks the options, and finds the queue.
    async fn find(&self, operation: &'static str, queue: &str, options: &SourceOptions) -> Result<Queue> {
        let body = if options.body == Body::Sns { Body::Sns } else { Body::Standard };
        let dead_letter_queue = options.dead_letter_queue.clone();
        options.refuse_beyond(&SourceOptions { dead_letter_queue, body, ..SourceOptions::default() })?;
        Queue::find(&self.connection, operation, queue).await
    }

    fn deliveries(
        &self,
        queue: Queue,
        policy: Policy,
        targets: Targets,
        options: &SourceOptions,
    ) -> Deliveries {
        let (receiver, publisher) = (Receiver::new(&queue, self.lease, options), Arc::clone(&self.publisher));
        Deliveries { queue, policy, targets, receiver, publisher }
    }

    /// Creates a queue, or accepts the one that exists.
    async fn create(&self, queue: &str) -> Result<()> {
        let name = Name::new(queue);
        let created = self.connection.call(CREATE, queue, Effect::Idempotent, |client| {
            let request = client.create_queue().queue_name(name.native());
            let mut request = request.attributes(QueueAttributeName::MessageRetentionPeriod, RETENTION);
            if name.is_fifo() {
                request = request.attributes(QueueAttributeName::FifoQueue, "true");
            }
            async {
                match request.send().await {
                    // The queue has other settings. Consumers can work with all of them.
                    Err(error) if error.code().is_some_and(|code| code.ends_with("Exists")) => Ok(()),
                    created => created.map(drop),
                }
            }
        });
        let refusal = if name.is_plain() {
            match created.await {
                Err(error) if is_denial(&error) => error,
                created => return created,
            }
        } else {
            // `CreateQueue` takes no account, so it could create the queue in the wrong one.
            let text =
                format!("queue \"{}\" does not exist; create it by its name, in its account", name.native());
            Error::new(ErrorKind::Invalid, CREATE).with_message(text)
        };
        let found = self.connection.find_url(CREATE, queue).await;
        found.map(drop).map_err(|error| if is_out_of_reach(&error) { refusal } else { error })
    }

    /// Returns true if the queue exists, and SQS moves its dead letters to a queue of any name.
    async fn has_redrive_policy(&self, queue: &str) -> Result<bool> {
        match async { Queue::find(&self.connection, CREATE, queue).await?.policy().await }.await {
            Err(error) if !is_out_of_reach(&error) => Err(error),
            policy => Ok(matches!(policy, Ok(Policy::Moves { .. }))),
        }
    }
}

impl Backend for SqsBackend {
    fn system(&self) -> &'static str {
        "aws_sqs"
    }

    fn needs_serial_publishing(&self, queue: &str) -> bool {
        Name::new(queue).is_fifo()
    }

    /// The batcher keeps the order of each group, unless a message fails.
    fn max_unconfirmed(&self, _: &str) -> usize {
        1_000
    }

    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move { self.source_with(queue, &SourceOptions::default()).await })
    }

    fn source_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        for_user(async move {
            let queue = self.find("open", queue, options).await?;
            let policy = queue.policy().await?;
            let reads_dead_letters = options.dead_letter_queue.as_ref() == Some(&queue.text);
            if reads_dead_letters {
                // A redrive or a purge also receives the messages that it leaves in the queue.
                check_looking(&queue, &policy)?;
            }
            let targets = Targets::choose(&queue, &policy, options).await?;
            // A long poll would outlive a redrive, and hide the messages that the redrive has left.
            let polls_long = self.polls_long && !reads_dead_letters;
            let driver = SqsDriver::new(self.deliveries(queue, policy, targets, options), polls_long);
            Ok(Arc::new(Engine::new(driver, Arc::new(SystemClock))) as Arc<dyn MessageSource>)
        })
    }

    fn publish<'a>(&'a self, queue: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        self.publish_after(queue, message, Duration::ZERO)
    }

    fn publish_after<'a>(
        &'a self,
        queue: &'a str,
        message: Message,
        delay: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        for_user(async move { self.publisher.publish(queue, &message, delay).await })
    }

    fn republish<'a>(
        &'a self,
        queue: &'a str,
        _: &'a SourceOptions,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        for_user(async move { self.publisher.copy(queue, &message, None).await })
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        for_user(async move {
            Name::new(queue).check(CREATE)?;
            if self.has_redrive_policy(queue).await? {
                return Ok(());
            }
            targets::refuse_native_name(CREATE, queue)?;
            Name::new(&dead_letter_queue(queue)).check(CREATE)
        })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        for_user(async move {
            if self.has_redrive_policy(queue).await? {
                return Ok(());
            }
            targets::refuse_native_name(CREATE, queue)?;
            // If only the longer name of the dead-letter queue is refused, no queue is created.
            self.create(&dead_letter_queue(queue)).await?;
            self.create(queue).await
        })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        let deleted = async move {
            let url = self.connection.url("delete queue", queue).await?;
            let deleted = self.connection.call("delete queue", queue, Effect::Idempotent, |client| {
                client.delete_queue().queue_url(&url).send()
            });
            deleted.await
        };
        for_user(deleted.map(|deleted| match deleted {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            deleted => deleted.map(drop),
        }))
    }

    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move { self.stats_with(queue, &SourceOptions::default()).await })
    }

    fn stats_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<QueueStats>> {
        for_user(async move { self.find("stats", queue, options).await?.stats().await })
    }

    fn browse<'a>(&'a self, queue: &'a str, limit: usize) -> BoxFuture<'a, Result<Vec<Message>>> {
        browse_by_scan(self, queue, limit)
    }

    fn scan<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        visitor: Visitor<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        for_user(async move {
            let queue = self.find("browse", queue, options).await?;
            check_looking(&queue, &queue.policy().await?)?;
            let mut deliveries = self.deliveries(queue, Policy::None, Targets::default(), options);
            deliveries.receiver.lease = self.lease.max(SHORTEST_LEASE);
            browse::scan(&deliveries, visitor).await
        })
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        for_user(browse::list(&self.connection))
    }

    fn dead_letter_queue<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<String>> {
        for_user(async move {
            match async { targets::to_read(&self.find("find queue", queue, options).await?, options).await }
                .await
            {
                // Dead letters outlive their queue.
                Err(error) if is_out_of_reach(&error) => match options.dead_letters_of(queue) {
                    target if Name::new(&target).is_plain() => Ok(Name::new(queue).sibling(&target)),
                    target => Ok(target),
                },
                found => found,
            }
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.connection.close() })
    }
}

/// Marks a missing permission as transient, because it can be granted. Otherwise `Forward` would dead-letter a message.
fn for_user<'a, T>(work: impl Future<Output = Result<T>> + Send + 'a) -> BoxFuture<'a, Result<T>> {
    Box::pin(work.map_err(|error| if is_denial(&error) { error.with_transient(true) } else { error }))
}

fn is_out_of_reach(error: &Error) -> bool {
    error.kind() == ErrorKind::NotFound || is_denial(error)
}

/// Returns an error if receiving a message and returning it could dead-letter the message.
fn check_looking(queue: &Queue, policy: &Policy) -> Result<()> {
    let (kind, text) = match policy {
        Policy::None => return Ok(()),
        // windlass creates these queues without a policy, and their messages are dead letters already.
        Policy::Unknown if is_dead_letter_queue(&queue.text) => return Ok(()),
        Policy::Moves { target, receives } => (
            ErrorKind::Unsupported,
            format!(
                "the redrive policy moves a message to \"{target}\" after {receives}; use `stats`, or remove the policy"
            ),
        ),
        Policy::Unknown => (
            ErrorKind::Refused,
            "a redrive policy could move the message; allow `sqs:GetQueueAttributes` to rule that out"
                .to_owned(),
        ),
    };
    let text = format!("SQS counts each look as a receive, and {text}");
    Err(Error::new(kind, queue.operation).with_message(text).with_context("queue", &queue.text))
}
