//! Shares the messages that wait for their keys with other consumers.
//!
//! To find other keys, a consumer reads past a busy one. So it can hold the whole queue, and a second process gets
//! nothing. Most brokers do not say whether such a process exists. So the consumer offers one message to the queue, and
//! does not receive for a moment. If the message returns, the consumer is alone. Otherwise, it offers half of the rest.
//!
//! ```text
//! 0 s             15 s            16 s        18 s
//! messages wait   offer a sample  receive     the sample has not returned: offer half
//! ```

use std::time::{Duration, Instant};

use crate::clock::after;

/// The time between two samples.
const INTERVAL: Duration = Duration::from_secs(15);

/// The time in which only other consumers can take the offered messages.
const HEAD_START: Duration = Duration::from_secs(1);

/// The time after which a sample that has not returned counts as taken.
const RETURN_LIMIT: Duration = Duration::from_secs(3);

/// The shortest wait that is worth an offer.
pub(super) const LONG_WAIT: Duration = Duration::from_secs(5);

/// The waiting messages that other consumers may take.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Offer {
    Sample,
    Half,
}

#[derive(Default)]
pub(super) struct Sharing {
    /// The next offer, and its time. `None` while no message waits.
    next: Option<(Offer, Instant)>,
    /// The time at which the consumer receives again.
    head_start_ends: Option<Instant>,
}

impl Sharing {
    /// Returns the offer that is due.
    pub(super) fn advance(&mut self, has_waiting: bool, now: Instant) -> Option<Offer> {
        self.head_start_ends.take_if(|end| *end <= now);
        let due = self.next.take_if(|(_, at)| *at <= now).map(|(offer, _)| offer);
        if has_waiting && self.next.is_none() {
            self.next = Some((Offer::Sample, after(now, INTERVAL)));
        }
        due
    }

    /// Records that the offered messages are in the queue.
    pub(super) fn begin_head_start(&mut self, offer: Offer, now: Instant) {
        self.head_start_ends = Some(after(now, HEAD_START));
        if offer == Offer::Sample {
            self.next = Some((Offer::Half, after(now, RETURN_LIMIT)));
        }
    }

    /// Records that no other consumer has taken an offered message.
    pub(super) fn note_return(&mut self, now: Instant) {
        if matches!(self.next, Some((Offer::Half, _))) {
            self.next = Some((Offer::Sample, after(now, INTERVAL)));
        }
    }

    pub(super) fn may_receive(&self) -> bool {
        self.head_start_ends.is_none()
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.head_start_ends.or(self.next.map(|(_, at)| at))
    }
}
