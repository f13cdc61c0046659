//! Asks a chosen node if a quorum queue works there, for the watchdog of a source.
//!
//! A node that is cut off from its cluster still reports the last numbers of its queues. So the probe is `basic.get`,
//! which needs the majority of the queue. It finds no message while a consumer has room in its prefetch, and otherwise
//! puts the message back. Probes have their own connections, because the broker ends a connection on which that command
//! fails.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use lapin::options::{BasicGetOptions, BasicNackOptions};
use parking_lot::Mutex;

use super::channel::Channel;
use super::connection::Connection;
use super::count::count;
use super::login::GetConfig;
use crate::clock::{SystemClock, within};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::shared::connecting::dialer::Dialer;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::network::url::Address;

/// The timeout for opening a channel, and for the probe.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The connections for probes, one for each node that was asked.
pub(in crate::drivers::rabbitmq) struct Probes {
    dialer: Arc<Dialer>,
    config: GetConfig,
    connections: Mutex<Vec<(Address, Arc<Connection>)>>,
}

impl Probes {
    pub(in crate::drivers::rabbitmq) fn new(dialer: Arc<Dialer>, config: GetConfig) -> Self {
        Self { dialer, config, connections: Mutex::default() }
    }

    pub(in crate::drivers::rabbitmq) fn of<'a>(&self, host: &Address, queue: &'a str) -> Probe<'a> {
        let mut connections = self.connections.lock();
        let known = connections.iter().find(|(known, _)| known == host).map(|(_, found)| Arc::clone(found));
        let connection = known.unwrap_or_else(|| {
            let new = Arc::new(Connection::new(&self.dialer, &self.config, "probe", Some(host.clone())));
            connections.push((host.clone(), Arc::clone(&new)));
            new
        });
        Probe { connection, queue, channel: None }
    }

    pub(in crate::drivers::rabbitmq) async fn close(&self) {
        let connections = self.connections.lock().clone();
        join_all(connections.iter().map(|(_, connection)| connection.close())).await;
    }
}

/// What one probe has shown.
#[derive(PartialEq)]
pub(in crate::drivers::rabbitmq) enum ProbeResult {
    Works,
    /// The node is reached, and cannot reach the queue.
    Silent,
    /// The node is not reached, or has refused the probe.
    Unknown,
}

/// A queue on one node.
pub(in crate::drivers::rabbitmq) struct Probe<'a> {
    connection: Arc<Connection>,
    queue: &'a str,
    /// Closing it returns a message that has arrived too late.
    channel: Option<Channel>,
}

impl Probe<'_> {
    pub(in crate::drivers::rabbitmq) async fn ask(&mut self) -> ProbeResult {
        let opened = match self.channel.take().filter(|kept| kept.status().connected()) {
            Some(kept) => Ok(kept),
            None => with_timeout(Box::pin(self.connection.channel())).await,
        };
        let (error, result) = match opened {
            Ok(channel) => match with_timeout(Box::pin(self.get(channel))).await {
                Ok(channel) => {
                    self.channel = Some(channel);
                    return ProbeResult::Works;
                }
                // The channel has opened, so the node is there. Without a majority, the command hangs, or the broker
                // ends the connection.
                Err(error) if matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Disconnected) => {
                    (error, ProbeResult::Silent)
                }
                Err(error) => (error, ProbeResult::Unknown),
            },
            Err(error) => (error, ProbeResult::Unknown),
        };
        tracing::debug!(target: LOG, queue = self.queue, error = %Escaped(Chain(&error)), "a probe has failed");
        result
    }

    /// Asks for a message, and returns any to the front of the queue. Returns the channel for the next probe.
    async fn get(&self, mut channel: Channel) -> Result<Channel> {
        let taking = channel.basic_get(self.queue.into(), BasicGetOptions::default());
        let Some(taken) = channel.call("probe", taking).await? else { return Ok(channel) };
        if self.connection.version() >= Some([4, 3, 0]) {
            // A closed channel would count as a failed delivery.
            let requeue = BasicNackOptions { requeue: true, multiple: false };
            channel.call("probe", channel.basic_nack(taken.delivery_tag, requeue)).await?;
        } else {
            // A nack would put the message at the end of a queue without a delivery limit.
            channel.call("probe", channel.close(200, "".into())).await?;
            channel = Box::pin(self.connection.channel()).await?;
        }
        // The queue confirms neither. It has the message again when it replies to the next command.
        channel.call("probe", count(&channel, self.queue)).await?;
        Ok(channel)
    }
}

async fn with_timeout<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    within(&SystemClock, TIMEOUT, work).await.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "probe")))
}
