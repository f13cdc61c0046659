//! The methods of a broker on PostgreSQL.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::bookmark::Bookmark;
use super::connection::{Connection, LIMIT};
use super::driver::PostgresDriver;
use super::member::Watchers;
use super::notifier::Notifier;
use super::options::Options;
use super::publisher::{NewRow, Publisher};
use super::server::Server;
use super::session::Profile;
use super::{browse, queues};
use crate::broker::{Backend, Broker, ListedQueue, QueueStats, Visitor, browse_by_scan};
use crate::clock::{LONGEST_WAIT, SystemClock};
use crate::drivers::common::batcher::Batcher;
use crate::engine::Engine;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{MessageSource, SourceOptions};

const LEASE: Duration = Duration::from_secs(30);

/// The time limit for counting the messages of a queue.
const COUNT_LIMIT: Duration = Duration::from_secs(60);

struct PostgresBackend {
    /// For everything but the sources and `counting`.
    connection: Arc<Connection>,
    /// For `stats`, which takes long if the queue has millions of messages.
    counting: Connection,
    batcher: Batcher<Publisher>,
    notifier: Arc<Notifier>,
    watchers: Arc<Watchers>,
    lease: Duration,
}

pub(super) async fn connect(options: Options) -> Result<Broker> {
    let lease = options.endpoint.lease.unwrap_or(LEASE).min(LONGEST_WAIT);
    if lease < Duration::from_secs(1) {
        let text = "the lease is shorter than 1 s; use at least 1 s";
        return Err(Error::new(ErrorKind::Invalid, "connect").with_message(text));
    }
    let (limit, connections) =
        (options.endpoint.publish_timeout.unwrap_or(LIMIT), options.source_connections);
    let server = Server::new(options);
    let connection = Arc::new(Connection::new(&server, "publish", Profile::new(LIMIT).with_indexes()));
    server.dialer.start(|| connection.session()).await?;
    let notifier = Arc::new(Notifier::default());
    let publisher = Publisher {
        connection: Arc::clone(&connection),
        profile: Profile::new(limit),
        notifier: Arc::clone(&notifier),
        waiters: Arc::clone(&server.waiters),
    };
    Ok(Broker::new(PostgresBackend {
        connection,
        counting: Connection::new(&server, "count", Profile::new(COUNT_LIMIT).with_indexes()),
        batcher: Batcher::new(publisher, limit),
        notifier,
        watchers: Watchers::new(&server, connections),
        lease,
    }))
}

/// Refuses all options except the dead-letter queue.
fn check(options: &SourceOptions) -> Result<()> {
    let dead_letter_queue = options.dead_letter_queue.clone();
    options.refuse_beyond(&SourceOptions { dead_letter_queue, ..SourceOptions::default() })
}

impl Backend for PostgresBackend {
    fn system(&self) -> &'static str {
        "postgresql"
    }

    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move { self.source_with(queue, &SourceOptions::default()).await })
    }

    fn source_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            check(options)?;
            queues::check_source(&self.connection, queue, options).await?;
            let driver = PostgresDriver {
                member: self.watchers.join(queue),
                queue: queue.to_owned(),
                options: options.clone(),
                lease: self.lease,
                bookmark: (options.dead_letters_of(queue) == queue).then(Bookmark::default),
            };
            Ok(Arc::new(Engine::new(driver, Arc::new(SystemClock))) as Arc<dyn MessageSource>)
        })
    }

    fn dead_letter_queue<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<String>> {
        Box::pin(ready(check(options).map(|()| options.dead_letters_of(queue))))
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
        Box::pin(async move { self.batcher.publish(NewRow::new(queue, message, delay)?).await })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(queues::create(&self.connection, queue))
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(queues::delete(&self.connection, queue))
    }

    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(browse::stats(&self.counting, queue))
    }

    fn stats_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            check(options)?;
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
        Box::pin(async move {
            check(options)?;
            browse::scan(&self.connection, queue, visitor).await
        })
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(browse::list(&self.counting))
    }

    fn age_of_oldest<'a>(
        &'a self,
        queue: &'a str,
        _: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Option<Duration>>> {
        Box::pin(browse::age_of_oldest(&self.counting, queue))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.notifier.close().await;
            self.connection.close().await;
            self.counting.close().await;
        })
    }
}
