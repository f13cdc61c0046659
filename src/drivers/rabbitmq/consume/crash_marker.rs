//! An empty queue that shows whether a process has crashed while it held redelivered messages.
//!
//! Each source with such messages consumes the marker, and the last one deletes it. So only a crash or a lost connection
//! leaves it without a consumer.

use std::time::Duration;

use futures::FutureExt;
use lapin::Consumer;
use lapin::options::{BasicConsumeOptions, QueueDeclareOptions, QueueDeleteOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};

use crate::clock::{Clock, SystemClock, within};
use crate::codec::queue::CRASH_MARKER;
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::message::{short, table, text};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The time after which the broker deletes an abandoned marker. It outlasts the pause before a restart.
const EXPIRY_MILLIS: i64 = 3_600_000;

/// The time in which another source consumes a marker that it has just created, or deletes one that it has left.
const HEAD_START: Duration = Duration::from_millis(200);

/// The time limit for taking or leaving the marker. Messages wait meanwhile.
pub(in crate::drivers::rabbitmq) const LIMIT: Duration = Duration::from_secs(3);

const OPERATION: &str = "check for a crash";

pub(super) struct Marker {
    name: ShortString,
    channel: Channel,
    consumer: Consumer,
    /// True if the marker was there without a consumer.
    pub(super) was_abandoned: bool,
}

impl Marker {
    pub(in crate::drivers::rabbitmq) fn name(queue: &str) -> String {
        format!("{queue}{CRASH_MARKER}")
    }

    pub(in crate::drivers::rabbitmq) async fn take(client: &Client, queue: &str) -> Result<Self> {
        let name = short("the queue name", &Self::name(queue))?;
        limited(async {
            let was_abandoned = is_abandoned(client, name.as_str()).await?;
            let (channel, consumer) = match consume(client, &name).await {
                // Its last consumer has deleted it just now.
                Err(error) if error.kind() == ErrorKind::NotFound => consume(client, &name).await?,
                consumed => consumed?,
            };
            Ok(Self { name, channel, consumer, was_abandoned })
        })
        .await
    }

    pub(in crate::drivers::rabbitmq) async fn leave(self) {
        let Self { name, channel, consumer, .. } = &self;
        let left = limited(async {
            channel.answer(OPERATION, channel.basic_cancel(consumer.tag(), Default::default())).await?;
            let options =
                QueueDeleteOptions { if_unused: true, if_empty: true, ..QueueDeleteOptions::default() };
            channel.answer(OPERATION, channel.queue_delete(name.clone(), options)).await
        });
        if let Err(error) = left.await {
            let queue = name.as_str();
            tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "the marker stays for other sources, or expires");
        }
    }
}

impl Drop for Marker {
    fn drop(&mut self) {
        // As for a subscription: lapin must not cancel the consumer after the channel has closed.
        let _ = self.channel.close(200, "".into()).now_or_never();
    }
}

async fn is_abandoned(client: &Client, marker: &str) -> Result<bool> {
    if !lacks_consumer(client, marker).await? {
        return Ok(false);
    }
    SystemClock.sleep(HEAD_START).await;
    lacks_consumer(client, marker).await
}

async fn lacks_consumer(client: &Client, marker: &str) -> Result<bool> {
    match client.look_up(OPERATION, marker).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        found => Ok(found?.consumer_count() == 0),
    }
}

/// Creates the marker if it is missing, and becomes its consumer.
async fn consume(client: &Client, name: &ShortString) -> Result<(Channel, Consumer)> {
    let channel = client.consuming.channel().await?;
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let arguments =
        table([("x-queue-type", text("classic")), ("x-expires", AMQPValue::LongLongInt(EXPIRY_MILLIS))]);
    channel.answer(OPERATION, channel.queue_declare(name.clone(), options, arguments)).await?;
    let consume =
        channel.basic_consume(name.clone(), "".into(), BasicConsumeOptions::default(), FieldTable::default());
    let consumer = channel.answer(OPERATION, consume).await?;
    Ok((channel, consumer))
}

async fn limited<T>(commands: impl Future<Output = Result<T>>) -> Result<T> {
    within(&SystemClock, LIMIT, commands)
        .await
        .unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, OPERATION)))
}
