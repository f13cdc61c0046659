//! The facts that a source adds to the broker's count of unsettled deliveries. They hold for one delivery.

use super::Message;

#[derive(Clone, Copy, Default)]
pub(crate) struct CrashFacts {
    /// The connections that the source has lost recently. Each can have ended one delivery of this message.
    pub(crate) lost_connections: u16,
    /// True if a crash may have ended an earlier delivery, and the queue cannot count that.
    pub(crate) is_uncounted: bool,
    /// True if the source has prefetched a [prime suspect](Message::is_prime_suspect) behind this message.
    pub(crate) precedes_prime_suspect: bool,
}

impl Message {
    /// The number of crashes from which a message may be killing the process.
    pub(crate) const SUSPICIOUS: u32 = 10;

    /// The number of crashes from which each further one must be the message's own, because a few more dead-letter it.
    pub(crate) const PRIME_SUSPECT: u32 = 15;

    pub(crate) fn crash_facts(&self) -> CrashFacts {
        self.crash_facts
    }

    pub(crate) fn crash_facts_mut(&mut self) -> &mut CrashFacts {
        &mut self.crash_facts
    }

    /// Returns the number of unsettled deliveries that the lost connections of its source do not explain.
    pub(crate) fn crashes(&self) -> u32 {
        self.unsettled_deliveries.saturating_sub(self.crash_facts.lost_connections.into())
    }

    pub(crate) fn is_prime_suspect(&self) -> bool {
        self.crashes() >= Self::PRIME_SUSPECT
    }
}
