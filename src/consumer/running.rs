//! The calls of the handler that run, to report those that hang and to recognize their messages.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::in_flight::InFlight;
use super::scheduler::Batch;
use crate::message::Message;
use crate::source::WeakLease;

/// The messages in running calls. Its lock is taken before that of a lease, and never with that of the scheduler.
pub(super) struct Running {
    handler: Arc<str>,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    /// The key is the [quick hash](Message::quick_hash) of the message, and a serial number.
    by_message: BTreeMap<(u64, u64), Entry>,
    serial: u64,
}

struct Entry {
    message: Message,
    lease: WeakLease,
    /// The start of the call, for its first message only.
    since: Option<Instant>,
    /// The later delivery of the message that waits for this call.
    successor: Option<WeakLease>,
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

/// Removes a call when it ends or is dropped.
pub(super) struct Registration<'a> {
    running: &'a Running,
    since: Instant,
    keys: Batch<(u64, u64)>,
}

impl Running {
    pub(super) fn new(handler: Arc<str>) -> Self {
        Self { handler, entries: Mutex::default() }
    }

    /// Begins a call without messages.
    pub(super) fn begin(&self, now: Instant) -> Registration<'_> {
        Registration { running: self, since: now, keys: Batch::new() }
    }

    /// Returns the calls, oldest first.
    pub(super) fn calls(&self) -> Vec<RunningCall> {
        let call = |Entry { message, since, .. }: &Entry| {
            Some(RunningCall {
                since: (*since)?,
                handler: Arc::clone(&self.handler),
                message: message.clone(),
            })
        };
        let mut calls: Vec<_> = self.lock().by_message.values().filter_map(call).collect();
        calls.sort_by_key(|call| call.since);
        calls
    }

    /// Returns true if a handler still runs for an earlier delivery of this message.
    ///
    /// Equal content is not enough, because a queue can hold the same message twice. The broker must also have taken
    /// the earlier delivery back. Its source knows that, or else the counts of the two deliveries differ.
    pub(super) fn has_earlier_delivery(&self, InFlight { message, lease, .. }: &InFlight) -> bool {
        if !message.may_be_redelivered() {
            return false;
        }
        let (mut entries, hash) = (self.lock(), message.quick_hash());
        let counts = |message: &Message| (message.attempt(), message.unsettled_deliveries());
        let is_earlier = |entry: &&mut Entry| {
            let has_ended = || !entry.lease.is_in_flight();
            // Without ids, many messages can look the same, and only one of them is the later delivery.
            let is_taken = || {
                entry.successor.as_ref().is_some_and(|other| !other.is_view_of(lease) && other.is_in_flight())
            };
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
        let mut alike = entries.by_message.range_mut((hash, 0)..=(hash, u64::MAX)).map(|(_, entry)| entry);
        alike.find(is_earlier).map(|earlier| earlier.successor = Some(lease.downgrade())).is_some()
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Registration<'_> {
    pub(super) fn add(&mut self, InFlight { message, lease, .. }: &InFlight) {
        let mut entries = self.running.lock();
        entries.serial += 1;
        let (key, since) =
            ((message.quick_hash(), entries.serial), self.keys.is_empty().then_some(self.since));
        let entry = Entry { message: message.clone(), lease: lease.downgrade(), since, successor: None };
        entries.by_message.insert(key, entry);
        self.keys.push(key);
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut entries = self.running.lock();
        for key in &self.keys {
            entries.by_message.remove(key);
        }
    }
}
