//! The record of a run. That of the run without faults, the baseline, shows which faults are possible.
//!
//! Faults name a message by its index in `messages`, which is called its number. The messages of the test have the same
//! numbers in every run.

use std::collections::BTreeSet;

use super::plan::Site;
use crate::message::Message;

#[derive(Default)]
pub(super) struct Trace {
    /// The messages of the test, and then all others in the order in which the service got them.
    pub(super) messages: Vec<TracedMessage>,
    /// The number of messages from `CrashTest::publish`.
    pub(super) initial_count: usize,
    /// The places at which the service can crash.
    pub(super) sites: Vec<Site>,
    /// The sites before and after each publish.
    pub(super) before_publishes: Vec<Site>,
    pub(super) after_publishes: Vec<Site>,
    /// The queues with a consumer. For any other, a call lasts from `receive` to the settlement.
    pub(super) with_consumer: BTreeSet<String>,
    /// The number of points and other waits.
    pub(super) points: u64,
    pub(super) crashes: u64,
    /// The queues whose consumers keep the order of each key.
    pub(super) ordered: BTreeSet<String>,
    /// The queues whose messages must all keep their order.
    pub(super) serial: BTreeSet<String>,
    /// True if the service has waited for something that the test does not control.
    pub(super) has_io: bool,
    /// The faults that have happened, in plain words.
    pub(super) faults: Vec<String>,
    pub(super) dead_letters: Vec<(String, Message)>,
}

/// All messages with one id in one queue.
#[derive(Default)]
pub(super) struct TracedMessage {
    pub(super) queue: String,
    pub(super) id: String,
    /// The hash of the key of `ordered_by`.
    pub(super) key: Option<u64>,
    /// True if the broker delivers only one message of its key at a time.
    pub(super) runs_alone: bool,
    /// The number of handler calls that have begun for it.
    pub(super) calls: usize,
    /// The number of messages that were published with this id, and have not been fetched yet.
    pub(super) unfetched: usize,
    /// The number of times that the test has kept it from the first instance. `World::withhold` sets it above
    /// `MAX_WITHHOLDS` when it gives up.
    pub(super) withheld: u32,
    pub(super) was_retried: bool,
    pub(super) was_acked: bool,
}

impl Trace {
    /// Adds a message of the test. It has its own number even if its id is known, so that the user can count them.
    pub(super) fn add_initial(&mut self, queue: &str, message: &Message) {
        self.add(queue, message).unfetched = 0;
        self.initial_count += 1;
        let first = self.number(queue, message);
        self.messages[first].unfetched += 1;
    }

    /// Returns the number of a message. Adds it if it is new.
    pub(super) fn number(&mut self, queue: &str, message: &Message) -> usize {
        let found =
            self.messages.iter().position(|traced| traced.id == message.id() && traced.queue == queue);
        found.unwrap_or_else(|| {
            self.add(queue, message);
            self.messages.len() - 1
        })
    }

    fn add(&mut self, queue: &str, message: &Message) -> &mut TracedMessage {
        let (queue, id, place) = (queue.to_owned(), message.id().to_owned(), self.messages.len());
        self.messages.push(TracedMessage { queue, id, unfetched: 1, ..TracedMessage::default() });
        &mut self.messages[place]
    }

    /// Returns words such as `message 2 of "orders"`. Most ids are random, and would mean nothing to the reader.
    pub(super) fn name(&self, message: usize) -> String {
        let queue = &self.messages[message].queue;
        let place = self.messages[..=message].iter().filter(|traced| traced.queue == *queue).count();
        format!("message {place} of {queue:?}")
    }

    /// Returns true if others may overtake a message of this or a later run.
    ///
    /// The key of a message that the service has published is unknown until it arrives, so it is never delayed.
    pub(super) fn may_be_late(&self, message: usize, queue: &str) -> bool {
        !self.serial.contains(queue) && (message < self.initial_count || !self.ordered.contains(queue))
    }

    /// Returns true if `later` must not overtake `earlier`.
    pub(super) fn follows(&self, later: usize, earlier: usize) -> bool {
        let key =
            |message: usize| self.messages.get(message).and_then(|traced| Some((traced.key?, &traced.queue)));
        earlier < later && later < self.initial_count && key(earlier).is_some() && key(earlier) == key(later)
    }

    /// Returns true if a second instance may handle a message of this or a later run, before or after the others.
    pub(super) fn may_move(&self, message: usize, queue: &str) -> bool {
        self.may_be_late(message, queue) && !(0..self.initial_count).any(|later| self.follows(later, message))
    }

    pub(super) fn has_order(&self, queue: &str) -> bool {
        self.serial.contains(queue) || self.ordered.contains(queue)
    }
}
