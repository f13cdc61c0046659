//! Keeps the order of a queue with a single active consumer.

use std::sync::Arc;

use futures::future::BoxFuture;

use crate::clock::Clock;
use crate::error::Result;
use crate::source::{Capabilities, Delivery, Health, Internals, MessageSource, Nack, Prefetch, Receipt};

/// A source whose prefetch is always [ordered](Prefetch::ordered). No other consumer could take the messages that it
/// would return, and later ones would overtake them.
pub(crate) struct InOrder<S>(S);

impl<S: MessageSource> InOrder<S> {
    pub(crate) fn new(source: S) -> Self {
        source.set_prefetch(Prefetch::default().with_ordered(true));
        Self(source)
    }
}

impl<S: MessageSource> MessageSource for InOrder<S> {
    fn queue_name(&self) -> &str {
        self.0.queue_name()
    }

    fn system(&self) -> &'static str {
        self.0.system()
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn clock(&self) -> Arc<dyn Clock> {
        self.0.clock()
    }

    fn health(&self) -> Health {
        self.0.health()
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

    fn internals(&self) -> Option<Internals<'_>> {
        self.0.internals()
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

    fn extend(&self, receipt: &Receipt) -> BoxFuture<'static, Result<()>> {
        self.0.extend(receipt)
    }

    fn set_in_use(&self, receipt: &Receipt, in_use: bool) -> bool {
        self.0.set_in_use(receipt, in_use)
    }

    fn release(&self) -> BoxFuture<'_, Result<()>> {
        self.0.release()
    }

    fn release_with(&self, receipts: Vec<Receipt>) -> BoxFuture<'_, Result<()>> {
        self.0.release_with(receipts)
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        self.0.close()
    }
}
