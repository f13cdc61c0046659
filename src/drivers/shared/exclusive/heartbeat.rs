//! Renews the lease of one exclusive queue, creates the queue again after a loss, and releases it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{LOG, Owners, Ownership, RELEASE_LIMIT, Registry, random};
use crate::clock::after;
use crate::codec::queue::taken;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The time limit for acquiring, renewing or checking a lease. It is shorter than that of the engine for a fetch.
pub(super) const CALL_LIMIT: Duration = Duration::from_secs(9);

/// The longest pause after a call that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The state of an owner, as far as this process knows it.
#[derive(Clone)]
pub(super) struct Term {
    /// The number of losses so far. A delivery is valid only in the term of its fetch.
    pub(super) number: u64,
    pub(super) ownership: Arc<Ownership>,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    /// The broker may or may not have created the queue.
    Acquiring,
    /// Counted from the start of the last renewal, so the lease in the broker does not end earlier.
    HeldUntil(Instant),
    Released,
}

pub(super) struct Heartbeat<R> {
    pub(super) owners: Arc<Owners<R>>,
    /// Ends the task, which then releases the queue.
    pub(super) stop: CancellationToken,
    pub(super) term: watch::Sender<Term>,
    /// Held during each call that changes `term`.
    changing: AsyncMutex<()>,
    task: Mutex<Option<JoinHandle<()>>>,
}

impl<R: Registry> Heartbeat<R> {
    pub(super) fn start(owners: &Arc<Owners<R>>, ownership: Ownership) -> Arc<Self> {
        let heartbeat = Arc::new(Self {
            owners: Arc::clone(owners),
            stop: owners.closing.child_token(),
            term: watch::Sender::new(Term {
                number: 0,
                ownership: ownership.into(),
                phase: Phase::Acquiring,
            }),
            changing: AsyncMutex::default(),
            task: Mutex::default(),
        });
        heartbeat.keep_running();
        heartbeat
    }

    /// Starts the task, unless it runs. It ends with its runtime, and the source may have moved to another one.
    pub(super) fn keep_running(self: &Arc<Self>) {
        let mut task = self.task.lock();
        if task.as_ref().is_none_or(JoinHandle::is_finished) && !self.stop.is_cancelled() {
            let heartbeat = Arc::clone(self);
            *task = Some(self.owners.tasks.spawn(async move {
                heartbeat.stop.run_until_cancelled(heartbeat.beat()).await;
                heartbeat.release_or_warn().await;
            }));
        }
    }

    /// Renews three times in each lease, so that one slow call does not lose the queue.
    async fn beat(&self) {
        let (interval, mut has_failed) = (self.owners.lease / 3, false);
        loop {
            self.owners.clock.sleep(if has_failed { RETRY_PAUSE.min(interval / 2) } else { interval }).await;
            let refreshed = self.refresh().await;
            if let (Err(error), false) = (&refreshed, has_failed) {
                let (term, error) = (self.current(), Chain(error));
                let queue = term.ownership.name();
                tracing::warn!(
                    target: LOG, queue, error = %Escaped(&error),
                    "failed to renew the lease on the exclusive queue; retrying; if the lease expires \
                     first, the queue and its messages will be deleted"
                );
            }
            has_failed = refreshed.is_err();
            if !has_failed {
                self.owners.sweep();
            }
        }
    }

    fn current(&self) -> Term {
        self.term.borrow().clone()
    }

    /// Returns the term if its lease has not ended.
    pub(super) fn held(&self) -> Option<Term> {
        let (now, term) = (self.owners.clock.now(), self.current());
        matches!(term.phase, Phase::HeldUntil(end) if now < end).then_some(term)
    }

    /// Returns the term. Asks the broker only if the queue may be lost.
    pub(super) async fn hold(&self) -> Result<Term> {
        match self.held() {
            Some(term) => Ok(term),
            None => self.refresh().await,
        }
    }

    /// Creates the queue for the first time.
    pub(super) async fn acquire(&self) -> Result<()> {
        let _changing = self.changing.lock().await;
        let ownership = self.current().ownership;
        let error = match self.extend(ownership.operation(), self.owners.registry.acquire(&ownership)).await {
            Ok(true) => return Ok(()),
            Ok(false) => taken(ownership.operation(), &ownership.queue),
            Err(error) => error,
        };
        // Only a call without a reply may have left a queue to release.
        if !matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout | ErrorKind::Other) {
            self.term.send_modify(|term| term.phase = Phase::Released);
        }
        Err(error)
    }

    /// Renews the lease, or creates the queue again. Errors are transient, because an open source keeps trying.
    pub(super) async fn refresh(&self) -> Result<Term> {
        let _changing = self.changing.lock().await;
        let Term { ownership, phase, .. } = self.current();
        if phase == Phase::Released || self.stop.is_cancelled() {
            return Err(Error::new(ErrorKind::Closed, "receive"));
        }
        let (registry, transient) = (&self.owners.registry, |error: Error| error.with_transient(true));
        if phase != Phase::Acquiring {
            if self.extend("renew", registry.renew(&ownership)).await.map_err(transient)? {
                return Ok(self.current());
            }
            self.note_loss(&ownership);
        }
        let ownership = self.current().ownership;
        if !self.extend(ownership.operation(), registry.acquire(&ownership)).await.map_err(transient)? {
            let text = "this consumer lost its exclusive queue, and a new queue has been created with the same \
                 name; the consumer will resume automatically once the new queue is deleted";
            let error = Error::new(ErrorKind::AlreadyClaimed, "receive").with_message(text);
            return Err(transient(error.with_context("queue", &ownership.queue)));
        }
        tracing::info!(target: LOG, queue = ownership.name(), "recreated the exclusive queue");
        Ok(self.current())
    }

    /// Runs a call that starts the lease if it returns true.
    async fn extend(
        &self,
        operation: &'static str,
        call: impl Future<Output = Result<bool>>,
    ) -> Result<bool> {
        let end = after(self.owners.clock.now(), self.owners.lease);
        let is_held = self.owners.limit(operation, CALL_LIMIT, call).await?;
        if is_held {
            self.term.send_modify(|term| term.phase = Phase::HeldUntil(end));
        }
        Ok(is_held)
    }

    fn note_loss(&self, ownership: &Ownership) {
        tracing::warn!(
            target: LOG,
            queue = ownership.name(),
            "this consumer has missed messages, because its exclusive queue expired or was deleted; \
             recreating the queue; to survive longer outages, raise `lease_ms`"
        );
        let ownership = Arc::new(Ownership { owner: random(), ..ownership.clone() });
        self.term
            .send_modify(|term| *term = Term { number: term.number + 1, ownership, phase: Phase::Acquiring });
    }

    /// Deletes the queue if it is still ours. Only the first call asks the broker.
    pub(super) async fn release(&self) -> Result<()> {
        let release = async {
            let _changing = self.changing.lock().await;
            let Term { ownership, phase, .. } = self.current();
            if phase == Phase::Released {
                return Ok(());
            }
            self.term.send_modify(|term| term.phase = Phase::Released);
            self.owners.registry.release(&ownership).await
        };
        self.owners.limit("close", RELEASE_LIMIT, release).await
    }

    pub(super) async fn release_or_warn(&self) {
        if let Err(error) = self.release().await {
            let (term, error) = (self.current(), Chain(&error));
            let queue = term.ownership.name();
            tracing::warn!(
                target: LOG, queue, error = %Escaped(&error),
                "failed to delete the exclusive queue on close; no action is needed, because the queue is \
                 removed automatically after its lease expires"
            );
        }
    }
}
