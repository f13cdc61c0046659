//! Imitates the places in which brokers store retries that wait in a process.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Queue;
use crate::engine::WaitingRetry;
use crate::message::Message;

#[derive(Default)]
pub(in crate::drivers::memory) struct WaitingRetries {
    pub(in crate::drivers::memory) marker: Option<Bytes>,
    /// By the number of their message.
    by_position: BTreeMap<u64, WaitingRetry>,
}

impl Queue {
    /// Stores the retry in the message itself. The note of its requeue marks a dropped message.
    pub(crate) fn mark(&mut self, delivery: u64, marked: &Message) {
        if let (Some(entry), Some(due)) = (self.in_flight.get_mut(&delivery), marked.retry_at()) {
            let message = &mut entry.stored.message;
            *message = message.clone().with_attempt(marked.attempt()).with_retry_at(due);
        }
    }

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
