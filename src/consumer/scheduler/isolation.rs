//! Runs a message alone if it may be killing the process, by the rules for [crashes](crate::source::crashes).
//!
//! A crash counts against each message that the process holds, and duplicates one whose settlement is half done. So the
//! suspect runs between two releases.

use std::time::Instant;

use super::Scheduler;
use super::gate::Admission;
use crate::clock::after;
use crate::source::crashes::{CLEARING_LIMIT, MAX_SET_ASIDE, Suspicion, set_aside_time};

#[derive(Clone, Copy)]
pub(super) struct Isolation {
    suspicion: Suspicion,
    since: Instant,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq)]
enum Stage {
    /// The other calls end while the suspect is back in the queue.
    Draining,
    /// The other calls end while the suspect waits here.
    Clearing,
    Cleared,
    Alone {
        number: u64,
        until: Instant,
    },
    /// The suspect is settled.
    Survived,
}

/// The relation of a consumer to the others in its process.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::consumer) enum Standing {
    Shared,
    /// The others wait for a prime suspect of this one.
    Exclusive,
    /// This one waits for that of another.
    Excluded,
}

impl Isolation {
    pub(super) fn deadline(self) -> Option<Instant> {
        match self.stage {
            Stage::Draining | Stage::Clearing => Some(after(self.since, CLEARING_LIMIT)),
            Stage::Alone { until, .. } => Some(until),
            Stage::Cleared | Stage::Survived => None,
        }
    }

    /// Records the start of the suspect, and returns its suspicion.
    pub(super) fn start(&mut self, number: u64, now: Instant) -> Suspicion {
        self.stage = Stage::Alone { number, until: after(now, self.suspicion.time_alone()) };
        self.suspicion
    }
}

impl Scheduler {
    /// Returns true if an isolation in this process holds back the messages of this consumer.
    pub(super) fn is_isolating(&self) -> bool {
        self.isolation.is_some() || self.standing == Standing::Excluded
    }

    pub(super) fn isolation_allows_start(&self) -> bool {
        self.standing != Standing::Excluded
            && self.isolation.is_none_or(|Isolation { suspicion, stage, .. }| {
                stage == Stage::Cleared && (!suspicion.is_prime() || self.standing == Standing::Exclusive)
            })
    }

    /// Returns the suspicion for which the other consumers must wait. They do not wait for a pause or a rate limit.
    pub(in crate::consumer) fn prime_suspect(&self, now: Instant) -> Option<Suspicion> {
        let isolation = self.isolation.filter(|isolation| isolation.suspicion.is_prime())?;
        let is_due = self.gate.admission(now) != Admission::None && self.next_start(now).is_none();
        (is_due || matches!(isolation.stage, Stage::Alone { .. })).then_some(isolation.suspicion)
    }

    /// Returns true if the consumer is excluded, and has returned all its messages.
    pub(in crate::consumer) fn stands_by(&self) -> bool {
        self.standing == Standing::Excluded
            && self.in_flight() == 0
            && !self.is_pausing
            && !self.is_releasing()
    }

    pub(in crate::consumer) fn set_standing(&mut self, standing: Standing) {
        self.standing = standing;
        self.is_pausing |= standing == Standing::Excluded;
    }

    /// Returns false if the suspicion is too weak for a further isolation.
    pub(in crate::consumer) fn would_isolate(&self, suspicion: Suspicion) -> bool {
        // During an outage, postponements explain any number of deliveries.
        let is_explained = suspicion == Suspicion::Uncounted && !self.routes.suspected().is_empty();
        self.isolation_budget.allows(suspicion) && !is_explained
    }

    /// Begins a [drain](crate::source::crashes::IsolationBudget::take_drain) if a new message needs one.
    pub(super) fn note_suspect(&mut self, suspicion: Suspicion, now: Instant) {
        let runs_alone =
            self.isolation.is_some_and(|isolation| matches!(isolation.stage, Stage::Alone { .. }));
        if !runs_alone && self.isolation_budget.take_drain(suspicion) {
            self.isolation = Some(Isolation { suspicion, since: now, stage: Stage::Draining });
            self.release_unpinned();
        }
    }

    /// Ends the isolation if this message has run alone. Another one may do so by now.
    pub(super) fn end_isolation_of(&mut self, message: u64) {
        if let Some(Isolation { stage, .. }) = &mut self.isolation
            && matches!(*stage, Stage::Alone { number, .. } if number == message)
        {
            *stage = Stage::Survived;
            self.release_bystanders();
        }
    }

    /// Moves the isolation on as far as it can go now.
    pub(super) fn isolate(&mut self, now: Instant) {
        match self.isolation {
            Some(Isolation { stage: Stage::Alone { until, .. }, .. }) if now < until => return,
            Some(Isolation { stage: Stage::Alone { .. } | Stage::Survived, since, .. }) => {
                self.isolation = None;
                self.isolation_budget.spend(now.saturating_duration_since(since));
                if !self.isolation_budget.allows(Suspicion::Uncounted) {
                    self.backlog.limit_set_aside(0);
                }
            }
            Some(Isolation { stage: Stage::Draining, since, .. }) => {
                let has_ended =
                    self.started == 0 && self.standing != Standing::Shared && !self.is_releasing();
                if !has_ended && now < after(since, CLEARING_LIMIT) {
                    return;
                }
                self.isolation = None;
            }
            _ => {}
        }
        self.set_suspects_aside(now);
        let Some(suspicion) = self.next_suspicion() else {
            self.isolation = None;
            return;
        };
        let since = self.isolation.map_or(now, |isolation| isolation.since);
        let mut stage = self.isolation.map_or(Stage::Clearing, |isolation| isolation.stage);
        if stage == Stage::Clearing && (self.started == 0 || after(since, CLEARING_LIMIT) <= now) {
            if suspicion.is_prime() {
                self.backlog.unpin_retries();
            }
            self.backlog.pin_next(suspicion);
            self.release_bystanders();
            stage = Stage::Cleared;
        }
        self.isolation = Some(Isolation { suspicion, since, stage });
    }

    /// Returns the reason why the next message must run alone.
    fn next_suspicion(&self) -> Option<Suspicion> {
        let next = self.backlog.peek().filter(|_| self.standing != Standing::Excluded)?;
        let own = next.place.suspicion.filter(|suspicion| self.would_isolate(*suspicion));
        let is_bystander = self.backlog.has_prime_suspect() && self.would_isolate(Suspicion::Bystander);
        own.or(is_bystander.then_some(Suspicion::Bystander))
    }

    /// Lets uncounted suspects [wait once](set_aside_time). They keep their keys.
    fn set_suspects_aside(&mut self, now: Instant) {
        // A single worker keeps the order of a RabbitMQ queue, where one redelivery is enough for a suspicion.
        if self.rules.has_exact_attempts && self.rules.concurrency == 1 {
            return;
        }
        while self.next_suspicion() == Some(Suspicion::Uncounted)
            && let Some(next) = self.backlog.peek().filter(|next| !next.place.is_pinned)
        {
            self.backlog.set_next_aside(after(now, set_aside_time(&next.message)));
            self.backlog.limit_set_aside(MAX_SET_ASIDE);
        }
    }

    /// Returns the other messages to the queue, unless that would use up their attempts.
    fn release_bystanders(&mut self) {
        if self.rules.has_exact_attempts {
            self.release_unpinned();
        }
    }
}
