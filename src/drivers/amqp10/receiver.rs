//! Shares the link of a source between its calls and a background task.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::try_join;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::checks::Checks;
use super::connection::{LOG, Server, from_queue, in_time, report_end};
use super::description::Description;
use super::errors::cut_off;
use super::exclusive::{Claims, Exclusive};
use super::link::Link;
use super::management::Management;
use super::options::ANSWER_LIMIT;
use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::connecting::dialer::Watch;
use crate::drivers::connecting::reconnect;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::network::url::Address;
use crate::source::SourceOptions;

/// Acks wait for this time, so that one write sends many.
const ACK_DELAY: Duration = Duration::from_millis(1);

/// The longest time between two reads. While all handlers are busy, no call notices that a message was taken back.
const READ_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Purpose {
    Consume,
    /// The connection lasts for one call, and reports no events.
    Browse,
    /// Each connection creates the queue again.
    Own(Exclusive),
}

/// The parts of a source that outlast its connections.
pub(super) struct Subscription {
    pub(super) server: Arc<Server>,
    /// For a subscriber, the name of the topic.
    pub(super) queue: String,
    pub(super) options: SourceOptions,
    pub(super) purpose: Purpose,
    pub(super) checks: Checks,
    pub(super) claims: Arc<Claims>,
    /// The tasks that close links in the background.
    pub(super) closing: TaskTracker,
}

impl Subscription {
    /// Opens a link on a new connection. If the queue does not answer there, the next one begins with another host.
    async fn attach(&self) -> Result<(Link, Address)> {
        let Self { server, queue, options, .. } = self;
        let (session, host) = server.open().await.map_err(|error| error.with_context("queue", queue))?;
        let link = Link::attach(session, queue, options.dead_letters_of(queue) == *queue);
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
        let created = exclusive.create(server, session, queue).await;
        let (session, description) = created.inspect_err(|error| {
            if error.kind() == ErrorKind::Timeout {
                server.pass_over(&host);
            }
        })?;
        let link = in_time("receive", Link::attach(session, &description.name, false)).await?;
        Ok((link, host, description))
    }

    /// Opens a link, and describes its queue if the purpose needs that and the broker allows it.
    async fn link(&self) -> Result<(Link, Address, Option<Description>)> {
        let Self { server, queue, options, purpose, .. } = self;
        let name_queue = |error: Error| {
            if error.has_context("queue", queue) { error } else { error.with_context("queue", queue) }
        };
        match *purpose {
            Purpose::Browse => self.attach().await.map(|(link, host)| (link, host, None)),
            Purpose::Own(exclusive) => {
                // This future is large.
                let (link, host, description) = Box::pin(self.occupy(exclusive)).await.map_err(name_queue)?;
                Ok((link, host, Some(description)))
            }
            Purpose::Consume => {
                let mut node = Management::new(server, "receive");
                // Both connections open at once, because each takes several round trips.
                let ((link, host), ()) = try_join(self.attach(), node.connect().map_err(name_queue)).await?;
                // Asks after attaching, because the link ends if the queue is deleted and created again.
                let description = node.try_describe(queue).await?;
                description.iter().try_for_each(|found| found.check_type(options))?;
                Ok((link, host, description))
            }
        }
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
        let Subscription { server, purpose, closing, .. } = &*subscription;
        let (link, host, description) = subscription.link().await?;
        let heartbeat = link.heartbeat().min(ANSWER_LIMIT); // it also shows if the queue answers
        let watch = (*purpose != Purpose::Browse).then(|| server.dialer.connected("consume", &host));
        let slot = Arc::new(Slot {
            link: Mutex::new(Some(link)),
            queued: Notify::new(),
            watch,
            closing: closing.clone(),
            runtime: Handle::current(),
        });
        if *purpose == Purpose::Own(Exclusive::Claim) {
            subscription.claims.add(&subscription.queue, &slot);
        }
        let (shared, subscription) = (Arc::clone(&slot), Arc::clone(&subscription));
        let task = tokio::spawn(async move {
            tokio::select! {
                            _ = write_in_background(&shared, heartbeat) => {}
                            // An exclusive queue is on the node of its connection.
            _ = leave_if_cut_off(&shared, &subscription, &host), if !matches!(subscription.purpose, Purpose::Own(_)) => {}
                        }
        });
        let description = description.map(OnceLock::from).unwrap_or_default();
        Ok(Self { slot, description, _task: AbortOnDropHandle::new(task) })
    }
}

/// A link, until it ends.
pub(super) struct Slot {
    link: Mutex<Option<Link>>,
    /// Wakes the background task.
    queued: Notify,
    watch: Option<Watch>,
    closing: TaskTracker,
    runtime: Handle,
}

impl Slot {
    pub(super) fn lock(&self) -> MutexGuard<'_, Option<Link>> {
        self.link.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work` on the link. After an error the link ends, and the broker delivers its messages again.
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut Link) -> Result<T>) -> Result<T> {
        let mut slot = self.lock();
        let Some(link) = &mut *slot else { return Err(Error::new(ErrorKind::Disconnected, "receive")) };
        work(link).map_err(|error| {
            *slot = None;
            drop(slot); // before the function of the user runs
            self.watch.iter().for_each(|watch| report_end(watch, &error));
            error.with_transient(true) // a permission can return
        })
    }

    /// Reads frames until `is_done`.
    pub(super) async fn wait_until(&self, is_done: impl Fn(&Link) -> bool) -> Result<()> {
        let done = poll_fn(|context| {
            let is_done = self.with(|link| {
                link.waker.clone_from(context.waker());
                match link.poll_until(context, &is_done) {
                    Poll::Ready(done) => done.map(|()| true),
                    Poll::Pending => Ok(false),
                }
            });
            if matches!(is_done, Ok(false)) { Poll::Pending } else { Poll::Ready(is_done.map(drop)) }
        });
        done.await
    }

    /// Sets if the link closes as soon as its messages are settled.
    pub(super) fn set_released(&self, released: bool) {
        if let Some(link) = &mut *self.lock() {
            link.released = released;
            if released {
                self.flush_soon();
            }
        }
    }

    /// Sends the queued frames. If the socket is full, the background task sends the rest.
    pub(super) fn flush(&self) -> Result<()> {
        self.with(|link| match link.poll_flush(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(sent) => sent,
            Poll::Pending => {
                self.flush_soon();
                Ok(())
            }
        })
    }

    pub(super) fn flush_soon(&self) {
        self.queued.notify_one();
    }

    /// Closes the link in the background.
    fn close_if(&self, is_unused: impl FnOnce(&mut Link) -> bool) {
        // The lock is held until the task is tracked, so that closing the source finds the link or the task.
        let mut slot = self.lock();
        let Some(link) = slot.take_if(is_unused) else { return };
        let close = async {
            if let Err(error) = link.close().await {
                tracing::debug!(target: LOG, error = %Escaped(Chain(&error)), "a link did not close in order");
            }
        };
        self.closing.spawn_on(close, &self.runtime);
    }
}

/// Sends settlements in groups, keeps an idle connection open, and notices a lost one.
async fn write_in_background(slot: &Slot, heartbeat: Duration) -> Result<()> {
    let mut idle_at = after(SystemClock.now(), heartbeat);
    loop {
        let left = idle_at.saturating_duration_since(SystemClock.now()).min(READ_INTERVAL);
        if within(&SystemClock, left, slot.queued.notified()).await.is_some() {
            SystemClock.sleep(ACK_DELAY).await;
        }
        // A notification does not always send a frame, so it does not postpone the heartbeat.
        if idle_at <= SystemClock.now() {
            idle_at = after(SystemClock.now(), heartbeat);
            slot.with(Link::queue_heartbeat)?;
        }
        slot.with(Link::read_arrived)?;
        slot.flush()?;
        slot.close_if(|link| link.released && link.is_settled());
    }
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
