//! The methods of [`Broker`](crate::Broker).

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use tokio_util::task::TaskTracker;

use super::browse;
use super::checks::inspect_dead_letters;
use super::connection::{LOG, Server};
use super::description::{DeadLetterTarget, Description};
use super::driver::Amqp10Driver;
use super::errors::is_forbidden;
use super::management::{Access, Management};
use super::publisher::Publisher;
use super::receiver::{Purpose, Subscription};
use crate::broker::{QueueStats, Visitor};
use crate::clock::SystemClock;
use crate::drivers::common::amqp::{InOrder, refuse_reserved_name};
use crate::drivers::common::backend::{Binding, BrokerFacts, BuiltinBackend, Publish, Routed, View};
use crate::drivers::common::driver::AsDriver;
use crate::engine::Engine;
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::queue::dead_letter_queue;
use crate::source::{MessageSource, SourceOptions};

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
}

impl BuiltinBackend for Amqp10Backend {
    const FACTS: BrokerFacts = BrokerFacts { has_native_dead_letters: true, ..BrokerFacts::new("rabbitmq") };

    async fn source(&self, View { queue, options }: View<'_>) -> Result<Arc<dyn MessageSource>> {
        let mut node = self.manage("open");
        let source =
            || Engine::new(AsDriver(self.driver(queue, options, Purpose::Consume)), Arc::new(SystemClock));
        let Some(found) = node.try_describe(queue).await? else { return Ok(Arc::new(source())) };
        self.check(&found, options)?;
        if let Access::Forbidden(error) = node.try_reading(queue).await? {
            return Err(error);
        }
        self.warn_once(queue, inspect_dead_letters(&mut node, &found, options).await?);
        Ok(if found.has_single_consumer() { Arc::new(InOrder::new(source())) } else { Arc::new(source()) })
    }

    async fn publish(&self, Publish { queue, message, .. }: Publish<'_>) -> Result<()> {
        self.publisher.publish(queue, &message).await
    }

    async fn check_queue_name(&self, queue: &str) -> Result<()> {
        refuse_reserved_name(queue)
    }

    async fn create_queue(&self, queue: &str) -> Result<()> {
        // Declares only missing queues, so that existing ones need no permission.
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

    async fn delete_queue(&self, queue: &str) -> Result<()> {
        self.manage("delete queue").delete(queue).await
    }

    async fn stats(&self, View { queue, .. }: View<'_>) -> Result<QueueStats> {
        let ready = self.manage("stats").count(queue).await?.messages;
        Ok(QueueStats { ready, ..QueueStats::default() })
    }

    async fn scan(&self, View { queue, options }: View<'_>, visitor: Visitor<'_>) -> Result<()> {
        let driver = self.driver(queue, options, Purpose::Browse);
        browse::scan(self.manage("browse"), driver, View { queue, options }, visitor).await
    }

    async fn dead_letter_queue(&self, View { queue, options }: View<'_>) -> Result<String> {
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

    async fn publish_to(&self, Routed { exchange, key, message }: Routed<'_>) -> Result<()> {
        self.publisher.publish_to(exchange, key, &message).await
    }

    async fn bind(&self, Binding { queue, exchange, pattern }: Binding<'_>) -> Result<()> {
        self.manage("bind").bind(queue, exchange, pattern).await
    }

    async fn unbind(&self, Binding { queue, exchange, pattern }: Binding<'_>) -> Result<()> {
        self.manage("unbind").unbind(queue, exchange, pattern).await
    }

    async fn close(&self) {
        self.publisher.close();
        self.closing.close();
        self.closing.wait().await;
    }
}
