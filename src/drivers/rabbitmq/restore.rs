//! Declares exchanges, queues and bindings again after a lost connection. A driver adds only its [`Protocol`].
//!
//! RabbitMQ deletes an exclusive queue with its connection, and a restart deletes all that is not durable. A broker can
//! even come back empty. A client sees only the lost connection, and the damage is silent: an exchange that lacks a
//! binding still confirms messages, which the queue then misses.
//!
//! The *restorer* of a `Broker` knows three kinds of declaration. Each exchange, queue or binding in them is an
//! *object*.
//!
//! | kind | made by | repeated |
//! |---|---|---|
//! | *topology* | `Broker::declare` | after each lost connection |
//! | *claim*, an exclusive queue | `Broker::claim` | after each lost connection |
//! | *calls* | `create_queue` and `bind` | if the queue of an open source is missing, or their exchange is restored |
//!
//! Repeating the calls each time would undo the changes of an operator. So after a lost connection, their queue is only
//! *unverified* until someone has looked whether it still exists. The calls for a queue that a topology or a claim
//! mentions are repeated with it.
//!
//! The [`Record`] has what the program has declared. A lost connection, or *loss*, copies that into the [`Backlog`],
//! where an object is *due* until it has been tried once. The backlog is sent in [batches](Batch), and in *stages*:
//! queues, then exchanges, then bindings.
//!
//! ```text
//! recorded ── loss ──▶ due ── accepted ──▶ out of the backlog
//!                       │                    ▲
//!                       └─ refused ─▶ failed ┘ the task retries it, and no caller waits for that
//! ```
//!
//! Sources and publishers are the *callers*. They [catch up](Restorer::catch_up_on_queue) before they use a new channel
//! or link, and wait only for the due objects that are connected to their own: their *scope*. A [task](Restorer::run)
//! restores the rest, and tries again what the broker has refused.
//!
//! Invariants:
//!
//! - A further connection can be lost during any `await`. So code that acts on a reply compares `State::losses` with
//!   its value from before the request.
//! - The program can remove an object during any `await`. So a reply counts only if its object is still in the backlog.
//! - An object stays due while its request is in flight, so a caller can be cancelled at any point.
//! - A missing quorum queue is created only under its *lock*, which keeps other processes from using it too early (see
//!   `restore/lock.rs`).

mod backlog;
#[cfg(feature = "amqp10")]
mod links;
pub(super) mod lock;
mod object;
mod own_calls;
mod protocol;
mod record;
#[cfg(test)]
mod tests;
#[cfg(feature = "rabbitmq")]
mod topologies;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, RwLock};

use self::backlog::{Backlog, Failure};
use self::object::{Node, Scope};
use self::protocol::Log;
use crate::broker::topology::{BindingSpec, Destination, ExchangeSpec};
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, SystemClock};
use crate::codec::queue::taken;
use crate::drivers::shared::connecting::dialer::Dialer;
use crate::error::{Error, ErrorKind, Result};

pub(crate) use self::object::Object;
pub(crate) use self::protocol::{Declared, Protocol, Requests, Via};
pub(crate) use self::protocol::{Notice, log_notices};
pub(crate) use self::record::Record;

/// The pauses between the attempts of the task.
const PAUSES: Backoff =
    Backoff::new(Duration::from_millis(100)).with_max(Duration::from_secs(3)).with_jitter(0.0);

/// The most objects in a batch. A caller who arrives during a batch has to wait for its end.
const BATCH_SIZE: usize = 128;

/// Shared by all sources and publishers of one `Broker`. `catching_up` is taken before `in_flight`, and `state` is
/// never held across an `await`.
pub(crate) struct Restorer {
    protocol: Arc<dyn Protocol>,
    /// Counts the lost connections.
    dialer: Arc<Dialer>,
    log: Log,
    state: Mutex<State>,
    /// Held by the caller who sends the due objects, so that they keep their order.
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

    /// Forgets a queue that is about to be deleted. Waits for the declarations in flight, which could otherwise bring it
    /// back.
    pub(crate) async fn forget_queue(&self, queue: &str) {
        self.state().forget_queue(queue);
        drop(self.in_flight.write().await);
    }

    /// Forgets a binding that is about to be removed. Waits for the declarations in flight, which could otherwise bring
    /// it back.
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
        // True for an auto-delete queue that reconnects have skipped since its last source closed.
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

    /// Forgets an exclusive queue whose source closes, with its bindings.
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

    /// Fails while an exchange or a binding that leads to this queue cannot be restored. Its source would otherwise
    /// look healthy, and miss messages.
    pub(crate) fn check_bindings(&self, queue: &str) -> Result<()> {
        self.state().broken_route_to(queue).map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Catches up, and restores this queue if it is missing although nobody has deleted it on purpose.
    ///
    /// That is assumed in two cases: it is unverified after a loss, or it is of a kind that the broker deletes by
    /// itself. Any other missing queue was deleted on a working connection, and stays deleted.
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
                // This only makes the objects due. The second catch-up, below, sends them.
                state.restore(Destination::Queue(name));
                self.has_work.notify_one();
            }
            // After a further loss, the answer is outdated, and the queue must be checked again.
            if state.losses == losses {
                state.unverified.remove(queue);
            }
        }
        self.catch_up_on_queue(queue).await
    }

    /// Restores a lost queue before `create_queue` declares it. That call would bring it back without its bindings, and
    /// the restorer, which only looks whether the queue exists, would then not repeat them.
    pub(crate) async fn prepare_creation(&self, queue: &str) -> Result<()> {
        // The name of a deleted claim is free, until its own source takes it again.
        if self.with_record(|record| record.is_claimed(queue)) {
            return Ok(());
        }
        self.prepare_queue(queue).await
    }

    /// Returns nothing if this queue exists. Otherwise, returns it with all other unverified queues that are missing.
    /// They must come back together, because an exchange that was restored for only one of them would confirm messages
    /// that the others miss.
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
        self.process_backlog(Scope::All).await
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
        self.process_backlog(scope).await
    }

    /// Returns when no due object holds up this scope. One caller at a time sends the batches, for all who wait.
    async fn process_backlog(&self, scope: Scope) -> Result<()> {
        let scope = Arc::new(scope);
        {
            let mut state = self.state();
            state.awaited.retain(|scope| scope.strong_count() > 0);
            state.awaited.push(Arc::downgrade(&scope));
        }
        // Either another caller sends our objects while we wait, or we get the lock, and send for all who wait.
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

    /// Waits until the batches of other callers have left nothing that holds up this scope.
    async fn until_clear(&self, scope: &Scope) {
        loop {
            // This is created before the check, so that it gets a notification that comes in between.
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

    /// Processes the backlog whenever there is one. Never returns.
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

    /// Makes one attempt at all that is left: the due objects, the failed ones, and the unverified queues.
    async fn restore_all(&self) -> Result<()> {
        self.protocol.reconnect().await?;
        self.catch_up().await?;
        self.retry_failed().await?;
        let unverified = self.state().unverified.clone();
        let mut result = Ok(());
        for queue in unverified {
            // The argument runs even after an error, so one queue cannot hold up the others.
            result = result.and(self.prepare_queue(&queue).await);
        }
        result
    }

    /// Declares each failed object once more. Skips a binding while its exchange is known to be missing.
    async fn retry_failed(&self) -> Result<()> {
        let failed = self.state().backlog.failed().to_vec();
        let mut requests = self.protocol.requests();
        let mut missing = BTreeSet::new();
        for Failure { object, error, .. } in failed {
            // The list is a snapshot. The object may have been restored or removed since.
            if !self.state().backlog.has_failed(&object) {
                continue;
            }
            if let Object::Binding(binding) = &object {
                // The broker can keep the exclusive queue of a lost connection until long after the reconnect. Deleting
                // it then also deletes an auto-delete exchange that had no other binding.
                self.prepare_exchange(&binding.source).await?;
                // A refusal closes its channel or session, and the binding of an exclusive queue would cause that on
                // the consuming connection. So look for the exchange on the separate one, once in each round.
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

    /// Declares the first objects of a batch, and notes their results. Fails only if the broker is not reached.
    ///
    /// A declaration succeeds alike for a missing object and an existing one. So this must look first what the broker
    /// has lost: a missing queue needs its lock, and a missing exchange the bindings from `bind`. Both checks can
    /// shorten the batch. The objects that they cut off stay due for the next one.
    async fn repeat(&self, requests: &mut dyn Requests, batch: Batch) -> Result<()> {
        let Batch { via, mut objects } = batch;
        let _guard = self.in_flight.read().await;
        let losses = {
            let mut state = self.state();
            objects
                .retain(|object| state.backlog.contains(object) && !state.fail_if_blocked(object, self.log));
            state.losses
        };
        if objects.is_empty() {
            return Ok(());
        }
        self.prepare_exchanges(requests, &mut objects).await;
        let lost = self.find_lost_queues(requests, via, &mut objects).await;
        let is_lost = |object: &Object| matches!(object, Object::Queue(queue) if lost.contains(&queue.name));
        // A lost queue is created alone, under its lock, so the batch ends before it. Objects without a reply stay due.
        let mut replies = match objects.iter().position(is_lost) {
            Some(0) => requests.create(via, &objects[0]).await?,
            first_lost => requests.restore(via, &objects[..first_lost.unwrap_or(objects.len())]).await?,
        };
        // Both can change a reply, so they come before the results are noted.
        self.verify_exchanges(requests, &objects, &mut replies).await?;
        self.try_variants(requests, via, &objects, &mut replies).await?;

        let mut state = self.state();
        for (object, declared) in objects.iter().zip(replies) {
            if let (Object::Queue(queue), Declared::Done) = (object, &declared)
                && lost.contains(&queue.name)
            {
                (self.log)(Notice::Recreated(&queue.name));
            }
            // The program has removed the object while the request was in flight.
            if !state.backlog.contains(object) {
                continue;
            }
            if state.losses == losses {
                state.finish(object, declared, self.log);
            } else {
                state.finish_outdated(object, declared, self.log);
            }
        }
        Ok(())
    }

    /// Withdraws the success of an exchange that was refused before, if it is still missing.
    ///
    /// An exchange is refused while one with other settings has its name, until someone deletes that. During the
    /// deletion, RabbitMQ confirms a declaration but ignores it. See `declare` in
    /// <https://github.com/rabbitmq/rabbitmq-server/blob/main/deps/rabbit/src/rabbit_exchange.erl>.
    async fn verify_exchanges(
        &self,
        requests: &mut dyn Requests,
        objects: &[Object],
        replies: &mut [Declared],
    ) -> Result<()> {
        for (object, reply) in objects.iter().zip(replies) {
            let (Object::Exchange(exchange), Declared::Done) = (object, &reply) else { continue };
            let earlier = self.state().backlog.error_of(object.node());
            if let Some(error) = earlier
                && requests.lacks_exchange(Via::Separate, &exchange.name).await?
            {
                *reply = Declared::Failed(error);
            }
        }
        Ok(())
    }

    /// Ends the conflict of a queue that another replica has created again with more or fewer defaults.
    ///
    /// windlass adds default arguments to a quorum queue, as far as its version and the user's permissions allow. Each
    /// such set is a *variant*, and all fulfil the program's declaration. But the broker accepts only the one that the
    /// queue has, so this tries the others, and records the one that fits.
    async fn try_variants(
        &self,
        requests: &mut dyn Requests,
        via: Via,
        objects: &[Object],
        replies: &mut [Declared],
    ) -> Result<()> {
        for (object, reply) in objects.iter().zip(replies) {
            let (Object::Queue(queue), Declared::Conflict(_)) = (object, &reply) else { continue };
            for variant in queue.variants().into_iter().filter(|variant| variant != queue) {
                if let [Declared::Done] = requests.create(via, &Object::Queue(variant.clone())).await?[..] {
                    self.with_record(|record| record.replace_queue(queue, variant));
                    *reply = Declared::Done;
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the missing queues that the broker should have kept, and notes a loss of data if there are any.
    ///
    /// `lacks_queues` may answer for only the first few. The batch then ends before the next one, which could be
    /// missing, and must not be declared without its lock.
    async fn find_lost_queues(
        &self,
        requests: &mut dyn Requests,
        via: Via,
        objects: &mut Vec<Object>,
    ) -> Vec<String> {
        // An exclusive, transient or expiring queue can vanish by design, which is no loss of data.
        let (places, names): (Vec<usize>, Vec<String>) = self.with_record(|record| {
            let lasting = objects.iter().enumerate().filter_map(|(place, object)| match object {
                Object::Queue(queue) if !record.can_vanish(&queue.name) => Some((place, queue.name.clone())),
                _ => None,
            });
            lasting.unzip()
        });
        if names.is_empty() {
            return names;
        }
        // An error is about the first queue. That counts as present, so that its declaration runs, and reports the
        // error.
        let replies = requests.lacks_queues(via, &names).await.unwrap_or_else(|_| vec![false]);
        if let Some(&unanswered) = places.get(replies.len()) {
            objects.truncate(unanswered);
        }
        if replies.contains(&true) {
            self.state().backlog.note_data_loss();
        }
        names.into_iter().zip(replies).filter_map(|(name, is_missing)| is_missing.then_some(name)).collect()
    }

    /// Ends the batch with the first exchange that `bind` has used, and makes those calls due if it has lost them. That
    /// must happen before it is declared, because nothing shows afterwards that it was missing.
    async fn prepare_exchanges(&self, requests: &mut dyn Requests, objects: &mut Vec<Object>) {
        let first = {
            let state = self.state();
            // After a refusal, the bindings from the first attempt are still in the backlog.
            objects.iter().position(|object| {
                matches!(object, Object::Exchange(exchange) if !state.record.binds_from(&exchange.name).is_empty())
                    && !state.backlog.has_failed(object)
            })
        };
        let Some(place) = first else { return };
        objects.truncate(place + 1);
        if let Some(Object::Exchange(exchange)) = objects.last() {
            self.plan_lost_binds(requests, exchange).await;
        }
    }

    /// Makes the calls of `bind` due if their exchange has lost its bindings. It would confirm messages without them.
    ///
    /// | the queue of the binding | what becomes due |
    /// |---|---|
    /// | exists | the binding |
    /// | is missing, and unverified | the queue, with all that leads to it |
    /// | is missing otherwise | nothing, because it may have been deleted on purpose |
    async fn plan_lost_binds(&self, requests: &mut dyn Requests, exchange: &ExchangeSpec) {
        // A durable exchange that exists has kept its bindings. A transient one proves nothing: a restart can delete
        // it, and another program may have declared it since. An error counts as "exists", and the declaration then
        // reports it.
        if exchange.durable
            && !matches!(requests.lacks_exchange(Via::Separate, &exchange.name).await, Ok(true))
        {
            return;
        }
        let bindings = self.with_record(|record| record.binds_from(&exchange.name));
        let queues =
            BTreeSet::from_iter(bindings.iter().map(|binding| binding.destination.name().to_owned()));
        let missing = missing_among(requests, &Vec::from_iter(queues)).await;

        let mut state = self.state();
        let mut due = Vec::new();
        // `unbind` may have removed some in the meantime.
        for binding in state.record.binds_from(&exchange.name) {
            let queue = binding.destination.name();
            if !missing.contains(queue) {
                due.push(Object::Binding(binding));
            } else if state.unverified.remove(queue) {
                // This makes the exchanges of the queue due, and each of those leads here again. Taking the queue out
                // of `unverified` ends that cycle.
                state.restore(binding.destination);
            }
        }
        state.backlog.add(due);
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

/// What is declared, and what is left to restore. Its methods do no I/O. [`Restorer::state`] brings it up to date.
#[derive(Default)]
struct State {
    record: Record,
    backlog: Backlog,
    /// The scopes of the callers who wait for the backlog. A caller who leaves drops its scope.
    awaited: Vec<Weak<Scope>>,
    /// The number of open sources for each queue that has any.
    sources: HashMap<String, usize>,
    /// The queues of `create_queue` and `bind` that nobody has checked since a connection was lost.
    unverified: BTreeSet<String>,
    /// The number of lost connections that the backlog accounts for.
    losses: u64,
}

impl State {
    /// Makes the topologies and claims due, and the queues of sources unverified, if the dialer's count has changed.
    fn note_losses(&mut self, losses: u64) {
        if losses == self.losses {
            return;
        }
        self.losses = losses;
        self.backlog.add(self.record.for_reconnect());
        for queue in Vec::from_iter(self.sources.keys().cloned()) {
            self.mark_unverified(&queue);
        }
    }

    /// Notes that the broker may have lost the queue of an open source.
    fn mark_unverified(&mut self, queue: &str) {
        if self.sources.contains_key(queue) && !self.record.calls.for_queue(queue).is_empty() {
            self.unverified.insert(queue.to_owned());
        }
    }

    /// Makes an exchange or a queue due, with the exchanges and bindings that lead to it.
    fn restore(&mut self, destination: Destination) {
        self.backlog.add(self.record.for_destinations(vec![destination]));
    }

    fn is_idle(&self) -> bool {
        self.backlog.due().is_empty() && self.backlog.failed().is_empty() && self.unverified.is_empty()
    }

    fn forget_queue(&mut self, queue: &str) {
        self.backlog.remove(|object| object.queue() == Some(queue));
        self.stop_using(|record| record.forget_queue(queue));
    }

    fn forget_binding(&mut self, binding: &BindingSpec) {
        self.backlog.remove(|object| matches!(object, Object::Binding(other) if other == binding));
        self.stop_using(|record| record.forget_binding(binding));
    }

    fn note_last_source_closed(&mut self, queue: &str) {
        self.sources.remove(queue);
        self.unverified.remove(queue);
        self.stop_using(|record| record.abandon(queue));
    }

    /// Applies `change` to the record, and takes the objects that it abandons out of the backlog. *Abandoned* are the
    /// auto-delete queues and exchanges that nothing uses any more, and which would stay for ever if they were declared
    /// again.
    ///
    /// An object that was abandoned before the change stays, because it is in the backlog only if a caller has asked
    /// for it.
    fn stop_using(&mut self, change: impl FnOnce(&mut Record)) {
        // Finding the abandoned objects walks all bindings, so it is skipped if there is nothing to take out.
        let has_backlog = self.backlog.objects().next().is_some();
        let before =
            has_backlog.then(|| Vec::from_iter(self.record.abandoned().into_iter().map(Destination::from)));
        change(&mut self.record);
        if let Some(before) = before {
            let abandoned = &self.record.abandoned() - &before.iter().map(Node::from).collect();
            self.backlog.remove(|object| abandoned.contains(&object.node()));
        }
        self.record.forget_oldest();
    }

    /// Returns the error of an exchange or a binding through which messages should reach this queue.
    fn broken_route_to(&self, queue: &str) -> Option<&Error> {
        let failed = self.backlog.failed().iter().filter(|failure| is_reported(&failure.error));
        let mut routes = failed.filter(|failure| !matches!(failure.object, Object::Queue(_))).peekable();
        routes.peek()?;
        let upstream = self.record.upstream_of(queue);
        routes.find(|failure| upstream.contains(&failure.object.node())).map(|failure| &failure.error)
    }

    /// Returns the consuming connection for an exclusive queue and its bindings, because only the owner may declare those.
    fn connection_for(&self, object: &Object) -> Via {
        let is_exclusive = match object {
            Object::Queue(queue) => queue.exclusive,
            _ => object.queue().is_some_and(|queue| self.record.is_exclusive(queue)),
        };
        if is_exclusive { Via::Consuming } else { Via::Separate }
    }

    /// Fails a binding whose exclusive queue could not be restored, and returns true if so. The name may belong to
    /// another program's queue by now, which must not get our binding.
    fn fail_if_blocked(&mut self, object: &Object, log: Log) -> bool {
        let queue = object.queue().filter(|queue| object.is_binding() && self.record.is_exclusive(queue));
        let Some(error) = queue.and_then(|queue| self.backlog.error_of(Node::Queue(queue))) else {
            return false;
        };
        self.finish(object, Declared::Failed(error), log);
        true
    }

    /// Notes the result of a repeated declaration. Logs each new cause of a failure, and the end of a failure.
    fn finish(&mut self, object: &Object, declared: Declared, log: Log) {
        let has_other_type = matches!(declared, Declared::OtherType(_));
        let error = match declared {
            Declared::Done => return self.succeed(object, log),
            Declared::OtherType(_) if self.record.accepts_other_type(object) => {
                return self.succeed(object, log);
            }
            Declared::Conflict(_) if self.record.accepts_other_settings(object) => {
                return self.succeed(object, log);
            }
            Declared::OtherType(error) | Declared::Conflict(error) | Declared::Failed(error) => error,
        };
        let is_new = self.backlog.failed().iter().all(|known| known.error.message() != error.message());
        if is_new && is_reported(&error) {
            log(Notice::Failed(&error));
        }
        self.backlog.finish(object, Some(Failure { object: object.clone(), error, has_other_type }));
    }

    fn succeed(&mut self, object: &Object, log: Log) {
        let Some(earlier) = self.backlog.finish(object, None).filter(is_reported) else { return };
        log(Notice::Restored(object));
        // The object was refused while another one had its name. Someone has deleted that, and the broker has deleted
        // with it the bindings that we had restored meanwhile. So they must be repeated.
        if !object.is_binding() && earlier.kind() == ErrorKind::Refused {
            self.backlog.add_failed(self.record.bindings_at(object.node()), &earlier);
        }
    }

    /// Notes the result of a declaration during which a further connection was lost.
    ///
    /// The object stays due, because the loss may have undone a success, or caused a failure. A second failure counts, since
    /// the declaration itself may be what ends the connection.
    fn finish_outdated(&mut self, object: &Object, declared: Declared, log: Log) {
        if matches!(declared, Declared::Done) {
            return;
        }
        let is_first_failure = !self.backlog.has_failed(object);
        self.finish(object, declared, log);
        if is_first_failure {
            self.backlog.add(vec![object.clone()]);
        }
    }

    /// Returns the next objects of the caller with the smallest scope, so that a large topology cannot hold up a small
    /// one. The first of them decides the stage and the connection of the batch.
    ///
    /// The next objects of further callers join them as long as they fit entirely, and last those for which nobody
    /// waits. The batch keeps the order of `due`, because the order of bindings matters to a consistent-hash exchange.
    fn next_batch(&self) -> Option<Batch> {
        let mut scopes = Vec::from_iter(self.awaited.iter().filter_map(Weak::upgrade));
        scopes.sort_by_key(|scope| scope.size());
        let due = self.backlog.due();
        // After a loss of data, callers also wait for objects outside of their scopes.
        let first = scopes.iter().find_map(|scope| due.iter().find(|object| scope.contains(object)));
        let first = first.or(due.front())?;
        let (stage, via) = (first.stage(), self.connection_for(first));

        let mut chosen = BTreeSet::new();
        for scope in scopes.iter().map(|scope| &**scope).chain([&Scope::All]) {
            let own = due.iter().enumerate().filter(|(_, object)| scope.contains(object));
            // A scope that is at an earlier stage has to finish that first.
            let ready = own.take_while(|(_, object)| object.stage() == stage);
            let fitting = ready.filter(|(_, object)| self.connection_for(object) == via);
            let places = fitting.map(|(place, _)| place).filter(|place| !chosen.contains(place));
            let places = Vec::from_iter(places.take(BATCH_SIZE));
            if chosen.len() + places.len() > BATCH_SIZE {
                break;
            }
            chosen.extend(places);
        }
        Some(Batch { via, objects: chosen.into_iter().map(|place| due[place].clone()).collect() })
    }
}

/// Returns false for an error that is neither logged nor counted as a broken route. RabbitMQ keeps the exclusive queue
/// of a lost connection until it notices the loss, and refuses the name with `AlreadyClaimed` until then. The source of
/// that queue reports this itself.
fn is_reported(error: &Error) -> bool {
    error.kind() != ErrorKind::AlreadyClaimed
}

/// Objects of one [stage](Object::stage) for one connection, in their order.
struct Batch {
    via: Via,
    objects: Vec<Object>,
}

/// Returns the queues that are known to be missing. The source or the binding of a queue reports any error about it.
async fn missing_among(requests: &mut dyn Requests, mut queues: &[String]) -> BTreeSet<String> {
    let mut missing = BTreeSet::new();
    while !queues.is_empty() {
        let batch = &queues[..queues.len().min(BATCH_SIZE)];
        // There is at least one reply, so the loop ends. An error is about the first queue, which then counts as
        // present.
        let replies = requests.lacks_queues(Via::Separate, batch).await.unwrap_or_else(|_| vec![false]);
        queues = &queues[replies.len()..];
        let answered = batch.iter().zip(replies);
        missing.extend(answered.filter(|(_, is_missing)| *is_missing).map(|(queue, _)| queue.clone()));
    }
    missing
}
