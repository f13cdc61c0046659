//! Runs a message alone if it may be killing the process, by the rules for [crashes](crate::source::crashes).
//!
//! A crash counts against each message that the process holds, and duplicates one whose settlement is half done. So the
//! suspect runs between two releases.

use std::time::Instant;

use super::backlog::Backlog;
use super::rules::Rules;
use crate::clock::after;
use crate::source::crashes::{IsolationBudget, MAX_SET_ASIDE, Suspicion, set_aside_time};

/// The isolation of one consumer. It goes through each [`Stage`] for one suspect at a time, and does no I/O.
#[derive(Default)]
pub(super) struct Isolator {
    isolation: Option<Isolation>,
    budget: IsolationBudget,
    pub(super) exclusivity: Exclusivity,
    /// True if a stream's loop has kept a delivery beyond a timeout, and has held some ever since. A loop that collects a
    /// batch settles nothing before it gets more, so each of its batches waits only once.
    is_collecting: bool,
    /// The number of a prime suspect that a stream's loop holds. Its neighbours wait for it, even if the loop itself goes on.
    held_by_stream: Option<(u64, Suspicion)>,
}

#[derive(Clone, Copy)]
struct Isolation {
    suspicion: Suspicion,
    since: Instant,
    stage: Stage,
}

/// The stages of an isolation. The usual order is `Clearing`, `Cleared`, `Alone`, `Survived`, and then no isolation.
///
/// `Draining` happens at most once, when the first prime suspect arrives, and ends with no isolation. `Alone` also ends
/// at its timeout. `Clearing` and `Cleared` end early if the next message is no longer under suspicion.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    /// The other calls end while the suspect is back in the queue.
    Draining,
    /// The other calls end while the suspect waits here.
    Clearing,
    /// The suspect may start.
    Cleared,
    /// The suspect with this arrival number runs. After `until`, other messages start beside it.
    Alone { number: u64, until: Instant },
    /// The suspect is settled.
    Survived,
}

/// The relation of a consumer to the others in its process.
#[derive(Clone, Copy, Default, PartialEq)]
pub(in crate::consumer) enum Exclusivity {
    /// No consumer waits for another.
    #[default]
    Shared,
    /// The others wait for a prime suspect of this one.
    Exclusive,
    /// This one waits for a prime suspect of another.
    Excluded,
}

impl Isolator {
    /// Returns true if an isolation in this process holds back the messages of this consumer.
    pub(super) fn is_isolating(&self) -> bool {
        self.isolation.is_some() || self.exclusivity == Exclusivity::Excluded
    }

    pub(super) fn runs_alone(&self) -> bool {
        matches!(self.isolation, Some(Isolation { stage: Stage::Alone { .. }, .. }))
    }

    pub(super) fn prime_suspect(&self) -> Option<Suspicion> {
        let isolated =
            self.isolation.map(|isolation| isolation.suspicion).filter(|suspicion| suspicion.is_prime());
        isolated.or(self.held_by_stream.map(|(_, suspicion)| suspicion))
    }

    pub(super) fn allows(&self, suspicion: Suspicion) -> bool {
        self.budget.allows(suspicion)
    }

    /// Returns true unless an isolation holds back the next message. A suspect must be cleared, and a prime suspect also
    /// needs the other consumers to wait.
    pub(super) fn allows_start(&self) -> bool {
        self.exclusivity != Exclusivity::Excluded
            && self.isolation.is_none_or(|Isolation { suspicion, stage, .. }| {
                stage == Stage::Cleared
                    && (!suspicion.is_prime() || self.exclusivity == Exclusivity::Exclusive)
            })
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let isolation = self.isolation.as_ref()?;
        match isolation.stage {
            Stage::Draining | Stage::Clearing => {
                Some(after(isolation.since, isolation.suspicion.clearing_timeout()))
            }
            Stage::Alone { until, .. } => Some(until),
            Stage::Cleared | Stage::Survived => None,
        }
    }

    /// Returns true if a new message begins a [drain](IsolationBudget::take_drain), and so must be released.
    pub(super) fn begin_drain(&mut self, suspicion: Suspicion, now: Instant) -> bool {
        let begins = !self.runs_alone() && self.budget.take_drain(suspicion);
        if begins {
            self.isolation = Some(Isolation { suspicion, since: now, stage: Stage::Draining });
        }
        begins
    }

    /// Records the start of a message. Returns its suspicion if it runs alone.
    pub(super) fn start(&mut self, number: u64, rules: &Rules, now: Instant) -> Option<Suspicion> {
        let Isolation { suspicion, stage, .. } = self.isolation.as_mut()?;
        *stage = Stage::Alone { number, until: after(now, suspicion.time_alone()) };
        if rules.reader.is_stream && suspicion.is_prime() {
            self.held_by_stream = Some((number, *suspicion));
        }
        Some(*suspicion)
    }

    /// Records the settlement of the `message` with this arrival number. Returns true if it has run alone until now.
    /// `is_quiet` is true if no other message runs or settles.
    pub(super) fn end(&mut self, message: u64, is_quiet: bool) -> bool {
        self.is_collecting &= !is_quiet;
        self.held_by_stream.take_if(|(number, _)| *number == message);
        let Some(Isolation { stage, .. }) = &mut self.isolation else { return false };
        let was_alone = matches!(*stage, Stage::Alone { number, .. } if number == message);
        if was_alone {
            *stage = Stage::Survived;
        }
        was_alone
    }

    /// Returns false in the usual case that [`advance`](Self::advance) would do nothing.
    #[inline]
    pub(super) fn has_work(&self, backlog: &Backlog) -> bool {
        self.isolation.is_some()
            || backlog.has_prime_suspect()
            || backlog.peek().is_some_and(|next| next.place.suspicion.is_some())
    }

    /// Moves the isolation on as far as it can go now. Returns true if the other messages must be released.
    ///
    /// `is_quiet` is true if no message runs or settles.
    pub(super) fn advance(
        &mut self,
        backlog: &mut Backlog,
        rules: &Rules,
        is_quiet: bool,
        now: Instant,
    ) -> bool {
        if self.continues(backlog, rules, is_quiet, now) {
            return false;
        }
        if !rules.keeps_order_of_queue() {
            self.set_suspects_aside(backlog, rules, now);
        }
        let Some(suspicion) = self.next_suspicion(backlog) else {
            self.isolation = None;
            return false;
        };
        let isolation =
            self.isolation.get_or_insert(Isolation { suspicion, since: now, stage: Stage::Clearing });
        isolation.suspicion = suspicion;
        let is_cleared = isolation.stage == Stage::Clearing
            && (is_quiet
                || self.is_collecting
                || after(isolation.since, suspicion.clearing_timeout()) <= now);
        if is_cleared {
            self.is_collecting = rules.reader.is_stream && !is_quiet;
            if suspicion.is_prime() {
                backlog.unpin_retries();
            }
            backlog.pin_next(suspicion);
            isolation.stage = Stage::Cleared;
        }
        is_cleared
    }

    /// Returns true while a suspect runs alone or a drain lasts. Otherwise, ends that stage.
    fn continues(&mut self, backlog: &mut Backlog, rules: &Rules, is_quiet: bool, now: Instant) -> bool {
        let Some(Isolation { since, stage, suspicion }) = self.isolation else { return false };
        let is_drained = is_quiet && self.exclusivity != Exclusivity::Shared && !backlog.has_prime_suspect();
        match stage {
            Stage::Alone { until, .. } if now < until && !self.is_collecting => return true,
            Stage::Draining if !is_drained && now < after(since, suspicion.clearing_timeout()) => {
                return true;
            }
            Stage::Draining => self.isolation = None,
            Stage::Alone { .. } | Stage::Survived => {
                self.isolation = None;
                self.is_collecting |= rules.reader.is_stream && stage != Stage::Survived;
                self.budget.spend(now.saturating_duration_since(since));
                if !self.allows(Suspicion::Uncounted) {
                    backlog.limit_set_aside(0);
                }
            }
            Stage::Clearing | Stage::Cleared => {}
        }
        false
    }

    /// Returns the reason why the next message must run alone.
    fn next_suspicion(&self, backlog: &Backlog) -> Option<Suspicion> {
        let next = backlog.peek().filter(|_| self.exclusivity != Exclusivity::Excluded)?;
        let own = next.place.suspicion.filter(|suspicion| self.allows(*suspicion));
        let is_bystander = backlog.has_prime_suspect() && self.allows(Suspicion::Bystander);
        own.or(is_bystander.then_some(Suspicion::Bystander))
    }

    /// Lets uncounted suspects [wait once](set_aside_time). They keep their keys.
    fn set_suspects_aside(&self, backlog: &mut Backlog, rules: &Rules, now: Instant) {
        while self.next_suspicion(backlog) == Some(Suspicion::Uncounted)
            && let Some(next) = backlog.peek().filter(|next| !next.place.is_pinned)
        {
            backlog.set_next_aside(after(now, set_aside_time(&next.message, rules.max_deliveries)));
            backlog.limit_set_aside(MAX_SET_ASIDE);
        }
    }
}
