//! Stands between a consumer or a stream and a source that the program has written.
//!
//! It adds what only an engine does by itself, and reports the mistakes that the compiler cannot see.

mod attempts;
mod completion;
mod failures;
mod receives;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Once};
use std::time::{Duration, UNIX_EPOCH};

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use parking_lot::{Mutex, MutexGuard};

use self::attempts::AttemptCheck;
use self::completion::Settlements;
use self::failures::Failures;
use self::receives::Receives;
use super::{Delivery, DropGuard, Health, MessageSource, Nack, Prefetch, Receipt, engine_state, innermost};
use crate::clock::{Clock, within};
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::message::Message;

const LOG: &str = "windlass::source";

/// The longest wait for the last replies and settlements before the source is closed. It leaves the larger part of a
/// shutdown's limit to `close`.
const SETTLING_LIMIT: Duration = Duration::from_secs(3);

/// Returns the source that a consumer or a stream uses in place of this one. An engine stays as it is.
pub(crate) fn adapt(source: Arc<dyn MessageSource>) -> Arc<dyn MessageSource> {
    if source.watched_state().is_some() {
        return source;
    }
    Custom::new(source)
}

/// Like [`adapt`], for a stream. Its deliveries keep the source, and only the stream itself keeps the guard.
pub(crate) fn adapt_for_stream(
    source: Arc<dyn MessageSource>,
) -> (Arc<dyn MessageSource>, Option<ReceiveGuard>) {
    if source.watched_state().is_some() {
        return (source, None);
    }
    let custom = Custom::new(source);
    (Arc::clone(&custom) as _, Some(ReceiveGuard(custom)))
}

/// Ends the calls of `receive` when it is dropped.
pub(crate) struct ReceiveGuard(Arc<Custom>);

impl Drop for ReceiveGuard {
    fn drop(&mut self) {
        self.0.end_receives();
    }
}

struct Custom {
    source: Arc<dyn MessageSource>,
    clock: Arc<dyn Clock>,
    /// `None` around an engine, which itself requeues the message of a dropped `receive`.
    receives: Option<Arc<Receives>>,
    settlements: Settlements,
    failures: Failures,
    attempts: Mutex<AttemptCheck>,
    /// True if its reader keeps an order.
    is_ordered: AtomicBool,
    wrapper_warning: Once,
}

impl Custom {
    fn new(source: Arc<dyn MessageSource>) -> Arc<Self> {
        Arc::new(Self {
            clock: source.clock(),
            receives: engine_state(&*source).is_none().then(|| Receives::new(Arc::clone(&source))),
            settlements: Settlements::new(&*source),
            failures: Failures::new(&*source),
            attempts: Mutex::default(),
            is_ordered: AtomicBool::new(false),
            wrapper_warning: Once::new(),
            source,
        })
    }

    fn accept(&self, Delivery { mut message, receipt }: Delivery) -> Result<Delivery> {
        if !DropGuard::disarm(&receipt) && self.is_foreign(&receipt) {
            drop(self.nack(receipt, Nack::requeue_now("invalid_source")));
            return Err(foreign_receipt().with_context("queue", self.queue_name()));
        }
        if message.received_at() == UNIX_EPOCH {
            message = message.with_received_at(self.clock.wall());
        }
        // An engine counts the attempts by itself.
        if self.receives.is_some() {
            self.check_wrapper(&receipt);
            self.check_attempt(&message, &receipt);
        }
        Ok(Delivery { message: message.seeded_by(&*self.clock), receipt })
    }

    fn check_attempt(&self, message: &Message, receipt: &Receipt) {
        if self.attempts().note_delivery(message, receipt, self.clock.now()) {
            tracing::warn!(
                target: LOG, queue = self.queue_name(), id = message.id(), attempt = message.attempt(),
                "the source does not increase the attempt number on a retry, so a failing message is never \
                 dead-lettered; count each `Nack::Retry` in the source, and set `Message::with_attempt` in \
                 `receive`"
            );
        }
    }

    /// Returns true if the inner source is an engine that does not know this receipt, and so cannot renew its lease.
    fn is_foreign(&self, receipt: &Receipt) -> bool {
        let inner = innermost(&*self.source);
        inner.watched_state().is_some() && !inner.set_in_use(receipt, true)
    }

    /// Warns once if a receipt shows that a wrapper without `inner_source` keeps something from its engine.
    fn check_wrapper(&self, receipt: &Receipt) {
        let issuer = receipt.issuer();
        let mistake = if issuer.has_capabilities && self.source.capabilities().are_default() {
            "`capabilities`, so leases may expire during a handler call, and attempts may be miscounted"
        } else if issuer.may_reorder && self.is_ordered.load(Relaxed) {
            "`set_prefetch`, so messages with the same key can be reordered"
        } else {
            return;
        };
        self.wrapper_warning.call_once(|| {
            tracing::warn!(
                target: LOG, queue = self.queue_name(),
                "a source wrapper does not forward {}; implement `MessageSource::inner_source` (see \
                 `docs/writing_a_source.md`)",
                Escaped(mistake)
            )
        });
    }

    /// Begins to end the calls of `receive` that nobody awaits, and to requeue their messages. That counts as a settlement.
    fn end_receives(&self) {
        let Some(receives) = self.receives.clone() else { return };
        let source = Arc::clone(&self.source);
        drop(self.settlements.complete(Box::pin(async move {
            let receipts = receives.end().await.into_iter();
            join_all(receipts.map(|receipt| source.nack(receipt, Nack::requeue_now("released")))).await
        })));
    }

    fn attempts(&self) -> MutexGuard<'_, AttemptCheck> {
        self.attempts.lock()
    }
}

fn foreign_receipt() -> Error {
    Error::new(ErrorKind::Invalid, "receive").with_message(
        "a source wrapper that creates its own receipts must not implement `inner_source`; remove \
         `inner_source`, and forward `capabilities`, `extend`, `set_prefetch`, `release`, `close` and `clock` to the \
         wrapped source",
    )
}

impl MessageSource for Custom {
    fn inner_source(&self) -> Option<&dyn MessageSource> {
        Some(&*self.source)
    }

    fn health(&self) -> Health {
        match self.source.health() {
            Health::Ready => self.failures.health(),
            own => own,
        }
    }

    fn set_prefetch(&self, limits: Prefetch) -> bool {
        self.is_ordered.store(limits.ordered, Relaxed);
        self.source.set_prefetch(limits)
    }

    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        Box::pin(async {
            let received = self.failures.pace(|| match &self.receives {
                Some(receives) => receives.receive().boxed(),
                None => self.source.receive(),
            });
            self.accept(received.await?)
        })
    }

    fn receive_batch(&self, max: usize) -> BoxFuture<'_, Result<Vec<Delivery>>> {
        Box::pin(async move {
            let batch = self.failures.pace(|| match &self.receives {
                Some(receives) => receives.receive_batch(max).boxed(),
                None => self.source.receive_batch(max),
            });
            batch.await?.into_iter().map(|delivery| self.accept(delivery)).collect()
        })
    }

    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        self.attempts().note_end(&receipt);
        self.settlements.complete_one(self.source.ack(receipt))
    }

    fn ack_batch(&self, receipts: Vec<Receipt>) -> BoxFuture<'static, Vec<Result<()>>> {
        receipts.iter().for_each(|receipt| self.attempts().note_end(receipt));
        self.settlements.complete(self.source.ack_batch(receipts)).boxed()
    }

    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        self.attempts().note_nack(&receipt, &nack, self.clock.now());
        self.settlements.complete_one(self.source.nack(receipt, nack))
    }

    fn release(&self) -> BoxFuture<'_, Result<()>> {
        if self.receives.is_some() { self.release_with(Vec::new()) } else { self.source.release() }
    }

    fn release_with(&self, mut receipts: Vec<Receipt>) -> BoxFuture<'_, Result<()>> {
        receipts.iter().for_each(|receipt| self.attempts().note_end(receipt));
        Box::pin(self.settlements.track(async {
            if let Some(receives) = &self.receives {
                receipts.extend(receives.end().await);
            }
            self.source.release_with(receipts).await
        }))
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            self.end_receives();
            // A settlement that takes longer goes on, and reports its own result.
            within(&*self.clock, SETTLING_LIMIT, self.settlements.until_ended()).await;
            self.source.close().await
        })
    }
}

impl Drop for Custom {
    fn drop(&mut self) {
        self.end_receives();
    }
}
