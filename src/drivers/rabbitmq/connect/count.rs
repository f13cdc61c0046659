//! Reads the message count and the consumer count of a queue, with a passive `queue.declare`.
//!
//! The broker does not reply to acks and nacks, so these counts are also the only sign that a queue has processed them.

use std::time::Duration;

use lapin::Queue;
use lapin::options::{BasicQosOptions, QueueDeclareOptions};
use lapin::types::FieldTable;

use super::channel::Channel;
use super::errors::classify;
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::rabbitmq::rules::{Counter, Depth, count_reliably};
use crate::error::Result;

/// The time that a quorum queue gets to process settlements, if their effect cannot be seen.
pub(in crate::drivers::rabbitmq) const SETTLING_TIME: Duration = Duration::from_secs(1);

/// Returns the numbers of waiting messages and of consumers.
pub(in crate::drivers::rabbitmq) async fn count(channel: &Channel, queue: &str) -> lapin::Result<Queue> {
    let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    channel.queue_declare(queue.into(), options, FieldTable::default()).await
}

/// Waits until the numbers of a queue show the effect of settlements, which have no reply. Returns `None` after `limit`,
/// or if the channel is closed.
pub(in crate::drivers::rabbitmq) async fn count_until(
    channel: &Channel,
    queue: &str,
    limit: Duration,
    is_done: impl Fn(&Queue) -> bool,
) -> Option<Queue> {
    let done = async {
        let mut pause = Duration::from_millis(1);
        loop {
            let start = SystemClock.now();
            let found = count(channel, queue).await.ok()?;
            if is_done(&found) && count_of(&found).is_certain(SystemClock.now() - start) {
                return Some(found);
            }
            SystemClock.sleep(pause).await;
            pause += pause / 4;
        }
    };
    within(&SystemClock, limit, done).await?
}

pub(in crate::drivers::rabbitmq) fn count_of(found: &Queue) -> Depth {
    Depth { messages: found.message_count().into(), has_consumers: found.consumer_count() > 0 }
}

/// Counts the waiting messages. Asks again if the queue is too slow for a reliable count.
pub(in crate::drivers::rabbitmq) async fn reliable_count(
    channel: &Channel,
    operation: &'static str,
    queue: &str,
) -> Result<Depth> {
    count_reliably(&mut ChannelCounter { channel, operation }, operation, queue).await
}

struct ChannelCounter<'a> {
    channel: &'a Channel,
    operation: &'static str,
}

impl Counter for ChannelCounter<'_> {
    async fn ask(&mut self, queue: &str) -> Result<Depth> {
        let found = self.channel.run(count(self.channel, queue)).await;
        let found = found.map_err(|error| classify(self.operation, &error))?;
        Ok(count_of(&found))
    }

    async fn round_trip(&mut self) -> Result<Duration> {
        let start = SystemClock.now();
        let reply = self.channel.run(self.channel.basic_qos(1, BasicQosOptions::default())).await;
        reply.map_err(|error| classify(self.operation, &error))?;
        Ok(SystemClock.now() - start)
    }
}
