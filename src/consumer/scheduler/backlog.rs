//! Keeps received messages until they start: in order within a key, and in turns between keys.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The facts about a message that decide when it starts.
pub(in crate::consumer) struct Profile {
    pub(in crate::consumer) key: Option<Arc<str>>,
    pub(in crate::consumer) size: usize,
    /// The time that the message has waited in the source.
    pub(in crate::consumer) age: Duration,
    /// True if the message may be killing the process.
    pub(in crate::consumer) is_suspect: bool,
}

/// The place of a message in the scheduler. From its start until it is returned, it reserves the key.
pub(in crate::consumer) struct Ticket {
    /// Grows in the order of arrival.
    pub(super) number: u64,
    pub(super) profile: Profile,
    arrived_at: Instant,
    /// True if the message would lose its progress in the queue: its retries in place, or its turn to run alone.
    pub(super) is_pinned: bool,
}

impl Ticket {
    pub(in crate::consumer) fn has_key(&self) -> bool {
        self.profile.key.is_some()
    }
}

/// The messages that wait.
///
/// A key has a line exactly while its first message is in `ready`, is in `resting`, or has started. The line has the
/// later messages. `len` and `bytes` cover all three collections.
pub(super) struct Backlog<T> {
    ready: VecDeque<(Ticket, T)>,
    /// Messages that wait for a retry in place, by the end of their delay.
    resting: BTreeMap<(Instant, u64), (Ticket, T)>,
    lines: HashMap<Arc<str>, VecDeque<(Ticket, T)>>,
    arrivals: u64,
    len: usize,
    bytes: usize,
}

impl<T> Backlog<T> {
    pub(super) fn new() -> Self {
        Self {
            ready: VecDeque::new(),
            resting: BTreeMap::new(),
            lines: HashMap::new(),
            arrivals: 0,
            len: 0,
            bytes: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if a message with this profile would be the next one.
    pub(super) fn would_lead(&self, profile: &Profile) -> bool {
        self.ready.is_empty() && profile.key.as_ref().is_none_or(|key| !self.lines.contains_key(key))
    }

    pub(super) fn push(&mut self, profile: Profile, item: T, now: Instant) {
        self.arrivals += 1;
        self.len += 1;
        self.bytes += profile.size;
        let ticket = Ticket { number: self.arrivals, profile, arrived_at: now, is_pinned: false };
        if let Some(key) = &ticket.profile.key {
            if let Some(line) = self.lines.get_mut(key) {
                return line.push_back((ticket, item));
            }
            self.lines.insert(Arc::clone(key), VecDeque::new());
        }
        self.ready.push_back((ticket, item));
    }

    pub(super) fn peek(&self) -> Option<&Ticket> {
        self.ready.front().map(|(ticket, _)| ticket)
    }

    pub(super) fn pin_next(&mut self) {
        if let Some((ticket, _)) = self.ready.front_mut() {
            ticket.is_pinned = true;
        }
    }

    pub(super) fn pop(&mut self) -> Option<(Ticket, T)> {
        let (ticket, item) = self.ready.pop_front()?;
        self.len -= 1;
        self.bytes -= ticket.profile.size;
        Some((ticket, item))
    }

    /// Passes the key of a message to the next one, which goes behind the other keys.
    pub(super) fn pass_key(&mut self, ticket: &Ticket) {
        let Some(key) = &ticket.profile.key else { return };
        match self.lines.get_mut(key).and_then(VecDeque::pop_front) {
            Some(next) => self.ready.push_back(next),
            None => drop(self.lines.remove(key)),
        }
    }

    /// Lets a message that has started wait again, with its key.
    pub(super) fn rest(&mut self, mut ticket: Ticket, item: T, until: Instant) {
        (ticket.is_pinned, ticket.profile.is_suspect) = (true, false);
        self.len += 1;
        self.bytes += ticket.profile.size;
        self.resting.insert((until, ticket.number), (ticket, item));
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.resting.first_key_value().map(|((until, _), _)| *until)
    }

    pub(super) fn wake_due(&mut self, now: Instant) {
        while let Some(due) = self.resting.first_entry().filter(|entry| entry.key().0 <= now) {
            self.ready.push_back(due.remove());
        }
    }

    /// Returns the longest time since the fetch of a message that is not pinned.
    pub(super) fn longest_wait(&self, now: Instant) -> Duration {
        let firsts = self.lines.values().filter_map(VecDeque::front).chain(&self.ready);
        let unpinned = firsts.map(|(ticket, _)| ticket).filter(|ticket| !ticket.is_pinned);
        unpinned.map(|ticket| now - ticket.arrived_at + ticket.profile.age).max().unwrap_or_default()
    }

    /// Removes the messages in the order of their arrival. Keeps the first message of a key if it `stays`.
    pub(super) fn drain(&mut self, stays: impl Fn(&Ticket) -> bool) -> Vec<T> {
        let mut taken: Vec<_> = self.lines.values_mut().flat_map(take).collect();
        let (ready, resting);
        (self.ready, ready) = take(&mut self.ready).into_iter().partition(|(ticket, _)| stays(ticket));
        (self.resting, resting) =
            take(&mut self.resting).into_iter().partition(|(_, (ticket, _))| stays(ticket));
        for (ticket, item) in ready.into_iter().chain(resting.into_values()) {
            self.pass_key(&ticket);
            taken.push((ticket, item));
        }
        self.len -= taken.len();
        self.bytes -= taken.iter().map(|(ticket, _)| ticket.profile.size).sum::<usize>();
        taken.sort_by_key(|(ticket, _)| ticket.number);
        taken.into_iter().map(|(_, item)| item).collect()
    }
}
