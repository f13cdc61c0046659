//! Decides which waiting messages form the next batch, and when it leaves.

use std::collections::{BTreeMap, HashSet};
use std::mem::replace;
use std::time::{Duration, Instant};

use crate::clock::after;

/// The number of waiting messages among which a batch looks for those whose group is not in flight.
const LOOKAHEAD: usize = 2_000;

/// A message that waits for a batch.
pub(crate) trait Item: Send + Sync + 'static {
    /// Returns its share of [`Limits::bytes`].
    fn bytes(&self) -> usize;

    /// Returns the group within which the message must keep its order, if any. At most one batch in flight has messages
    /// of a group.
    fn group(&self) -> Option<&str> {
        None
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// The number of messages in a batch.
    pub(crate) messages: usize,
    /// The size of a batch. A larger message is sent alone.
    pub(crate) bytes: usize,
    /// The number of batches in flight.
    pub(crate) batches: usize,
    /// The number of messages in flight until the broker has shown that it is fast enough for more.
    pub(crate) first_capacity: usize,
}

/// Names a waiting message. Later messages have higher numbers.
pub(super) type Ticket = u64;

pub(super) struct Batch<I, C> {
    pub(super) items: Vec<I>,
    /// The caller of each item, with the end of its timeout. These times never fall.
    pub(super) callers: Vec<(C, Instant)>,
    pub(super) sent_at: Instant,
}

struct Entry<I, C> {
    item: I,
    caller: C,
    since: Instant,
}

/// The messages that wait, each with a value `C` of its caller, and the count of the batches in flight.
///
/// While there are any, one task runs. Each batch from [`take`](Self::take) must end in [`finish`](Self::finish).
pub(super) struct Backlog<I, C> {
    limits: Limits,
    timeout: Duration,
    /// The number of messages in flight from which no batch starts. It keeps them within their timeout.
    capacity: usize,
    /// The number of messages in flight.
    unconfirmed: usize,
    waiting: BTreeMap<Ticket, Entry<I, C>>,
    waiting_bytes: usize,
    next_ticket: Ticket,
    /// The number of batches in flight.
    in_flight: usize,
    groups_in_flight: HashSet<String>,
    /// The time at which a batch last stored a message.
    confirmed_at: Instant,
    has_task: bool,
}

impl<I: Item, C> Backlog<I, C> {
    pub(super) fn new(limits: Limits, timeout: Duration, now: Instant) -> Self {
        Self {
            limits,
            timeout,
            capacity: limits.first_capacity,
            unconfirmed: 0,
            waiting: BTreeMap::new(),
            waiting_bytes: 0,
            next_ticket: 0,
            in_flight: 0,
            groups_in_flight: HashSet::new(),
            confirmed_at: now,
            has_task: false,
        }
    }

    pub(super) fn push(&mut self, item: I, caller: C, now: Instant) -> Ticket {
        self.waiting_bytes += item.bytes();
        self.waiting.insert(self.next_ticket, Entry { item, caller, since: now });
        self.next_ticket += 1;
        self.next_ticket - 1
    }

    pub(super) fn next_ticket(&self) -> Ticket {
        self.next_ticket
    }

    pub(super) fn has_task(&self) -> bool {
        self.has_task
    }

    /// Returns true if the caller must start the task.
    pub(super) fn start(&mut self) -> bool {
        !replace(&mut self.has_task, true)
    }

    /// Returns true if the task must end.
    pub(super) fn stop_if_idle(&mut self) -> bool {
        self.has_task = self.in_flight > 0 || !self.waiting.is_empty();
        !self.has_task
    }

    /// Forgets a task that was stopped, with its batches. Returns the callers that still wait.
    pub(super) fn reset(&mut self) -> Vec<C> {
        (self.has_task, self.in_flight, self.unconfirmed) = (false, 0, 0);
        self.groups_in_flight.clear();
        self.remove_before(self.next_ticket)
    }

    /// Returns the end of the timeout of a message, if it still waits.
    pub(super) fn end_of(&self, ticket: Ticket) -> Option<Instant> {
        self.waiting.get(&ticket).map(|entry| self.end(entry))
    }

    /// The timeout starts again with each confirmation. So a burst does not exceed it.
    fn end(&self, entry: &Entry<I, C>) -> Instant {
        after(entry.since.max(self.confirmed_at), self.timeout)
    }

    fn remove(&mut self, ticket: Ticket) -> Option<Entry<I, C>> {
        self.waiting.remove(&ticket).inspect(|entry| self.waiting_bytes -= entry.item.bytes())
    }

    /// Removes a message. Returns false if it no longer waits.
    pub(super) fn withdraw(&mut self, ticket: Ticket) -> bool {
        self.remove(ticket).is_some()
    }

    pub(super) fn remove_before(&mut self, ticket: Ticket) -> Vec<C> {
        let later = self.waiting.split_off(&ticket);
        let removed = replace(&mut self.waiting, later);
        self.waiting_bytes -= removed.values().map(|entry| entry.item.bytes()).sum::<usize>();
        removed.into_values().map(|entry| entry.caller).collect()
    }

    /// Returns the number of messages in a full batch. Two fit the capacity, so that the broker always has work.
    fn size(&self) -> usize {
        self.limits.messages.min(self.capacity.div_ceil(2))
    }

    /// Returns the number of messages for which another batch is worth its cost: 1 for the first two in flight, and
    /// four times as many for each further one. So few messages never wait, and many fill their batches.
    fn threshold(&self) -> usize {
        let exponent = u32::try_from(self.in_flight.saturating_sub(1)).unwrap_or(u32::MAX);
        4_usize.saturating_pow(exponent).min(self.size())
    }

    /// Returns true if a batch is due, unless the groups of its messages are in flight.
    pub(super) fn may_send(&self) -> bool {
        self.in_flight < self.limits.batches
            && self.unconfirmed < self.capacity
            && (self.waiting.len() >= self.threshold() || self.waiting_bytes >= self.limits.bytes)
    }

    /// Returns the next batch, if one is due.
    pub(super) fn take(&mut self, now: Instant) -> Option<Batch<I, C>> {
        let is_free = |item: &I| item.group().is_none_or(|group| !self.groups_in_flight.contains(group));
        let (mut tickets, mut bytes) = (Vec::new(), 0);
        // The caller of a late message is about to withdraw it.
        let in_time = self.waiting.iter().skip_while(|(_, entry)| self.end(entry) <= now);
        let free = in_time.take(LOOKAHEAD).filter(|(_, entry)| is_free(&entry.item));
        for (ticket, entry) in free.take(self.size()) {
            bytes += entry.item.bytes();
            if bytes > self.limits.bytes && !tickets.is_empty() {
                break;
            }
            tickets.push(*ticket);
        }
        // `may_send` counts all waiting messages. Without the late ones and those of busy groups, too few may be left.
        if !self.may_send() || tickets.len() < self.threshold() && bytes < self.limits.bytes {
            return None;
        }
        self.in_flight += 1;
        self.unconfirmed += tickets.len();
        let mut batch = Batch { items: Vec::new(), callers: Vec::new(), sent_at: now };
        for ticket in tickets {
            let Some(entry) = self.remove(ticket) else { continue };
            self.groups_in_flight.extend(entry.item.group().map(str::to_owned));
            let end = self.end(&entry);
            batch.callers.push((entry.caller, end));
            batch.items.push(entry.item);
        }
        Some(batch)
    }

    /// Ends a batch, and adapts the capacity to the time that it took.
    ///
    /// A slow batch lowers the capacity. A fast one raises it, but only if it stored a message, and if the load fills at
    /// least half of the capacity.
    pub(super) fn finish(&mut self, items: &[I], is_confirmed: bool, sent_at: Instant, now: Instant) {
        self.in_flight -= 1;
        for group in items.iter().filter_map(Item::group) {
            self.groups_in_flight.remove(group);
        }
        if is_confirmed {
            self.confirmed_at = now;
        }
        let (took, is_needed) = (
            now.saturating_duration_since(sent_at),
            self.unconfirmed + self.waiting.len() >= self.capacity / 2,
        );
        self.unconfirmed -= items.len();
        if took > self.timeout / 4 {
            self.capacity = self.capacity.saturating_sub(items.len()).max(self.limits.first_capacity);
        } else if took < self.timeout / 16 && is_needed && is_confirmed {
            // In one round trip, the capacity grows fourfold or twofold. So a batch stays within an eighth of the limit.
            let added = if took < self.timeout / 32 { 3 * items.len() } else { items.len() };
            self.capacity = (self.capacity + added).min(self.limits.messages * self.limits.batches);
        }
    }
}
