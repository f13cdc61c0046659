//! Remembers what the last fetch has shown about the keys.

use crate::message::Message;

/// The number of first messages without a key after which their publisher has probably forgotten it.
pub(super) const MOST_KEYLESS: u32 = 10;

#[derive(Default)]
pub(super) struct KeyWatch {
    /// True after the warning about a retry that has lost its place.
    pub(super) has_lost_place: bool,
    pub(super) was_keyed: bool,
    /// True while a consumer with `ordered_by_key` can leave the order to the broker.
    pub(super) is_left_to_broker: bool,
    /// True while the broker has only messages that wait for their keys.
    pub(super) are_blocking: bool,
    /// The number of messages without a key. It jumps to [`MOST_KEYLESS`] at the first one with a key.
    keyless: u32,
}

impl KeyWatch {
    /// Counts a message of an ordered queue. Returns true once, if none of the first ones has a key.
    pub(super) fn lacks_keys(&mut self, message: &Message) -> bool {
        if self.keyless == MOST_KEYLESS || message.attempt() > 1 || message.unsettled_deliveries() > 0 {
            return false;
        }
        let has_key = message.has_key_or_needs_none();
        self.keyless = if has_key { MOST_KEYLESS } else { self.keyless + 1 };
        !has_key && self.keyless == MOST_KEYLESS
    }
}
