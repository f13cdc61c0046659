//! The contract between [`Broker`](super::Broker) and the code for one kind of broker.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, ready};

use super::{Builtin, ListedQueue, Once, Published, Visitor, cannot_deduplicate};
use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{MessageSource, SourceOptions};

/// The default of [`Backend::max_unconfirmed`].
pub(crate) const MAX_UNCONFIRMED: usize = 4_096;

/// The number of messages in a queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueStats {
    /// Messages that wait for a consumer, or for their key.
    pub ready: u64,
    /// Messages that wait for a retry, or were published with a delay, if the broker reports them.
    pub delayed: Option<u64>,
    /// Messages that were fetched and not settled, if the broker reports them.
    pub in_flight: Option<u64>,
}

/// The implementation of a [`Broker`](super::Broker). The methods of `Broker` with the same names describe these methods.
///
/// `close` is called after all sources are closed. By default, the methods with options refuse all of them.
/// [`DeadLetters`](crate::dead_letters::DeadLetters) reads a dead-letter queue with options that name the queue itself
/// as its dead-letter queue.
#[allow(missing_docs)]
pub trait Backend: Send + Sync + 'static {
    fn system(&self) -> &'static str;
    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>>;
    fn publish<'a>(&'a self, queue: &'a str, message: Message) -> BoxFuture<'a, Result<()>>;
    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>>;
    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>>;
    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>>;
    fn browse<'a>(&'a self, queue: &'a str, limit: usize) -> BoxFuture<'a, Result<Vec<Message>>>;

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(SystemClock)
    }

    /// Returns `Invalid` if `create_queue` would refuse this name. Creates nothing. Default: accepts all names.
    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        let _ = queue;
        Box::pin(ready(Ok(())))
    }

    fn publish_after<'a>(
        &'a self,
        queue: &'a str,
        message: Message,
        delay: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        let _ = (queue, message, delay);
        unsupported("publish after a delay")
    }

    /// Stores the key and the message in one atomic step, unless the key is in use. The key and its window are valid.
    fn publish_once<'a>(
        &'a self,
        queue: &'a str,
        message: Message,
        once: &'a Once,
    ) -> BoxFuture<'a, Result<Published>> {
        let _ = (queue, message, once);
        Box::pin(ready(Err(cannot_deduplicate())))
    }

    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        let _ = (topic, message);
        unsupported("broadcast")
    }

    fn subscribe<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        let _ = topic;
        unsupported("subscribe")
    }

    fn claim<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        let _ = queue;
        unsupported("claim")
    }

    /// Publishes to an exchange. The message has this exchange and this key as its [route](Message::route).
    fn publish_to<'a>(
        &'a self,
        exchange: &'a str,
        key: &'a str,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        let _ = (exchange, key, message);
        unsupported("publish to an exchange")
    }

    fn bind<'a>(&'a self, queue: &'a str, exchange: &'a str, pattern: &'a str) -> BoxFuture<'a, Result<()>> {
        let _ = (queue, exchange, pattern);
        unsupported("bind")
    }

    fn unbind<'a>(
        &'a self,
        queue: &'a str,
        exchange: &'a str,
        pattern: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        let _ = (queue, exchange, pattern);
        unsupported("unbind")
    }

    fn source_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            refuse_options(queue, options)?;
            self.source(queue).await
        })
    }

    fn stats_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            refuse_options(queue, options)?;
            self.stats(queue).await
        })
    }

    /// Passes the waiting messages to `visitor`, page by page, until it wants no more. Leaves them in the queue.
    ///
    /// Default: calls `browse` once, which needs memory for all messages.
    fn scan<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        mut visitor: Visitor<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            refuse_options(queue, options)?;
            let limit = match visitor.left() {
                usize::MAX => self.stats(queue).await?.ready.try_into().unwrap_or(usize::MAX),
                limit => limit,
            };
            self.browse(queue, limit).await?.into_iter().for_each(|message| visitor.visit(message));
            Ok(())
        })
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(ready(Err(cannot_list())))
    }

    /// Returns the time for which the oldest ready message has waited. Must not deliver a message. Default: `None`.
    fn age_of_oldest<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Option<Duration>>> {
        let _ = (queue, options);
        Box::pin(ready(Ok(None)))
    }

    /// Returns the name of the queue that has the dead letters of a source with these options.
    fn dead_letter_queue<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<String>> {
        Box::pin(ready(refuse_options(queue, options).map(|()| options.dead_letters_of(queue))))
    }

    /// Publishes a received message again, for the sources with these options only. Other groups must not see it.
    fn republish<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        let _ = options;
        self.publish(queue, message)
    }

    /// Returns true if the queue promises an order that concurrent publishes would lose. Default: false.
    fn needs_serial_publishing(&self, queue: &str) -> bool {
        let _ = queue;
        false
    }

    /// Returns the number of messages that [`publish_all`](super::Broker::publish_all) publishes at once. Default:
    /// 4,096, or 1 if the queue [needs serial publishing](Self::needs_serial_publishing).
    fn max_unconfirmed(&self, queue: &str) -> usize {
        if self.needs_serial_publishing(queue) { 1 } else { MAX_UNCONFIRMED }
    }

    #[doc(hidden)]
    fn builtin(&self) -> Option<Builtin<'_>> {
        None
    }
}

/// Accepts only options that mean the same as the default.
fn refuse_options(queue: &str, options: &SourceOptions) -> Result<()> {
    let default = SourceOptions::default();
    let dead_letter_queue =
        options.dead_letter_queue.clone().filter(|name| *name == default.dead_letters_of(queue));
    options.refuse_beyond(&SourceOptions { dead_letter_queue, ..default })
}

pub(crate) fn cannot_list() -> Error {
    Error::new(ErrorKind::Unsupported, "list queues").with_message(
        "pass the queue names explicitly; on RabbitMQ, you can set `Connector::management_api` instead",
    )
}

pub(crate) fn unsupported<T: Send + 'static>(operation: &'static str) -> BoxFuture<'static, Result<T>> {
    let fix = match operation {
        "publish after a delay" => {
            "publish without a delay, or choose a broker that supports delays (see `docs/brokers.md`)"
        }
        "publish to an exchange" => {
            "publish directly to a queue, or choose a broker that supports exchanges (see `docs/brokers.md`)"
        }
        _ => "choose a broker that supports this operation (see `docs/brokers.md`)",
    };
    Box::pin(ready(Err(Error::new(ErrorKind::Unsupported, operation).with_message(fix))))
}
