//! Remembers the deliveries that have reached the delivery limit. Closing their channel dead-letters the unsettled ones.
//!
//! A requeue does not count since RabbitMQ 4.3, and before that, a copy replaces it in time. But if that copy is refused,
//! the message stays unsettled until the channel closes.

use std::collections::BTreeMap;

use super::acks::Acks;
use crate::engine::log;
use crate::message::Message;
use crate::source::{Cause, Destination};

/// The id and the attempt of each such delivery, by its tag. Some may be settled already.
#[derive(Default)]
pub(super) struct LastDeliveries(BTreeMap<u64, (String, u32)>);

impl LastDeliveries {
    pub(in crate::drivers::rabbitmq) fn insert(&mut self, tag: u64, message: &Message, acks: &Acks) {
        // Settled ones are removed here, so that an ack costs nothing more.
        if self.0.len() > 2 * acks.unsettled.len() {
            self.0.retain(|tag, _| acks.unsettled.contains_key(tag));
        }
        self.0.insert(tag, (message.id().to_owned(), message.attempt()));
    }

    /// Logs the unsettled ones, after their channel has closed.
    pub(super) fn log_unsettled(&self, queue: &str, destination: &Destination, acks: &Acks) {
        let cause = Cause::new("delivery_limit").with_detail(
            "the message reached the queue's delivery limit when the source closed without settling it",
        );
        for (_, (id, attempt)) in self.0.iter().filter(|(tag, _)| acks.unsettled.contains_key(tag)) {
            log::dead_lettered(queue, destination, id, *attempt, &cause);
        }
    }
}
