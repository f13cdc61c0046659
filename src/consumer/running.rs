//! Tracks the handler calls that run, under the consumer's lock.
//!
//! It serves to report calls that hang, to cancel those whose message the broker has taken back, and to keep the
//! redelivery of such a message from running beside its first call. Each [`Running::begin`] needs a [`Running::end`].

use std::collections::hash_map;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;
use slab::Slab;

use super::in_flight::InFlight;
use crate::clock::after;
use crate::handler::Record;
use crate::message::Message;
use crate::source::{DeliveryId, Keeper, Loss};

/// The messages in running calls.
#[derive(Default)]
pub(super) struct Running {
    entries: Slab<Entry>,
    /// The number of entries with each [quick hash](Message::quick_hash). It saves the search for most messages.
    hashes: FxHashMap<u64, usize>,
}

struct Entry {
    message: Message,
    hash: u64,
    id: DeliveryId,
    route: usize,
    /// The record that has the token of the call.
    call: Arc<Record>,
    since: Instant,
    /// True for one message of each call.
    is_first: bool,
    /// The later delivery of the message that waits for this call.
    successor: Option<DeliveryId>,
}

/// A message that the broker has taken back from a running call.
pub(super) struct LostMessage {
    pub(super) message: Message,
    pub(super) call: Arc<Record>,
    pub(super) since: Instant,
    pub(super) loss: Loss,
}

/// A snapshot of a running call, for logs and stall reports.
pub(super) struct RunningCall {
    pub(super) since: Instant,
    /// The timeout of its route, or else of the consumer.
    pub(super) timeout: Option<Duration>,
    pub(super) handler: Arc<str>,
    /// The first message of the call.
    pub(super) message: Message,
}

impl RunningCall {
    pub(super) fn name(&self) -> String {
        format!("the handler `{}` with the message {:?}", self.handler, self.message.id())
    }

    /// Returns the time from which the call counts as hanging. Within its timeout, it is no stall.
    pub(super) fn due(&self) -> Instant {
        after(self.since, self.timeout.unwrap_or_default())
    }

    /// Describes a call that hangs, with the fix.
    pub(super) fn advise(&self, now: Instant) -> String {
        let advice = match self.timeout {
            None => "set a `timeout` to cancel calls that hang",
            Some(_) => "`timeout` cannot cancel blocking code, so move such code into `spawn_blocking`",
        };
        format!("{}; {advice}", self.describe(now))
    }

    pub(super) fn describe(&self, now: Instant) -> String {
        let (seconds, message) = (now.saturating_duration_since(self.since).as_secs(), self.message.id());
        format!("the handler `{}` has been running for {seconds} s on the message {message:?}", self.handler)
    }
}

impl Running {
    pub(super) fn begin(&mut self, in_flight: &mut InFlight, call: Arc<Record>) {
        let InFlight { ref message, hash, id, call: ref own, .. } = *in_flight;
        let is_first = own.record.as_ref().is_some_and(|own| Arc::ptr_eq(own, &call));
        let entry = Entry {
            message: message.clone(),
            hash,
            id,
            route: in_flight.place.route,
            call,
            since: own.began,
            is_first,
            successor: None,
        };
        in_flight.running_slot = Some(self.entries.insert(entry));
        *self.hashes.entry(hash).or_default() += 1;
    }

    /// Returns true if a later delivery of the message has waited for this call.
    pub(super) fn end(&mut self, in_flight: &mut InFlight) -> bool {
        let Some(entry) = in_flight.running_slot.take().map(|slot| self.entries.remove(slot)) else {
            return false;
        };
        match self.hashes.entry(entry.hash) {
            hash_map::Entry::Occupied(count) if *count.get() == 1 => drop(count.remove()),
            count => *count.or_insert(1) -= 1,
        }
        entry.successor.is_some()
    }

    /// Returns the calls, oldest first.
    pub(super) fn calls(
        &self,
        timeout: Option<Duration>,
        handler: impl Fn(usize) -> Arc<str>,
    ) -> Vec<RunningCall> {
        let firsts = self.entries.iter().map(|(_, entry)| entry).filter(|entry| entry.is_first);
        let mut calls = Vec::from_iter(firsts.map(|Entry { message, since, route, call, .. }| RunningCall {
            since: *since,
            timeout: call.route_timeout().or(timeout),
            handler: handler(*route),
            message: message.clone(),
        }));
        calls.sort_by_key(|call| call.since);
        calls
    }

    pub(super) fn lost(&self, keeper: &Keeper) -> Vec<LostMessage> {
        let lost = self.entries.iter().filter_map(|(_, Entry { message, id, call, since, .. })| {
            let loss = keeper.loss(*id)?;
            Some(LostMessage { message: message.clone(), call: Arc::clone(call), since: *since, loss })
        });
        lost.collect()
    }

    /// Returns true if a handler still runs for an earlier delivery of this message.
    ///
    /// Equal content is not enough, because a queue can hold the same message twice. The broker must also have taken
    /// the earlier delivery back. Its source knows that, or else the counts of the two deliveries differ.
    #[inline]
    pub(super) fn has_earlier_delivery(&mut self, later: &InFlight, keeper: &Keeper) -> bool {
        later.message.may_be_redelivered()
            && self.hashes.contains_key(&later.hash)
            && self.attach_to_earlier_delivery(later, keeper)
    }

    /// Returns the time at which the call for which a later delivery waits times out. `timeout` is that of the consumer.
    pub(super) fn awaited_until(&self, later: DeliveryId, timeout: Option<Duration>) -> Option<Instant> {
        let (_, entry) = self.entries.iter().find(|(_, entry)| entry.successor == Some(later))?;
        Some(after(entry.since, entry.call.route_timeout().or(timeout)?))
    }

    /// Makes a message the successor of its earlier delivery. Returns false if it has none.
    #[cold]
    fn attach_to_earlier_delivery(&mut self, later: &InFlight, keeper: &Keeper) -> bool {
        let InFlight { message, hash, id, .. } = later;
        let counts = |message: &Message| (message.attempt(), message.unsettled_deliveries());
        let is_earlier = |entry: &&mut Entry| {
            let has_ended = || !keeper.is_in_flight(entry.id);
            // Without ids, many messages can look the same, and only one of them is the later delivery.
            let is_taken = || entry.successor.is_some_and(|other| other != *id && keeper.is_in_flight(other));
            entry.message.body() == message.body()
                && match (entry.message.has_stored_id(), message.has_stored_id()) {
                    (true, true) => {
                        entry.message.id() == message.id()
                            && (counts(&entry.message) != counts(message) || has_ended())
                    }
                    (false, false) => {
                        has_ended() && entry.message.fingerprint() == message.fingerprint() && !is_taken()
                    }
                    // A copy has replaced the message since the call began. Only its body is sure to be the same.
                    (false, true) => message.has_invented_id() && has_ended() && !is_taken(),
                    (true, false) => false,
                }
        };
        let mut alike = self.entries.iter_mut().map(|(_, entry)| entry).filter(|entry| entry.hash == *hash);
        alike.find(is_earlier).map(|earlier| earlier.successor = Some(*id)).is_some()
    }
}
