//! The rule for a delay that would outlast the time for which the broker keeps a message.

use std::time::{Duration, SystemTime};

use super::settlement::{Cause, Nack};
use crate::message::Message;

/// The longest time that a message must have left when it is due.
const LONGEST_RESERVE: Duration = Duration::from_secs(3_600);

/// Turns a retry or a postponement into a dead letter, if the broker could delete the message before its next delivery.
///
/// A message that is due may still wait for a worker or a restart, and the broker has its own clock. So the last tenth of
/// its retention is kept in reserve.
pub(crate) fn within_retention(nack: Nack, message: &Message, now: SystemTime) -> Nack {
    let (Nack::Retry { .. } | Nack::RequeueAfter { .. }) = nack else { return nack };
    let Some((retention, deleted_at)) = message.retention().zip(message.deleted_at()) else { return nack };
    let left = deleted_at.duration_since(now).unwrap_or_default();
    let reserve = LONGEST_RESERVE.min(retention / 10);
    if nack.delay().saturating_add(reserve) <= left {
        return nack;
    }
    Nack::dead_letter(Cause::new("would_expire").with_detail(nack.cause().to_string()))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::{Message, Nack, within_retention};

    const HOUR: u64 = 3_600;

    /// Returns the time at this age of a message.
    fn at(age: Duration) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000) + age
    }

    fn kept_for(retention: Duration) -> Message {
        Message::new("").with_ready_at(Some(at(Duration::ZERO))).with_retention(Some(retention))
    }

    #[test]
    fn a_message_must_be_due_a_tenth_of_its_retention_or_an_hour_before_the_end() {
        let is_kept = |retention, age, delay| {
            let [retention, age, delay] = [retention, age, delay].map(Duration::from_secs);
            [Nack::retry_after(delay, "test"), Nack::requeue_after(delay, "test")]
                .map(|nack| within_retention(nack.clone(), &kept_for(retention), at(age)) == nack)
        };
        for (retention, age, longest) in [(60, 0, 54), (60, 50, 4), (96 * HOUR, 90 * HOUR, 5 * HOUR)] {
            assert_eq!(is_kept(retention, age, longest), [true; 2], "{retention}, {age}");
            assert_eq!(is_kept(retention, age, longest + 1), [false; 2], "{retention}, {age}");
        }
        assert_eq!([is_kept(60, 61, 0), is_kept(60, 0, u64::MAX)], [[false; 2]; 2]);
    }

    #[test]
    fn other_nacks_and_messages_without_a_known_end_are_left_alone() {
        let (minute, late) = (Duration::from_secs(60), at(Duration::from_secs(HOUR)));
        for (nack, message) in [
            (Nack::requeue_now("shutting_down"), kept_for(minute)),
            (Nack::dead_letter("terminal"), kept_for(minute)),
            (Nack::retry_after(minute, "test"), kept_for(minute).with_retention(None)),
            (Nack::retry_after(minute, "test"), kept_for(minute).with_ready_at(None)),
            (Nack::retry_after(minute, "test"), kept_for(minute).as_sent()),
        ] {
            assert_eq!(within_retention(nack.clone(), &message, late), nack);
        }
    }
}
