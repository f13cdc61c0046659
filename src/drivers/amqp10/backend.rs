//! The methods of [`Broker`](crate::Broker).

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio_util::task::TaskTracker;

use super::checks::inspect_dead_letters;
use super::connection::{LOG, Server};
use super::description::{DeadLetterTarget, Description};
use super::driver::Amqp10Driver;
use super::errors::is_forbidden;
use super::management::{Access, Management};
use super::publisher::Publisher;
use super::receiver::{Purpose, Subscription};
use crate::broker::{Backend, QueueStats, Visitor, browse_by_scan};
use crate::clock::{SystemClock, within};
use crate::drivers::common::amqp::{Count, InOrder, refuse_reserved_name};
use crate::engine::{Driver, Engine};
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::queue::dead_letter_queue;
use crate::source::{MessageSource, Prefetch, SourceOptions};

/// `browse` ends if no message arrives for this time, because another consumer took the rest.
const BROWSE_LIMIT: Duration = Duration::from_secs(1);

/// The number of warnings that are remembered, so that they are not repeated.
const MAX_WARNINGS: usize = 1_000;

pub(super) struct Amqp10Backend {
    server: Arc<Server>,
    publisher: Arc<Publisher>,
    /// The tasks that close the links of cancelled calls of `browse`.
    closing: TaskTracker,
    /// The logged warnings, each after the name of its queue.
    warnings: Mutex<HashSet<(String, String)>>,
}

impl Amqp10Backend {
    pub(super) fn new(server: Server) -> Self {
        let server = Arc::new(server);
        let publisher = Arc::new(Publisher::new(Arc::clone(&server)));
        Self { server, publisher, closing: TaskTracker::new(), warnings: Mutex::default() }
    }

    fn manage(&self, operation: &'static str) -> Management<'_> {
        Management::new(&self.server, operation)
    }

    fn driver(&self, queue: &str, options: &SourceOptions, purpose: Purpose) -> Amqp10Driver {
        let subscription = Subscription {
            server: Arc::clone(&self.server),
            queue: queue.to_owned(),
            options: options.clone(),
            closing: if purpose == Purpose::Browse { self.closing.clone() } else { TaskTracker::new() },
            purpose,
        };
        Amqp10Driver::new(subscription, Arc::clone(&self.publisher))
    }

    fn warn_once(&self, queue: &str, warning: Option<String>) {
        let Some(warning) = warning else { return };
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        if warnings.len() >= MAX_WARNINGS {
            warnings.clear();
        }
        if warnings.insert((queue.to_owned(), warning.clone())) {
            tracing::warn!(target: LOG, queue, "{}", Escaped(&warning));
        }
    }

    /// Refuses a queue of the wrong type, and warns about its delivery limit.
    fn check(&self, queue: &Description, options: &SourceOptions) -> Result<()> {
        queue.check_type(options)?;
        self.warn_once(&queue.name, queue.delivery_limit_warning(&self.server.options.virtual_host));
        Ok(())
    }

    async fn open(&self, queue: &str, options: &SourceOptions) -> Result<Arc<dyn MessageSource>> {
        refuse_unsupported(options)?;
        let mut node = self.manage("open");
        let source = || Engine::new(self.driver(queue, options, Purpose::Consume), Arc::new(SystemClock));
        let Some(found) = node.try_describe(queue).await? else { return Ok(Arc::new(source())) };
        self.check(&found, options)?;
        if let Access::Forbidden(error) = node.try_reading(queue).await? {
            return Err(error);
        }
        self.warn_once(queue, inspect_dead_letters(&mut node, &found, options).await?);
        Ok(if found.has_single_consumer() { Arc::new(InOrder::new(source())) } else { Arc::new(source()) })
    }

    /// Declares only missing queues, so that existing ones need no permission.
    async fn create(&self, queue: &str) -> Result<()> {
        let (mut node, dead_letters) = (self.manage("create queue"), dead_letter_queue(queue));
        let mut missing = Vec::new();
        for name in [&dead_letters, queue] {
            match node.describe(name).await {
                Ok(found) => self.check(&found, &SourceOptions::default())?,
                Err(error) if is_forbidden(&error) && node.exists(name).await? => {}
                Err(error) if is_forbidden(&error) || error.kind() == ErrorKind::NotFound => {
                    missing.push(name)
                }
                Err(error) => return Err(error),
            }
        }
        for name in missing {
            node.declare(name).await?;
        }
        Ok(())
    }

    /// Takes messages, and returns them by closing the link. This does not count against a delivery limit.
    async fn look(&self, queue: &str, options: &SourceOptions, mut visitor: Visitor<'_>) -> Result<()> {
        refuse_unsupported(options)?;
        let mut node = self.manage("browse");
        let described = node.describe(queue).await?;
        described.check_type(options)?;
        let Count { messages, has_consumers } = node.count(queue).await?;
        drop(node);
        let count = usize::try_from(messages).unwrap_or(usize::MAX).min(visitor.left());
        let fail = |kind| Error::new(kind, "browse").with_context("queue", queue);
        let (driver, mut first) = (self.driver(queue, options, Purpose::Browse), None);
        let (mut seen, mut asked) = (0, 0);
        while seen < count && visitor.wanted() > 0 {
            if seen == asked {
                asked = count.min(seen + visitor.wanted());
            }
            driver
                .prefetch_within(asked, Prefetch::default().with_bytes(usize::MAX).with_ordered(true))
                .await?;
            // After a lost connection, the broker delivers the same messages again.
            if first.as_ref().is_some_and(|token| driver.is_lost(token)) {
                return Err(fail(ErrorKind::Disconnected));
            }
            let fetched = driver.fetch(asked - seen).await?;
            if fetched.is_empty() && within(&SystemClock, BROWSE_LIMIT, driver.wait()).await.is_none() {
                break;
            }
            seen += fetched.len();
            for (message, token) in fetched {
                first.get_or_insert(token);
                visitor.visit(message);
            }
        }
        driver.close().await?;
        if seen == 0 && count > 0 && described.has_single_consumer() && has_consumers {
            let text = "only the single active consumer gets messages; pause all consumers first";
            return Err(fail(ErrorKind::Refused).with_message(text));
        }
        Ok(())
    }

    async fn find_dead_letters(&self, queue: &str, options: &SourceOptions) -> Result<String> {
        refuse_unsupported(options)?;
        if !options.native_dead_letters || options.dead_letter_queue.is_some() {
            return Ok(options.dead_letters_of(queue));
        }
        let found = self.manage("find queue").describe(queue).await?;
        if let Some(DeadLetterTarget::Queue(name)) = found.dead_letter_target() {
            return Ok(name.to_owned());
        }
        let text = "AMQP does not show where a dead-letter exchange leads; set `dead_letter_queue`";
        Err(Error::new(ErrorKind::Invalid, "find queue").with_message(text).with_context("queue", queue))
    }
}

fn refuse_unsupported(options: &SourceOptions) -> Result<()> {
    let SourceOptions { dead_letter_queue, native_dead_letters, .. } = options.clone();
    options.refuse_beyond(&SourceOptions {
        dead_letter_queue,
        native_dead_letters,
        ..SourceOptions::default()
    })
}

impl Backend for Amqp10Backend {
    fn system(&self) -> &'static str {
        "rabbitmq"
    }

    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move { self.source_with(queue, &SourceOptions::default()).await })
    }

    fn source_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(self.open(queue, options))
    }

    fn publish<'a>(&'a self, queue: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.publisher.publish(queue, &message).await })
    }

    fn publish_to<'a>(
        &'a self,
        exchange: &'a str,
        key: &'a str,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.publisher.publish_to(exchange, key, &message).await })
    }

    fn bind<'a>(&'a self, queue: &'a str, exchange: &'a str, pattern: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.manage("bind").bind(queue, exchange, pattern).await })
    }

    fn unbind<'a>(
        &'a self,
        queue: &'a str,
        exchange: &'a str,
        pattern: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.manage("unbind").unbind(queue, exchange, pattern).await })
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { refuse_reserved_name(queue) })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.create(queue))
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.manage("delete queue").delete(queue).await })
    }

    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            let ready = self.manage("stats").count(queue).await?.messages;
            Ok(QueueStats { ready, ..QueueStats::default() })
        })
    }

    fn stats_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            refuse_unsupported(options)?;
            self.stats(queue).await
        })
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
        Box::pin(self.look(queue, options, visitor))
    }

    fn dead_letter_queue<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<String>> {
        Box::pin(self.find_dead_letters(queue, options))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.publisher.close();
            self.closing.close();
            self.closing.wait().await;
        })
    }
}
