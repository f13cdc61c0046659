//! The consumer that publishes the messages of an outbox.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;

use super::Destination;
use crate::broker::Broker;
use crate::clock::backoff::Backoff;
use crate::codec::Raw;
use crate::consumer::{QueueConsumer, RetryPolicy};
use crate::error::warnings::WarningLimit;
use crate::error::{Chain, Escaped};
use crate::handler::{Context, Handler, HandlerError};
use crate::message::{HeaderValue, Message};
use crate::source::{MessageSource, key_facts};

const LOG: &str = "windlass::outbox";

/// The number of messages that wait for their confirmation at once. Drivers send such messages together.
const MAX_CONCURRENT: usize = 512;

/// The shortest time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Creates a consumer that publishes each message of an outbox to its destination on `broker`.
///
/// A message leaves the outbox when the broker has confirmed it. After an error, it is published again without a limit, with
/// delays that grow from 1 s to 30 s. That includes a missing queue or permission. The log has a warning every 30 s at
/// first, and then every 10 minutes.
///
/// The relay dead-letters a message only if the broker will never accept it: it is too large or invalid, or its exchange has
/// no queue for its key.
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
    let relay =
        Relay { outbox: Arc::downgrade(&outbox), broker, failures: WarningLimit::spaced(WARNING_INTERVAL) };
    QueueConsumer::with_codec(outbox, Raw, relay)
        .max_concurrent(MAX_CONCURRENT)
        .ordered_by_key()
        // While the destination is down, the relay holds the same good messages through each of its crashes.
        .without_delivery_limit()
        .retry_policy(RetryPolicy::backoff(Backoff::new(Duration::from_secs(1)), u32::MAX))
}

/// The handler of a [`relay`].
#[derive(Debug)]
pub struct Relay {
    outbox: Weak<dyn MessageSource>,
    broker: Broker,
    failures: WarningLimit,
}

impl Relay {
    /// Returns true if no later message with the same key can reach the destination first, through any relay.
    fn keeps_order_of(&self, stored: &Message) -> bool {
        let order_key = stored.headers().get(Message::ORDER_KEY).and_then(HeaderValue::to_text);
        order_key.is_none_or(|key| Some(key) == stored.key())
            && self.outbox.upgrade().is_some_and(|outbox| key_facts(&*outbox).keeps_order())
    }
}

#[diagnostic::do_not_recommend]
impl Handler<Bytes> for Relay {
    type Output = ();

    async fn handle(&self, _: Bytes, context: Context) -> Result<(), HandlerError> {
        let (queue, stored) = (context.queue(), context.message());
        let destination = Destination::of(stored).map_err(HandlerError::invalid_input)?;
        let mut message = stored.as_sent();
        if message.headers().get(Message::LATEST).is_some() && !self.keeps_order_of(stored) {
            message = message.without_latest();
        }
        #[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
        let message = super::amqp::restore(message);
        let Err(error) = destination.publish(&self.broker, message).await else { return Ok(()) };
        if destination.refuses_permanently(&error) {
            return Err(HandlerError::terminal(error));
        }
        // The consumer warns only if a message keeps failing.
        if self.failures.admit(context.clock().now()).is_some() {
            tracing::warn!(
                target: LOG, queue, id = stored.id(), error = %Escaped(Chain(&error)),
                "failed to publish a message from the outbox; it stays there and will be retried"
            );
        }
        Err(HandlerError::failed(error))
    }
}
