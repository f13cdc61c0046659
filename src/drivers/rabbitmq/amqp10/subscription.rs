//! Opens the link of a source, at first and after each lost connection.

use std::sync::{Arc, OnceLock};
use std::sync::atomic::{AtomicBool, Ordering};
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::try_join;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::checks::Checks;
use super::connection::{Server, from_queue, in_time, LOG, report_end};
use super::management::{Description, Management};
use super::exclusive::{self, Claims, Exclusive, TopicExchange};
use super::link::{Link, Reading};
use crate::drivers::rabbitmq::delay::WayBuilder;
use crate::drivers::rabbitmq::restore::{Registration, Restorer};
use crate::drivers::rabbitmq::rules::consumer_timeout::own_timeout;
use crate::error::{Error, ErrorKind, Result, Chain, Escaped};
use crate::network::url::Address;
use crate::source::{Prefetch, SourceOptions};
use super::errors::{cut_off, lost};
use super::options::ANSWER_LIMIT;
use super::request::{Request, Response};
use super::wait_queues::Home;
use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::shared::connecting::dialer::Watch;
use crate::drivers::shared::connecting::reconnect;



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

// JOINED: Shares the link of a source between its calls and a background task.

/// Acks wait for this time, so that one write sends many.
const ACK_DELAY: Duration = Duration::from_millis(1);

/// The longest time between two reads. While all handlers are busy, no call notices that a message was taken back.
const READ_INTERVAL: Duration = Duration::from_secs(2);

/// The time between two reads while a request waits for its response.
const RESPONSE_INTERVAL: Duration = Duration::from_millis(5);

/// The time between two attempts to bind a queue for its delayed messages.
const REBIND_PAUSE: Duration = Duration::from_secs(60);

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
        let heartbeat = link.heartbeat().min(ANSWER_LIMIT); // it also shows if the queue answers
        let watch = (*purpose != Usage::Browse).then(|| server.dialer.connected("consume", &host));
        let slot = Arc::new(Slot {
            link: Mutex::new(Some(link)),
            queued: Notify::new(),
            watch,
            closing: closing.clone(),
            runtime: Handle::current(),
        });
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
        // Other processes can delay a message for it as soon as `claim` has returned.
        if *purpose == Usage::Own(Exclusive::Claim) {
            Box::pin(rebind(&receiver.slot, &subscription)).await;
        }
        if purpose.has_bindings()
            && restorer.is_restoring(queue)
            && let Err(error) = restorer.catch_up_on_queue(queue).await
        {
            // Other messages must not wait for it. The task of the restorer goes on.
            tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "cannot restore a binding yet");
        }
        Ok(receiver)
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
        self.link.lock()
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

    /// Sends a request to the management node on the connection of the link.
    pub(super) async fn request(&self, operation: &'static str, request: Request) -> Result<Response> {
        let mut response = self.with(|link| link.queue_request(operation, request))?;
        self.flush()?;
        // The socket wakes only the task that waits for messages, and a busy or paused source has none.
        let read = async {
            loop {
                match within(&SystemClock, RESPONSE_INTERVAL, &mut response).await {
                    Some(response) => return response.map_err(lost)?,
                    None => self.with(Link::read_arrived)?,
                }
            }
        };
        in_time(operation, read).await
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

/// Runs until the link ends, which [`Slot::with`] reports.
async fn run_in_background(
    slot: Arc<Slot>,
    subscription: Arc<Subscription>,
    host: Address,
    heartbeat: Duration,
) {
    // An exclusive queue is on the node of its connection.
    let can_move = !matches!(subscription.purpose, Usage::Own(_));
    let rebind_shared_queue = async {
        let Subscription { purpose, queue, options, .. } = &*subscription;
        let is_shared = *purpose == Usage::Consume && options.dead_letters_of(queue) != *queue;
        while is_shared && !Box::pin(rebind(&slot, &subscription)).await {
            SystemClock.sleep(REBIND_PAUSE).await;
        }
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
        Some(_) => WayBuilder::claim(queue, Home { server, queue, owner }.commands()).await,
        None => WayBuilder::rebind(queue, Home { server, queue, owner }.commands()).await,
    };
    let Err(error) = bound else { return true };
    tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "cannot bind the queue for its delayed messages");
    !error.is_transient()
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



