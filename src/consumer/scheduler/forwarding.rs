//! Counts the calls whose handler has returned a `Forward`, and that only wait for the broker. They need no worker.

use super::rules::Rules;

/// The largest number of these calls. At a round trip of 20 ms, it allows 12,800 messages a second.
const MAX_CALLS: usize = 256;

/// The calls that wait for the broker to confirm their messages. Each successful [`begin`](Self::begin) needs an
/// [`end`](Self::end) with the same size.
#[derive(Default)]
pub(in crate::consumer) struct Forwarding {
    calls: usize,
    /// The size of their unconfirmed messages.
    bytes: usize,
    peak: usize,
}

impl Forwarding {
    /// Adds a call, unless it exceeds the prefetch limits. `held` is the size of all messages that have started.
    pub(super) fn begin(&mut self, bytes: usize, held: usize, rules: &Rules) -> bool {
        let fits = self.calls < MAX_CALLS.min(rules.max_waiting)
            && held + self.bytes + bytes <= rules.max_waiting_bytes;
        if fits {
            self.calls += 1;
            self.bytes += bytes;
            self.peak = self.peak.max(self.calls);
        }
        fits
    }

    pub(in crate::consumer) fn end(&mut self, bytes: usize) {
        self.calls -= 1;
        self.bytes -= bytes;
    }

    pub(super) fn calls(&self) -> usize {
        self.calls
    }

    /// Returns the largest number of calls so far.
    pub(in crate::consumer) fn peak(&self) -> usize {
        self.peak
    }
}
