//! The contents of a [retry marker](super::RetryStore::Marker): one value for each queue, which stores the attempts of the
//! retries that wait in a process. Does no I/O. `retries.rs` reads and writes it through the driver.
//!
//! A marker has one line for each retry: the [name](Message::stable_hash) of its message in hexadecimal, the attempt, and
//! the Unix time in milliseconds at which that is due. Other lines are ignored.
//!
//! A missing line only costs further attempts, whereas a wrong one would take retries from a message. Equal messages share a
//! name, and other clients remove messages without their lines. So a line applies to one delivery at a time, and only to a
//! message that has returned to its queue. A first delivery with its name shows that it is outdated.

use std::collections::{BTreeMap, HashMap};
use std::mem::take;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use rustc_hash::FxHashMap;

use super::facts::WaitingRetry;
use crate::clock::after;
use crate::error::Error;
use crate::message::Message;

/// The time for which a retry is kept after it was due, and a marker after its last use.
pub(crate) const RETRY_MARKER_EXPIRY: Duration = Duration::from_hours(14 * 24);

/// The most lines of a marker, and the most removals that wait for one. This exceeds the largest prefetch of RabbitMQ.
const MAX_LINES: usize = 70_000;

/// The shortest time between two reads. The messages of a process that stops arrive in many fetches.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// The [hash](Message::stable_hash) by which a message is recognized in its next delivery.
type Name = u128;

/// The lines to write, and with `None` those to remove.
pub(super) type Changes = HashMap<Name, Option<WaitingRetry>>;

/// One retry in the marker. It is *free* while no delivery of this source holds it.
struct Line {
    retry: WaitingRetry,
    /// The number of the receipt with which this source holds the message.
    holder: Option<u64>,
    /// True if the message has failed in this source, which remembers that even if the broker does not.
    is_own: bool,
}

/// The marker as this source knows it. `held` has the name of each line with a holder.
#[derive(Default)]
pub(super) struct RetryMarker {
    lines: HashMap<Name, Line>,
    held: FxHashMap<u64, Name>,
    /// The changes that the broker has not confirmed.
    changes: Changes,
    /// `None` until the first read.
    next_read: Option<Instant>,
    /// True if the deliveries have paused since the last read, and since the last check of the holders.
    has_paused_since_read: bool,
    has_paused_since_check: bool,
    /// True while the task runs that writes the changes.
    pub(super) is_writing: bool,
    /// The error of the last write.
    pub(super) failure: Option<Error>,
    /// True once a message has failed again at its retry.
    pub(super) has_repeated_failure: bool,
    pub(super) has_warned: bool,
}

/// Matches lines with deliveries.
impl RetryMarker {
    /// Notes a moment without deliveries, in which another process may have taken over.
    pub(super) fn note_pause(&mut self) {
        (self.has_paused_since_read, self.has_paused_since_check) = (true, true);
    }

    /// Frees the lines whose delivery has ended. Call this before the messages of a fetch are [matched](Self::find).
    ///
    /// `has_returns` is true if the fetch has a message that was delivered before. `is_held` tells whether this source
    /// still owns the delivery with a receipt number.
    pub(super) fn check_holders(&mut self, has_returns: bool, mut is_held: impl FnMut(u64) -> bool) {
        if take(&mut self.has_paused_since_check) || has_returns {
            for (_, name) in self.held.extract_if(|number, _| !is_held(*number)) {
                self.lines.entry(name).and_modify(|line| line.holder = None);
            }
        }
    }

    /// Returns true if a line waits for its message.
    pub(super) fn has_free_lines(&self) -> bool {
        self.lines.len() > self.held.len()
    }

    /// Returns the retry with which a new delivery continues. Then call [`hold`](Self::hold).
    ///
    /// A keyed queue has one consumer, and delivers returned messages first. So there, any other message ends all free lines.
    pub(super) fn find(&mut self, message: &Message, is_keyed: bool) -> Option<WaitingRetry> {
        if is_keyed && !message.has_returned() {
            let free = self.lines.iter().filter(|(_, line)| line.holder.is_none());
            Vec::from_iter(free.map(|(name, _)| *name)).into_iter().for_each(|name| self.remove(name));
            return None;
        }
        let name = message.stable_hash();
        let retry = self.lines.get(&name).filter(|line| line.holder.is_none())?.retry;
        if message.has_returned() {
            return Some(retry);
        }
        self.remove(name);
        None
    }

    /// Gives the line of a message to its delivery.
    pub(super) fn hold(&mut self, message: &Message, number: u64) {
        let name = message.stable_hash();
        if let Some(line) = self.lines.get_mut(&name) {
            line.holder = Some(number);
            self.held.insert(number, name);
        }
    }

    pub(super) fn retry_of(&self, number: u64) -> Option<WaitingRetry> {
        Some(self.lines.get(self.held.get(&number)?)?.retry)
    }

    /// Records the next attempt of a delivery.
    pub(super) fn set(&mut self, message: &Message, number: u64, retry: WaitingRetry) {
        let name = self.held.get(&number).copied().unwrap_or_else(|| message.stable_hash());
        let earlier = self.lines.insert(name, Line { retry, holder: Some(number), is_own: true });
        if let Some(holder) = earlier.and_then(|line| line.holder) {
            self.held.remove(&holder);
        }
        self.held.insert(number, name);
        self.changes.insert(name, Some(retry));
        self.has_repeated_failure |= retry.attempt > 2;
    }

    /// Removes the line of a delivery whose message leaves the queue. Returns false if it has none.
    #[inline]
    pub(super) fn finish(&mut self, number: u64) -> bool {
        !self.held.is_empty() && self.held.remove(&number).map(|name| self.remove(name)).is_some()
    }

    fn remove(&mut self, name: Name) {
        self.lines.remove(&name);
        self.changes.remove(&name);
        if self.changes.len() < MAX_LINES {
            self.changes.insert(name, None);
        }
    }
}

/// Keeps the lines in step with the stored marker.
impl RetryMarker {
    /// Returns true if the marker must be read before the messages of a fetch are delivered.
    ///
    /// No other process can fail a message of a keyed queue while the deliveries to this one go on.
    pub(super) fn needs_read(&self, has_returns: bool, is_keyed: bool, now: Instant) -> bool {
        self.next_read
            .is_none_or(|next| has_returns && next <= now && (self.has_paused_since_read || !is_keyed))
    }

    /// Merges the stored lines into the known ones. A line that is no longer stored stays only if a delivery holds it, or
    /// if it is this source's own. One whose removal is not written yet does not come back.
    pub(super) fn read(&mut self, stored: &[Bytes], now: Instant, wall: SystemTime) {
        (self.next_read, self.has_paused_since_read) = (Some(after(now, READ_INTERVAL)), false);
        self.lines.retain(|_, line| line.holder.is_some() || line.is_own && !has_expired(line.retry, wall));
        for (name, retry) in parse(stored, wall) {
            if self.changes.get(&name) != Some(&None) {
                let line = self.lines.entry(name).or_insert(Line { retry, holder: None, is_own: false });
                line.retry = line.retry.max(retry);
            }
        }
    }

    pub(super) fn postpone_read(&mut self, until: Instant) {
        self.next_read = Some(until);
    }

    pub(super) fn changes(&self) -> &Changes {
        &self.changes
    }

    /// Forgets the changes that the broker has stored, unless there are newer ones.
    pub(super) fn confirm(&mut self, written: &Changes) {
        self.changes.retain(|name, change| written.get(name) != Some(change));
    }
}

/// Returns the text that replaces the `stored` ones, or `None` if no line is left.
pub(super) fn edit(stored: &[Bytes], changes: &Changes, now: SystemTime) -> Option<Bytes> {
    let mut lines = parse(stored, now);
    for (name, change) in changes {
        match change {
            Some(retry) => lines.insert(*name, *retry),
            None => lines.remove(name),
        };
    }
    let line = |(name, retry): (Name, WaitingRetry)| {
        format!("{name:032x} {} {}\n", retry.attempt, retry.due_millis())
    };
    let text = String::from_iter(lines.into_iter().take(MAX_LINES).map(line));
    (!text.is_empty()).then(|| text.into())
}

/// Merges several texts, which processes leave that write at the same time, or are killed while they do.
fn parse(stored: &[Bytes], now: SystemTime) -> BTreeMap<Name, WaitingRetry> {
    let mut merged = BTreeMap::new();
    let lines = stored.iter().filter_map(|text| str::from_utf8(text).ok()).flat_map(str::lines);
    for (name, retry) in lines.filter_map(parse_line).filter(|(_, retry)| !has_expired(*retry, now)) {
        merged.entry(name).and_modify(|known: &mut WaitingRetry| *known = retry.max(*known)).or_insert(retry);
    }
    merged
}

fn parse_line(line: &str) -> Option<(Name, WaitingRetry)> {
    let mut fields = line.split(' ');
    let name = Name::from_str_radix(fields.next()?, 16).ok()?;
    Some((name, WaitingRetry::from_millis(fields.next()?.parse().ok()?, fields.next()?.parse().ok()?)?))
}

fn has_expired(retry: WaitingRetry, now: SystemTime) -> bool {
    now.duration_since(retry.due).is_ok_and(|age| age > RETRY_MARKER_EXPIRY)
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::{Bytes, Changes, RETRY_MARKER_EXPIRY, WaitingRetry, edit};

    #[test]
    fn an_edit_merges_the_lines_of_other_processes_and_drops_damaged_and_expired_ones() {
        let stored =
            [&b"1 2 5000\n2 7 5000\n3 2 5000\n4 2 0\n5 2\n6 -1 5000\nx"[..], b"\xff", b"1 3 6000 later\n"];
        let changes = Changes::from([(2, WaitingRetry::from_millis(2, 7_000)), (3, None)]);
        let now = UNIX_EPOCH + RETRY_MARKER_EXPIRY + std::time::Duration::from_secs(1);
        let edited = edit(&stored.map(Bytes::from_static), &changes, now).unwrap();
        assert_eq!(edited, format!("{:032} 3 6000\n{:032} 2 7000\n", 1, 2));
        assert_eq!(edit(&[edited], &Changes::from([(1, None), (2, None)]), now), None);
    }
}
