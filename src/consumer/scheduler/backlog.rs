//! Keeps received messages until they start: in order within a key, and round-robin between keys. Does no I/O.
//!
//! A message first waits for a slot of its key, then for a slot of its route, and is then *ready* for the scheduler to
//! start.
//!
//! A *failing key* is one whose first message waits here for a retry in place. A *pinned* message stays when a release
//! requeues the others.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::mem::{replace, take};
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;

use crate::consumer::in_flight::{InFlight, Place, RouteSlot};
use crate::consumer::stall::{FailingKey, Streak};
use crate::handler::Concurrency;
use crate::message::Message;
use crate::source::crashes::Suspicion;
use crate::source::{Cause, Nack};

type Queue = VecDeque<Box<InFlight>>;

/// The messages that wait.
///
/// A message takes a slot of its key while it waits for its route, or is ready, delayed or started. A key has a
/// [`KeyQueue`] exactly while one of its slots is taken. Messages wait in that queue only while all slots are. So each
/// started message must return its slot with [`pass_key`](Self::pass_key), or its key is blocked for good.
///
/// `len`, `bytes`, `prime_suspects` and `held_by_retries` count the messages of all collections.
#[derive(Default)]
pub(super) struct Backlog {
    ready: Queue,
    /// Ready messages that need a small batch. They start first, so that they do not split the batches of the others.
    ready_small: Queue,
    /// Messages that wait for a retry in place or are set aside, by the end of their delay.
    delayed: BTreeMap<(Instant, u64), Box<InFlight>>,
    queues: FxHashMap<u64, KeyQueue>,
    routes: RouteQueues,
    /// Messages with a key that cannot join a key queue yet, because of one with [any key](Place::ANY_KEY).
    behind_any_key: Queue,
    /// The failing keys whose retry has returned to the queue, until it has its slot again or the next release begins.
    interrupted: FxHashMap<u64, Box<FailingKey>>,
    slots_per_key: usize,
    arrivals: u64,
    len: usize,
    bytes: usize,
    prime_suspects: usize,
    held_by_retries: usize,
}

/// The messages that wait for one key.
#[derive(Default)]
struct KeyQueue {
    taken_slots: usize,
    waiting: Queue,
    /// Set from the first retry or postponement in place until a slot of the key ends.
    failing: Option<Box<FailingKey>>,
    /// The place of the key's last retry among the delayed messages.
    last_delay: Option<(Instant, u64)>,
}

impl KeyQueue {
    /// Returns the number of messages that a retry now holds up for the first time.
    fn set_failing(&mut self, failing: Option<Box<FailingKey>>) -> usize {
        let begins = replace(&mut self.failing, failing).is_none() && self.failing.is_some();
        if begins { self.waiting.iter_mut().map(|behind| mark_held(&mut behind.place)).sum() } else { 0 }
    }
}

impl Backlog {
    pub(super) fn new(slots_per_key: usize) -> Self {
        Self { slots_per_key, ..Self::default() }
    }

    /// Sets the concurrency limit of each route. Call this before the first message arrives.
    pub(super) fn limit_routes(&mut self, limits: &[Option<Concurrency>]) {
        self.routes = RouteQueues::new(limits);
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of retries in place, whether or not they are due, and of the messages behind them.
    pub(super) fn held_by_retries(&self) -> usize {
        self.held_by_retries
    }

    pub(super) fn has_prime_suspect(&self) -> bool {
        self.prime_suspects > 0
    }

    fn count_in(&mut self, place: &Place) {
        self.len += 1;
        self.bytes += place.size;
        self.held_by_retries += usize::from(place.is_held_by_retry);
        self.prime_suspects += usize::from(place.is_prime_suspect());
    }

    fn count_out(&mut self, place: &Place) {
        self.len -= 1;
        self.bytes -= place.size;
        self.held_by_retries -= usize::from(place.is_held_by_retry);
        self.prime_suspects -= usize::from(place.is_prime_suspect());
    }

    /// Returns the number of messages that wait for no key, route or retry.
    pub(super) fn ready(&self) -> usize {
        self.ready.len() + self.ready_small.len()
    }

    /// Returns the number of messages that wait for their key.
    pub(super) fn behind_keys(&self) -> usize {
        self.len - self.ready() - self.delayed.len() - self.behind_routes()
    }

    /// Returns the number of messages that wait for the concurrency limit of their route.
    pub(super) fn behind_routes(&self) -> usize {
        self.routes.waiting()
    }

    /// Returns true while a message with an unknown key (`Place::ANY_KEY`) waits or runs. New messages with a key could
    /// then only wait.
    pub(super) fn has_any_key(&self) -> bool {
        !self.behind_any_key.is_empty() || self.queues.contains_key(&Place::ANY_KEY)
    }

    /// Returns true if nothing makes this message wait in `behind_any_key`. One with an unknown key needs all keys to be
    /// free, and blocks them all.
    fn may_join_key_queue(&self, place: &Place) -> bool {
        if place.key == Some(Place::ANY_KEY) {
            self.queues.is_empty()
        } else {
            !self.queues.contains_key(&Place::ANY_KEY)
        }
    }

    pub(super) fn push(&mut self, mut in_flight: Box<InFlight>) {
        self.arrivals += 1;
        self.count_in(&in_flight.place);
        in_flight.place.number = self.arrivals;
        let place = &in_flight.place;
        if let (Some(key), Some(_)) = (place.key, place.resumes_at) {
            self.end_lost_retry(key, &in_flight.message);
        }
        if place.key.is_some() && !(self.behind_any_key.is_empty() && self.may_join_key_queue(place)) {
            return self.behind_any_key.push_back(in_flight);
        }
        self.join_key_queue(in_flight);
    }

    /// Ends the wait of a retry that the broker has delivered again. Its lost queue would otherwise take up room until then.
    fn end_lost_retry(&mut self, key: u64, delivered: &Message) {
        let Some(queue) = self.queues.get_mut(&key).filter(|queue| queue.failing.is_some()) else { return };
        let waiting = queue.last_delay.and_then(|wait| self.delayed.get_key_value(&wait));
        // Another process can return the retry of another message with this key.
        if waiting.is_some_and(|(_, waiting)| waiting.message.fingerprint() != delivered.fingerprint()) {
            return;
        }
        self.interrupted.extend(queue.failing.take().map(|failing| (key, failing)));
        let wait = waiting.map(|(wait, _)| *wait);
        wait.and_then(|wait| self.delayed.remove(&wait)).into_iter().for_each(|lost| self.push_ready(lost));
    }

    /// Moves messages into their key queues, until one must wait for a message with [any key](Place::ANY_KEY).
    fn join_key_queues(&mut self) {
        while self.behind_any_key.front().is_some_and(|next| self.may_join_key_queue(&next.place)) {
            self.behind_any_key.pop_front().into_iter().for_each(|next| self.join_key_queue(next));
        }
    }

    fn join_key_queue(&mut self, mut in_flight: Box<InFlight>) {
        if let Some(key) = in_flight.place.key {
            let queue = self.queues.entry(key).or_default();
            if queue.taken_slots == self.slots_per_key {
                if queue.failing.is_some() {
                    self.held_by_retries += mark_held(&mut in_flight.place);
                }
                return queue.waiting.push_back(in_flight);
            }
            queue.taken_slots += 1;
        }
        self.push_ready(in_flight);
    }

    /// Moves on a message that has the slot of its key, or needs none: to the rest of a delay from an earlier delivery,
    /// to the queue of its route, or to the ready messages.
    fn push_ready(&mut self, mut in_flight: Box<InFlight>) {
        if let (Some(key), Some(due)) = (in_flight.place.key, in_flight.place.resumes_at.take()) {
            let failing = self.interrupted.remove(&key).or_else(|| failed_elsewhere(&in_flight));
            self.held_by_retries += self.queues.entry(key).or_default().set_failing(failing);
            return self.add_delayed(in_flight, due);
        }
        if let Some(ready) = self.routes.join(in_flight) {
            self.add_ready(ready);
        }
    }

    fn add_delayed(&mut self, mut in_flight: Box<InFlight>, until: Instant) {
        let wait = (until, in_flight.place.number);
        if let Some(queue) = in_flight.place.key.and_then(|key| self.queues.get_mut(&key)) {
            queue.last_delay = Some(wait);
        }
        in_flight.place.route_slot = RouteSlot::None;
        self.delayed.insert(wait, in_flight);
    }

    fn add_ready(&mut self, in_flight: Box<InFlight>) {
        if in_flight.place.small_batch.is_some() { &mut self.ready_small } else { &mut self.ready }
            .push_back(in_flight);
    }

    pub(super) fn peek(&self) -> Option<&InFlight> {
        self.ready_small.front().or(self.ready.front()).map(Box::as_ref)
    }

    /// Returns the number of messages for the next batch and its largest size, if it must be a small one.
    pub(super) fn small_batch(&self) -> Option<(usize, usize)> {
        let sizes = || self.ready_small.iter().map(|in_flight| in_flight.place.small_batch);
        let size = sizes().next()??;
        Some((sizes().take(size).take_while(|other| *other == Some(size)).count(), size))
    }

    /// Keeps the next message for its isolation, also when the suspect that made it a bystander has left.
    pub(super) fn pin_next(&mut self, suspicion: Suspicion) {
        if let Some(next) = self.ready_small.front_mut().or(self.ready.front_mut()) {
            next.place.is_pinned = true;
            next.place.suspicion = Some(suspicion);
        }
    }

    /// Lets retries in place return to the queue with the next release.
    pub(super) fn unpin_retries(&mut self) {
        let retries = self.delayed.values_mut().chain(&mut self.ready).chain(&mut self.ready_small);
        retries.chain(self.routes.iter_mut()).for_each(|retry| retry.place.is_pinned = false);
    }

    /// Lets the next message wait, with its key and its suspicion.
    pub(super) fn set_next_aside(&mut self, until: Instant) {
        if let Some(mut next) = self.ready_small.pop_front().or_else(|| self.ready.pop_front()) {
            next.place.is_pinned = true;
            self.pass_route(&next.place);
            self.add_delayed(next, until);
        }
    }

    /// Ends the shortest waits of the messages that are set aside, so that at most `max` remain.
    pub(super) fn limit_set_aside(&mut self, max: usize) {
        let set_aside = self.delayed.iter().filter(|(_, in_flight)| in_flight.place.suspicion.is_some());
        let waits = Vec::from_iter(set_aside.map(|(wait, _)| *wait));
        for wait in &waits[..waits.len().saturating_sub(max)] {
            self.delayed.remove(wait).into_iter().for_each(|due| self.push_ready(due));
        }
    }

    pub(super) fn pop(&mut self) -> Option<Box<InFlight>> {
        let next = self.ready_small.pop_front().or_else(|| self.ready.pop_front())?;
        self.count_out(&next.place);
        Some(next)
    }

    /// Passes the slot of a message to the next one of its key, which goes behind the other keys.
    pub(super) fn pass_key(&mut self, place: &Place) {
        let Some(Entry::Occupied(mut queue)) = place.key.map(|key| self.queues.entry(key)) else { return };
        queue.get_mut().failing = None;
        match queue.get_mut().waiting.pop_front() {
            Some(next) => self.push_ready(next),
            None if queue.get().taken_slots > 1 => queue.get_mut().taken_slots -= 1,
            None => drop(queue.remove()),
        }
        self.join_key_queues();
    }

    /// Passes the slot of a message to the next one of its route.
    #[inline]
    pub(super) fn pass_route(&mut self, place: &Place) {
        if let Some(next) = self.routes.pass_slot(place) {
            self.add_ready(next);
        }
    }

    /// Lets a message that has started wait again, with its key.
    pub(super) fn delay(&mut self, mut in_flight: Box<InFlight>, until: Instant) {
        (in_flight.place.suspicion, in_flight.place.is_held_by_retry) = (None, true);
        self.count_in(&in_flight.place);
        self.add_delayed(in_flight, until);
    }

    /// Records that a message has failed or is postponed, and keeps its key.
    pub(super) fn note_failing_key(&mut self, in_flight: &InFlight, nack: &Nack, now: Instant) {
        let Some(queue) = in_flight.place.key.and_then(|key| self.queues.get_mut(&key)) else { return };
        let failure = in_flight.verdict.failure.as_deref();
        let earlier = queue.failing.as_deref();
        let since = failure.map_or(now, |failure| failure.began(now));
        let mut streak = earlier.map_or(Streak::new(since), |earlier| earlier.streak);
        streak.extend(in_flight.call.began, now);
        let cause = failure.map_or(nack.cause(), |failure| &failure.cause);
        let mut key = FailingKey::new(in_flight.key_text.as_deref(), &in_flight.message, cause, streak);
        key.is_postponed = failure.is_none() && earlier.is_none_or(|earlier| earlier.is_postponed);
        self.held_by_retries += queue.set_failing(Some(Box::new(key)));
    }

    /// Returns the failing keys, each with the number of messages that wait for it.
    pub(super) fn failing_keys(&self) -> impl Iterator<Item = (&FailingKey, usize)> {
        self.queues.values().filter_map(|queue| Some((queue.failing.as_deref()?, queue.waiting.len())))
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.delayed.first_key_value().map(|((until, _), _)| *until)
    }

    pub(super) fn wake_due(&mut self, now: Instant) {
        while let Some(due) = self.delayed.first_entry().filter(|entry| entry.key().0 <= now) {
            let due = due.remove();
            self.push_ready(due);
        }
    }

    /// Returns the longest time since the fetch of a message that is not pinned.
    pub(super) fn longest_wait(&self, now: Instant) -> Duration {
        let waiting = self.queues.values().map(|queue| &queue.waiting).chain([&self.behind_any_key]);
        let firsts = waiting.filter_map(Queue::front);
        let places = firsts
            .chain(self.routes.iter())
            .chain(&self.ready)
            .chain(&self.ready_small)
            .chain(self.delayed.values())
            .map(|in_flight| &in_flight.place);
        places
            .filter(|place| !place.is_pinned)
            .map(|place| now - place.arrived_at + place.age)
            .max()
            .unwrap_or_default()
    }

    /// Removes all messages, except each that `stays`. Returns them in the order of their arrival.
    pub(super) fn drain(&mut self, stays: impl Fn(&Place) -> bool) -> Vec<Box<InFlight>> {
        let split = |queue: &mut Queue| {
            let going: Queue;
            (*queue, going) = take(queue).into_iter().partition(|in_flight| stays(&in_flight.place));
            going
        };
        self.interrupted.clear();
        // The key queues come first, so that no slot passes to a message that leaves.
        let mut taken: Vec<_> =
            self.queues.values_mut().flat_map(|queue| split(&mut queue.waiting)).collect();
        taken.extend(split(&mut self.behind_any_key));
        let behind_routes = self.routes.drain(&stays);
        let (ready, small, delayed) =
            (split(&mut self.ready), split(&mut self.ready_small), take(&mut self.delayed));
        let going: BTreeMap<_, _>;
        (self.delayed, going) = delayed.into_iter().partition(|(_, in_flight)| stays(&in_flight.place));
        for in_flight in ready.into_iter().chain(small).chain(going.into_values()).chain(behind_routes) {
            let failing =
                in_flight.place.key.and_then(|key| Some((key, self.queues.get_mut(&key)?.failing.take()?)));
            self.interrupted.extend(failing);
            self.pass_route(&in_flight.place);
            self.pass_key(&in_flight.place);
            taken.push(in_flight);
        }
        self.join_key_queues();
        taken.iter().for_each(|in_flight| self.count_out(&in_flight.place));
        taken.sort_by_key(|in_flight| in_flight.place.number);
        taken
    }
}

/// Marks a message that waits behind a retry. Returns 1 if it was not marked before.
fn mark_held(place: &mut Place) -> usize {
    usize::from(!replace(&mut place.is_held_by_retry, true))
}

/// Describes the key of a message whose retry has begun in another process.
fn failed_elsewhere(InFlight { key_text, message, place, .. }: &InFlight) -> Option<Box<FailingKey>> {
    let cause = Cause::new("unknown").with_detail("see the log of the previous process");
    let streak = Streak::new(place.arrived_at);
    (message.attempt() > 1).then(|| Box::new(FailingKey::new(key_text.as_deref(), message, &cause, streak)))
}

/// Keeps the messages of each route that has reached its concurrency limit, so that they occupy no worker.
///
/// A message takes a slot of its route while it is ready or in a call. Messages wait here only while all slots are taken.
#[derive(Default)]
struct RouteQueues {
    /// By the number of the route.
    queues: Vec<Option<RouteQueue>>,
    waiting: usize,
}

struct RouteQueue {
    limit: Concurrency,
    taken_slots: usize,
    waiting: VecDeque<Box<InFlight>>,
}

impl RouteQueues {
    fn new(limits: &[Option<Concurrency>]) -> Self {
        let queue = |limit| RouteQueue { limit, taken_slots: 0, waiting: VecDeque::new() };
        Self { queues: limits.iter().map(|limit| limit.map(queue)).collect(), waiting: 0 }
    }

    /// Returns the number of messages in all queues.
    fn waiting(&self) -> usize {
        self.waiting
    }

    /// Returns the message that may start, if any. That can also be one for which the queue has no room, so that the route's
    /// policy refuses it.
    #[inline]
    fn join(&mut self, mut in_flight: Box<InFlight>) -> Option<Box<InFlight>> {
        let Some(Some(queue)) = self.queues.get_mut(in_flight.place.route) else { return Some(in_flight) };
        if queue.taken_slots < queue.limit.max {
            queue.taken_slots += 1;
            in_flight.place.route_slot = RouteSlot::Taken;
            return Some(in_flight);
        }
        in_flight.place.route_slot = RouteSlot::None;
        queue.waiting.push_back(in_flight);
        if queue.waiting.len() <= queue.limit.max_waiting {
            self.waiting += 1;
            return None;
        }
        let mut refused =
            if queue.limit.drops_oldest { queue.waiting.pop_front() } else { queue.waiting.pop_back() }?;
        refused.place.route_slot = RouteSlot::Refused;
        Some(refused)
    }

    /// Ends the slot of a message. Returns the one that gets it.
    #[inline]
    fn pass_slot(&mut self, place: &Place) -> Option<Box<InFlight>> {
        if place.route_slot != RouteSlot::Taken {
            return None;
        }
        let queue = self.queues.get_mut(place.route)?.as_mut()?;
        queue.taken_slots -= 1;
        let next = queue.waiting.pop_front()?;
        self.waiting -= 1;
        self.join(next)
    }

    fn iter(&self) -> impl Iterator<Item = &Box<InFlight>> {
        self.queues.iter().flatten().flat_map(|queue| &queue.waiting)
    }

    fn iter_mut(&mut self) -> impl Iterator<Item = &mut Box<InFlight>> {
        self.queues.iter_mut().flatten().flat_map(|queue| &mut queue.waiting)
    }

    /// Removes all messages, except each that `stays`.
    fn drain(&mut self, stays: impl Fn(&Place) -> bool) -> Vec<Box<InFlight>> {
        let mut taken = Vec::new();
        for queue in self.queues.iter_mut().flatten() {
            let (staying, going): (VecDeque<_>, VecDeque<_>) =
                queue.waiting.drain(..).partition(|in_flight| stays(&in_flight.place));
            queue.waiting = staying;
            taken.extend(going);
        }
        self.waiting -= taken.len();
        taken
    }
}
