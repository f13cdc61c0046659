//! Imitates the places in which RabbitMQ and Kafka store retries that wait in a process.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Queue;
use crate::engine::WaitingRetry;

#[derive(Default)]
pub(in crate::drivers::memory) struct WaitingRetries {
    pub(in crate::drivers::memory) marker: Option<Bytes>,
    /// By the number of their message.
    by_position: BTreeMap<u64, WaitingRetry>,
}

impl Queue {
    /// Stores the retry of a delivery, or with `None` removes it.
    pub(crate) fn set_retry(&mut self, delivery: u64, retry: Option<WaitingRetry>) {
        let Some(number) = self.in_flight.get(&delivery).map(|entry| entry.stored.number) else { return };
        match retry {
            Some(retry) => self.waiting_retries.by_position.insert(number, retry),
            None => self.waiting_retries.by_position.remove(&number),
        };
    }

    pub(crate) fn retry_of(&self, delivery: u64) -> Option<WaitingRetry> {
        self.waiting_retries.by_position.get(&self.in_flight.get(&delivery)?.stored.number).copied()
    }
}
