//! Decodes the next message for a stream, and keeps those from the loop that cannot be handled.

use std::sync::Arc;
use std::time::Duration;

use super::delivery::StreamDelivery;
use crate::codec::queue::is_dead_letter_queue;
use crate::consumer::RetryPolicy;
use crate::consumer::feed::{Buffer, Feed};
use crate::error::Result;
use crate::handler::unknown_kinds::Sighting;
use crate::handler::{Decoder, HandlerError};
use crate::source::{MessageSource, ReceiveGuard, adapt_for_stream};

/// The pause after a rejected message of a dead-letter queue. It stays in that queue, and comes back at once.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Receiver {
    feed: Arc<Feed>,
    buffer: Buffer,
    _receiving: Option<ReceiveGuard>,
}

impl Receiver {
    pub(super) fn new(source: Arc<dyn MessageSource>) -> Self {
        let (source, receiving) = adapt_for_stream(source);
        Self { feed: Feed::new(source), buffer: Buffer::default(), _receiving: receiving }
    }

    /// Returns the next message that can be decoded, or an error that is not transient.
    pub(super) async fn next<T: 'static>(&mut self, decoder: &Decoder<T>) -> Result<(T, StreamDelivery)> {
        loop {
            let mut started = self.feed.next(&mut self.buffer).await?;
            if !started.is_refused() {
                let decoded = match decoder.check_kind(started.message(), || self.sighting()) {
                    Ok(()) => decoder.decode(started.message()).await,
                    Err(unknown) => Err(unknown),
                };
                let error = match decoded {
                    Ok(_) if decoder.may_wait() && self.feed.has_expired(&started) => HandlerError::Expired,
                    Ok(payload) => {
                        return Ok((payload, StreamDelivery::new(started, Arc::clone(&self.feed))));
                    }
                    Err(error) => error,
                };
                // The loop never sees this message, so it gets the default retries.
                self.feed.decide_result(&mut started, &Err(error), &RetryPolicy::default());
            }
            // The feed logs a failure, and the message then arrives again. The box keeps this future small.
            let _ = Box::pin(self.feed.settle_in_background(started)).await;
            let source = self.feed.source();
            if is_dead_letter_queue(source.queue_name()) {
                source.clock().sleep(PAUSE).await;
            }
        }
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
