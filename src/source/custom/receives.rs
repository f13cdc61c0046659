//! Makes the `receive` of any source cancel safe.
//!
//! A consumer or a stream drops `receive` whenever it has other work. If that call is a request to a server, the server may
//! already have reserved a message. So a dropped call is *detached*: it goes on in a task, and the next caller gets its result.

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, select};
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::LOG;
use crate::clock::{Clock, tracked, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result, catch_async};
use crate::message::Message;
use crate::source::{BackgroundKeeper, Delivery, DeliveryId, MessageSource, Receipt};

/// The time for which a pause or a stop waits for the replies to detached calls. On an empty queue, there is none.
const GRACE: Duration = Duration::from_secs(1);

type Received = Result<Vec<Delivery>>;

/// The calls of `receive` and `receive_batch` on one source.
pub(super) struct Receives {
    source: Arc<dyn MessageSource>,
    clock: Arc<dyn Clock>,
    /// Renews the leases of the `arrived` messages, because all workers may be busy for long.
    keeper: BackgroundKeeper,
    state: Mutex<State>,
    /// Notified when a detached call has ended.
    ended: Notify,
}

/// A caller begins a call only if nothing has arrived, and other callers wait for all detached calls. So calls do not
/// pile up, and a single caller gets the messages in order.
#[derive(Default)]
struct State {
    /// The number of detached calls.
    detached: usize,
    /// The number of callers that wait for those.
    waiting: usize,
    /// The messages from detached calls, oldest first.
    arrived: VecDeque<(Message, DeliveryId)>,
    /// The worst error from detached calls. Those that fail together count once, so that they cause one backoff.
    error: Option<Error>,
    /// Drops the detached calls.
    abort: CancellationToken,
}

impl Receives {
    pub(super) fn new(source: Arc<dyn MessageSource>) -> Arc<Self> {
        Arc::new(Self {
            clock: source.clock(),
            keeper: BackgroundKeeper::new(Arc::clone(&source)),
            source,
            state: Mutex::default(),
            ended: Notify::new(),
        })
    }

    pub(super) async fn receive(self: &Arc<Self>) -> Result<Delivery> {
        let source = Arc::clone(&self.source);
        let call = async move { Ok(vec![source.receive().await?]) };
        Ok(self.take_or_call(1, call.boxed()).await?.remove(0))
    }

    pub(super) async fn receive_batch(self: &Arc<Self>, max: usize) -> Received {
        let source = Arc::clone(&self.source);
        let call = async move { source.receive_batch(max).await };
        self.take_or_call(max.max(1), call.boxed()).await
    }

    /// Returns the result of a detached call, or else that of `call`.
    async fn take_or_call(self: &Arc<Self>, max: usize, call: BoxFuture<'static, Received>) -> Received {
        let mut call = Call { future: Some(call), has_begun: false, owner: self };
        loop {
            let ended = self.ended.notified();
            let waiting = {
                let mut state = self.lock();
                if let Some(received) = self.take_arrived(&mut state, max) {
                    return received;
                }
                let waits = !call.has_begun && state.waiting < state.detached;
                state.waiting += usize::from(waits);
                waits.then(|| Waiting(self))
            };
            tokio::select! {
                biased;
                received = &mut call, if waiting.is_none() => return received,
                () = ended => {}
            }
        }
    }

    /// Takes from 1 to `max` messages, or else an error.
    fn take_arrived(&self, state: &mut State, max: usize) -> Option<Received> {
        let mut batch = Vec::new();
        while batch.len() < max
            && let Some((message, id)) = state.arrived.pop_front()
        {
            batch.extend(self.take_receipt(id).map(|receipt| Delivery { message, receipt }));
        }
        if batch.is_empty() { state.error.take().map(Err) } else { Some(Ok(batch)) }
    }

    /// Returns `None` if the broker has taken the message back.
    fn take_receipt(&self, id: DeliveryId) -> Option<Receipt> {
        let mut keeper = self.keeper.lock();
        let is_lost = keeper.loss(id).is_some();
        keeper.remove(id).filter(|_| !is_lost)
    }

    fn detach(self: &Arc<Self>, call: BoxFuture<'static, Received>) {
        // Without a runtime, a reserved message stays in flight until the broker takes it back.
        let Ok(runtime) = Handle::try_current() else { return };
        let abort = {
            let mut state = self.lock();
            if state.detached == 0 {
                state.abort = CancellationToken::new();
            }
            state.detached += 1;
            state.abort.clone()
        };
        runtime.spawn(tracked(&*self.clock, Detached(Arc::clone(self)).run(call, abort)));
    }

    fn keep(&self, received: Received) {
        let mut state = self.lock();
        match received {
            Ok(batch) => {
                for Delivery { message, receipt } in batch {
                    state.arrived.push_back((message, self.keeper.add(receipt)));
                }
            }
            Err(error) => {
                state.error = state.error.take().filter(|earlier| !earlier.is_transient()).or(Some(error))
            }
        }
    }

    /// Waits briefly for the detached calls, and drops the rest. Returns the messages to requeue, oldest first. Cancel safe.
    pub(super) async fn end(&self) -> Vec<Receipt> {
        let replies = within(&*self.clock, GRACE, self.until_none_is_detached());
        match self.clock.controlled() {
            Some(clock) => _ = select(pin!(replies), pin!(clock.until_not_advancing())).await,
            None => _ = replies.await,
        }
        self.abort_detached().await;

        let mut state = self.lock();
        if let Some(error) = state.error.take().filter(|error| error.kind() != ErrorKind::Closed) {
            let queue = self.source.queue_name();
            tracing::warn!(
                target: LOG, queue, error = %Escaped(Chain(&error)),
                "a pending `receive` call failed while the source was pausing or shutting down; no action \
                 is needed, because the broker will redeliver any message that the call had fetched"
            );
        }
        state.arrived.drain(..).filter_map(|(_, id)| self.take_receipt(id)).collect()
    }

    /// Returns when the calls are dropped, because they may hold a connection that `release` needs.
    async fn abort_detached(&self) {
        let calls = self.lock().detached;
        if calls > 0 && !self.lock().abort.is_cancelled() {
            tracing::info!(
                target: LOG, queue = self.source.queue_name(), calls,
                "dropping pending `receive` calls; messages that the broker has already reserved for them \
                 may be redelivered late"
            );
        }
        self.lock().abort.cancel();
        self.until_none_is_detached().await;
    }

    async fn until_none_is_detached(&self) {
        loop {
            let ended = self.ended.notified();
            if self.lock().detached == 0 {
                return;
            }
            ended.await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// A call that is detached if it is dropped between its first poll and its end.
struct Call<'a> {
    /// `None` after its end, or after a panic.
    future: Option<BoxFuture<'static, Received>>,
    has_begun: bool,
    owner: &'a Arc<Receives>,
}

impl Future for Call<'_> {
    type Output = Received;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Received> {
        let Some(mut future) = self.future.take() else { return Poll::Pending };
        self.has_begun = true;
        let polled = future.poll_unpin(context);
        self.future = polled.is_pending().then_some(future);
        polled
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if let Some(future) = self.future.take().filter(|_| self.has_begun) {
            self.owner.detach(future);
        }
    }
}

/// Counts as a detached call until it is dropped, which the end of its runtime can do at any time.
struct Detached(Arc<Receives>);

impl Detached {
    async fn run(self, call: BoxFuture<'static, Received>, abort: CancellationToken) {
        tokio::select! {
            biased;
            // A consumer also goes on if `receive` panics in one of its workers.
            caught = catch_async("receive", call) => {
                self.0.keep(caught.unwrap_or_else(|panic| Err(panic.with_transient(true))));
            }
            () = abort.cancelled() => {}
        }
    }
}

impl Drop for Detached {
    fn drop(&mut self) {
        self.0.lock().detached -= 1;
        self.0.ended.notify_waiters();
    }
}

/// Counts as a waiting caller until it is dropped.
struct Waiting<'a>(&'a Receives);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.lock().waiting -= 1;
    }
}
