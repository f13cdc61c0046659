//! Decides which messages share a channel, a window and a connection.
//!
//! RabbitMQ stops reading from a connection after 400 messages to a queue that cannot store them. So each target has at
//! most 200 unconfirmed messages on the shared connection. At a round trip of 20 ms, that allows only 10,000 messages a
//! second. One queue at a time can therefore move to a separate connection, where it holds up no others.
//!
//! That connection is called *bulk*. A *window* limits the unconfirmed messages of a target: each message takes some of its
//! *places* until the broker has confirmed it.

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
    /// Returns the lane that other messages to the same target have.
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
    /// Assigns the next message, which has `size` bytes. Calls `has_bulk` to learn if the connection for bulk is open,
    /// with true if it would help.
    pub(super) fn assign(
        &mut self,
        lane: Lane,
        size: usize,
        has_bulk: impl FnOnce(bool) -> bool,
    ) -> Assignment {
        // A queue leaves the connection only when nothing is unconfirmed, because later messages could overtake.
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

fn is_idle(window: &Arc<Window>) -> bool {
    Arc::strong_count(window) == 1 && window.is_empty()
}
