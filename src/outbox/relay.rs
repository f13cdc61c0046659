//! The consumer that publishes the messages of an outbox.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::destination::{Destination, order_key};
use crate::backoff::Backoff;
use crate::broker::Broker;
use crate::codec::Raw;
use crate::consumer::{QueueConsumer, RetryPolicy};
use crate::error::{Chain, Error, Escaped};
use crate::handler::{Context, Handler, HandlerError};
use crate::source::MessageSource;

/// The number of messages that wait for their confirmation at once. Drivers send such messages together.
const MAX_CONCURRENT: usize = 512;

/// The shortest time between two warnings about failed publishes.
const WARNING_PAUSE: Duration = Duration::from_secs(30);

/// Creates a consumer that publishes each message of an outbox to its destination on `broker`.
///
/// A message leaves the outbox when the broker has confirmed it. After an error, it is published again without a limit, with
/// delays that grow from 1 s to 30 s. That includes a missing queue or permission. The log has a warning every 30 s meanwhile.
///
/// The relay dead-letters a message only if the broker will never accept it: it is too large or invalid, or its exchange has
/// no queue for its key. Like any consumer, the relay also dead-letters a message that it has held during 20 crashes in a row.
///
/// Up to 512 messages are published at once. All settings of a consumer apply, such as
/// [`on_event`](QueueConsumer::on_event), and [`ordered_by`](QueueConsumer::ordered_by) replaces the
/// [keys for the order](super#order).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// use windlass::memory::MemoryBroker;
/// use windlass::outbox::{self, Outbox};
///
/// let (database, remote) = (MemoryBroker::new(), MemoryBroker::new());
/// let (stored, parcels) = (database.queue("outbox"), remote.queue("parcels"));
/// stored.publish(Outbox::new("outbox").row("parcels", "lamp")?.message().clone());
///
/// let relay = outbox::relay(stored.source(), remote.broker()).start()?;
/// stored.until(|stored| stored.acked() == 1).await?;
/// assert_eq!(parcels.messages()[0].body(), "lamp");
/// # relay.stop().await;
/// # Ok(())
/// # }
/// ```
pub fn relay(outbox: Arc<dyn MessageSource>, broker: Broker) -> QueueConsumer<Relay, Bytes> {
    QueueConsumer::with_codec(outbox, Raw, Relay { broker, warned_at: Mutex::default() })
        .max_concurrent(MAX_CONCURRENT)
        .ordered_by(order_key)
        .retry_in_place()
        .retry_policy(RetryPolicy::backoff(Backoff::new(Duration::from_secs(1)), u32::MAX))
}

/// The handler of a [`relay`].
#[derive(Debug)]
pub struct Relay {
    broker: Broker,
    warned_at: Mutex<Option<Instant>>,
}

impl Relay {
    /// A consumer warns only when a message is dead-lettered or all messages fail, and neither needs to happen here.
    fn warn(&self, context: &Context, error: &Error) {
        let (now, mut warned_at) =
            (context.clock().now(), self.warned_at.lock().unwrap_or_else(PoisonError::into_inner));
        if warned_at.is_none_or(|at| now.saturating_duration_since(at) >= WARNING_PAUSE) {
            *warned_at = Some(now);
            tracing::warn!(
                target: "windlass::outbox", queue = context.queue(), id = context.message().id(),
                error = %Escaped(Chain(error)), "a message could not be published, and stays in the outbox for a retry"
            );
        }
    }
}

impl Handler<Bytes> for Relay {
    type Output = ();

    async fn handle(&self, _: Bytes, context: Context) -> Result<(), HandlerError> {
        let destination = Destination::of(context.message()).map_err(HandlerError::invalid_input)?;
        let message = context.message().as_sent();
        #[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
        let message = super::amqp::restore(message);
        match destination.publish(&self.broker, message).await {
            Ok(()) => Ok(()),
            Err(error) if destination.refuses_for_good(&error) => Err(HandlerError::terminal(error)),
            Err(error) => {
                self.warn(&context, &error);
                Err(HandlerError::failed(error))
            }
        }
    }
}
