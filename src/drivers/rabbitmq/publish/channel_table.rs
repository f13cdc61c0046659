//! Records the channel of each [`Lane`] (the messages to one target), and decides when a lane gives it up. Does no I/O:
//! `T` is the channel, which the pool opens.
//!
//! Lanes never use a channel at the same time. An error would end the publishes of all of them, and lapin would report a
//! returned message for the wrong one.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use futures::future::lazy;
use futures::pending;
use tokio::sync::OnceCell;

use super::lanes::Lane;
use crate::error::Result;

/// From this number of lanes, a new one takes an idle channel that has carried a single message, such as a reply.
const FEW: usize = 16;

/// From this number of lanes, a new one takes any idle channel.
const MANY: usize = 200;

/// The channels of all lanes.
///
/// A publish holds a [`Slot`] while it waits for its channel, and then an `Arc<T>` until it is confirmed, even if its caller
/// has given up. So a lane is idle exactly if this table has the only references.
pub(super) struct ChannelTable<T>(HashMap<Lane, Entry<T>>);

struct Entry<T> {
    cell: Arc<OnceCell<Arc<T>>>,
    messages: u64,
    messages_at_sweep: u64,
}

impl<T> Entry<T> {
    fn has_waiters(&self) -> bool {
        Arc::strong_count(&self.cell) > 1
    }

    fn is_idle(&self) -> bool {
        // A waiter takes the channel before it drops its slot, so the slots are counted first.
        if self.has_waiters() {
            return false;
        }
        // `strong_count` is a relaxed load. The fence makes sure that the count below includes a waiter that has just
        // left.
        fence(Ordering::Acquire);
        self.cell.get().is_none_or(|lane_channel| Arc::strong_count(lane_channel) == 1)
    }
}

/// The channel for a message.
pub(super) enum Found<T> {
    Ready(Arc<T>),
    /// The lane has no channel, or earlier messages still wait for it.
    Pending(Slot<T>),
}

/// The place in which the messages of a lane expect their channel.
pub(super) struct Slot<T>(Arc<OnceCell<Arc<T>>>);

impl<T> Slot<T> {
    /// Returns the channel, which the first caller opens. The callers of one task resume in the order of their calls.
    pub(super) async fn get_or_open<F: Future<Output = Result<Arc<T>>>>(
        self,
        open: impl FnOnce() -> F,
    ) -> Result<Arc<T>> {
        if self.0.initialized() {
            // Goes behind the messages that were just woken. A lock would let one that is not polled hold up the others,
            // and tokio's `yield_now` keeps no order.
            lazy(|context| context.waker().wake_by_ref()).await;
            pending!();
        }
        self.0.get_or_try_init(open).await.cloned()
    }
}

impl<T> ChannelTable<T> {
    pub(super) fn new() -> Self {
        Self(HashMap::new())
    }

    /// Counts a message for a lane, and returns its channel. A closed channel is replaced by an empty slot. While
    /// earlier messages still hold the slot, this one gets it, too, even if the channel is open by now, or it would
    /// overtake them.
    pub(super) fn enter(&mut self, lane: &Lane, is_open: impl FnOnce(&T) -> bool) -> Found<T> {
        if let Some(entry) = self.0.get_mut(lane) {
            entry.messages += 1;
            match entry.cell.get() {
                Some(lane_channel) if !is_open(lane_channel) => {}
                Some(lane_channel) if !entry.has_waiters() => return Found::Ready(Arc::clone(lane_channel)),
                _ => return Found::Pending(Slot(Arc::clone(&entry.cell))),
            }
        }
        let cell = Arc::default();
        self.0.insert(lane.clone(), Entry { cell: Arc::clone(&cell), messages: 1, messages_at_sweep: 0 });
        Found::Pending(Slot(cell))
    }

    pub(super) fn get(&self, lane: &Lane) -> Option<Arc<T>> {
        self.0.get(lane)?.cell.get().cloned()
    }

    pub(super) fn has_bulk(&self) -> bool {
        self.0.keys().any(|lane| matches!(lane, Lane::Bulk(_)))
    }

    pub(super) fn retain(&mut self, mut keeps: impl FnMut(&Lane, &T) -> bool) {
        self.0.retain(|lane, entry| entry.cell.get().is_none_or(|lane_channel| keeps(lane, lane_channel)));
    }

    /// Removes an idle channel if there are so many that a new lane should not open another.
    pub(super) fn take_surplus(&mut self, fits: impl Fn(&T) -> bool) -> Option<Arc<T>> {
        match self.0.len() {
            ..FEW => None,
            FEW..MANY => self.take_least_used(1, fits),
            MANY.. => self.take_idle(fits),
        }
    }

    /// Removes the idle channel that has carried the fewest messages.
    pub(super) fn take_idle(&mut self, fits: impl Fn(&T) -> bool) -> Option<Arc<T>> {
        self.take_least_used(u64::MAX, fits)
    }

    fn take_least_used(&mut self, max_messages: u64, fits: impl Fn(&T) -> bool) -> Option<Arc<T>> {
        let idle = self.0.iter().filter(|(_, entry)| entry.messages <= max_messages && entry.is_idle());
        let fitting =
            idle.filter(|(_, entry)| entry.cell.get().is_some_and(|lane_channel| fits(lane_channel)));
        let lane = fitting.min_by_key(|(_, entry)| entry.messages)?.0.clone();
        self.0.remove(&lane)?.cell.get().cloned()
    }

    /// Drops the idle channels that have had no message since the last sweep.
    pub(super) fn sweep(&mut self) {
        self.0.retain(|_, entry| {
            let was_used = entry.messages > entry.messages_at_sweep;
            entry.messages_at_sweep = entry.messages;
            was_used || !entry.is_idle()
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use futures::stream::FuturesUnordered;
    use futures::{FutureExt, StreamExt};
    use tokio::sync::Semaphore;

    use super::{ChannelTable, FEW, Found, Lane, MANY};

    fn lane(number: usize) -> Lane {
        Lane::Queue(number.to_string().into())
    }

    /// Returns the channel of a lane, which has the same number. Dropping it confirms the message.
    fn publish(channels: &mut ChannelTable<usize>, number: usize) -> Arc<usize> {
        match channels.enter(&lane(number), |_| true) {
            Found::Ready(lane_channel) => lane_channel,
            Found::Pending(slot) => {
                slot.get_or_open(async || Ok(Arc::new(number))).now_or_never().unwrap().unwrap()
            }
        }
    }

    #[test]
    fn a_channel_closes_only_after_a_whole_period_with_nothing_unconfirmed() {
        let mut channels = ChannelTable::new();
        publish(&mut channels, 0);
        let unconfirmed = publish(&mut channels, 1);
        for expected in [[true, true, true], [false, true, true]] {
            publish(&mut channels, 2);
            channels.sweep();
            assert_eq!([0, 1, 2].map(|number| channels.get(&lane(number)).is_some()), expected);
        }
        drop(unconfirmed);
        channels.sweep();
        assert!(channels.0.is_empty());
    }

    #[test]
    fn a_channel_with_an_unconfirmed_message_is_never_taken() {
        let mut channels = ChannelTable::new();
        let unconfirmed = publish(&mut channels, 0);
        assert_eq!(channels.take_idle(|_| true), None);
        drop(unconfirmed);
        assert_eq!(channels.take_idle(|_| false), None);
        assert_eq!(channels.take_idle(|_| true), Some(Arc::new(0)));
    }

    #[test]
    fn a_regular_destination_keeps_its_channel_until_there_are_many() {
        let mut channels = ChannelTable::new();
        publish(&mut channels, 0);
        for number in 1..=MANY {
            assert_eq!(channels.take_surplus(|_| true), (number == FEW).then(|| Arc::new(0)));
            publish(&mut channels, number);
            publish(&mut channels, number);
        }
        assert!(channels.take_surplus(|_| true).is_some());
    }

    #[tokio::test]
    async fn a_new_message_does_not_overtake_those_that_have_waited_for_the_channel() {
        let channels = Mutex::new(ChannelTable::new());
        let opened = Semaphore::new(0);
        let send = async |number: usize| {
            let found = channels.lock().unwrap().enter(&lane(0), |()| true);
            if let Found::Pending(slot) = found {
                slot.get_or_open(|| opened.acquire().map(|_| Ok(Arc::new(())))).await.unwrap();
            }
            number
        };
        let mut sent = FuturesUnordered::new();
        for number in 0..5 {
            sent.push(send(number));
        }
        assert!(sent.next().now_or_never().is_none());
        opened.add_permits(1);
        sent.push(send(5));
        assert_eq!(sent.collect::<Vec<_>>().await, [0, 1, 2, 3, 4, 5]);
    }
}
