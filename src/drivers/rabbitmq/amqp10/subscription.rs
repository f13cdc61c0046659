//! Opens the link of a source, at first and after each lost connection, and runs its background task.
//!
//! A [`Subscription`] lasts as long as the source, and a [`Receiver`] as long as one connection.
//!
//! A *claim* is the exclusive queue of `Broker::claim`, which each new connection creates again. The *restorer*
//! (`restore.rs`) then repeats its bindings, and declares a shared queue again that the broker has lost.
//!
//! A *link* is AMQP 1.0's consumer (`link.rs`). Retries and delayed messages can wait in separate *wait queues*, which
//! deliver to their queue through one binding (`delay.rs`). Deleting the queue deletes that binding, so a source
//! *rebinds* its queue on each connection. Otherwise, due messages would never reach a queue that was created again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::try_join;
use parking_lot::Mutex;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::checks::Checks;
use super::connection::{LOG, Server, from_queue, with_timeout};
use super::errors::cut_off;
use super::exclusive::{self, Claims, Exclusive, TopicExchange};
use super::link::{Link, LinkOptions, READ_INTERVAL, Slot, write_in_background};
use super::management::{Description, Management};
use super::options::REPLY_TIMEOUT;
use super::wait_queues::TargetQueue;
use crate::clock::{Clock, SystemClock};
use crate::drivers::rabbitmq::delay::DelayPathBuilder;
use crate::drivers::rabbitmq::restore::{Registration, Restorer};
use crate::drivers::rabbitmq::rules::consumer_timeout::own_timeout;
use crate::drivers::shared::connecting::reconnect;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::network::url::Address;
use crate::source::{Prefetch, SourceOptions};

/// The time between two attempts to bind a queue for its delayed messages.
const REBIND_PAUSE: Duration = Duration::from_secs(60);

/// What a source does with its queue.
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
    pub(super) delay_paths: Arc<DelayPathBuilder>,
    /// Keeps the restorer running, because a source can outlive its backend.
    pub(super) _restorer_task: Arc<AbortOnDropHandle<()>>,
    /// Tells the restorer that a source needs the queue. Set only for `Usage::Consume`, until the source closes.
    pub(super) registration: Mutex<Option<Registration>>,
    /// The tasks that close links in the background.
    pub(super) closing: TaskTracker,
}

impl Subscription {
    /// Opens a link on a new connection. If the queue does not answer there, the next one begins with another host.
    async fn attach(&self) -> Result<(Link, Address)> {
        let Self { server, queue, options, .. } = self;
        let (session, host) = server.open().await.map_err(|error| self.fail_connect(error))?;
        let limits = *self.limits.lock();
        let timeout = self.checks.read(|found| own_timeout(Some(found), limits));
        let link_options = LinkOptions {
            // True if this is a dead-letter queue: only such a queue is its own dead-letter queue.
            has_dead_letters: options.dead_letters_of(queue) == *queue,
            own_timeout: timeout.unwrap_or_else(|| own_timeout(None, limits)),
        };
        let link = Link::attach(session, queue, link_options);
        let link = from_queue("receive", queue, link).await.inspect_err(|error| {
            if error.kind() == ErrorKind::Timeout {
                server.pass_over(&host);
            }
        })?;
        Ok((link, host))
    }

    /// Creates an exclusive queue on a new connection, and opens a link from it.
    async fn create_and_consume(&self, exclusive: Exclusive) -> Result<(Link, Address, Description)> {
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
        let link =
            with_timeout("receive", Link::attach(session, &description.name, LinkOptions::default())).await?;
        Ok((link, host, description))
    }

    /// Opens a link, and describes its queue if the purpose needs that and the broker allows it.
    async fn link(&self) -> Result<(Link, Address, Option<Description>)> {
        match self.purpose {
            Usage::Browse => self.attach().await.map(|(link, host)| (link, host, None)),
            Usage::Own(exclusive) => {
                // This future is large.
                let (link, host, description) = Box::pin(self.create_and_consume(exclusive))
                    .await
                    .map_err(|error| self.name_queue(error))?;
                Ok((link, host, Some(description)))
            }
            Usage::Consume => self.restore_and_consume().await,
        }
    }

    /// Opens the link of a consumer. Restores its queue if that is missing after a lost connection.
    async fn restore_and_consume(&self) -> Result<(Link, Address, Option<Description>)> {
        // Read before the attempt, during which the restorer may finish. A queue that is missing without a lost
        // connection was deleted on purpose, and is not created again.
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
        // Describes the queue only after attaching. If it is replaced from now on, the link ends, so the description
        // cannot be that of an earlier queue of this name.
        let description = node.try_describe(queue).await?;
        description.iter().try_for_each(|found| found.check_type(options))?;
        Ok((link, host, description))
    }

    /// Tells the restorer of an outage, in which the broker may have lost the queue. Do not call it for a failed attach:
    /// a queue that is being deleted can cause one, and the restorer would bring that queue back.
    fn fail_connect(&self, error: Error) -> Error {
        self.restorer.note_failed_connect(&self.queue);
        self.name_queue(error)
    }

    fn name_queue(&self, error: Error) -> Error {
        if error.has_context("queue", &self.queue) { error } else { error.with_context("queue", &self.queue) }
    }
}

/// A link with its background task. Dropping it closes the link in order, so that no delivery counts as failed.
pub(super) struct Receiver {
    pub(super) slot: Arc<Slot>,
    /// Empty if the broker has refused to describe the queue so far.
    pub(super) description: OnceLock<Description>,
    _task: AbortOnDropHandle<()>,
}

impl reconnect::Link for Receiver {
    fn is_usable(&self) -> bool {
        self.slot.lock().is_some()
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.slot.close_if(|_| true);
    }
}

impl Receiver {
    pub(super) async fn open(subscription: Arc<Subscription>) -> Result<Self> {
        let Subscription { server, queue, purpose, restorer, closing, .. } = &*subscription;
        let (link, host, description) = subscription.link().await?;
        let heartbeat = link.heartbeat().min(REPLY_TIMEOUT); // it also shows if the queue answers
        let watch = (*purpose != Usage::Browse).then(|| server.dialer.connected("consume", &host));
        let slot = Arc::new(Slot::new(link, watch, closing.clone()));
        if *purpose == Usage::Own(Exclusive::Claim) {
            subscription.claims.add(queue, &slot);
            if subscription.has_claimed.swap(true, Ordering::Relaxed) {
                restorer.note_reclaimed(queue);
            } else {
                restorer.add_claim(queue);
            }
        }
        let task =
            tokio::spawn(run_in_background(Arc::clone(&slot), Arc::clone(&subscription), host, heartbeat));
        let description = description.map(OnceLock::from).unwrap_or_default();
        let receiver = Self { slot, description, _task: AbortOnDropHandle::new(task) };
        // Other processes can delay a message for a claim as soon as `claim` has returned, and only this connection can
        // bind the queue. So this does not wait for the background task, as a shared queue does.
        if *purpose == Usage::Own(Exclusive::Claim) {
            Box::pin(rebind(&receiver.slot, &subscription)).await;
        }
        if purpose.has_bindings()
            && restorer.is_restoring(queue)
            && let Err(error) = restorer.catch_up_on_queue(queue).await
        {
            // The queue itself works, so its messages must not wait for a binding. The restorer's task keeps trying.
            tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "cannot restore a binding yet");
        }
        Ok(receiver)
    }
}

/// Runs until the link ends, which [`Slot::with`] reports.
async fn run_in_background(
    slot: Arc<Slot>,
    subscription: Arc<Subscription>,
    host: Address,
    heartbeat: Duration,
) {
    // An exclusive queue is on the node of its connection, and would be deleted by a move to another host.
    let can_move = !matches!(subscription.purpose, Usage::Own(_));
    let rebind_shared_queue = async {
        let Subscription { purpose, queue, options, .. } = &*subscription;
        let is_shared = *purpose == Usage::Consume && options.dead_letters_of(queue) != *queue;
        while is_shared && !Box::pin(rebind(&slot, &subscription)).await {
            SystemClock.sleep(REBIND_PAUSE).await;
        }
        // Must not return, because that would end the `select!`, and with it the acks and the heartbeats.
        std::future::pending().await
    };
    tokio::select! {
        _ = write_in_background(&slot, heartbeat) => {}
        () = rebind_shared_queue => {}
        _ = leave_if_cut_off(&slot, &subscription, &host), if can_move => {}
    }
}

/// Lets waiting messages reach a queue that may have been replaced. Returns false after a transient error.
async fn rebind(slot: &Arc<Slot>, subscription: &Subscription) -> bool {
    let Subscription { server, queue, purpose, .. } = subscription;
    let owner = (*purpose == Usage::Own(Exclusive::Claim)).then(|| Arc::clone(slot));
    let bound = match owner {
        Some(_) => DelayPathBuilder::claim(queue, TargetQueue { server, queue, owner }.commands()).await,
        None => DelayPathBuilder::rebind(queue, TargetQueue { server, queue, owner }.commands()).await,
    };
    let Err(error) = bound else { return true };
    tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "cannot bind the queue for its delayed messages");
    !error.is_transient()
}

/// Ends the link if its queue is silent there, and answers on a new connection.
///
/// A node that is cut off from its cluster keeps its clients, so it looks like a queue without a majority. But then no
/// other host is better, and leaving would lose the acks that the queue has not stored yet.
async fn leave_if_cut_off(slot: &Slot, subscription: &Subscription, host: &Address) -> Result<()> {
    let Subscription { server, queue, .. } = subscription;
    let is_silent = || slot.with(|link| link.read_arrived().map(|()| link.is_silent()));
    loop {
        while !is_silent()? {
            SystemClock.sleep(READ_INTERVAL).await;
        }
        server.pass_over(host);
        while is_silent()? {
            // This future is large.
            match Box::pin(subscription.attach()).await.map(drop) {
                Ok(()) => {
                    // A queue that has just regained its majority answers both links, in any order.
                    SystemClock.sleep(READ_INTERVAL).await;
                    if is_silent()? {
                        return slot.with(|_| Err(cut_off(queue)));
                    }
                }
                Err(error) => {
                    tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "another host does not help");
                    SystemClock.sleep(READ_INTERVAL).await;
                }
            }
        }
    }
}
