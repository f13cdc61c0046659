//! The seed for the jitter of a message's delays.
//!
//! It comes from the id, so that all replicas compute the same delays. A random id would make each run of a test different,
//! so a controlled clock numbers such messages instead. The id itself stays, because the test may have read it.

use std::borrow::Cow;

use super::Message;
use crate::clock::Clock;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum JitterSeed {
    /// The program has chosen the id, or a broker has delivered it.
    Id,
    /// This process has made the id up.
    RandomId,
    /// A clock has replaced such an id with this number.
    Number(u32),
}

impl Message {
    /// Returns the text from which the jitter is computed.
    pub(crate) fn jitter_seed(&self) -> Cow<'_, str> {
        match self.content.jitter_seed {
            JitterSeed::Id | JitterSeed::RandomId => self.id().into(),
            JitterSeed::Number(number) => number.to_string().into(),
        }
    }

    /// Makes the jitter the same in each run, if `clock` is that of a test.
    #[inline]
    pub(crate) fn seeded_by(self, clock: &dyn Clock) -> Self {
        if self.content.jitter_seed == JitterSeed::RandomId
            && let Some(number) = clock.next_jitter_seed()
        {
            return self.edit(|content| content.jitter_seed = JitterSeed::Number(number));
        }
        self
    }

    /// Notes that the id is derived from that of `original`, and so is random if that one is.
    pub(crate) fn with_randomness_of(self, original: &Self) -> Self {
        match original.content.jitter_seed {
            JitterSeed::Id => self,
            JitterSeed::RandomId | JitterSeed::Number(_) => {
                self.edit(|content| content.jitter_seed = JitterSeed::RandomId)
            }
        }
    }
}
