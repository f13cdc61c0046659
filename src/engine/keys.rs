//! Records what each fetch shows about the keys of the queue, and warns when their order is not what the program expects.
//!
//! The warnings change no delivery, but `update_keys` does. It publishes the `SourceState`, from which the consumer
//! learns whether it must order the keys itself, and whether a batch can still grow. It also decides whether the engine
//! may requeue prefetched messages early. The state is the `KeyTracker` of `state.rs`.
//!
//! # Terms
//!
//! - A **keyed queue** limits how many messages of a key are handled at once. Either the broker enforces that limit
//!   (`max_per_key`), or it only delivers in order and the reader does the rest (`is_left_to_consumer`, on RabbitMQ and
//!   Kafka).
//! - An **ordered queue** is one whose messages are expected to run in the order of their own keys, because the broker's
//!   limit is 1, or because the reader `is_ordered_by_key`.
//! - `reader.is_ordered_by_key` means that the reader orders by the key of the message: after `ordered_by_key`, or by
//!   default if the order is left to it. It is false for `ordered_by`, where a function of the program supplies the keys.
//! - `Prefetch::ordered` only means that the engine must not reorder its buffer. Any key function of a consumer sets it,
//!   and so do some tools.
//! - `reader.counts_crashes` is used here to mean "a consumer or a stream reads this source". It is false for tools, for
//!   plain calls of `receive`, and for the outbox relay.

use std::mem::replace;

use super::driver::Driver;
use super::shared::{LOG, Locked, Shared};
use super::state::MOST_KEYLESS;
use crate::message::Message;
use crate::source::{Nack, Prefetch, Receipt};

impl<D: Driver> Shared<D> {
    /// Records what a fetch has shown about the keys, and passes it on to the consumer. Call it after an empty fetch,
    /// too, because only that shows that all remaining messages wait for their keys.
    pub(super) fn update_keys(&self, state: &mut Locked<'_, D>, fetched: &[(Message, D::Token)]) {
        let facts = self.driver.facts().keys;
        state.keys.are_blocking = facts.has_waiting && fetched.is_empty();
        self.update_watched(state);
        let queue = self.driver.queue_name();
        // False for a keyed queue whose order is left to the consumer, because its broker has no limit.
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
        // Keys are expected if the broker keeps their order, or if it has no limit and the reader keeps the order. They
        // are not if the limit is above 1, which promises no order, or if a RabbitMQ queue counts as keyed only because
        // of the arguments in the program's topology (`are_optional`).
        if facts.keeps_order() || !is_keyed && is_ordered_by_key && !facts.are_optional {
            self.check_ordered_queue(state, fetched);
        }
    }

    /// Warns once if a caller of `receive` retries or postpones a message of a keyed queue whose order is left to the
    /// consumer. The message then goes to the end of the queue. A consumer or a stream keeps it in the process instead.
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

    /// Warns once if none of the first messages of an ordered queue has a key, because the publisher has probably
    /// forgotten them.
    fn check_ordered_queue(&self, state: &mut Locked<'_, D>, fetched: &[(Message, D::Token)]) {
        let queue = self.driver.queue_name();
        // A tool only passes the messages on. A consumer that is `ordered`, but not by the key of the message, gets its
        // keys from the function of `ordered_by` or `max_per_key`.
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
