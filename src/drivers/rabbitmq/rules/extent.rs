//! Decides how far a scan reads, to show all messages that its queue had at the start. Does no I/O.
//!
//! A *scan* lists a queue, by receiving its messages without an ack, and requeuing them at the end. It would be enough
//! to read as many as the queue had at the start, if RabbitMQ did not sort by priority. But a message that arrives
//! during the scan can overtake the old ones, and then uses up a place in their count. So the scan counts the queue
//! again at the end, and reads the rest. Of that, it shows only the messages that one of the first `counted` can have
//! overtaken. The others must have arrived after the start.
//!
//! The caller reads up to `left` messages, and calls `admit` for each. When `left` is 0, it counts the queue and calls
//! `extend`. The scan ends if `left` is still 0.

use crate::message::Message;
use crate::message::amqp::Overtakers;

/// A scan must not follow a busy publisher for ever. Beyond its count, it reads as many messages again, or this many.
const FURTHER: usize = 1_000;

/// The progress of one scan.
pub(crate) struct ScanRange {
    /// The length of the queue at the start.
    counted: usize,
    read: usize,
    /// The value of `read` at which the queue is counted again.
    end: usize,
    /// The priorities of the first `counted` messages.
    overtakers: Overtakers,
    is_cut_short: bool,
}

impl ScanRange {
    pub(crate) fn new(counted: usize) -> Self {
        Self { counted, read: 0, end: counted, overtakers: Overtakers::default(), is_cut_short: false }
    }

    pub(crate) fn read(&self) -> usize {
        self.read
    }

    /// Returns the number of messages to read before the queue is counted again.
    pub(crate) fn left(&self) -> usize {
        self.end.saturating_sub(self.read)
    }

    /// Counts a message. Returns true if the scan must show it.
    pub(crate) fn admit(&mut self, message: &Message) -> bool {
        self.read += 1;
        if self.read > self.counted {
            return self.overtakers.may_have_passed(message);
        }
        self.overtakers.note(message);
        true
    }

    /// Moves the end by the `unread` messages that are still in the queue, but not beyond the bound of `FURTHER`.
    pub(crate) fn extend(&mut self, unread: usize) {
        let furthest = self.counted.saturating_add(self.counted.max(FURTHER));
        self.end = self.read.saturating_add(unread).min(furthest);
        // Without priorities, nothing has overtaken, so the unread messages are all new, and the scan is complete.
        self.is_cut_short = self.read >= furthest && unread > 0 && self.overtakers.has_priorities();
    }

    /// Returns true if the scan must end although overtaken messages may still be unread.
    pub(crate) fn is_cut_short(&self) -> bool {
        self.is_cut_short
    }
}

#[cfg(test)]
mod tests {
    use super::ScanRange;
    use crate::drivers::rabbitmq::rules::properties::take_placement;
    use crate::message::amqp::Properties;
    use crate::message::{Headers, Message};

    fn message(priority: Option<u8>) -> Message {
        Message::new("").with_metadata(Properties { priority, ..Properties::default() })
    }

    #[test]
    fn beyond_its_count_a_scan_shows_only_what_can_have_been_overtaken() {
        let mut extent = ScanRange::new(2);
        assert!(extent.admit(&message(Some(5))) && extent.admit(&message(Some(5))));
        assert_eq!(extent.left(), 0);
        extent.extend(3);
        assert_eq!(
            [Some(9), Some(5), None].map(|priority| extent.admit(&message(priority))),
            [false, false, true]
        );
        assert_eq!(extent.left(), 0);
    }

    #[test]
    fn a_message_that_was_put_behind_all_can_be_overtaken_by_its_own_priority() {
        let (mut properties, mut headers) = (Properties::default().with_priority(0), Headers::default());
        headers.insert("windlass-priority", "5");
        headers.insert("windlass-copied-by", "a command");
        take_placement(&mut properties, &mut headers);
        assert_eq!(properties.priority, Some(5));
        let mut extent = ScanRange::new(1);
        assert!(extent.admit(&message(Some(5))));
        extent.extend(1);
        assert!(extent.admit(&Message::new("").with_metadata(properties)));
    }

    #[test]
    fn a_scan_ends_although_its_queue_keeps_growing_and_is_then_incomplete_only_with_priorities() {
        for (priority, is_cut_short) in [(None, false), (Some(0), false), (Some(5), true)] {
            let mut extent = ScanRange::new(2);
            while extent.left() > 0 {
                extent.admit(&message(priority));
                extent.extend(50);
            }
            assert_eq!((extent.read(), extent.is_cut_short()), (1_002, is_cut_short));
        }
    }
}
