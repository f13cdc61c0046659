//! Holds the deliveries of a source, from their fetch until their settlement starts.

use std::collections::VecDeque;
use std::mem::take;
use std::time::Instant;

use rustc_hash::FxHashMap;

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

pub(super) struct Held<T> {
    pub(super) message: Message,
    pub(super) claim: Claim<T>,
    size: usize,
    /// The time of the fetch, or of the last call of [`Buffer::keep`].
    pub(super) since: Instant,
    /// True if the broker has an earlier attempt of the message.
    is_retry: bool,
}

/// The deliveries that wait for `receive`, and those in flight.
///
/// Receipts are numbered in the order of the queue, and `ready` is sorted by them. `bytes` is the size of all messages.
pub(super) struct Buffer<T> {
    ready: VecDeque<(Receipt, Held<T>)>,
    in_flight: FxHashMap<u64, Held<T>>,
    bytes: usize,
}

impl<T> Buffer<T> {
    pub(super) fn new() -> Self {
        Self { ready: VecDeque::new(), in_flight: FxHashMap::default(), bytes: 0 }
    }

    pub(super) fn ready(&self) -> usize {
        self.ready.len()
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    pub(super) fn len(&self) -> usize {
        self.ready() + self.in_flight()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the time since which the next message waits.
    pub(super) fn ready_since(&self) -> Option<Instant> {
        self.ready.front().map(|(_, held)| held.since)
    }

    /// Returns the claim of the next message.
    pub(super) fn next_claim(&self) -> Option<&Claim<T>> {
        self.ready.front().map(|(_, held)| &held.claim)
    }

    /// Returns the messages that [`take_prefetched`](Self::take_prefetched) would take.
    pub(super) fn prefetched(&self) -> impl Iterator<Item = &Message> {
        self.ready.iter().filter(|(_, held)| !held.is_retry).map(|(_, held)| &held.message)
    }

    pub(super) fn push(&mut self, message: Message, claim: Claim<T>, now: Instant) {
        let size = message.size();
        self.bytes += size;
        self.ready.push_back((Receipt::new(), Held { message, claim, size, since: now, is_retry: false }));
    }

    /// Puts a message in flight that is [restored](Self::restore) when it is `due`.
    pub(super) fn hold(&mut self, message: Message, claim: Claim<T>, due: Instant) -> Receipt {
        let (receipt, size) = (Receipt::new(), message.size());
        self.bytes += size;
        self.in_flight.insert(receipt.number(), Held { message, claim, size, since: due, is_retry: true });
        receipt
    }

    /// Returns a message in flight.
    pub(super) fn message(&self, receipt: &Receipt) -> Option<&Message> {
        self.in_flight.get(&receipt.number()).map(|held| &held.message)
    }

    /// Returns the receipt of the message in flight, if there is exactly one.
    pub(super) fn only_in_flight(&self) -> Option<Receipt> {
        self.in_flight.keys().next().filter(|_| self.in_flight.len() == 1).copied().map(Receipt::numbered)
    }

    /// Puts the next message in flight. Forgets messages whose claim has ended.
    pub(super) fn deliver(&mut self, is_valid: impl Fn(&Claim<T>) -> bool) -> Option<Delivery> {
        loop {
            let (receipt, held) = self.ready.pop_front()?;
            if is_valid(&held.claim) {
                let message = held.message.clone();
                self.in_flight.insert(receipt.number(), held);
                return Some(Delivery { message, receipt });
            }
            self.bytes -= held.size;
        }
    }

    /// Makes a message in flight ready again, at its former place.
    pub(super) fn restore(&mut self, receipt: Receipt) {
        if let Some(held) = self.in_flight.remove(&receipt.number()) {
            let place = self.ready.partition_point(|(other, _)| other.number() < receipt.number());
            self.ready.insert(place, (receipt, held));
        }
    }

    /// Removes a message in flight.
    pub(super) fn remove(&mut self, receipt: &Receipt) -> Option<Held<T>> {
        self.in_flight.remove(&receipt.number()).inspect(|held| self.bytes -= held.size)
    }

    /// Returns the claim that belongs to the number of a receipt.
    pub(super) fn claim(&mut self, number: u64) -> Option<&mut Claim<T>> {
        let held = self.in_flight.get_mut(&number).or_else(|| {
            let place = self.ready.binary_search_by_key(&number, |(receipt, _)| receipt.number()).ok()?;
            Some(&mut self.ready[place].1)
        })?;
        Some(&mut held.claim)
    }

    /// Starts the wait of the ready messages again. Returns the numbers of their receipts.
    pub(super) fn keep(&mut self, now: Instant) -> Vec<u64> {
        self.ready.iter_mut().for_each(|(_, held)| held.since = now);
        self.ready.iter().map(|(receipt, _)| receipt.number()).collect()
    }

    /// Forgets the messages in flight whose claim has ended.
    pub(super) fn forget_lost(&mut self, is_valid: impl Fn(&Claim<T>) -> bool) {
        self.in_flight.retain(|_, held| {
            let stays = is_valid(&held.claim);
            self.bytes -= if stays { 0 } else { held.size };
            stays
        });
    }

    pub(super) fn take_ready(&mut self) -> Vec<Claim<T>> {
        self.bytes -= self.ready.iter().map(|(_, held)| held.size).sum::<usize>();
        self.ready.drain(..).map(|(_, held)| held.claim).collect()
    }

    /// Takes the ready messages, except retries, which would lose their attempt in the queue.
    pub(super) fn take_prefetched(&mut self) -> Vec<Claim<T>> {
        let retries;
        (retries, self.ready) = take(&mut self.ready).into_iter().partition(|(_, held)| held.is_retry);
        let claims = self.take_ready();
        self.ready = retries;
        claims
    }

    /// Takes all messages, oldest first.
    pub(super) fn take_all(&mut self) -> Vec<Claim<T>> {
        let ready = self.take_ready();
        self.bytes = 0;
        let mut in_flight = Vec::from_iter(take(&mut self.in_flight));
        in_flight.sort_unstable_by_key(|(number, _)| *number);
        in_flight.into_iter().map(|(_, held)| held.claim).chain(ready).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{Buffer, Claim};
    use crate::clock::{Clock, SystemClock};
    use crate::message::Message;

    /// Returns a buffer with the tokens 0 to 4. Each message has 10 bytes.
    fn buffer() -> Buffer<u32> {
        let (mut buffer, now) = (Buffer::new(), SystemClock.now());
        for token in 0..5 {
            buffer.push(Message::new("12345678").with_id("id"), Claim::new(token, now), now);
        }
        buffer
    }

    #[test]
    fn each_way_out_frees_the_bytes_of_a_message() {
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
        let numbers = buffer.keep(SystemClock.now()).into_iter();
        let tokens: Vec<_> = numbers.map(|number| buffer.claim(number).unwrap().token).collect();
        assert_eq!(tokens, [0, 1, 2, 3, 4]);
    }
}
