//! Notices that a keyed queue has delayed the messages that its last consumer returned, so that later ones have
//! overtaken them.
//!
//! A *keyed queue* keeps the order of each message key by having a single active consumer. When that one stops, its
//! unacked messages are *returned* to the head of the queue, and the next consumer gets them before any *new* one,
//! which was never delivered.
//!
//! From RabbitMQ 4.3 on, a policy with `delayed-retry-type` delays the returned ones, whatever the arguments of the
//! queue say. AMQP shows neither the policy nor the number of delayed messages. So the first sign is a returned message
//! that follows a new one of its key. That alone proves nothing: a consumer that becomes active a second time gets
//! returned messages in their order. So the message must also be older than all of its key that this consumer has had.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::time::SystemTime;

use super::rabbitmqctl::quote;
use crate::error::{Error, ErrorKind};
use crate::message::Message;

/// The annotation with which a consumer delays a message over AMQP 1.0. AMQP 0-9-1 shows it as a header.
pub(crate) const DELIVERY_TIME: &str = "x-opt-delivery-time";

/// The number of keys that are watched. Messages are overtaken right after a takeover, so the first keys are enough.
const MAX_KEYS: usize = 10_000;

/// The deliveries to one single active consumer.
#[derive(Default)]
pub(crate) struct LateReturns {
    /// By the hash of the key, which can be long.
    keys: HashMap<u64, Seen>,
    /// True from the first overtaken message on. The source then stops with `out_of_order`.
    is_found: bool,
}

/// The deliveries of one key.
struct Seen {
    /// The earliest publish time among them, not counting the late ones.
    oldest: SystemTime,
    /// True if one of them was a first delivery.
    has_new: bool,
}

impl LateReturns {
    /// Takes the deliveries in the order of their arrival. Ignores one without a key or a time, which cannot be
    /// compared.
    #[inline]
    pub(crate) fn note_delivery(&mut self, message: &Message, is_returned: bool) {
        let Some((key, published)) = message.key().zip(message.ready_at()) else { return };
        let key = self.keys.hasher().hash_one(&*key);
        if self.keys.len() == MAX_KEYS && !self.keys.contains_key(&key) {
            return;
        }
        let seen = self.keys.entry(key).or_insert(Seen { oldest: published, has_new: false });
        if is_returned && seen.has_new && published < seen.oldest {
            // A retry or a postponement over AMQP 1.0 is a returned message, too, and is meant to be late. It has a
            // later attempt, or a delivery time.
            self.is_found |= message.attempt() == 1 && message.headers().get(DELIVERY_TIME).is_none();
        } else {
            seen.oldest = seen.oldest.min(published);
            seen.has_new |= !is_returned;
        }
    }

    pub(crate) fn is_found(&self) -> bool {
        self.is_found
    }
}

/// Returns the error that stops the source, because each further deploy would break the order again.
pub(crate) fn out_of_order(virtual_host: &str, queue: &str) -> Error {
    let virtual_host = quote(virtual_host);
    let text = format!(
        "keyed queue \"{queue}\" has redelivered messages after later ones, so some were handled out of order; \
         the usual cause is a policy with `delayed-retry-type`, which overrides the queue's arguments; find it with \
         `rabbitmqctl list_queues --vhost={virtual_host} name policy operator_policy effective_policy_definition`, \
         and exclude this queue from it; without such a policy, another client or a network partition has returned \
         the messages late, and a restart is enough"
    );
    Error::new(ErrorKind::Invalid, "receive").with_message(text).with_transient(false)
}

#[cfg(test)]
mod tests {
    use super::{LateReturns, Message};

    const NEW: bool = false;
    const RETURNED: bool = true;

    fn message(key: &str, second: u64) -> Message {
        Message::new("").with_key(key).with_ready_at_millis(Some(second * 1_000))
    }

    fn finds(deliveries: &[(&str, u64, bool)]) -> bool {
        let mut watch = LateReturns::default();
        for &(key, second, is_returned) in deliveries {
            watch.note_delivery(&message(key, second), is_returned);
        }
        watch.is_found()
    }

    #[test]
    fn a_returned_message_is_late_only_behind_a_newer_one_of_its_key() {
        assert!(finds(&[("a", 2, NEW), ("a", 1, RETURNED)]));
        assert!(!finds(&[("b", 2, NEW), ("a", 1, RETURNED)]));
        assert!(!finds(&[("a", 2, RETURNED), ("a", 1, RETURNED), ("a", 3, NEW)]));
    }

    #[test]
    fn a_consumer_that_becomes_active_again_finds_no_late_message() {
        let first = [("a", 1, RETURNED), ("a", 2, NEW), ("a", 3, NEW)];
        let second = [1, 2, 3, 4].map(|second| ("a", second, RETURNED));
        assert!(!finds(&[&first[..], &second[..]].concat()));
    }

    #[test]
    fn a_retry_is_not_late() {
        let mut watch = LateReturns::default();
        watch.note_delivery(&message("a", 2), NEW);
        watch.note_delivery(&message("a", 1).with_attempt(2), RETURNED);
        assert!(!watch.is_found());
    }
}
