//! The connections of a broker, and the commands that look at a queue.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use lapin::Queue;
use lapin::options::{BasicQosOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::task::AbortOnDropHandle;

use super::connect::channel::Channel;
use super::connect::connection::Connection;
use super::connect::errors::{classify, explain_look_up, lacks_permission};
use super::declare::declarer::Declarer;
use super::delay::WayBuilder;
use super::connect::probes::Probes;
use super::inspect::profile::Profile;
use super::publish::publisher::{Publisher, Target};
use super::inspect::priorities::Inspected;
use super::restore::Restorer;
use super::rules::declaration::Declaration;
use super::rules::priority_guard::PriorityGuard;
use super::rules::risks::RiskLog;
use super::rules::{Counter, Depth, count_reliably};
use crate::clock::{Clock, SystemClock, within};
use crate::error::{Error, ErrorKind, Fix, Result};
use crate::message::Message;



/// The time limit for one command, including the time to connect.
pub(super) const COMMAND_LIMIT: Duration = Duration::from_secs(30);

/// The parts that all sources of a broker share.
pub(super) struct Client {
    pub(super) consuming: Arc<Connection>,
    pub(super) probes: Probes,
    pub(super) publisher: Publisher,
    pub(super) declarer: Arc<Declarer>,
    pub(super) restorer: Arc<Restorer>,
    pub(super) restorer_task: AbortOnDropHandle<()>,
    /// The existing queues with other settings that `create_queue` has accepted. The broker logs each step of an
    /// inspection, so their sources start from these results.
    pub(super) accepted: Mutex<HashMap<String, Profile>>,
    /// The last queue that was inspected, unless it has the settings of windlass.
    pub(super) last_foreign: Mutex<Option<Declaration>>,
    pub(super) risks: RiskLog,
    /// True from the warning of one source about an outage, until any source has a channel again.
    pub(super) has_logged_outage: AtomicBool,
    pub(super) ways: Arc<WayBuilder>,
    pub(super) ways_task: AbortOnDropHandle<()>,
    pub(super) priorities: PriorityGuard<Inspected>,
}

impl Client {
    pub(super) fn virtual_host(&self) -> String {
        self.consuming
            .current()
            .map_or_else(|| "/".into(), |open| open.connection.status().vhost().to_string())
    }

    pub(super) async fn publish(&self, queue: &str, message: &Message) -> Result<()> {
        self.publisher.publish(Target::Queue(queue), message).await
    }

    pub(super) fn accepted(&self) -> MutexGuard<'_, HashMap<String, Profile>> {
        self.accepted.lock()
    }

    /// Counts the waiting messages. Asks again if the queue is slow.
    pub(super) async fn count(&self, operation: &'static str, queue: &str) -> Result<Depth> {
        let ask = async |channel: &Channel| {
            Ok(count_reliably(&mut ChannelCounter { channel, operation }, operation, queue).await)
        };
        self.on_channel(operation, ask)
            .await
            .flatten()
            .map_err(|error| self.name_queue(error, operation, queue))
    }

    /// Fails if the queue is missing. The numbers of a slow queue are zero.
    pub(super) async fn look_up(&self, operation: &'static str, queue: &str) -> Result<Queue> {
        let found = self.on_channel(operation, async |channel: &Channel| count(channel, queue).await).await;
        found.map_err(|error| self.name_queue(error, operation, queue))
    }

    fn name_queue(&self, error: Error, operation: &'static str, queue: &str) -> Error {
        // A connect does not find a virtual host.
        let is_missing = error.kind() == ErrorKind::NotFound && error.operation() != "connect";
        if !is_missing {
            return explain_look_up(error, self.consuming.version()).with_context("queue", queue);
        }
        let cause = format!("queue \"{queue}\" does not exist");
        Error::new(ErrorKind::NotFound, operation).with_fix(cause, Fix::CreateOrDeclareQueue)
    }

    /// Returns false only if the queue is known to be missing.
    pub(super) async fn may_exist(&self, operation: &'static str, queue: &str) -> Result<bool> {
        match self.look_up(operation, queue).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            // Only the owner of a claimed queue can look it up, and publishing needs no permission for the queue.
            Err(error) if error.kind() == ErrorKind::AlreadyClaimed || lacks_permission(&error) => Ok(true),
            found => found.map(|_| true),
        }
    }

    /// Runs a command on a new channel, because a refusal closes the channel.
    pub(super) async fn on_channel<T>(
        &self,
        operation: &'static str,
        command: impl AsyncFnOnce(&Channel) -> lapin::Result<T>,
    ) -> Result<T> {
        let work = async {
            let channel = self.consuming.channel().await?;
            let result = channel.run(command(&channel)).await;
            let _ = channel.close(200, "".into()).await;
            result.map_err(|error| classify(operation, &error))
        };
        let done = within(&SystemClock, COMMAND_LIMIT, work).await;
        done.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, operation)))
    }
}

pub(super) fn count_of(found: &Queue) -> Depth {
    Depth { messages: found.message_count().into(), has_consumers: found.consumer_count() > 0 }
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

/// Returns the numbers of waiting messages and of consumers.
pub(super) async fn count(channel: &Channel, queue: &str) -> lapin::Result<Queue> {
    let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    channel.queue_declare(queue.into(), options, FieldTable::default()).await
}

/// Waits until the numbers of a queue show the effect of settlements, which have no reply. Returns `None` after `limit`,
/// or if the channel is closed.
pub(super) async fn count_until(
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
