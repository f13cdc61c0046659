//! Keeps the deliveries that wait for a point in time, because the broker did not take their settlement.
//!
//! Does no I/O. Add a delay through `Shared::delay`, which also schedules the sweep that ends it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::buffer::Claim;
use super::driver::Action;
use crate::source::Receipt;

pub(super) enum Delay<T> {
    /// An action that follows a failed one, such as the requeue after a failed ack. It owns the delivery.
    Action(Claim<T>, Action),
    /// The timer of a retry that waits in this process, as after the broker has refused it. Its message stays in flight in
    /// the buffer, and takes `bytes` of memory. If a `rest` of its delay is left at the end, the broker is asked again.
    Hold { receipt: Receipt, bytes: usize, rest: Duration },
}

/// The delays by their end. `actions` and `held_bytes` are the sums over all of them.
pub(super) struct Delayed<T> {
    by_end: BTreeMap<Instant, Vec<Delay<T>>>,
    actions: usize,
    held_bytes: usize,
}

impl<T> Delayed<T> {
    pub(super) fn new() -> Self {
        Self { by_end: BTreeMap::new(), actions: 0, held_bytes: 0 }
    }

    pub(super) fn actions(&self) -> usize {
        self.actions
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub(super) fn next_end(&self) -> Option<Instant> {
        self.by_end.first_key_value().map(|(end, _)| *end)
    }

    pub(super) fn push(&mut self, end: Instant, delay: Delay<T>) {
        match delay {
            Delay::Action(..) => self.actions += 1,
            Delay::Hold { bytes, .. } => self.held_bytes += bytes,
        }
        self.by_end.entry(end).or_insert_with(|| Vec::with_capacity(1)).push(delay);
    }

    /// Removes the delays that end first, if `is_over` accepts their end.
    pub(super) fn pop(&mut self, is_over: impl Fn(Instant) -> bool) -> Option<(Instant, Vec<Delay<T>>)> {
        let (end, delays) = self.by_end.first_entry().filter(|first| is_over(*first.key()))?.remove_entry();
        for delay in &delays {
            match delay {
                Delay::Action(..) => self.actions -= 1,
                Delay::Hold { bytes, .. } => self.held_bytes -= bytes,
            }
        }
        Some((end, delays))
    }
}
