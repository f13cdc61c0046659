//! Distinguishes an empty queue from a slow one.
//!
//! RabbitMQ reports no messages and no consumers for a quorum queue that does not answer in time, and gives no error.
//! Only the time of its reply shows the difference.

use std::time::Duration;

use crate::broker::QueueStats;
use crate::broker::backend::{Presence, Survey};
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Error, ErrorKind, Result};

/// The time for which RabbitMQ waits for a quorum queue before it replies with zeros. It describes the broker, and is
/// no setting of ours.
const BROKER_TIMEOUT: Duration = Duration::from_millis(250);

/// The time for which a slow queue is asked again.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The broker's reply about a queue.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct Depth {
    pub(crate) messages: u64,
    pub(crate) has_consumers: bool,
}

impl Depth {
    /// Returns true if the queue itself must have given this reply, which `took` so long. The broker makes up only
    /// zeros, and only after its timeout.
    pub(crate) fn is_certain(self, took: Duration) -> bool {
        self != Self::default() || took < BROKER_TIMEOUT
    }
}

impl From<Depth> for Survey {
    fn from(Depth { messages, has_consumers }: Depth) -> Self {
        Self {
            presence: Presence::known(has_consumers),
            ..QueueStats { ready: messages, ..QueueStats::default() }.into()
        }
    }
}

/// The requests of one protocol.
pub(crate) trait Counter {
    /// Takes one round trip.
    fn ask(&mut self, queue: &str) -> impl Future<Output = Result<Depth>> + Send;

    /// Measures a round trip that involves no queue.
    fn round_trip(&mut self) -> impl Future<Output = Result<Duration>> + Send;
}

/// Returns a count that the queue itself has given.
pub(crate) async fn count_reliably(
    counter: &mut impl Counter,
    operation: &'static str,
    queue: &str,
) -> Result<Depth> {
    let end = after(SystemClock.now(), REPLY_TIMEOUT);
    while SystemClock.now() < end {
        let start = SystemClock.now();
        let count = counter.ask(queue).await?;
        let took = SystemClock.now() - start;
        if count.is_certain(took) || is_due_to_distance(counter, took).await? {
            return Ok(count);
        }
    }
    let text = "the queue responded too slowly for a reliable message count; check the load on its node, and \
        try again";
    Err(Error::new(ErrorKind::Timeout, operation).with_message(text))
}

/// Returns true if the network explains why a reply `took` so long. Otherwise, an empty queue on a distant broker could
/// never be counted.
///
/// A reply that the broker has made up takes a round trip plus `BROKER_TIMEOUT`, so the line is drawn at half of that
/// timeout. The speed of a network varies, so three measurements must agree.
async fn is_due_to_distance(counter: &mut impl Counter, took: Duration) -> Result<bool> {
    for _ in 0..3 {
        if counter.round_trip().await? + BROKER_TIMEOUT / 2 < took {
            return Ok(false);
        }
    }
    Ok(true)
}
