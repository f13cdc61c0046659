//! The methods of a broker.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::future::{BoxFuture, ready};

use super::LOG;
use super::api::Api;
use super::connection::{self, Session};
use super::driver::NatsDriver;
use super::names::{Names, check_length};
use super::options::Options;
use super::publisher::Publisher;
use super::{browse, queues};
use crate::broker::{Backend, Broker, ListedQueue, QueueStats, Visitor, browse_by_scan};
use crate::clock::SystemClock;
use crate::drivers::common::dialer::{Dialer, log_events};
use crate::drivers::common::reconnect::Reconnecting;
use crate::engine::Engine;
use crate::error::Result;
use crate::message::Message;
use crate::queue::check_name;
use crate::source::{MessageSource, SourceOptions};

/// The options of the methods that take none.
static DEFAULT: LazyLock<SourceOptions> = LazyLock::new(SourceOptions::default);

struct Nats {
    options: Arc<Options>,
    dialer: Arc<Dialer>,
    /// Serves all calls except those of sources, which have a connection each.
    connection: Arc<Reconnecting<Session>>,
    publisher: Publisher,
}

pub(super) async fn connect(options: Options) -> Result<Broker> {
    let (dialer, options) = (Dialer::new(&options.endpoint, log_events!(LOG, "NATS")), Arc::new(options));
    let connection = Arc::new(connection::connection(&options, &dialer, "publish"));
    dialer.start(|| connection.get()).await?;
    let publisher = Publisher::new(Arc::clone(&connection), options.endpoint.publish_timeout);
    Ok(Broker::new(Nats { options, dialer, connection, publisher }))
}

impl Backend for Nats {
    fn system(&self) -> &'static str {
        "nats"
    }

    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        self.source_with(queue, &DEFAULT)
    }

    fn source_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            let names = Names::new("open", queue, options)?;
            let driver =
                NatsDriver::open(connection::connection(&self.options, &self.dialer, "consume"), names)
                    .await?;
            Ok(Arc::new(Engine::new(driver, Arc::new(SystemClock))) as _)
        })
    }

    fn publish<'a>(&'a self, queue: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.publisher.publish(queue, &message).await })
    }

    fn publish_after<'a>(
        &'a self,
        queue: &'a str,
        message: Message,
        delay: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.publisher.publish_after(queue, &message, delay).await })
    }

    fn publish_to<'a>(
        &'a self,
        stream: &'a str,
        subject: &'a str,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.publisher.publish_to(stream, subject, &message).await })
    }

    fn republish<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(
            async move { self.publisher.republish(&Names::new("publish", queue, options)?, &message).await },
        )
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { check_length(queue) })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let session = self.connection.get().await?;
            queues::create(Api { session: &session, operation: "create queue" }, queue).await
        })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            check_name("delete queue", queue)?;
            let session = self.connection.get().await?;
            queues::delete(Api { session: &session, operation: "delete queue" }, queue).await
        })
    }

    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        self.stats_with(queue, &DEFAULT)
    }

    fn stats_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            let (names, session) = (Names::new("stats", queue, options)?, self.connection.get().await?);
            browse::stats(Api { session: &session, operation: "stats" }, &names).await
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
        Box::pin(async move {
            let (names, session) = (Names::new("browse", queue, options)?, self.connection.get().await?);
            browse::scan(Api { session: &session, operation: "browse" }, &names, visitor).await
        })
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(async move {
            let session = self.connection.get().await?;
            browse::list(Api { session: &session, operation: "list queues" }).await
        })
    }

    fn age_of_oldest<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Option<Duration>>> {
        Box::pin(async move {
            let (names, session) = (Names::new("stats", queue, options)?, self.connection.get().await?);
            browse::age_of_oldest(Api { session: &session, operation: "stats" }, &names).await
        })
    }

    fn dead_letter_queue<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<String>> {
        Box::pin(ready(Names::new("find queue", queue, options).map(|names| names.dead_letters)))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.connection.close();
        Box::pin(ready(()))
    }
}
