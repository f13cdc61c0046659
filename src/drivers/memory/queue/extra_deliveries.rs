//! The deliveries that a crash test starts by itself, to hand a message to a second instance of the program.
//!
//! They belong to no source and have no lease, so no closing source and no timeout ends them. Each method returns the
//! message with the number of its new delivery.

use std::time::Instant;

use super::{InFlight, Queue, Stored, next_number};
use crate::message::Message;

impl Queue {
    /// Starts another delivery of a message in flight, which belongs to no source. `ends_first` ends the first one.
    pub(crate) fn deliver_again(&mut self, delivery: u64, ends_first: bool) -> Option<(Message, u64)> {
        let Stored { number, position, ready_at, published_at, expires_at, ref message } =
            self.in_flight.get(&delivery)?.stored;
        let unsettled = message.unsettled_deliveries().saturating_add(1);
        let message = if ends_first {
            message.clone().with_unsettled_deliveries(unsettled)
        } else {
            self.header_format.convert(message)
        };
        if ends_first {
            self.end_delivery(delivery);
        }
        Some(self.deliver_to_nobody(Stored { number, position, ready_at, published_at, expires_at, message }))
    }

    /// Starts a delivery of a ready or delayed message, which belongs to no source.
    pub(crate) fn deliver_now(&mut self, id: &str, now: Instant) -> Option<(Message, u64)> {
        let key = self.delayed.iter().find(|(_, delayed)| delayed.message.id() == id).map(|(key, _)| *key);
        if let Some(delayed) = key.and_then(|key| self.delayed.remove(&key)) {
            self.make_ready(delayed, now);
        }
        let number = self.ready.iter().find(|stored| stored.message.id() == id)?.number;
        self.ready
            .extract(|stored| stored.number == number)
            .pop()
            .map(|stored| self.deliver_to_nobody(stored))
    }

    fn deliver_to_nobody(&mut self, stored: Stored) -> (Message, u64) {
        let message = stored.message.clone();
        let delivery = next_number();
        self.start_delivery(
            delivery,
            InFlight { stored, fetched_at: None, source: next_number(), lease: None, leased_until: None },
        );
        (message, delivery)
    }
}
