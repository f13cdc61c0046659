//! The calls of the handler that run, to report those that hang and to recognize their messages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::in_flight::InFlight;
use crate::handler::Record;
use crate::message::Message;
use crate::source::{DeliveryId, Keeper, Loss};

/// The messages in running calls, by their [quick hash](Message::quick_hash) and their delivery.
#[derive(Default)]
pub(super) struct Running(BTreeMap<(u64, DeliveryId), Entry>);

struct Entry {
    message: Message,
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

pub(super) struct RunningCall {
    pub(super) since: Instant,
    pub(super) handler: Arc<str>,
    /// The first message of the call.
    pub(super) message: Message,
}

impl RunningCall {
    pub(super) fn describe(&self, now: Instant) -> String {
        let (seconds, message) = (now.saturating_duration_since(self.since).as_secs(), self.message.id());
        format!("the handler `{}` has run for {seconds} s with the message {message:?}", self.handler)
    }
}

impl Running {
    pub(super) fn begin(&mut self, in_flight: &InFlight, call: Arc<Record>) {
        let is_first = in_flight.decision.record.as_ref().is_some_and(|own| Arc::ptr_eq(own, &call));
        let (message, since) = (in_flight.message.clone(), in_flight.decision.began);
        self.0.insert(
            (in_flight.hash, in_flight.id),
            Entry { message, call, since, is_first, successor: None },
        );
    }

    pub(super) fn end(&mut self, in_flight: &InFlight) {
        self.0.remove(&(in_flight.hash, in_flight.id));
    }

    /// Returns the calls, oldest first.
    pub(super) fn calls(&self, handler: &Arc<str>) -> Vec<RunningCall> {
        let firsts = self.0.values().filter(|entry| entry.is_first);
        let mut calls = Vec::from_iter(firsts.map(|Entry { message, since, .. }| RunningCall {
            since: *since,
            handler: Arc::clone(handler),
            message: message.clone(),
        }));
        calls.sort_by_key(|call| call.since);
        calls
    }

    pub(super) fn lost(&self, keeper: &Keeper) -> Vec<LostMessage> {
        let lost = self.0.iter().filter_map(|((_, id), Entry { message, call, since, .. })| {
            let loss = keeper.loss(*id)?;
            Some(LostMessage { message: message.clone(), call: Arc::clone(call), since: *since, loss })
        });
        lost.collect()
    }

    /// Returns true if a handler still runs for an earlier delivery of this message.
    ///
    /// Equal content is not enough, because a queue can hold the same message twice. The broker must also have taken
    /// the earlier delivery back. Its source knows that, or else the counts of the two deliveries differ.
    pub(super) fn has_earlier_delivery(&mut self, later: &InFlight, keeper: &Keeper) -> bool {
        let InFlight { message, hash, id, .. } = later;
        if !message.may_be_redelivered() {
            return false;
        }
        let counts = |message: &Message| (message.attempt(), message.unsettled_deliveries());
        let is_earlier = |((_, earlier), entry): &(&(u64, DeliveryId), &mut Entry)| {
            let has_ended = || !keeper.is_in_flight(*earlier);
            // Without ids, many messages can look the same, and only one of them is the later delivery.
            let is_taken = || entry.successor.is_some_and(|other| other != *id && keeper.is_in_flight(other));
            entry.message.body() == message.body()
                && match message.has_stored_id() {
                    true => {
                        entry.message.id() == message.id()
                            && (counts(&entry.message) != counts(message) || has_ended())
                    }
                    false => {
                        has_ended() && entry.message.fingerprint() == message.fingerprint() && !is_taken()
                    }
                }
        };
        let mut alike =
            self.0.range_mut((*hash, DeliveryId::default())..).take_while(|((other, _), _)| other == hash);
        alike.find(is_earlier).map(|(_, earlier)| earlier.successor = Some(*id)).is_some()
    }
}
