//! Decodes the next message for a stream, and keeps those from the loop that cannot be handled.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Either, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::delivery::StreamDelivery;
use crate::consumer::RetryPolicy;
use crate::consumer::feed::{Buffer, Feed, Started};
use crate::error::Result;
use crate::handler::Decoder;
use crate::handler::unknown_kinds::Sighting;
use crate::queue::is_dead_letter_queue;
use crate::source::{MessageSource, ReceiveGuard, adapt_for_stream};

/// The pause after a rejected message of a dead-letter queue. It stays in that queue, and comes back at once.
const PAUSE: Duration = Duration::from_millis(100);

/// The largest number of messages that are being rejected at once.
const MAX_REJECTING: usize = 1_000;

pub(super) struct Receiver {
    feed: Arc<Feed>,
    buffer: Buffer,
    /// The settlements of rejected messages, which log their results. The others do not wait for them.
    rejecting: FuturesUnordered<BoxFuture<'static, Result<()>>>,
    _receiving: Option<ReceiveGuard>,
}

impl Receiver {
    pub(super) fn new(source: Arc<dyn MessageSource>) -> Self {
        let (source, receiving) = adapt_for_stream(source);
        let (feed, rejecting) = (Feed::new(source), FuturesUnordered::new());
        Self { feed, buffer: Buffer::default(), rejecting, _receiving: receiving }
    }

    /// Returns the next message that can be decoded, or an error that is not transient.
    pub(super) async fn next<T: 'static>(&mut self, decoder: &Decoder<T>) -> Result<(T, StreamDelivery)> {
        loop {
            let mut started = self.next_started().await?;
            if !started.is_refused() {
                let decoded = match decoder.check_kind(started.message(), || self.sighting()) {
                    Ok(()) => decoder.decode(started.message()).await,
                    Err(unknown) => Err(unknown),
                };
                match decoded {
                    Ok(payload) => {
                        return Ok((payload, StreamDelivery::new(started, Arc::clone(&self.feed))));
                    }
                    // The loop never sees this message, so it gets the default retries.
                    Err(error) => self.feed.decide_result(&mut started, &Err(error), &RetryPolicy::default()),
                }
            }
            self.rejecting.push(self.feed.settle(started).boxed());
            let source = self.feed.source();
            if is_dead_letter_queue(source.queue_name()) {
                source.clock().sleep(PAUSE).await;
            }
        }
    }

    /// Drives the settlements of rejected messages meanwhile.
    async fn next_started(&mut self) -> Result<Started> {
        let mut next = pin!(self.feed.next(&mut self.buffer));
        while !self.rejecting.is_empty() {
            if self.rejecting.len() >= MAX_REJECTING {
                self.rejecting.next().await;
            } else if let Either::Right((started, _)) = select(self.rejecting.next(), next.as_mut()).await {
                return started;
            }
        }
        next.await
    }

    fn sighting(&self) -> Sighting<'_> {
        let source = self.feed.source();
        Sighting {
            queue: source.queue_name(),
            now: source.clock().now(),
            has_exact_attempts: source.capabilities().exact_attempts,
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.feed.end();
    }
}
