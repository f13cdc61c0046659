//! The handle of one delivery: the receiver creates it, and the driver settles with it.
//!
//! If an entry is no longer pending, either an earlier settlement whose reply was lost has ended the delivery, or an
//! operator has dropped it. The token counts its settlements, so that `settle.lua` can tell these apart.

use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::engine::Action;
use crate::message::Message;

/// One delivery. The next delivery of its message is a new entry, so a late action finds nothing pending.
pub(super) struct Token {
    /// The id of the stream entry.
    pub(super) entry: String,
    /// True if the entry is among the retries of the group, and not in the stream of the queue.
    pub(super) is_retry: bool,
    /// Identifies the delivery in a keyed queue, where a message keeps its entry: its member of the sorted set `leases` (see
    /// `scripts/keyed/state.lua`). `None` in a plain queue.
    pub(super) lease: Option<Bytes>,
    /// The delivered message. A settlement sends it as a copy if the entry has been trimmed.
    pub(super) message: Message,
    /// The message with a later attempt or other headers, which a requeue stores. A renewal cannot, because entries
    /// never change.
    pub(super) marked: Mutex<Option<Box<Message>>>,
    /// The number of calls that were meant to end the delivery. One without a reply may have done so.
    settlements: AtomicU32,
}

impl Token {
    pub(super) fn new(entry: String, is_retry: bool, lease: Option<Bytes>, message: Message) -> Self {
        Self { entry, is_retry, lease, message, marked: Mutex::default(), settlements: AtomicU32::new(0) }
    }

    /// Notes that an action is about to be sent.
    pub(super) fn begin(&self, action: &Action) {
        self.settlements.fetch_add(ends_delivery(action).into(), Ordering::Relaxed);
    }

    /// Returns true if no earlier action can have ended the delivery. Call it after `begin` has counted `action` itself.
    ///
    /// An expired lease needs no check here, because the engine starts no action after it.
    pub(super) fn is_held(&self, action: &Action) -> bool {
        self.settlements.load(Ordering::Relaxed) <= u32::from(ends_delivery(action))
    }
}

fn ends_delivery(action: &Action) -> bool {
    !matches!(action, Action::Extend)
}
