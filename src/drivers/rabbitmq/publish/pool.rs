//! Finds channels for publishing within the `channel_max` of a connection, and closes those that stay idle.
//!
//! Each *lane* (the messages to one target) has its own channel, because an error closes the channel with all its
//! unconfirmed messages. A lane is *idle* while it has none. A new lane gets the first of these:
//!
//! 1. An idle channel, if there are many already (the *surplus*, see `channel_table.rs`).
//! 2. A new channel.
//! 3. Any idle channel, if the connection is full.
//! 4. After `MAX_WAIT` without any, a channel on a new connection, so that stuck queues do not block healthy ones.
//!
//! `bulk` is a second connection for one busy queue (`lanes.rs`). A channel closes when its last clone is dropped.
//! During a memory or disk alarm, a connection is *blocked*: the broker reads nothing from it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio_util::task::AbortOnDropHandle;

use super::channel_table::ChannelTable;
use super::replies::Replies;
use super::returns::Returns;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::connection::Connection;
use crate::error::Result;

/// A channel closes after one or two such periods without a message.
const SWEEP_PERIOD: Duration = Duration::from_secs(20);

/// The longest time for which all channels may be busy before a further connection opens. Their queues may be stuck.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// The time between two searches for an idle channel. A signal would instead add work to every confirmation.
const POLL: Duration = Duration::from_millis(1);

/// The channel of a lane.
pub(super) struct LaneChannel {
    pub(super) channel: Channel,
    /// Matches returned messages to their publishes. Only a lane of an exchange needs that, because it can route some
    /// of its messages and return others.
    pub(super) returns: Option<Returns>,
    /// The consumer of direct replies. Only a lane of requests has one.
    pub(super) replies: Option<Replies>,
}

impl LaneChannel {
    pub(super) fn is_open(&self) -> bool {
        self.channel.status().connected() && self.replies.as_ref().is_none_or(Replies::is_listening)
    }
}

/// What a channel is needed for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It stays with a lane.
    Lane,
    /// It closes after one call.
    OneCall,
}

/// The channels of a publisher.
pub(super) struct Pool {
    shared: Arc<Shared>,
    /// The time since which a search has found no channel. Held during a search, so that callers get their channels in turn,
    /// and a burst to many lanes reuses those of its first messages.
    full_since: tokio::sync::Mutex<Option<Instant>>,
    sweeper: Mutex<Option<AbortOnDropHandle<()>>>,
}

/// The state that a pool shares with its task.
struct Shared {
    channels: Mutex<ChannelTable<LaneChannel>>,
    connection: Arc<Connection>,
    bulk: Arc<Connection>,
}

impl Pool {
    pub(super) fn new(connection: Arc<Connection>, bulk: Arc<Connection>) -> Self {
        let shared = Arc::new(Shared { channels: Mutex::new(ChannelTable::new()), connection, bulk });
        Self { shared, full_since: tokio::sync::Mutex::default(), sweeper: Mutex::default() }
    }

    pub(super) fn channels(&self) -> MutexGuard<'_, ChannelTable<LaneChannel>> {
        self.shared.channels()
    }

    /// Returns a channel that no lane has, and on which nothing is unconfirmed. Cancel safe.
    pub(super) async fn channel(&self, connection: &Connection, purpose: Purpose) -> Result<Channel> {
        self.start_sweeper();
        // Large messages open their channels concurrently, as long as there is room.
        if purpose == Purpose::OneCall
            && let Some(channel) = connection.channel_unless_full().await?
        {
            return Ok(channel);
        }
        let mut full_since = self.full_since.lock().await;
        let found = loop {
            if let Some(found) = self.search(connection).await.transpose() {
                break found;
            }
            let now = SystemClock.now();
            // Leaves most of the publish timeout for connecting, and for the confirm.
            let max_wait = MAX_WAIT.min(connection.publish_timeout() / 3);
            if connection.is_blocked() {
                // The alarm would block a further connection, too.
                *full_since = None;
            } else if after(*full_since.get_or_insert(now), max_wait) <= now {
                break connection.channel().await;
            }
            SystemClock.sleep(POLL).await;
        };
        *full_since = None;
        found
    }

    /// Reuses or opens a channel. Returns `None` if the connection is full of busy ones.
    async fn search(&self, connection: &Connection) -> Result<Option<Channel>> {
        let open = connection.open().await?;
        // An older connection may have an expired login, or lead to a node that is cut off.
        let fits = |lane_channel: &LaneChannel| open.owns(&lane_channel.channel) && lane_channel.is_open();
        // A channel can have only one consumer of replies, so it closes instead, and makes room for another.
        let reuse = |lane_channel: Arc<LaneChannel>| {
            lane_channel.replies.is_none().then(|| lane_channel.channel.clone())
        };
        let surplus = self.channels().take_surplus(fits);
        if let Some(channel) = surplus.and_then(reuse) {
            return Ok(Some(channel));
        }
        let opened = connection.channel_unless_full().await?;
        Ok(opened.or_else(|| self.channels().take_idle(fits).and_then(reuse)))
    }

    fn start_sweeper(&self) {
        let mut sweeper = self.sweeper.lock();
        // A task ends with its runtime, which a broker can outlive.
        if sweeper.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            *sweeper = Some(AbortOnDropHandle::new(tokio::spawn(Arc::clone(&self.shared).sweep())));
        }
    }

    /// Stops the task.
    pub(super) async fn close(&self) {
        let sweeper = self.sweeper.lock().take();
        if let Some(sweeper) = sweeper {
            sweeper.abort();
            let _ = sweeper.await;
        }
    }
}

impl Shared {
    fn channels(&self) -> MutexGuard<'_, ChannelTable<LaneChannel>> {
        self.channels.lock()
    }

    async fn sweep(self: Arc<Self>) {
        loop {
            // A connection that opens during this period may not have its first channel yet.
            let had_bulk_connection = self.bulk.current().is_some();
            SystemClock.sleep(SWEEP_PERIOD).await;
            // The broker reads nothing during an alarm, so a channel could neither close nor open again.
            if self.connection.is_blocked() || self.bulk.is_blocked() {
                continue;
            }
            self.channels().sweep();
            if had_bulk_connection && !self.channels().has_bulk() {
                self.bulk.release();
            }
        }
    }
}
