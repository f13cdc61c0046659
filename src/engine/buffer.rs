//! Stores the deliveries of an engine, from their fetch until their settlement starts. Does no I/O.
//!
//! A delivery is first *ready*, which means that it waits for `receive`, and then *in flight*. A method that returns a
//! [`Claim`] by value hands the delivery over: the caller must settle it, or the message returns only when its lease or
//! its connection ends.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::mem::take;
use std::time::Instant;

use rustc_hash::FxHashMap;
use slab::Slab;

use crate::message::Message;
use crate::source::{Delivery, Receipt};

/// The broker's reservation of a message for this source.
#[derive(Clone)]
pub(super) struct Claim<T> {
    pub(super) token: T,
    /// The time at which the lease began or was renewed.
    pub(super) leased_at: Instant,
    /// True if a renewal has shown that the broker has taken the message back.
    pub(super) is_stale: bool,
}

impl<T> Claim<T> {
    pub(super) fn new(token: T, leased_at: Instant) -> Self {
        Self { token, leased_at, is_stale: false }
    }
}

/// A delivery in the buffer.
pub(super) struct Buffered<T> {
    pub(super) message: Message,
    pub(super) claim: Claim<T>,
    size: usize,
    /// The time of the fetch, or of the last call of [`Buffer::restart_waits`].
    pub(super) since: Instant,
    /// True for a retry that has waited in this process. The broker has an earlier attempt, so a requeue would lose this
    /// one.
    is_retry: bool,
}

/// The deliveries that wait for `receive`, and those in flight.
///
/// Receipts are numbered in the order of the queue, and `ready` is sorted by them. Each entry of `held` has its slot either in
/// `ready` or in `in_flight`, so it never moves. `bytes` is the size of all messages.
pub(super) struct Buffer<T> {
    held: Slab<Buffered<T>>,
    ready: VecDeque<(Receipt, usize)>,
    in_flight: FxHashMap<u64, usize>,
    bytes: usize,
}

impl<T> Buffer<T> {
    pub(super) fn new() -> Self {
        Self { held: Slab::new(), ready: VecDeque::new(), in_flight: FxHashMap::default(), bytes: 0 }
    }

    pub(super) fn ready(&self) -> usize {
        self.ready.len()
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    pub(super) fn len(&self) -> usize {
        self.held.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn waiting(&self) -> impl Iterator<Item = &Buffered<T>> {
        self.ready.iter().map(|(_, slot)| &self.held[*slot])
    }

    /// Returns the time since which the next message waits.
    pub(super) fn ready_since(&self) -> Option<Instant> {
        self.waiting().next().map(|held| held.since)
    }

    /// Returns the claim of the next message.
    pub(super) fn next_claim(&self) -> Option<&Claim<T>> {
        self.waiting().next().map(|held| &held.claim)
    }

    /// Returns the messages that [`take_prefetched`](Self::take_prefetched) would take.
    pub(super) fn prefetched(&self) -> impl Iterator<Item = &Message> {
        self.waiting().filter(|held| !held.is_retry).map(|held| &held.message)
    }

    #[inline]
    fn insert(&mut self, message: Message, claim: Claim<T>, since: Instant, is_retry: bool) -> usize {
        let size = message.size();
        self.bytes += size;
        self.held.insert(Buffered { message, claim, size, since, is_retry })
    }

    #[inline]
    fn take(&mut self, slot: usize) -> Buffered<T> {
        self.bytes -= self.held[slot].size;
        self.held.remove(slot)
    }

    /// Adds a ready message. Its receipt must be a new one.
    #[inline]
    pub(super) fn push(&mut self, receipt: Receipt, message: Message, claim: Claim<T>, now: Instant) {
        let slot = self.insert(message, claim, now, false);
        self.ready.push_back((receipt, slot));
    }

    /// Adds a retry that waits in this process. It counts as in flight until the caller [restores](Self::restore) it, when
    /// it is `due`.
    pub(super) fn hold(&mut self, receipt: &Receipt, message: Message, claim: Claim<T>, due: Instant) {
        let slot = self.insert(message, claim, due, true);
        self.in_flight.insert(receipt.number(), slot);
    }

    /// Returns a message in flight.
    pub(super) fn message(&self, receipt: &Receipt) -> Option<&Message> {
        self.in_flight.get(&receipt.number()).map(|slot| &self.held[*slot].message)
    }

    /// Returns the receipt of the message in flight, if there is exactly one.
    pub(super) fn only_in_flight(&self) -> Option<Receipt> {
        self.in_flight.keys().next().filter(|_| self.in_flight.len() == 1).copied().map(Receipt::numbered)
    }

    /// Puts the next message in flight. Forgets messages whose claim has ended.
    #[inline]
    pub(super) fn deliver(&mut self, is_valid: impl Fn(&Claim<T>) -> bool) -> Option<Delivery> {
        loop {
            let (receipt, slot) = self.ready.pop_front()?;
            let Buffered { message, claim, .. } = &self.held[slot];
            if is_valid(claim) {
                self.in_flight.insert(receipt.number(), slot);
                return Some(Delivery { message: message.clone(), receipt });
            }
            self.take(slot);
        }
    }

    /// Makes a message in flight ready again, at its former place.
    pub(super) fn restore(&mut self, receipt: Receipt) {
        if let Some(slot) = self.in_flight.remove(&receipt.number()) {
            let place = self.ready.partition_point(|(other, _)| other.number() < receipt.number());
            self.ready.insert(place, (receipt, slot));
        }
    }

    /// Puts the ready messages with a higher level first. Returns true if one has overtaken another.
    pub(super) fn sort(&mut self, level_of: impl Fn(&Message) -> u8) -> bool {
        if self.waiting().is_sorted_by_key(|held| Reverse(level_of(&held.message))) {
            return false;
        }
        let mut slots = Vec::from_iter(self.ready.drain(..).map(|(_, slot)| slot));
        slots.sort_by_cached_key(|slot| Reverse(level_of(&self.held[*slot].message)));
        // The first message stands for the longest wait.
        for pair in slots.windows(2).rev() {
            self.held[pair[0]].since = self.held[pair[0]].since.min(self.held[pair[1]].since);
        }
        self.ready.extend(slots.into_iter().map(|slot| (Receipt::new(), slot)));
        true
    }

    /// Removes a message in flight.
    #[inline]
    pub(super) fn remove(&mut self, receipt: &Receipt) -> Option<Buffered<T>> {
        self.in_flight.remove(&receipt.number()).map(|slot| self.take(slot))
    }

    /// Returns the claim that belongs to the number of a receipt.
    pub(super) fn claim(&mut self, number: u64) -> Option<&mut Claim<T>> {
        let slot = self.in_flight.get(&number).copied().or_else(|| {
            let place = self.ready.binary_search_by_key(&number, |(receipt, _)| receipt.number()).ok()?;
            Some(self.ready[place].1)
        })?;
        Some(&mut self.held[slot].claim)
    }

    /// Starts the wait of the ready messages again. Returns the numbers of their receipts.
    pub(super) fn restart_waits(&mut self, now: Instant) -> Vec<u64> {
        self.ready.iter().for_each(|(_, slot)| self.held[*slot].since = now);
        self.ready.iter().map(|(receipt, _)| receipt.number()).collect()
    }

    /// Forgets the messages in flight whose claim has ended.
    pub(super) fn forget_lost(&mut self, is_valid: impl Fn(&Claim<T>) -> bool) {
        let lost = Vec::from_iter(self.in_flight.extract_if(|_, slot| !is_valid(&self.held[*slot].claim)));
        for (_, slot) in lost {
            self.take(slot);
        }
    }

    pub(super) fn take_ready(&mut self) -> Vec<Claim<T>> {
        take(&mut self.ready).into_iter().map(|(_, slot)| self.take(slot).claim).collect()
    }

    /// Takes the ready messages, except retries, which would lose their attempt in the queue.
    pub(super) fn take_prefetched(&mut self) -> Vec<Claim<T>> {
        let retries;
        (retries, self.ready) =
            take(&mut self.ready).into_iter().partition(|(_, slot)| self.held[*slot].is_retry);
        let claims = self.take_ready();
        self.ready = retries;
        claims
    }

    /// Takes all messages, oldest first.
    pub(super) fn take_all(&mut self) -> Vec<Claim<T>> {
        let ready = self.take_ready();
        let mut in_flight = Vec::from_iter(take(&mut self.in_flight));
        in_flight.sort_unstable();
        in_flight.into_iter().map(|(_, slot)| self.take(slot).claim).chain(ready).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{Buffer, Claim, Receipt};
    use crate::clock::{Clock, SystemClock};
    use crate::message::Message;

    /// Returns a buffer with the tokens 0 to 4. Each message has 10 bytes.
    fn buffer() -> Buffer<u32> {
        let (mut buffer, now) = (Buffer::new(), SystemClock.now());
        for token in 0..5 {
            buffer.push(Receipt::new(), Message::new("12345678").with_id("id"), Claim::new(token, now), now);
        }
        buffer
    }

    #[test]
    fn each_removal_frees_the_bytes_of_a_message() {
        let mut buffer = buffer();
        let second = buffer.deliver(|claim| claim.token > 0).unwrap();
        let _third = buffer.deliver(|_| true).unwrap();
        assert_eq!((buffer.ready(), buffer.in_flight(), buffer.bytes()), (2, 2, 40));
        assert_eq!(buffer.remove(&second.receipt).unwrap().claim.token, 1);
        assert!(buffer.remove(&second.receipt).is_none());
        buffer.forget_lost(|_| false);
        assert_eq!(buffer.bytes(), 20);
        assert_eq!((buffer.take_ready().len(), buffer.bytes()), (2, 0));
    }

    #[test]
    fn restored_messages_keep_their_place() {
        let mut buffer = buffer();
        let [first, second] = [(); 2].map(|()| buffer.deliver(|_| true).unwrap().receipt);
        buffer.restore(first);
        buffer.restore(second);
        let numbers = buffer.restart_waits(SystemClock.now()).into_iter();
        let tokens: Vec<_> = numbers.map(|number| buffer.claim(number).unwrap().token).collect();
        assert_eq!(tokens, [0, 1, 2, 3, 4]);
    }
}
