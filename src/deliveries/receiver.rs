//! Receives the next message for a stream, and keeps those from the loop that cannot be handled.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::delivery::StreamDelivery;
use super::tracker::{LOG, Tracker};
use crate::clock::within;
use crate::consumer::{RetryPolicy, default_on_result};
use crate::error::{BoxError, Chain, Escaped, Result};
use crate::handler::{HandlerError, caught};
use crate::message::Message;
use crate::queue::is_dead_letter_queue;
use crate::source::crashes::{ALONE_LIMIT, CLEARING_LIMIT, is_suspect, too_many_deliveries};
use crate::source::{Delivery, MessageSource, Settlement};

/// The pause after an error.
const PAUSE: Duration = Duration::from_millis(100);

/// The largest number of messages that are being rejected at once.
const MAX_REJECTING: usize = 1_000;

pub(super) struct Receiver {
    tracker: Arc<Tracker>,
    /// The settlements of rejected messages. The others do not wait for them.
    rejecting: FuturesUnordered<BoxFuture<'static, ()>>,
    /// True if the last message may be killing the process.
    has_suspect: bool,
    /// True if the loop collects deliveries: it has kept one beyond a time limit, and has held some ever since.
    is_collecting: bool,
}

impl Receiver {
    pub(super) fn new(source: Arc<dyn MessageSource>) -> Self {
        let tracker = Arc::new(Tracker::new(source));
        Self { tracker, rejecting: FuturesUnordered::new(), has_suspect: false, is_collecting: false }
    }

    /// Returns the next message that can be decoded, or an error that is not transient.
    pub(super) async fn next<T, F: Fn(&Message) -> Result<T, BoxError>>(
        &mut self,
        decode: &mut F,
    ) -> Result<(T, StreamDelivery)> {
        loop {
            let delivery = self.next_delivery().await?;
            let error = match caught(|| decode(delivery.message())) {
                Ok(Ok(payload)) => return Ok((payload, delivery)),
                Ok(Err(invalid)) => HandlerError::invalid_input(invalid),
                Err(panic) => panic,
            };
            if let Settlement::Nack(nack) = default_on_result::<()>(&Err(error)) {
                let nack = RetryPolicy::default().apply(nack, delivery.message());
                self.rejecting.push(delivery.reject(nack).boxed());
            }
            if self.reads_dead_letters() {
                self.tracker.source.clock().sleep(PAUSE).await;
            }
        }
    }

    /// Returns true if dead-lettered messages stay in this queue, and come back at once.
    fn reads_dead_letters(&self) -> bool {
        is_dead_letter_queue(self.tracker.source.queue_name())
    }

    /// Returns the next message that has not had too many deliveries.
    async fn next_delivery(&mut self) -> Result<StreamDelivery> {
        if take(&mut self.has_suspect) {
            self.clear(0, ALONE_LIMIT).await;
        }
        if let Some(pause) = self.tracker.pause() {
            self.tracker.source.clock().sleep(pause).await;
        }
        loop {
            let (Delivery { message, receipt }, source) = (self.receive().await?, &self.tracker.source);
            let losses = self.tracker.losses(&message);
            let hopeless = too_many_deliveries(&message, losses, source.capabilities());
            self.is_collecting &= self.tracker.held() > 0;
            let delivery = StreamDelivery::new(message, receipt, Arc::clone(&self.tracker));
            if let Some(nack) = hopeless.filter(|_| !self.reads_dead_letters()) {
                self.rejecting.push(delivery.reject(nack).boxed());
                continue;
            }
            if is_suspect(delivery.message(), losses) {
                tracing::warn!(
                    target: LOG, queue = source.queue_name(), id = delivery.message().id(),
                    "a message may be killing the process, and is delivered alone"
                );
                self.clear(1, CLEARING_LIMIT).await;
                self.has_suspect = true;
            }
            return Ok(delivery);
        }
    }

    async fn receive(&mut self) -> Result<Delivery> {
        let source = &self.tracker.source;
        loop {
            tokio::select! {
                biased;
                Some(()) = self.rejecting.next() => {}
                received = source.receive(), if self.rejecting.len() < MAX_REJECTING => match received {
                    Err(error) if error.is_transient() => source.clock().sleep(PAUSE).await,
                    received => return received,
                },
            }
        }
    }

    /// Waits until the loop holds no delivery, and returns the prefetched ones. A crash would count against them all.
    ///
    /// A loop that collects a batch settles nothing before it gets more, so each of its batches waits only once.
    async fn clear(&mut self, own: usize, limit: Duration) {
        let source = &self.tracker.source;
        if !self.is_collecting {
            let cleared = within(&*source.clock(), limit, self.tracker.until_loop_holds_none(own)).await;
            self.is_collecting = cleared.is_none();
        }
        if let Err(error) = source.release().await {
            let queue = source.queue_name();
            tracing::warn!(target: LOG, queue, error = %Escaped(Chain(&error)), "could not return prefetched messages");
        }
    }
}
