//! Passes once through a dead-letter queue with a source.
//!
//! A requeued dead letter would arrive again at once. So those that stay are held, and the oldest of them make room by
//! moving to the end of the queue. At last, the others follow them, so that a limit still deletes the oldest first. Those of
//! other queues are held for as long as possible, because they have other readers.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};

use super::overrun::Overrun;
use super::stock::Stock;
use crate::clock::{Clock, after, within};
use crate::error::Result;
use crate::message::Message;
use crate::operations::conditions::fingerprint;
use crate::source::{DeadLetter, Delivery, Health, MessageSource, Nack};

/// The limits for held dead letters.
const MAX_HELD: usize = 1_000;
const MAX_HELD_BYTES: usize = 32 << 20;
const MAX_HELD_TIME: Duration = Duration::from_secs(600);
const MAX_NEIGHBOURS: usize = 10_000;

/// A pass ends early if no dead letter arrives for this time, because another consumer took the rest.
const IDLE_LIMIT: Duration = Duration::from_secs(10);

/// The causes of messages that the broker has dead-lettered. A copy would lack the origin that the broker has recorded.
const CAUSES_OF_BROKERS: [&str; 6] =
    ["rejected", "expired", "maxlen", "delivery_limit", "max_receive_count", "unknown"];

struct Held {
    delivery: Delivery,
    fingerprint: u64,
    since: Instant,
}

pub(super) struct Pass<'a> {
    source: &'a dyn MessageSource,
    clock: &'a dyn Clock,
    total: u64,
    unseen: u64,
    /// The dead letters that stay, oldest first, and their total size.
    held: VecDeque<Held>,
    held_bytes: usize,
    neighbours: Vec<Delivery>,
    neighbour_bytes: usize,
    renewed_at: Instant,
    /// The fingerprints of the dead letters that were moved to the end, and how many of them have just arrived in a
    /// row.
    moved: HashSet<u64>,
    repeats: u64,
    /// True if the unseen dead letters cannot be reached.
    is_stuck: bool,
    /// Set while the pass must look beyond a count that lags.
    overrun: Option<Overrun>,
}

impl<'a> Pass<'a> {
    pub(super) fn new(source: &'a dyn MessageSource, clock: &'a dyn Clock, stock: Stock) -> Self {
        Self {
            source,
            clock,
            total: stock.known,
            unseen: stock.known,
            held: VecDeque::new(),
            held_bytes: 0,
            neighbours: Vec::new(),
            neighbour_bytes: 0,
            renewed_at: clock.now(),
            moved: HashSet::new(),
            repeats: 0,
            is_stuck: false,
            overrun: stock.lags.then(|| Overrun::new(clock.wall())),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.unseen == 0 && self.overrun.is_none()
    }

    /// Returns true for a dead letter beyond the count that has arrived since the start.
    pub(super) fn is_newcomer(&self, message: &Message) -> bool {
        self.unseen == 0
            && self.overrun.as_ref().is_some_and(|overrun| {
                overrun.is_newcomer(message) || self.moved.contains(&fingerprint(message))
            })
    }

    /// Holds a newcomer until the end, without counting it.
    pub(super) fn skip(&mut self, delivery: Delivery) {
        self.neighbour_bytes += delivery.message.size();
        self.neighbours.push(delivery);
        self.is_stuck = self.neighbours.len() >= MAX_NEIGHBOURS;
        self.overrun.take_if(|overrun| overrun.ends_at_newcomer(self.clock.now()));
    }

    /// Notes that no further dead letter arrives. Returns true if that completes the pass.
    pub(super) fn run_dry(&mut self) -> bool {
        self.overrun.take_if(|_| !self.is_stuck && self.source.health() == Health::Ready);
        self.is_complete()
    }

    /// Returns the next delivery, or `None` if the pass cannot get any further. Cancel safe.
    pub(super) async fn receive(&self) -> Result<Option<Delivery>> {
        if self.is_stuck {
            return Ok(None);
        }
        // Dead letters that stay must return before their leases end.
        let lease = self.source.capabilities().lease.filter(|_| self.held.len() + self.neighbours.len() > 0);
        let limit = if self.unseen == 0 { Overrun::QUIET } else { IDLE_LIMIT };
        let limit = lease.map_or(limit, |lease| limit.min(lease / 4));
        within(self.clock, limit, self.source.receive()).await.transpose()
    }

    /// Counts a dead letter that leaves the queue.
    pub(super) fn take(&mut self, message: &Message) {
        if let Some(overrun) = &mut self.overrun {
            overrun.note_taken(message);
        }
        self.count_seen();
    }

    fn count_seen(&mut self) {
        self.unseen = self.unseen.saturating_sub(1);
        self.repeats = 0;
        self.overrun.iter_mut().for_each(Overrun::note_progress);
    }

    /// Keeps a dead letter in the queue. Returns false if the pass has seen it before.
    pub(super) fn keep(&mut self, delivery: Delivery) -> bool {
        let fingerprint = fingerprint(&delivery.message);
        let is_new = !self.moved.remove(&fingerprint);
        if is_new {
            self.count_seen();
        } else {
            self.repeats += 1;
            self.is_stuck = self.repeats > self.total;
        }
        self.held_bytes += delivery.message.size();
        self.held.push_back(Held { delivery, fingerprint, since: self.clock.now() });
        is_new
    }

    /// Like [`keep`](Self::keep), for a dead letter of another queue.
    pub(super) fn keep_neighbour(&mut self, delivery: Delivery) -> bool {
        if self.neighbours.len() >= MAX_NEIGHBOURS || self.neighbour_bytes >= MAX_HELD_BYTES {
            let is_copyable = |letter: DeadLetter| {
                !letter.queue.is_empty() && !CAUSES_OF_BROKERS.contains(&letter.cause.code())
            };
            if DeadLetter::of(&delivery.message).is_some_and(is_copyable) {
                return self.keep(delivery);
            }
            self.is_stuck = self.neighbours.len() >= MAX_NEIGHBOURS;
        }
        self.neighbour_bytes += delivery.message.size();
        self.count_seen();
        self.neighbours.push(delivery);
        true
    }

    /// Returns a held dead letter that must move to the end of the queue now.
    pub(super) fn take_overdue(&mut self) -> Option<Delivery> {
        let is_late = after(self.held.front()?.since, self.max_held_time()) <= self.clock.now();
        let follows_older = self.is_complete() && !self.moved.is_empty();
        if !is_late && !follows_older && self.held.len() <= MAX_HELD && self.held_bytes <= MAX_HELD_BYTES {
            return None;
        }
        let Held { mut delivery, fingerprint: mut moved, .. } = self.held.pop_front()?;
        self.held_bytes -= delivery.message.size();
        // Equal dead letters without an id would be taken for the copy, so it gets a new id.
        if delivery.message.is_unnamed() && self.held.iter().any(|other| other.fingerprint == moved) {
            delivery.message = delivery.message.into_copy();
            moved = fingerprint(&delivery.message);
        }
        self.moved.insert(moved);
        Some(delivery)
    }

    /// Renews the leases of the neighbours, if it is time.
    pub(super) async fn renew(&mut self) -> Result<()> {
        if self.clock.now() < after(self.renewed_at, self.max_held_time() / 2) {
            return Ok(());
        }
        self.renewed_at = self.clock.now();
        try_join_all(self.neighbours.iter().map(|delivery| self.source.extend(&delivery.receipt)))
            .await
            .map(drop)
    }

    fn max_held_time(&self) -> Duration {
        self.source.capabilities().lease.map_or(MAX_HELD_TIME, |lease| MAX_HELD_TIME.min(lease / 2))
    }

    /// Requeues the held dead letters. Fails if the connection was lost. Then they have arrived again, and others never
    /// did.
    pub(super) async fn finish(self) -> Result<()> {
        let held = self.held.into_iter().map(|held| held.delivery).chain(self.neighbours);
        let requeued = held.map(|delivery| self.source.nack(delivery.receipt, Nack::requeue_now("kept")));
        join_all(requeued).await.into_iter().collect()
    }
}
