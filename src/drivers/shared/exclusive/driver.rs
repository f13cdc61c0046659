//! Lets an ordinary driver work only while its source owns the queue.
//!
//! A "term" is one unbroken period of ownership (see `Term`). If the queue expires or is deleted, it is created again
//! under the same name, in a new term. Each token has the number of its term, and is stale in any other.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use super::{CALL_LIMIT, LOG, Owner, Registry, Term};
use crate::engine::{Action, Check, Credit, Driver, Fetch, Findings, SourceFacts};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::{Message, Route};
use crate::source::{Destination, Settlement};

pub(super) struct ExclusiveDriver<R: Registry, D> {
    inner: D,
    owner: Owner<R>,
    /// The number of the term in which the last fetch began.
    fetched_in: AtomicU64,
}

impl<R: Registry, D: Driver> ExclusiveDriver<R, D> {
    pub(super) fn new(owner: Owner<R>, inner: D) -> Self {
        Self { inner, owner, fetched_in: AtomicU64::new(0) }
    }

    fn term_number(&self) -> u64 {
        self.owner.heartbeat.term.borrow().number
    }

    /// Names the topic as the route, so that no broker has to store it.
    fn with_route(&self, message: Message) -> Message {
        match &self.owner.ownership.topic {
            Some(topic) => message.with_route(Route::new(topic, "")),
            None => message,
        }
    }

    /// Returns true if the queue still belongs to this term. A term never comes back, so it did during the whole fetch.
    ///
    /// The lease alone is not enough, because `delete_queue` frees the name at once. It decides only if the broker fails.
    async fn is_still_owner(&self, term: &Term) -> bool {
        let heartbeat = &self.owner.heartbeat;
        let asked = heartbeat.owners.registry.is_owner(&term.ownership);
        heartbeat.owners.limit("receive", CALL_LIMIT, asked).await.unwrap_or_else(|error| {
            let (queue, error) = (self.queue_name(), Chain(&error));
            tracing::debug!(target: LOG, queue, error = %Escaped(&error), "could not check the owner of the queue");
            heartbeat.held().is_some_and(|held| held.number == term.number)
        })
    }
}

impl<R: Registry, D: Driver> Driver for ExclusiveDriver<R, D> {
    /// The token of the inner driver, and the number of its term.
    type Token = (D::Token, u64);

    fn queue_name(&self) -> &str {
        self.owner.ownership.name()
    }

    fn dead_letter_destination(&self, message: &Message) -> Destination {
        self.inner.dead_letter_destination(message)
    }

    fn facts(&self) -> SourceFacts {
        let facts = self.inner.facts();
        // A new queue needs a new check, as a new connection does.
        SourceFacts {
            lost_connections: facts.lost_connections + self.term_number(),
            is_subscriber: self.owner.ownership.topic.is_some(),
            ..facts
        }
    }

    async fn fetch(&self, request: Fetch) -> Result<Vec<(Message, Self::Token)>> {
        let heartbeat = &self.owner.heartbeat;
        heartbeat.keep_running();
        let term = heartbeat.hold().await?;
        self.fetched_in.store(term.number, Relaxed);
        let fetched = match self.inner.fetch(request).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                if heartbeat.refresh().await?.number != term.number {
                    return Ok(Vec::new());
                }
                // The renewal may have revived an expired queue.
                Box::pin(self.inner.fetch(request)).await?
            }
            fetched => fetched?,
        };
        if fetched.is_empty() || self.is_still_owner(&term).await {
            let own = |(message, token)| (self.with_route(message), (token, term.number));
            return Ok(fetched.into_iter().map(own).collect());
        }
        // The queue was lost before or during the fetch, so these messages may belong to its next owner.
        let foreign = Vec::from_iter(fetched.into_iter().map(|(_, token)| (token, Action::Requeue)));
        let requeued = self.inner.settle(&foreign).await;
        heartbeat.refresh().await?;
        // A single requeue fails if its message was deleted with our queue.
        requeued.map(|_| Vec::new())
    }

    /// Keeps the tokens of a lost queue from the broker, where they could name the messages of a new one.
    async fn settle(&self, batch: &[(Self::Token, Action)]) -> Result<Vec<Result<()>>> {
        let current = match self.owner.heartbeat.hold().await {
            Ok(term) => Some(term.number),
            Err(_) if batch.iter().all(|(token, _)| self.is_lost(token)) => None,
            Err(error) => return Err(error),
        };
        let valid = batch.iter().filter(|((_, term), _)| Some(*term) == current);
        let valid = Vec::from_iter(valid.map(|((token, _), action)| (token.clone(), action.clone())));
        let mut results =
            if valid.is_empty() { Vec::new() } else { self.inner.settle(&valid).await? }.into_iter();
        let stale = || {
            Error::new(ErrorKind::Stale, "settle")
                .with_message("the exclusive queue was deleted or its lease expired")
        };
        let result = |term| if Some(term) == current { results.next() } else { Some(Err(stale())) };
        Ok(batch.iter().map(|((_, term), _)| *term).filter_map(result).collect())
    }

    async fn wait(&self) {
        let (mut terms, fetched_in) = (self.owner.heartbeat.term.subscribe(), self.fetched_in.load(Relaxed));
        tokio::select! {
            biased;
            _ = terms.wait_for(|term| term.number != fetched_in) => {}
            () = self.inner.wait() => {}
        }
    }

    async fn close(&self) -> Result<()> {
        let (closed, heartbeat) = (self.inner.close().await, &self.owner.heartbeat);
        // Ends a renewal that hangs, which the release would wait for.
        heartbeat.stop.cancel();
        closed.and(heartbeat.release().await)
    }

    async fn check(&self, check: Check) -> Result<Findings> {
        // The queue of another owner is not ours to inspect. Each fetch reports the loss.
        if !check.is_first && self.owner.heartbeat.held().is_none() {
            return Ok(Findings::default());
        }
        self.inner.check(check).await
    }

    fn note_settlement(&self, (token, _): &Self::Token, attempt: u32, settlement: &Settlement) {
        self.inner.note_settlement(token, attempt, settlement);
    }

    fn interrupt_fetch(&self) {
        self.inner.interrupt_fetch();
    }

    fn note_mark(&self, (token, _): &Self::Token, marked: &Message) {
        self.inner.note_mark(token, marked);
    }

    fn prolongs_lease(&self, end: Instant) -> bool {
        self.inner.prolongs_lease(end)
    }

    fn is_lost(&self, (token, term): &Self::Token) -> bool {
        *term != self.term_number() || self.inner.is_lost(token)
    }

    fn set_in_use(&self, (token, _): &Self::Token, in_use: bool) -> bool {
        self.inner.set_in_use(token, in_use)
    }

    async fn prefetch(&self, credit: Credit) -> Result<()> {
        let count = if self.owner.heartbeat.held().is_some() { credit.count } else { 0 };
        self.inner.prefetch(Credit { count, ..credit }).await
    }

    async fn flush(&self) -> Result<()> {
        self.inner.flush().await
    }
}
