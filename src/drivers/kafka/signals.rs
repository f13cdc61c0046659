//! Finds events in the debug logs of a consumer, because librdkafka reports them nowhere else.
//!
//! A log line overtakes the records that wait for a poll. Tests on real brokers show that each line still has its form.

use std::mem::take;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio_util::sync::CancellationToken;

use super::threads::lock;

/// The values of the setting `debug` that turn on these lines.
pub(super) const CONTEXTS: &str = "consumer,metadata,topic";

#[derive(Default)]
pub(super) struct Signals {
    /// Set when a topic is deleted. Its offsets mean nothing in a new one of that name, but librdkafka keeps them.
    pub(super) topic_is_gone: CancellationToken,
    waits_to_leave: AtomicBool,
    truncations: Mutex<Vec<(i32, i64)>>,
}

impl Signals {
    pub(super) fn note(&self, facility: &str, text: &str) {
        match facility {
            // The topic was created again at once. The id before the first one is zero.
            "METADATA" if text.contains(" changed id from ") && !text.contains(&"A".repeat(22)) => {
                self.topic_is_gone.cancel();
            }
            "SUBSCRIBE" if text.contains("postponing") => self.waits_to_leave.store(true, Ordering::Relaxed),
            "LEAVE" => self.waits_to_leave.store(false, Ordering::Relaxed),
            // The driver never seeks, so this is the client's response to a truncation.
            "CONSUMER" => lock(&self.truncations).extend(read_seek(text)),
            _ => {}
        }
    }

    /// Returns true while the consumer has unsubscribed, and must finish a rebalance before it can leave its group.
    pub(super) fn waits_to_leave(&self) -> bool {
        self.waits_to_leave.load(Ordering::Relaxed)
    }

    /// Returns the partitions whose logs have lost their end, each with the first lost offset.
    ///
    /// The client goes on there, and drops the records that it had fetched, also those before that offset.
    pub(super) fn take_truncations(&self) -> Vec<(i32, i64)> {
        take(&mut lock(&self.truncations))
    }
}

/// Reads a line such as `Seek orders [0] to offset 4990 (leader epoch 1)`.
fn read_seek(text: &str) -> Option<(i32, i64)> {
    let (_topic, rest) = text.split_once("Seek ")?.1.split_once(" [")?;
    let (partition, rest) = rest.split_once("] to offset ")?;
    Some((partition.parse().ok()?, rest.split(' ').next()?.parse().ok()?))
}
