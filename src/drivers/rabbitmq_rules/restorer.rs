//! Declares exchanges, queues and bindings again after a lost connection. A driver adds only its [`Protocol`].
//!
//! A topology and a claim are always repeated. The calls of `create_queue` and `bind` are repeated only if the queue of
//! an open source is missing, or their exchange is restored. They would otherwise undo the changes of an operator.
//!
//! Callers [catch up](Restorer::catch_up) before they use a new channel or link. A [task](Restorer::run) does the same
//! for an idle process, and tries again what the broker has refused.

mod backlog;
#[cfg(feature = "amqp10")]
mod links;
mod notice;
mod object;
mod own_calls;
mod protocol;
mod record;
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

use self::notice::Log;
pub(crate) use self::notice::{Notice, log_notices};
pub(crate) use self::object::Object;
pub(crate) use self::protocol::{Declared, Protocol, Requests, Via};
pub(crate) use self::record::Record;
use self::state::{State, is_reported};
use crate::backoff::Backoff;
use crate::clock::{Clock, SystemClock};
use crate::drivers::connecting::dialer::Dialer;
use crate::error::{Error, ErrorKind, Result};
use crate::queue::taken;
use crate::topology::{BindingSpec, Destination, ExchangeSpec};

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
        {
            let mut state = self.state();
            state.record.forget_binding(binding);
            state.backlog.remove(|object| matches!(object, Object::Binding(other) if other == binding));
        }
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

    /// Fails while a binding of this queue cannot be restored.
    pub(crate) fn check_bindings(&self, queue: &str) -> Result<()> {
        let state = self.state();
        let mut failed = state.backlog.failed().filter(|(_, error)| is_reported(error));
        match failed.find(|(object, _)| object.is_binding() && object.queue() == Some(queue)) {
            Some((_, error)) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Catches up, and restores this queue if it is missing although nobody has deleted it on purpose.
    pub(crate) async fn prepare_queue(&self, queue: &str) -> Result<()> {
        self.reconnect().await?;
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
        self.catch_up().await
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
        if !requests.lacks_queue(Via::Consuming, queue).await? {
            return Ok(Vec::new());
        }
        let mut missing = vec![queue.to_owned()];
        let unverified = self.state().unverified.clone();
        for other in unverified {
            // After an error, that queue stays unverified, and its own source reports it.
            if other != queue && matches!(requests.lacks_queue(Via::Consuming, &other).await, Ok(true)) {
                missing.push(other);
            }
        }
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
        self.reconnect().await
    }

    /// Connects, and catches up.
    async fn reconnect(&self) -> Result<()> {
        self.protocol.reconnect().await?;
        self.catch_up().await
    }

    /// Returns when each due object has been tried once. Fails only if the broker is not reached. Cancel safe.
    pub(crate) async fn catch_up(&self) -> Result<()> {
        if self.next_due().is_none() {
            return Ok(());
        }
        let _guard = self.catching_up.lock().await;
        let mut requests = self.protocol.requests();
        while let Some(object) = self.next_due() {
            Box::pin(self.repeat(&mut *requests, &object)).await?;
        }
        Ok(())
    }

    fn next_due(&self) -> Option<Object> {
        self.state().backlog.next_due()
    }

    /// Declares an object of the backlog, and notes the result. Fails only if the broker is not reached.
    async fn repeat(&self, requests: &mut dyn Requests, object: &Object) -> Result<()> {
        let _guard = self.in_flight.read().await;
        let (via, blocker, losses) = {
            let state = self.state();
            if !state.backlog.contains(object) {
                return Ok(());
            }
            (state.connection_for(object), state.blocker_of(object), state.losses)
        };
        let declared = match blocker {
            Some(error) => Declared::Failed(error),
            None => self.declare_again(requests, via, object).await?,
        };
        let mut state = self.state();
        // After a further loss, a success may be undone already.
        let is_outdated = state.losses != losses && matches!(declared, Declared::Done);
        if !is_outdated && state.backlog.contains(object) {
            state.finish(object, declared, self.log);
        }
        Ok(())
    }

    /// Declares an object, and warns if it is a queue that the broker should have kept.
    async fn declare_again(
        &self,
        requests: &mut dyn Requests,
        via: Via,
        object: &Object,
    ) -> Result<Declared> {
        // After a refusal, the bindings from the first attempt are still in the backlog.
        if let Object::Exchange(exchange) = object
            && !self.state().backlog.has_failed(object)
        {
            self.plan_lost_binds(requests, exchange).await;
        }
        let lost = match object {
            Object::Queue(queue) if !self.with_record(|record| record.can_vanish(&queue.name)) => {
                // The declaration reports any error.
                matches!(requests.lacks_queue(via, &queue.name).await, Ok(true)).then_some(&queue.name)
            }
            _ => None,
        };
        let declared = requests.restore(via, object).await?;
        if let (Some(queue), Declared::Done) = (lost, &declared) {
            (self.log)(Notice::Recreated(queue));
        }
        Ok(declared)
    }

    /// Makes the calls of `bind` due if their exchange has lost its bindings. It would confirm messages without them.
    async fn plan_lost_binds(&self, requests: &mut dyn Requests, exchange: &ExchangeSpec) {
        let bindings = self.with_record(|record| record.binds_from(&exchange.name));
        if bindings.is_empty() {
            return;
        }
        // A restart can delete a transient exchange, and another program may have declared it since. After an error, the
        // declaration reports it.
        if exchange.durable
            && !matches!(requests.lacks_exchange(Via::Separate, &exchange.name).await, Ok(true))
        {
            return;
        }
        for binding in bindings {
            let queue = binding.destination.name();
            let is_missing = matches!(requests.lacks_queue(Via::Consuming, queue).await, Ok(true));
            let mut state = self.state();
            // A queue is restored only once, because it makes its other exchanges due again.
            if is_missing && state.unverified.remove(queue) {
                state.restore(binding.destination);
            } else if !is_missing && state.record.binds_from(&exchange.name).contains(&binding) {
                // Otherwise, `unbind` has removed it in the meantime.
                state.backlog.add(vec![Object::Binding(binding)]);
            }
        }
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
                if let Err(error) = self.work_off().await {
                    (self.log)(Notice::Unreachable(&error));
                }
            }
        }
    }

    async fn work_off(&self) -> Result<()> {
        self.reconnect().await?;
        self.retry_failed().await?;
        let unverified = self.state().unverified.clone();
        let mut result = Ok(());
        for queue in unverified {
            result = result.and(self.prepare_queue(&queue).await);
        }
        result
    }

    async fn retry_failed(&self) -> Result<()> {
        let failed: Vec<(Object, Error)> = self.state().backlog.failed().cloned().collect();
        let mut requests = self.protocol.requests();
        let mut missing = BTreeSet::new();
        for (object, error) in failed {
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
            self.repeat(&mut *requests, &object).await?;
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
