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
    /// True if this consumer has offered the message to others, and none has taken it.
    pub(in crate::consumer) was_offered: bool,
    pub(in crate::consumer) may_be_offered: bool,
    /// The size of its batch, if that must be smaller than usual.
    pub(in crate::consumer) small_batch: Option<usize>,
}

/// The place of a message in the scheduler. From its start until it is returned, it takes a turn of its key.
pub(in crate::consumer) struct Ticket {
    /// Grows in the order of arrival.
    pub(super) number: u64,
    pub(super) profile: Profile,
    pub(super) arrived_at: Instant,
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
/// A message takes a turn of its key while it is ready, resting or started. A key has a line exactly while one of its
/// turns is taken. Messages wait in a line only while all turns are. `len` and `bytes` cover all collections.
pub(super) struct Backlog<T> {
    ready: VecDeque<(Ticket, T)>,
    /// Ready messages that need a small batch. They start first, so that they do not split the batches of the others.
    ready_small: VecDeque<(Ticket, T)>,
    /// Messages that wait for a retry in place, by the end of their delay.
    resting: BTreeMap<(Instant, u64), (Ticket, T)>,
    lines: HashMap<Arc<str>, Line<T>>,
    turns_per_key: usize,
    arrivals: u64,
    len: usize,
    bytes: usize,
}

struct Line<T> {
    taken_turns: usize,
    waiting: VecDeque<(Ticket, T)>,
}

impl<T> Backlog<T> {
    pub(super) fn new(turns_per_key: usize) -> Self {
        Self {
            ready: VecDeque::new(),
            ready_small: VecDeque::new(),
            resting: BTreeMap::new(),
            lines: HashMap::new(),
            turns_per_key,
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

    /// Returns the number of messages that wait neither for their key nor for a retry.
    pub(super) fn ready(&self) -> usize {
        self.ready.len() + self.ready_small.len()
    }

    /// Returns the number of messages that wait for their key.
    pub(super) fn behind_keys(&self) -> usize {
        self.len - self.ready() - self.resting.len()
    }

    /// Returns true if a message with this profile would be the next one.
    pub(super) fn would_lead(&self, profile: &Profile) -> bool {
        let line = profile.key.as_ref().and_then(|key| self.lines.get(key));
        self.ready() == 0 && line.is_none_or(|line| line.taken_turns < self.turns_per_key)
    }

    pub(super) fn push(&mut self, profile: Profile, item: T, now: Instant) {
        self.arrivals += 1;
        self.len += 1;
        self.bytes += profile.size;
        let ticket = Ticket { number: self.arrivals, profile, arrived_at: now, is_pinned: false };
        if let Some(key) = &ticket.profile.key {
            let empty = || Line { taken_turns: 0, waiting: VecDeque::new() };
            let line = self.lines.entry(Arc::clone(key)).or_insert_with(empty);
            if line.taken_turns == self.turns_per_key {
                return line.waiting.push_back((ticket, item));
            }
            line.taken_turns += 1;
        }
        self.push_ready((ticket, item));
    }

    fn push_ready(&mut self, (ticket, item): (Ticket, T)) {
        if ticket.profile.small_batch.is_some() { &mut self.ready_small } else { &mut self.ready }
            .push_back((ticket, item));
    }

    pub(super) fn peek(&self) -> Option<&Ticket> {
        self.ready_small.front().or(self.ready.front()).map(|(ticket, _)| ticket)
    }

    /// Returns the number of messages for the next batch, if it must be a small one.
    pub(super) fn small_batch(&self) -> Option<usize> {
        let sizes = || self.ready_small.iter().map(|(ticket, _)| ticket.profile.small_batch);
        let size = sizes().next()??;
        Some(sizes().take(size).take_while(|other| *other == Some(size)).count())
    }

    pub(super) fn pin_next(&mut self) {
        if let Some((ticket, _)) = self.ready_small.front_mut().or(self.ready.front_mut()) {
            ticket.is_pinned = true;
        }
    }

    pub(super) fn pop(&mut self) -> Option<(Ticket, T)> {
        let (ticket, item) = self.ready_small.pop_front().or_else(|| self.ready.pop_front())?;
        self.len -= 1;
        self.bytes -= ticket.profile.size;
        Some((ticket, item))
    }

    /// Passes the turn of a message to the next one of its key, which goes behind the other keys.
    pub(super) fn pass_key(&mut self, ticket: &Ticket) {
        let Some(key) = &ticket.profile.key else { return };
        let Some(line) = self.lines.get_mut(key) else { return };
        match line.waiting.pop_front() {
            Some(next) => self.push_ready(next),
            None if line.taken_turns > 1 => line.taken_turns -= 1,
            None => drop(self.lines.remove(key)),
        }
    }

    /// Lets a message that has started wait again, with its key.
    pub(super) fn rest(&mut self, mut ticket: Ticket, item: T, small_batch: Option<usize>, until: Instant) {
        (ticket.is_pinned, ticket.profile.is_suspect, ticket.profile.small_batch) =
            (true, false, small_batch);
        self.len += 1;
        self.bytes += ticket.profile.size;
        self.resting.insert((until, ticket.number), (ticket, item));
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.resting.first_key_value().map(|((until, _), _)| *until)
    }

    pub(super) fn wake_due(&mut self, now: Instant) {
        while let Some(due) = self.resting.first_entry().filter(|entry| entry.key().0 <= now) {
            let due = due.remove();
            self.push_ready(due);
        }
    }

    /// Returns the longest time since the fetch of a message that is not pinned.
    pub(super) fn longest_wait(&self, now: Instant) -> Duration {
        let firsts = self.lines.values().filter_map(|line| line.waiting.front());
        let unpinned = firsts
            .chain(&self.ready)
            .chain(&self.ready_small)
            .map(|(ticket, _)| ticket)
            .filter(|ticket| !ticket.is_pinned);
        unpinned.map(|ticket| now - ticket.arrived_at + ticket.profile.age).max().unwrap_or_default()
    }

    /// Removes the messages in the order of their arrival. Keeps a message that has a turn if it `stays`.
    pub(super) fn drain(&mut self, stays: impl Fn(&Ticket) -> bool) -> Vec<T> {
        let mut taken: Vec<_> = self.lines.values_mut().flat_map(|line| take(&mut line.waiting)).collect();
        let (ready, small, resting);
        (self.ready_small, small) =
            take(&mut self.ready_small).into_iter().partition(|(ticket, _)| stays(ticket));
        (self.ready, ready) = take(&mut self.ready).into_iter().partition(|(ticket, _)| stays(ticket));
        (self.resting, resting) =
            take(&mut self.resting).into_iter().partition(|(_, (ticket, _))| stays(ticket));
        for (ticket, item) in ready.into_iter().chain(small).chain(resting.into_values()) {
            self.pass_key(&ticket);
            taken.push((ticket, item));
        }
        self.remove(taken)
    }

    /// Removes the newer half of the messages of each key and of the ready ones, but at most `max` messages.
    pub(super) fn take_surplus(&mut self, max: usize) -> Vec<T> {
        let newer_half = |waiting: &VecDeque<(Ticket, T)>| {
            let candidates = waiting.iter().rev().map(|(ticket, _)| ticket);
            let candidates = candidates.filter(|ticket| !ticket.is_pinned && ticket.profile.may_be_offered);
            candidates.take(waiting.len() / 2).map(|ticket| ticket.number).collect::<Vec<_>>()
        };
        let queues = self.lines.values().map(|line| &line.waiting).chain([&self.ready]);
        let mut numbers: Vec<_> = queues.flat_map(newer_half).collect();
        numbers.sort_unstable();
        let numbers = &numbers[numbers.len().saturating_sub(max)..];
        let split = |waiting: &mut VecDeque<(Ticket, T)>| {
            let (going, staying): (VecDeque<_>, _) = take(waiting)
                .into_iter()
                .partition(|(ticket, _)| numbers.binary_search(&ticket.number).is_ok());
            *waiting = staying;
            going
        };
        let mut taken: Vec<_> = self.lines.values_mut().flat_map(|line| split(&mut line.waiting)).collect();
        for (ticket, item) in split(&mut self.ready) {
            self.pass_key(&ticket);
            taken.push((ticket, item));
        }
        self.remove(taken)
    }

    /// Subtracts messages that have left their collection. Returns them in the order of their arrival.
    fn remove(&mut self, mut taken: Vec<(Ticket, T)>) -> Vec<T> {
        self.len -= taken.len();
        self.bytes -= taken.iter().map(|(ticket, _)| ticket.profile.size).sum::<usize>();
        taken.sort_by_key(|(ticket, _)| ticket.number);
        taken.into_iter().map(|(_, item)| item).collect()
    }
}
