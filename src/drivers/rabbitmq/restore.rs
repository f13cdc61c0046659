//! Declares exchanges, queues and bindings again after a lost connection. A driver adds only its [`Protocol`].
//!
//! A topology and a claim are always repeated. The calls of `create_queue` and `bind` are repeated only if the queue of
//! an open source is missing, or their exchange is restored. They would otherwise undo the changes of an operator.
//!
//! Callers [catch up](Restorer::catch_up_on_queue) before they use a new channel or link, and wait only for the objects that
//! are connected to their own. A [task](Restorer::run) restores the rest, and tries again what the broker has refused.

mod backlog;
mod batch;
mod graph;
#[cfg(feature = "amqp10")]
mod links;
pub(super) mod lock;
mod notice;
mod object;
mod own_calls;
mod protocol;
mod record;
mod repeating;
mod scope;
mod state;
#[cfg(test)]
mod tests;
#[cfg(feature = "rabbitmq")]
mod topologies;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, RwLock};

use self::backlog::Failure;
use self::batch::Batch;
use self::graph::Node;
use self::notice::Log;
use self::repeating::missing_among;
use self::scope::Scope;
use self::state::State;
use crate::broker::topology::{BindingSpec, Destination};
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, SystemClock};
use crate::codec::queue::taken;
use crate::drivers::shared::connecting::dialer::Dialer;
use crate::error::{ErrorKind, Result};

pub(crate) use self::notice::{Notice, log_notices};
pub(crate) use self::object::Object;
pub(crate) use self::protocol::{Declared, Protocol, Requests, Via};
pub(crate) use self::record::Record;

/// The pauses between the attempts of the task.
const PAUSES: Backoff =
    Backoff::new(Duration::from_millis(100)).with_max(Duration::from_secs(3)).with_jitter(0.0);

pub(crate) struct Restorer {
    protocol: Arc<dyn Protocol>,
    /// Counts the lost connections.
    dialer: Arc<Dialer>,
    log: Log,
    state: Mutex<State>,
    /// Held by the caller who works off the due objects, so that they keep their order.
    catching_up: tokio::sync::Mutex<()>,
    /// Wakes the other callers after each batch.
    has_progressed: Notify,
    /// Shared while a repeated declaration is in flight, so that it cannot overtake the removal of its object.
    in_flight: RwLock<()>,
    /// Wakes the task.
    has_work: Notify,
}

impl Restorer {
    pub(crate) fn new(protocol: Arc<dyn Protocol>, dialer: Arc<Dialer>, log: Log) -> Self {
        Self {
            protocol,
            dialer,
            log,
            state: Mutex::default(),
            catching_up: tokio::sync::Mutex::default(),
            has_progressed: Notify::new(),
            in_flight: RwLock::default(),
            has_work: Notify::new(),
        }
    }

    /// Returns the state, with the work for all connections that were lost so far.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.note_losses(self.dialer.lost_connections());
        state
    }

    pub(crate) fn with_record<T>(&self, work: impl FnOnce(&mut Record) -> T) -> T {
        work(&mut self.state().record)
    }

    /// Forgets a queue that is about to be deleted.
    pub(crate) async fn forget_queue(&self, queue: &str) {
        self.state().forget_queue(queue);
        drop(self.in_flight.write().await);
    }

    /// Forgets a binding that is about to be removed.
    pub(crate) async fn forget_binding(&self, binding: &BindingSpec) {
        self.state().forget_binding(binding);
        drop(self.in_flight.write().await);
    }

    /// Notes that a source needs a queue. Fails for the second source of an exclusive queue from a topology.
    pub(crate) fn register(self: &Arc<Self>, queue: &str) -> Result<Registration> {
        let mut state = self.state();
        if state.sources.contains_key(queue) && state.record.queue(queue).is_some_and(|queue| queue.exclusive)
        {
            return Err(taken("open", queue));
        }
        *state.sources.entry(queue.to_owned()).or_default() += 1;
        let was_abandoned = state.record.adopt(queue);
        drop(state);
        if was_abandoned {
            self.rebind(queue); // another replica may have created it again
        }
        Ok(Registration { restorer: Arc::clone(self), queue: queue.to_owned() })
    }

    /// Notes a queue that `claim` has just created, and forgets any earlier queue of this name.
    pub(crate) fn add_claim(&self, queue: &str) {
        let mut state = self.state();
        state.forget_queue(queue);
        state.record.claims.insert(queue.to_owned());
    }

    /// Forgets an exclusive queue whose source closes.
    pub(crate) fn release(&self, queue: &str) {
        let mut state = self.state();
        if state.record.claims.remove(queue) && state.record.calls.has_queue(queue) {
            // The claim was deleted, and `create_queue` has taken its name. The bindings belong to that queue.
            state
                .backlog
                .remove(|object| matches!(object, Object::Queue(old) if old.name == queue && old.exclusive));
        } else {
            state.forget_queue(queue);
        }
    }

    /// Fails while an exchange or a binding that leads to this queue cannot be restored.
    pub(crate) fn check_bindings(&self, queue: &str) -> Result<()> {
        self.state().broken_route_to(queue).map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Catches up, and restores this queue if it is missing although nobody has deleted it on purpose.
    pub(crate) async fn prepare_queue(&self, queue: &str) -> Result<()> {
        self.protocol.reconnect().await?;
        self.catch_up_on_queue(queue).await?;
        let (may_be_missing, losses) = {
            let state = self.state();
            (state.unverified.contains(queue) || state.record.can_vanish(queue), state.losses)
        };
        if !may_be_missing {
            return Ok(());
        }
        let missing = self.find_missing(queue).await?;
        {
            let mut state = self.state();
            for name in missing {
                state.restore(Destination::Queue(name));
                self.has_work.notify_one();
            }
            if state.losses == losses {
                state.unverified.remove(queue);
            }
        }
        self.catch_up_on_queue(queue).await
    }

    /// Restores a lost queue before `create_queue` declares it. Afterwards, nothing would show that its bindings are missing.
    pub(crate) async fn prepare_creation(&self, queue: &str) -> Result<()> {
        // The name of a deleted claim is free, until its own source takes it again.
        if self.with_record(|record| record.is_claimed(queue)) {
            return Ok(());
        }
        self.prepare_queue(queue).await
    }

    /// Returns nothing if this queue exists. Otherwise, also returns the unverified queues that are missing, because an
    /// exchange that came back for only one of them would confirm messages that the others miss.
    async fn find_missing(&self, queue: &str) -> Result<Vec<String>> {
        let mut requests = self.protocol.requests();
        let mut missing = vec![queue.to_owned()];
        if requests.lacks_queues(Via::Consuming, &missing).await? != [true] {
            return Ok(Vec::new());
        }
        let others = Vec::from_iter(self.state().unverified.iter().filter(|other| *other != queue).cloned());
        missing.extend(missing_among(&mut *requests, &others).await);
        Ok(missing)
    }

    /// Repeats the declared bindings of a queue that someone may have deleted and created again.
    pub(crate) fn rebind(&self, queue: &str) {
        let mut state = self.state();
        let objects = state.record.for_replaced(queue);
        state.backlog.add(objects);
        self.has_work.notify_one();
    }

    /// Catches up, and declares this exchange again if its last binding may have deleted it.
    pub(crate) async fn prepare_exchange(&self, exchange: &str) -> Result<()> {
        if self.with_record(|record| record.is_auto_delete(exchange)) {
            self.state().restore(Destination::Exchange(exchange.to_owned()));
            self.has_work.notify_one();
        }
        self.protocol.reconnect().await?;
        self.catch_up_on(Node::Exchange(exchange)).await
    }

    /// Returns when each due object has been tried once. Fails only if the broker is not reached. Cancel safe.
    pub(crate) async fn catch_up(&self) -> Result<()> {
        self.work_off(Scope::All).await
    }

    /// Like [`catch_up`](Self::catch_up), but only for the objects that are [connected](Record::scope_of) to this queue.
    pub(crate) async fn catch_up_on_queue(&self, queue: &str) -> Result<()> {
        self.catch_up_on(Node::Queue(queue)).await
    }

    async fn catch_up_on(&self, node: Node<'_>) -> Result<()> {
        let scope = {
            let state = self.state();
            if state.backlog.due().is_empty() {
                return Ok(());
            }
            state.record.scope_of(node)
        };
        self.work_off(scope).await
    }

    /// Returns when no due object holds up this scope. One caller at a time sends the batches, for all who wait.
    async fn work_off(&self, scope: Scope) -> Result<()> {
        let scope = Arc::new(scope);
        {
            let mut state = self.state();
            state.awaited.retain(|scope| scope.strong_count() > 0);
            state.awaited.push(Arc::downgrade(&scope));
        }
        let _guard = tokio::select! {
            biased;
            () = self.until_clear(&scope) => return Ok(()),
            guard = self.catching_up.lock() => guard,
        };
        let mut requests = self.protocol.requests();
        while let Some(batch) = self.next_batch(&scope) {
            Box::pin(self.repeat(&mut *requests, batch)).await?;
            self.has_progressed.notify_waiters();
        }
        Ok(())
    }

    async fn until_clear(&self, scope: &Scope) {
        loop {
            let progress = self.has_progressed.notified();
            if !self.state().backlog.holds_up(scope) {
                return;
            }
            progress.await;
        }
    }

    /// Returns `None` once nothing holds up this scope.
    fn next_batch(&self, scope: &Scope) -> Option<Batch> {
        let state = self.state();
        if state.backlog.holds_up(scope) { state.next_batch() } else { None }
    }

    /// Works off the backlog whenever there is one. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.dialer.next_loss() => {}
                () = self.has_work.notified() => {}
            }
            let mut attempts = 0_u32;
            while !self.state().is_idle() {
                attempts = attempts.saturating_add(1);
                SystemClock.sleep(PAUSES.delay(attempts, 0)).await;
                if let Err(error) = self.restore_all().await {
                    (self.log)(Notice::Unreachable(&error));
                }
            }
        }
    }

    async fn restore_all(&self) -> Result<()> {
        self.protocol.reconnect().await?;
        self.catch_up().await?;
        self.retry_failed().await?;
        let unverified = self.state().unverified.clone();
        let mut result = Ok(());
        for queue in unverified {
            result = result.and(self.prepare_queue(&queue).await);
        }
        result
    }

    async fn retry_failed(&self) -> Result<()> {
        let failed = self.state().backlog.failed().to_vec();
        let mut requests = self.protocol.requests();
        let mut missing = BTreeSet::new();
        for Failure { object, error, .. } in failed {
            if !self.state().backlog.has_failed(&object) {
                continue;
            }
            if let Object::Binding(binding) = &object {
                // The exclusive queue of a lost connection can take the exchange with it, long after the reconnect.
                self.prepare_exchange(&binding.source).await?;
                // Each refusal ends a channel or a session, and an exclusive queue is bound on the consuming connection.
                if error.kind() == ErrorKind::NotFound
                    && (missing.contains(&binding.source)
                        || requests.lacks_exchange(Via::Separate, &binding.source).await?)
                {
                    missing.insert(binding.source.clone());
                    continue;
                }
            }
            let via = self.state().connection_for(&object);
            self.repeat(&mut *requests, Batch { via, objects: vec![object] }).await?;
            // An exchange or a queue that is back has made its bindings due.
            self.catch_up().await?;
        }
        Ok(())
    }
}

/// Counts a source for its queue, until it is dropped.
pub(crate) struct Registration {
    restorer: Arc<Restorer>,
    queue: String,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.restorer.state();
        if let Some(count @ 2..) = state.sources.get_mut(&self.queue) {
            *count -= 1;
        } else {
            state.note_last_source_closed(&self.queue);
        }
    }
}
