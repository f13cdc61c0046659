//! Decides which messages share a channel, a window and a connection.
//!
//! RabbitMQ stops reading from a connection after 400 messages to a queue that cannot store them. So each target has at
//! most 200 unconfirmed messages on the shared connection. At a round trip of 20 ms, that allows only 10,000 messages a
//! second. One queue at a time can therefore move to a separate connection, where it holds up no others.
//!
//! That connection is called *bulk*. A *window* limits the unconfirmed messages of a target: each message takes some of its
//! *places* until the broker has confirmed it.
//!
//! The broker keeps no order between connections, so a queue changes its connection only while it has nothing
//! unconfirmed. It keeps its window, in which only the weight of a message changes. A *lane* is the messages that share
//! a channel.

use std::collections::HashMap;
use std::sync::Arc;

use lapin::types::ShortString;

use crate::drivers::shared::publishing::window::Window;

/// The limit for unconfirmed messages to one target. A large message counts as one for each [`UNIT`] of bytes.
pub(super) const MAX_UNCONFIRMED: u32 = 200;
const UNIT: usize = 40 * 1_024;

/// The factor by which that limit is higher in bulk, where a message counts as one for each [`BULK_UNIT`] of bytes.
const BULK_FACTOR: u32 = 8;
const BULK_UNIT: usize = 1_024;

/// The size of each window. A small message takes [`BULK_FACTOR`] places on the shared connection, and one in bulk.
pub(in crate::drivers::rabbitmq) const PLACES: u32 = MAX_UNCONFIRMED * BULK_FACTOR;

/// The messages that share a channel.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(in crate::drivers::rabbitmq) enum Lane {
    Queue(ShortString),
    /// A queue on the connection for bulk. It keeps the window of its usual lane.
    Bulk(ShortString),
    Exchange(ShortString),
    /// An exchange whose messages are not mandatory.
    Topic(ShortString),
    Replies,
    /// The requests to a queue or an exchange. Their replies arrive on the same channel.
    Requests(Box<Self>),
}

impl Lane {
    /// Returns the lane without `Requests`, which tells the kind of its target.
    pub(super) fn of_target(&self) -> &Self {
        if let Self::Requests(lane) = self { lane } else { self }
    }
}

/// The lane and the window that one message uses.
pub(super) struct Assignment {
    pub(super) lane: Lane,
    pub(super) window: Arc<Window>,
    /// The number of places that the message needs in the window.
    pub(super) weight: u32,
}

/// The windows of all targets.
#[derive(Default)]
pub(super) struct Lanes {
    windows: HashMap<Lane, Arc<Window>>,
    /// The queue that has the connection for bulk.
    bulk: Option<Lane>,
}

impl Lanes {
    /// Assigns the next message, which has `size` bytes. `has_bulk` returns true if the connection for bulk is open.
    /// Its argument asks to open it for later messages.
    ///
    /// | the queue | condition | the message goes to |
    /// |---|---|---|
    /// | has the bulk connection | something is unconfirmed, or the connection is open | bulk |
    /// | has it | otherwise | the shared connection, and the queue gives bulk up |
    /// | does not have it | bulk is free and open, the window full, and the message lighter there | bulk, from now on |
    /// | does not have it | otherwise | the shared connection |
    pub(super) fn assign(
        &mut self,
        lane: Lane,
        size: usize,
        has_bulk: impl FnOnce(bool) -> bool,
    ) -> Assignment {
        // True if no queue has messages on the connection for bulk. This must come before `window`, whose clone would
        // make the owner look busy.
        let is_free = self.bulk.as_ref().and_then(|owner| self.windows.get(owner)).is_none_or(is_idle);
        let window = self.window(&lane);
        let units = |unit| u32::try_from(size / unit).unwrap_or(u32::MAX).max(1);
        let weight = units(UNIT).saturating_mul(BULK_FACTOR);
        let Lane::Queue(queue) = &lane else { return Assignment { lane, window, weight } };
        if self.bulk.as_ref() == Some(&lane) {
            if !is_free || has_bulk(false) {
                return Assignment {
                    lane: Lane::Bulk(queue.clone()),
                    window,
                    weight: weight.min(units(BULK_UNIT)),
                };
            }
            self.bulk = None;
        } else if is_free && window.is_full() && units(BULK_UNIT) < weight && has_bulk(true) {
            // No other queue uses the connection, this window is full, and the message would need fewer places there. The
            // first message needs the whole window, so it waits until all on the other connection are confirmed.
            let first = Assignment { lane: Lane::Bulk(queue.clone()), window, weight: PLACES };
            self.bulk = Some(lane);
            return first;
        }
        Assignment { lane, window, weight }
    }

    fn window(&mut self, lane: &Lane) -> Arc<Window> {
        if let Some(window) = self.windows.get(lane) {
            return Arc::clone(window);
        }
        self.windows.retain(|_, window| !is_idle(window));
        Arc::clone(self.windows.entry(lane.clone()).or_insert(Arc::new(Window::new(PLACES))))
    }
}

/// Returns true if no message has a place in the window, and no publish holds it to wait for one.
fn is_idle(window: &Arc<Window>) -> bool {
    Arc::strong_count(window) == 1 && window.is_empty()
}
