//! Records the calls of `create_queue` and `bind`, and repeats them for a queue that is gone after a lost connection.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::RwLock;

use super::binder::Binder;
use super::connection::{LOG, Server};
use super::description::Arguments;
use super::disconnects::Disconnects;
use super::exclusive::Claims;
use super::management::{Exchange, Management};
use crate::broker::Binding;
use crate::drivers::rabbitmq_rules::own_calls::{Call, OwnCalls};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

pub(super) struct Restorer {
    server: Arc<Server>,
    claims: Arc<Claims>,
    state: Mutex<State>,
    /// Shared while one call is repeated, and exclusive while one is undone, so that nothing returns after its removal.
    repeating: RwLock<()>,
    /// Held by the source that restores the queues of all.
    restoring: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    calls: OwnCalls,
    /// The arguments of the queues in `calls`. With those of the other protocol, a queue would conflict with its topology.
    arguments: HashMap<String, Arguments>,
    /// The open sources of shared queues.
    sources: Vec<(String, Weak<Disconnects>)>,
    /// The exchanges and patterns that each queue has lost and not regained. All are in `calls`. They outlast
    /// connections, because the next one would find the queue and leave its bindings alone.
    lost_bindings: HashMap<String, Vec<(String, String)>>,
}

impl State {
    fn remove_lost(&mut self, Binding { queue, exchange, pattern }: Binding<'_>) {
        if let Some(lost) = self.lost_bindings.get_mut(queue) {
            lost.retain(|(source, key)| source != exchange || key != pattern);
        }
    }

    fn is_lost(&self, Binding { queue, exchange, pattern }: Binding<'_>) -> bool {
        self.lost_bindings
            .get(queue)
            .into_iter()
            .flatten()
            .any(|(source, key)| source == exchange && key == pattern)
    }

    fn forget_queue(&mut self, queue: &str) {
        self.calls.forget_queue(queue);
        self.arguments.remove(queue);
        self.lost_bindings.remove(queue);
    }
}

impl Restorer {
    pub(super) fn new(server: Arc<Server>, claims: Arc<Claims>) -> Self {
        Self {
            server,
            claims,
            state: Mutex::default(),
            repeating: RwLock::default(),
            restoring: tokio::sync::Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn binder<'a>(&'a self, operation: &'static str, queue: &'a str) -> Binder<'a> {
        Binder { node: Management::new(&self.server, operation), queue, claim: self.claims.slot(queue) }
    }

    /// Notes a queue of `create_queue`. It has no `own_arguments` if another program has chosen its settings.
    pub(super) fn add_queue(&self, queue: &str, own_arguments: Option<Arguments>) {
        let mut state = self.lock();
        state.calls.add_queue(queue, own_arguments.is_some());
        state.arguments.extend(own_arguments.map(|arguments| (queue.to_owned(), arguments)));
    }

    pub(super) fn add_source(&self, queue: &str, disconnects: &Arc<Disconnects>) {
        let mut state = self.lock();
        state.sources.retain(|(_, other)| other.strong_count() > 0);
        state.sources.push((queue.to_owned(), Arc::downgrade(disconnects)));
    }

    pub(super) fn remove_source(&self, disconnects: &Arc<Disconnects>) {
        self.lock().sources.retain(|(_, other)| !other.ptr_eq(&Arc::downgrade(disconnects)));
    }

    /// Returns the queues that an open source has not seen since a disconnect.
    pub(super) fn unverified(&self) -> BTreeSet<String> {
        let state = self.lock();
        let sources = state
            .sources
            .iter()
            .filter(|(_, disconnects)| disconnects.upgrade().is_some_and(|open| open.any()));
        sources.map(|(queue, _)| queue.clone()).collect()
    }

    pub(super) fn lacks_bindings(&self, queue: &str) -> bool {
        self.lock().lost_bindings.get(queue).is_some_and(|lost| !lost.is_empty())
    }

    pub(super) async fn forget_queue(&self, queue: &str) {
        let _guard = self.repeating.write().await;
        self.lock().forget_queue(queue);
    }

    /// Forgets the bindings of a claim, unless a queue from `create_queue` has replaced it.
    pub(super) fn forget_claim(&self, queue: &str) {
        let mut state = self.lock();
        if !state.calls.for_queue(queue).contains(&Call::CreateQueue(queue.to_owned())) {
            state.forget_queue(queue);
        }
    }

    pub(super) async fn bind(&self, Binding { queue, exchange, pattern }: Binding<'_>) -> Result<()> {
        let mut binder = self.binder("bind", queue);
        let declared = binder.bind(exchange, pattern).await?;
        self.lock().calls.add_binding(queue, exchange, pattern);
        let is_known = self.lock().calls.owns_exchange(exchange).is_some();
        let found = match declared {
            Some(found) => found,
            // Asks once, because the broker logs each conflict and each refusal.
            None if is_known => return Ok(()),
            None => binder.node.declare_exchange(exchange, "topic").await?,
        };
        self.lock().calls.add_exchange(exchange, matches!(found, Exchange::Own));
        Ok(())
    }

    pub(super) async fn unbind(&self, Binding { queue, exchange, pattern }: Binding<'_>) -> Result<()> {
        {
            let _guard = self.repeating.write().await;
            let mut state = self.lock();
            state.calls.forget_binding(queue, exchange, pattern);
            state.remove_lost(Binding { queue, exchange, pattern });
        }
        self.binder("unbind", queue).unbind(exchange, pattern).await
    }

    /// Notes that a queue needs all its bindings again.
    pub(super) fn note_lost_bindings(&self, queue: &str) {
        let mut state = self.lock();
        let bindings = state.calls.for_queue(queue).into_iter().filter_map(|call| match call {
            Call::Bind { exchange, pattern, .. } => Some((exchange, pattern)),
            _ => None,
        });
        state.lost_bindings.insert(queue.to_owned(), bindings.collect());
    }

    /// Repeats the calls for a missing queue. Returns false if another program must create it.
    ///
    /// Also restores the unverified queues that are missing, because an exchange that came back for only one of them would
    /// confirm messages that the others miss.
    pub(super) async fn restore(&self, queue: &str) -> Result<bool> {
        let _guard = self.restoring.lock().await;
        let mut node = Management::new(&self.server, "restore queue");
        if !self.restore_queue(&mut node, queue).await? {
            return Ok(false);
        }
        let mut restored = vec![queue.to_owned()];
        for other in self.unverified() {
            match self.restore_if_missing(&mut node, &other).await {
                Ok(true) => restored.push(other),
                Ok(false) => {}
                Err(error) => leave_to_source(&other, error)?,
            }
        }
        for queue in &restored {
            self.add_lost_bindings(queue).await.or_else(|error| leave_to_source(queue, error))?;
        }
        Ok(true)
    }

    async fn restore_if_missing(&self, node: &mut Management<'_>, queue: &str) -> Result<bool> {
        Ok(!node.exists(queue).await? && self.restore_queue(node, queue).await?)
    }

    /// Repeats `create_queue` for a missing queue. Returns false if another program must create it.
    async fn restore_queue(&self, node: &mut Management<'_>, queue: &str) -> Result<bool> {
        let _guard = self.repeating.read().await;
        self.note_lost_bindings(queue);
        let calls = self.lock().calls.for_queue(queue);
        for call in &calls {
            let Call::CreateQueue(name) = call else { continue };
            let arguments = self.lock().arguments.get(name).cloned();
            if let Some(arguments) = arguments
                && !node.exists(name).await?
            {
                node.declare(name, arguments).await?;
                tracing::warn!(
                    target: LOG, queue = name,
                    "the queue was missing after a lost connection; recreated it, but its messages are lost"
                );
            }
        }
        Ok(calls.contains(&Call::CreateQueue(queue.to_owned())))
    }

    /// Adds the lost bindings of a queue, after the other queues that are being [restored](Self::restore).
    pub(super) async fn restore_bindings(&self, queue: &str) -> Result<()> {
        if self.lacks_bindings(queue) {
            drop(self.restoring.lock().await);
        }
        self.add_lost_bindings(queue).await
    }

    /// Returns the first refusal, after it has tried the other bindings.
    async fn add_lost_bindings(&self, queue: &str) -> Result<()> {
        let lost = self.lock().lost_bindings.get(queue).cloned().unwrap_or_default();
        let mut binder = self.binder("restore binding", queue);
        let mut result = Ok(());
        for (exchange, pattern) in &lost {
            match self.restore_binding(&mut binder, exchange, pattern).await {
                Err(error) if is_unreachable(&error) => return Err(error),
                bound => result = result.and(bound),
            }
        }
        result
    }

    async fn restore_binding(&self, binder: &mut Binder<'_>, exchange: &str, pattern: &str) -> Result<()> {
        let _guard = self.repeating.read().await;
        let queue = binder.queue;
        if !self.lock().is_lost(Binding { queue, exchange, pattern }) {
            return Ok(());
        }
        let may_create = self.lock().calls.owns_exchange(exchange) == Some(true);
        if may_create {
            binder.bind(exchange, pattern).await?;
        } else {
            binder.bind_existing(exchange, pattern).await?;
        }
        self.lock().remove_lost(Binding { queue, exchange, pattern });
        Ok(())
    }
}

fn is_unreachable(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout)
}

/// Accepts a refusal, because the source of the queue tries again and reports it.
fn leave_to_source(queue: &str, error: Error) -> Result<()> {
    if is_unreachable(&error) {
        return Err(error);
    }
    tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "cannot restore a queue or its bindings yet");
    Ok(())
}
