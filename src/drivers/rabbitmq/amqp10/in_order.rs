//! Keeps the order of a queue with a single active consumer.

use futures::future::BoxFuture;
use tokio::sync::watch;

use crate::error::Result;
use crate::source::{Delivery, MessageSource, Nack, Prefetch, Receipt, SourceState};

/// A source whose prefetch is always [ordered](Prefetch::ordered). No other consumer could take the messages that it
/// would return, and later ones would overtake them.
pub(super) struct InOrder<S>(S);

impl<S: MessageSource> InOrder<S> {
    pub(super) fn new(source: S) -> Self {
        source.set_prefetch(Prefetch::default().with_ordered(true));
        Self(source)
    }
}

impl<S: MessageSource> MessageSource for InOrder<S> {
    fn inner_source(&self) -> Option<&dyn MessageSource> {
        Some(&self.0)
    }

    fn set_prefetch(&self, limits: Prefetch) -> bool {
        self.0.set_prefetch(limits.with_ordered(true))
    }

    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        self.0.receive()
    }

    fn receive_batch(&self, max: usize) -> BoxFuture<'_, Result<Vec<Delivery>>> {
        self.0.receive_batch(max)
    }

    fn watched_state(&self) -> Option<&watch::Sender<SourceState>> {
        self.0.watched_state()
    }

    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        self.0.ack(receipt)
    }

    fn ack_batch(&self, receipts: Vec<Receipt>) -> BoxFuture<'static, Vec<Result<()>>> {
        self.0.ack_batch(receipts)
    }

    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        self.0.nack(receipt, nack)
    }

    fn release_with(&self, receipts: Vec<Receipt>) -> BoxFuture<'_, Result<()>> {
        self.0.release_with(receipts)
    }
}
