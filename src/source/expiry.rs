//! The rules for a message with a [deadline](Message::expires_at): no call begins after it, and no retry waits beyond it.

use std::time::{Duration, SystemTime};

use super::DeadLetter;
use super::settlement::{Cause, Nack};
use crate::clock::Clock;
use crate::codec::queue::is_dead_letter_queue;
use crate::message::{Message, withheld_expiration};

/// The code of the cause. RabbitMQ has the same one for a message that expires in its queue.
pub(crate) const EXPIRED: &str = "expired";

/// Returns the deadline that holds for a message of `queue`. A dead letter has none, so that programs can read it.
#[inline]
fn deadline(message: &Message, queue: &str) -> Option<SystemTime> {
    message.expires_at().filter(|_| !is_read_as_dead_letter(message, queue))
}

/// A dead-letter queue can have any name, and an operator can move a message back with its record.
fn is_read_as_dead_letter(message: &Message, queue: &str) -> bool {
    is_dead_letter_queue(queue) || DeadLetter::of(message).is_some_and(|letter| letter.queue != queue)
}

/// Returns true if no call may begin for a message of `queue`. Reads the clock only if it has a deadline.
#[inline]
pub(crate) fn has_expired(message: &Message, queue: &str, clock: &dyn Clock) -> bool {
    deadline(message, queue).is_some_and(|deadline| deadline <= clock.wall())
}

/// Returns the settlement for a message that [has expired](has_expired).
pub(crate) fn dead_letter() -> Nack {
    let detail = "the deadline in the header `windlass-expires-at` passed before a call could begin";
    Nack::dead_letter(Cause::new(EXPIRED).with_detail(detail))
}

/// Turns a retry or a postponement into a dead letter, if the message expires before it is due. Waiting for that would only
/// hold up its key.
pub(crate) fn before_deadline(nack: Nack, message: &Message, queue: &str, now: SystemTime) -> Nack {
    let (Nack::Retry { .. } | Nack::RequeueAfter { .. }) = nack else { return nack };
    let Some(deadline) = deadline(message, queue) else { return nack };
    if nack.delay() < deadline.duration_since(now).unwrap_or_default() {
        return nack;
    }
    Nack::dead_letter(Cause::new(EXPIRED).with_detail(nack.cause().to_string()))
}

/// Returns true for a dead letter that was dead-lettered as expired, or whose deadline has passed since.
pub(crate) fn is_expired_letter(message: &Message, now: SystemTime) -> bool {
    let letter = DeadLetter::of(message);
    // Without a stored deadline, the expiration began before the time in the record, which is rounded down.
    let latest = || {
        let at = letter.as_ref().map(|letter| letter.at).filter(|at| *at > SystemTime::UNIX_EPOCH)?;
        at.checked_add(withheld_expiration(message.headers())?)?.checked_add(Duration::from_secs(1))
    };
    message.expires_at().or_else(latest).is_some_and(|deadline| deadline <= now)
        || letter.is_some_and(|letter| letter.cause.code() == EXPIRED)
}

#[test]
fn a_dead_letter_without_a_deadline_has_expired_once_it_is_older_than_its_expiration() {
    let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    let message = Message::new("").with_header(Message::EXPIRATION, "2000");
    for (since, now, expected) in [(100, 102, false), (100, 103, true), (0, 103, false)] {
        let letter = DeadLetter::new(Cause::new("terminal"), 1, "quotes", at(since)).write_to(&message);
        assert_eq!(is_expired_letter(&letter, at(now)), expected, "{since}, {now}");
    }
}

#[test]
fn a_deadline_does_not_hold_in_a_dead_letter_queue_of_any_name() {
    let message = Message::new("").with_header(Message::EXPIRES_AT, 1_000);
    let letter = DeadLetter::new(Cause::new(EXPIRED), 1, "quotes", SystemTime::UNIX_EPOCH).write_to(&message);
    let cases = [(&message, "quotes"), (&message, "quotes.dlq"), (&letter, "failed"), (&letter, "quotes")];
    assert_eq!(cases.map(|(message, queue)| deadline(message, queue).is_some()), [true, false, false, true]);
}
