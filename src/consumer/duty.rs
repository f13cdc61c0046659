//! Tracks the duty of a worker, so that a worker that panics or is dropped leaves nothing behind.

use std::mem::{replace, take};
use std::time::{Duration, Instant};

use super::control::State;
use super::in_flight::InFlight;
use super::scheduler::{Batch, Step, Ticket, Verdict};

/// The duty that the scheduler has given to a worker.
pub(super) enum Duty {
    None,
    Idle,
    /// Has the number of messages that the worker waits for.
    Receiving(usize),
    Running(Batch<Ticket>),
    /// Has the tickets of the messages whose settlement has not started, the last one first.
    Settling(Batch<Ticket>),
}

/// The start of a call.
#[derive(Clone, Copy)]
pub(super) struct Start {
    pub(super) at: Instant,
    /// True if the scheduler needs a confirmation of the start.
    pub(super) is_rate_limited: bool,
}

impl Duty {
    /// Ends the duty. A message that is still here is requeued when it is dropped.
    pub(super) fn end(&mut self, state: &mut State, now: Instant) {
        self.finish(Verdict::Skipped, state, now);
        match replace(self, Self::None) {
            Self::None => {}
            Self::Idle => state.idle -= 1,
            Self::Receiving(wanted) => state.scheduler.end_receive(wanted),
            Self::Running(tickets) | Self::Settling(tickets) => {
                state.stats.requeued += tickets.len() as u64;
                tickets.into_iter().for_each(|ticket| state.scheduler.leave(ticket));
            }
        }
    }

    /// Ends a call. Returns a delay if its failed messages are postponed.
    pub(super) fn finish(&mut self, verdict: Verdict, state: &mut State, now: Instant) -> Option<Duration> {
        let Self::Running(tickets) = self else { return None };
        let delay = state.scheduler.finish(tickets, verdict, now);
        tickets.reverse();
        *self = Self::Settling(take(tickets));
        delay
    }

    /// Ends the duty, and asks for the next one. Returns the messages if a call starts.
    pub(super) fn next(&mut self, state: &mut State, now: Instant) -> Option<(Batch<Box<InFlight>>, Start)> {
        self.end(state, now);
        let started;
        (*self, started) = match state.scheduler.next(now) {
            Step::Start(tickets, batch) => (Self::Running(tickets), Some(batch)),
            Step::Receive(wanted) => (Self::Receiving(wanted), None),
            Step::Wait => (Self::Idle, None),
            Step::Stop => (Self::None, None),
        };
        state.idle += usize::from(matches!(self, Self::Idle));
        Some((started?, Start { at: now, is_rate_limited: state.scheduler.has_rate_limit() }))
    }

    /// Returns the tickets of the call that runs.
    pub(super) fn running(&self) -> &[Ticket] {
        if let Self::Running(tickets) = self { tickets } else { &[] }
    }

    /// Takes the ticket of the next message to settle.
    pub(super) fn take_ticket(&mut self) -> Option<Ticket> {
        if let Self::Settling(tickets) = self { tickets.pop() } else { None }
    }
}
