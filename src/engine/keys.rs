//! Tracks the keys of a keyed queue, and warns when their order is not what the program expects.
//!
//! The warnings change no delivery. Their state is the `KeyTracker` of `state.rs`.

use std::mem::replace;

use super::driver::Driver;
use super::shared::{LOG, Locked, Shared};
use super::state::MOST_KEYLESS;
use crate::message::Message;
use crate::source::{Nack, Prefetch, Receipt};

impl<D: Driver> Shared<D> {
    /// Records what a fetch has shown about the keys, and passes it on to the consumer.
    pub(super) fn update_keys(&self, state: &mut Locked<'_, D>, fetched: &[(Message, D::Token)]) {
        let facts = self.driver.facts().keys;
        state.keys.are_blocking = facts.has_waiting && fetched.is_empty();
        self.update_watched(state);
        let queue = self.driver.queue_name();
        let is_keyed = facts.max_per_key.is_some();
        if replace(&mut state.keys.was_keyed, is_keyed) && !is_keyed {
            tracing::warn!(
                target: LOG, queue,
                "the queue is no longer keyed, so its messages are no longer ordered or limited per key; if \
                 that is not intended, convert it back with `windlass convert`"
            );
        }
        let is_ordered_by_key = state.budget.limits.reader.is_ordered_by_key;
        state.keys.is_left_to_broker = is_ordered_by_key && facts.keeps_order();
        if facts.keeps_order() || !is_keyed && is_ordered_by_key && !facts.are_optional {
            self.check_ordered_queue(state, fetched);
        }
    }

    /// Warns once if the program itself sends a message to the end of a keyed queue. A consumer or a stream retries in place.
    pub(super) fn warn_of_reordering(&self, receipt: &Receipt, nack: &Nack) {
        let loses_place = matches!(nack, Nack::Retry { .. } | Nack::RequeueAfter { .. })
            && self.driver.facts().keys.is_left_to_consumer;
        let is_first = || {
            self.with(|state| {
                !state.budget.limits.reader.counts_crashes
                    && state.buffer.message(receipt).is_some_and(|message| message.key().is_some())
                    && !replace(&mut state.keys.has_warned_of_reordering, true)
            })
        };
        if loses_place && is_first() {
            tracing::warn!(
                target: LOG, queue = self.driver.queue_name(),
                "later messages with the same key will overtake a retry, because on this broker only a consumer or \
                 a stream keeps the order of a keyed queue; use one of them instead of `receive`, and return the \
                 source from `inner_source` of each wrapper"
            );
        }
    }

    /// Warns if the publisher of an ordered queue has forgotten the keys.
    fn check_ordered_queue(&self, state: &mut Locked<'_, D>, fetched: &[(Message, D::Token)]) {
        let queue = self.driver.queue_name();
        // A tool only passes the messages on, and `ordered_by` has its own keys.
        let Prefetch { ordered, reader, .. } = state.budget.limits;
        let needs_keys = reader.counts_crashes && (!ordered || reader.is_ordered_by_key);
        if needs_keys && fetched.iter().any(|(message, _)| state.keys.lacks_keys(message)) {
            tracing::warn!(
                target: LOG, queue,
                "none of the first {MOST_KEYLESS} messages of this ordered queue has a key, so they run in any order; publish \
                 them with `Message::with_key`, or forward them with `Forward::send_with_key`"
            );
        }
    }
}
