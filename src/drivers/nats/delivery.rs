//! A delivery, and the facts that show whether the server still knows it.

use std::iter::successors;
use std::sync::{Arc, OnceLock};

use super::api::Position;
use super::wire::{self, Frame};

/// A period in which a consumer has only moved forward.
///
/// It ends when the consumer is replaced or reset, or loses its latest changes in a crash. The server then ignores
/// acks for the deliveries that it has forgotten. In a new stream, such an ack would even delete another message.
#[derive(Default)]
pub(super) struct Epoch {
    /// The first sequence that the server has forgotten, and the next epoch.
    end: OnceLock<(u64, Arc<Self>)>,
}

impl Epoch {
    /// Notes that the server has forgotten the deliveries from this sequence on, and starts the next epoch.
    pub(super) fn restart(current: &mut Arc<Self>, forgotten: u64) {
        *current = Arc::clone(&current.end.get_or_init(|| (forgotten, Arc::default())).1);
    }

    /// Returns true if the server has forgotten a delivery that it has made in this epoch.
    pub(super) fn has_forgotten(&self, sequence: u64) -> bool {
        successors(self.end.get(), |(_, next)| next.end.get()).any(|(first, _)| *first <= sequence)
    }
}

/// The numbers in the subject for acks.
#[derive(Clone, Copy)]
pub(super) struct AckMetadata {
    /// The number of times that the message was delivered.
    pub(super) deliveries: u32,
    pub(super) position: Position,
    /// The time at which the stream has stored the message, in milliseconds since the Unix epoch.
    pub(super) stored_at: Option<u64>,
}

impl AckMetadata {
    pub(super) fn of(frame: &Frame) -> Option<Self> {
        let tokens = || frame.reply.split(|byte| *byte == b'.');
        // The longer form has a domain and an account before the stream.
        let mut metadata = tokens().skip(if tokens().count() == 9 { 4 } else { 6 }).map(wire::number::<u64>);
        let deliveries = metadata.next()??.try_into().unwrap_or(u32::MAX);
        let position =
            Position { stream_seq: metadata.next()??, consumer_seq: metadata.next()??, last_active: None };
        Some(Self {
            deliveries,
            position,
            stored_at: metadata.next().flatten().map(|nanos| nanos / 1_000_000),
        })
    }
}

/// Restores the subjects of a message whose own subject has an `@`.
///
/// Servers pass a delivery to each other as `<subject for acks>@<subject>`. Before 2.10.28 and 2.11.2, they split that
/// at the last `@`. So `a@b` arrives as `b`, and its acks would go to `$JS.ACK.….0@a`, which no consumer reads.
pub(super) fn repair_subjects(frame: &mut Frame) {
    if !frame.reply.contains(&b'@') {
        return;
    }
    // The names of the stream and the consumer, which can have an `@` too, end before the eighth dot.
    let mut dots = 0;
    let separator = frame.reply.iter().position(|byte| {
        dots += usize::from(*byte == b'.');
        *byte == b'@' && dots >= 8
    });
    if let Some(separator) = separator {
        frame.subject = [&frame.reply[separator + 1..], b"@", &frame.subject].concat().into();
        frame.reply.truncate(separator);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{AckMetadata, Epoch, Frame, repair_subjects};

    const STARTS: [&str; 2] = ["$JS.ACK.a@b.c@d", "$JS.ACK._.hash.a@b.c@d"];

    fn frame(subject: &'static str, reply: String) -> Frame {
        Frame { subject: subject.into(), reply: reply.into(), ..Frame::default() }
    }

    #[test]
    fn both_forms_of_the_subject_for_acks_are_read() {
        for start in STARTS {
            let AckMetadata { deliveries, position, .. } =
                AckMetadata::of(&frame("", format!("{start}.3.70.9.1700000000.0"))).unwrap();
            assert_eq!((deliveries, position.stream_seq, position.consumer_seq), (3, 70, 9));
        }
        assert!(AckMetadata::of(&frame("", "_INBOX.1".into())).is_none());
    }

    #[test]
    fn subjects_that_were_split_at_the_wrong_place_are_restored() {
        for start in STARTS {
            let reply = format!("{start}.3.70.9.1700000000.0");
            for mut found in [frame("z.org", format!("{reply}@to.x@y")), frame("to.x@y@z.org", reply.clone())]
            {
                repair_subjects(&mut found);
                assert_eq!(found, frame("to.x@y@z.org", reply.clone()));
            }
        }
    }

    #[test]
    fn a_delivery_is_forgotten_if_any_later_restart_reaches_it() {
        let mut current = Arc::<Epoch>::default();
        let [first, second] = [10, 20].map(|forgotten| {
            let ended = Arc::clone(&current);
            Epoch::restart(&mut current, forgotten);
            ended
        });
        assert_eq!([9, 10].map(|sequence| first.has_forgotten(sequence)), [false, true]);
        assert!(!second.has_forgotten(19) && !current.has_forgotten(30));
        Epoch::restart(&mut current, 5);
        assert!(first.has_forgotten(9) && second.has_forgotten(19));
    }
}
