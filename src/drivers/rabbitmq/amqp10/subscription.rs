//! Opens the link of a source, at first and after each lost connection.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures::TryFutureExt;
use futures::future::try_join;
use parking_lot::Mutex;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::checks::Checks;
use super::connection::{Server, from_queue, in_time};
use super::description::Description;
use super::exclusive::{self, Claims, Exclusive};
use super::link::{Link, Reading};
use super::management::Management;
use super::topic::TopicExchange;
use crate::drivers::rabbitmq::delay::WayBuilder;
use crate::drivers::rabbitmq::restore::{Registration, Restorer};
use crate::drivers::rabbitmq::rules::consumer_timeout::own_timeout;
use crate::error::{Error, ErrorKind, Result};
use crate::network::url::Address;
use crate::source::{Prefetch, SourceOptions};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Usage {
    Consume,
    /// The connection lasts for one call, and reports no events.
    Browse,
    /// Each connection creates the queue again.
    Own(Exclusive),
}

impl Usage {
    /// Returns true if the source depends on the calls of `bind` for its queue.
    pub(super) fn has_bindings(self) -> bool {
        matches!(self, Self::Consume | Self::Own(Exclusive::Claim))
    }
}

/// The parts of a source that outlast its connections.
pub(super) struct Subscription {
    pub(super) server: Arc<Server>,
    /// For a subscriber, the name of the topic.
    pub(super) queue: String,
    pub(super) options: SourceOptions,
    pub(super) purpose: Usage,
    pub(super) checks: Checks,
    /// The latest limits of the source, which the next link follows.
    pub(super) limits: Mutex<Prefetch>,
    pub(super) claims: Arc<Claims>,
    /// True once a claim has created its queue for the first time.
    pub(super) has_claimed: AtomicBool,
    pub(super) exchange: TopicExchange,
    pub(super) restorer: Arc<Restorer>,
    pub(super) ways: Arc<WayBuilder>,
    /// A source can outlive its backend.
    pub(super) _restorer_task: Arc<AbortOnDropHandle<()>>,
    /// Set while a consumer is open.
    pub(super) registration: Mutex<Option<Registration>>,
    /// The tasks that close links in the background.
    pub(super) closing: TaskTracker,
}

impl Subscription {
    /// Opens a link on a new connection. If the queue does not answer there, the next one begins with another host.
    pub(super) async fn attach(&self) -> Result<(Link, Address)> {
        let Self { server, queue, options, .. } = self;
        let (session, host) = server.open().await.map_err(|error| self.fail_connect(error))?;
        let limits = *self.limits.lock();
        let timeout = self.checks.read(|found| own_timeout(Some(found), limits));
        let reading = Reading {
            has_dead_letters: options.dead_letters_of(queue) == *queue,
            own_timeout: timeout.unwrap_or_else(|| own_timeout(None, limits)),
        };
        let link = Link::attach(session, queue, reading);
        let link = from_queue("receive", queue, link).await.inspect_err(|error| {
            if error.kind() == ErrorKind::Timeout {
                server.pass_over(&host);
            }
        })?;
        Ok((link, host))
    }

    /// Creates an exclusive queue on a new connection, and opens a link from it.
    async fn occupy(&self, exclusive: Exclusive) -> Result<(Link, Address, Description)> {
        let Self { server, queue, .. } = self;
        let (session, host) = server.open().await?;
        let created = match exclusive {
            Exclusive::Claim => exclusive::claim(server, session, queue).await,
            Exclusive::Subscriber => self.exchange.subscribe(server, session, queue).await,
        };
        let (session, description) = created.inspect_err(|error| {
            if error.kind() == ErrorKind::Timeout {
                server.pass_over(&host);
            }
        })?;
        let link = in_time("receive", Link::attach(session, &description.name, Reading::default())).await?;
        Ok((link, host, description))
    }

    /// Opens a link, and describes its queue if the purpose needs that and the broker allows it.
    pub(super) async fn link(&self) -> Result<(Link, Address, Option<Description>)> {
        match self.purpose {
            Usage::Browse => self.attach().await.map(|(link, host)| (link, host, None)),
            Usage::Own(exclusive) => {
                // This future is large.
                let (link, host, description) =
                    Box::pin(self.occupy(exclusive)).await.map_err(|error| self.name_queue(error))?;
                Ok((link, host, Some(description)))
            }
            Usage::Consume => self.restore_and_consume().await,
        }
    }

    /// Opens the link of a consumer. Restores its queue if that is missing after a lost connection.
    async fn restore_and_consume(&self) -> Result<(Link, Address, Option<Description>)> {
        let may_be_lost = self.restorer.is_restoring(&self.queue);
        match self.consume().await {
            // A missing virtual host is `NotFound`, too.
            Err(error)
                if may_be_lost && error.kind() == ErrorKind::NotFound && error.operation() != "connect" =>
            {
                self.restorer.prepare_queue(&self.queue).await?;
                self.consume().await
            }
            opened => opened,
        }
    }

    async fn consume(&self) -> Result<(Link, Address, Option<Description>)> {
        let Self { server, queue, options, .. } = self;
        let mut node = Management::new(server, "receive");
        // Both connections open at once, because each takes several round trips.
        let connect = node.connect().map_err(|error| self.fail_connect(error));
        let ((link, host), ()) = try_join(self.attach(), connect).await?;
        self.restorer.note_found(queue);
        // Asks after attaching, because the link ends if the queue is deleted and created again.
        let description = node.try_describe(queue).await?;
        description.iter().try_for_each(|found| found.check_type(options))?;
        Ok((link, host, description))
    }

    /// Notes a failed connect. A failed attach does not count, because a queue that is being deleted can cause one.
    fn fail_connect(&self, error: Error) -> Error {
        self.restorer.note_failed_connect(&self.queue);
        self.name_queue(error)
    }

    fn name_queue(&self, error: Error) -> Error {
        if error.has_context("queue", &self.queue) { error } else { error.with_context("queue", &self.queue) }
    }
}
