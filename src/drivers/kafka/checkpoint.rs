//! Tracks which offsets of a partition a group has finished, and stores that in the metadata of a commit. Does no I/O.
//!
//! Kafka commits one offset for each partition, but handlers finish records in any order. So the commit has the first
//! unfinished offset, and its metadata describes the later ones. The next owner then skips the finished records, and
//! counts a crash for each that was in flight. The format is stored data, which other releases of windlass must be able
//! to read.
//!
//! The metadata of a commit is empty, or `windlass1:<offset>:` and runs of offsets. Each run is an optional number *n*
//! and a letter. `a` to `z` stand for *n* unfinished offsets (default 1) with 0 to 25 crashes. `A` to `Z` stand for 26
//! *n* (default 0) plus 0 to 25 finished ones. Other metadata is ignored.
//!
//! If retries wait in the process, `0a` follows, and then three numbers for each: the distance of its record from the
//! offset, the attempt, and the Unix time in milliseconds at which that is due. Each number ends with `a`. So a reader
//! that knows only runs finds unfinished offsets without crashes there, which change nothing.

use std::collections::BTreeMap;
use std::ops::Range;

use rangemap::RangeMap;

use crate::engine::WaitingRetry;

/// The longest metadata. By default, a broker accepts 4,096 bytes.
pub(super) const MAX_METADATA_LEN: usize = 4_000;

/// The metadata length from which no further record is delivered. The rest is for the header, and for one fetch of
/// 1,000 records.
const FULL_METADATA_LEN: usize = 2_950;

/// The length from which [`Checkpoint::is_full`] reserves a letter for each record in flight, because it may finish
/// between two unfinished ones. With fewer gaps, that would only limit the number of workers.
const FRAGMENTED_METADATA_LEN: usize = 500;

const VERSION: &str = "windlass1";
const LETTERS: u8 = 26;

/// The empty run that precedes the retries.
const RETRIES: &str = "0a";

/// The state of offsets. Each number counts the earlier deliveries that ended with a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Finished,
    InFlight(u8),
    Waiting(u8),
}

/// The offsets that are finished, and those that were delivered.
///
/// All offsets below `offset` are finished, and `offset` is not. `above` has no lower offsets, and no `Waiting(0)`.
/// `retries` has only unfinished ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Checkpoint {
    offset: i64,
    /// The states from `offset` on. An offset without an entry is waiting, and has seen no crash.
    above: RangeMap<i64, State>,
    /// The retries that wait in this process instead of in the retry topic, by the offset of their record.
    retries: BTreeMap<i64, WaitingRetry>,
}

impl Checkpoint {
    pub(super) fn at(offset: i64) -> Self {
        Self { offset, above: RangeMap::new(), retries: BTreeMap::new() }
    }

    /// Returns the offset to commit.
    pub(super) fn offset(&self) -> i64 {
        self.offset
    }

    /// Returns the offset from which nothing was delivered.
    pub(super) fn end(&self) -> i64 {
        let end = self.above.last_range_value().map_or(self.offset, |(range, _)| range.end);
        self.retries.last_key_value().map_or(end, |(offset, _)| end.max(offset + 1))
    }

    pub(super) fn is_finished(&self, offset: i64) -> bool {
        self.crashes(offset).is_none()
    }

    /// Returns the number of deliveries that ended with a crash, or `None` if the offset is finished.
    pub(super) fn crashes(&self, offset: i64) -> Option<u8> {
        match self.above.get(&offset) {
            Some(State::InFlight(crashes) | State::Waiting(crashes)) => Some(*crashes),
            Some(State::Finished) => None,
            None => (self.offset <= offset).then_some(0),
        }
    }

    /// Returns the number of unfinished offsets in a range.
    pub(super) fn unfinished_in(&self, range: &Range<i64>) -> u64 {
        let overlap = |other: &Range<i64>| (other.end.min(range.end) - other.start.max(range.start)).max(0);
        let finished = self.above.iter().filter(|(_, state)| **state == State::Finished);
        let finished: i64 = finished.map(|(range, _)| overlap(range)).sum();
        (overlap(&(self.offset..i64::MAX)) - finished).unsigned_abs()
    }

    pub(super) fn deliver(&mut self, range: Range<i64>, crashes: u8) {
        self.set(range, State::InFlight(crashes));
    }

    pub(super) fn requeue(&mut self, range: Range<i64>, crashes: u8) {
        self.set(range, State::Waiting(crashes));
    }

    /// Requeues all records in flight, so that the next owner counts no crash.
    pub(super) fn requeue_all(&mut self) {
        for (range, state) in self.above.clone() {
            if let State::InFlight(crashes) = state {
                self.requeue(range, crashes);
            }
        }
    }

    pub(super) fn finish(&mut self, range: Range<i64>) {
        if !self.retries.is_empty() {
            self.retries.extract_if(range.start..range.end.max(range.start), |_, _| true).for_each(drop);
        }
        self.set(range, State::Finished);
    }

    /// Returns the next attempt of a record that has failed, and was not settled.
    pub(super) fn retry(&self, offset: i64) -> Option<WaitingRetry> {
        self.retries.get(&offset).copied()
    }

    pub(super) fn set_retry(&mut self, offset: i64, retry: WaitingRetry) {
        if !self.is_finished(offset) {
            self.retries.insert(offset, retry);
        }
    }

    /// Returns the progress that still holds after the log has lost the offsets from `end` on.
    pub(super) fn before(&self, end: i64) -> Self {
        let mut above = self.above.clone();
        above.remove(end..i64::MAX);
        let retries = self.retries.range(..end).map(|(offset, retry)| (*offset, *retry)).collect();
        Self { offset: self.offset.min(end), above, retries }
    }

    fn set(&mut self, range: Range<i64>, state: State) {
        let range = range.start.max(self.offset)..range.end;
        match state {
            _ if range.is_empty() => {}
            State::Waiting(0) => self.above.remove(range),
            State::Finished if range.start == self.offset => {
                self.offset = match self.above.get_key_value(&range.end) {
                    Some((next, State::Finished)) => next.end,
                    _ => range.end,
                };
                self.above.remove(range.start..self.offset);
            }
            _ => self.above.insert(range, state),
        }
    }

    /// Reads a commit. Ignores metadata of other programs, and metadata that was written for another offset.
    pub(super) fn read(offset: i64, metadata: &str) -> Self {
        let parse = || {
            let (mut checkpoint, mut start) = (Self::at(offset), offset);
            let runs = metadata.strip_prefix(&format!("{VERSION}:{offset}:"))?;
            let mut runs = runs.split_inclusive(|c: char| !c.is_ascii_digit());
            for run in runs.by_ref().take_while(|run| *run != RETRIES) {
                let (length, state) = read_run(run)?;
                let end = start.checked_add(length)?;
                checkpoint.set(start..end, state);
                start = end;
            }
            let mut number = || runs.next()?.strip_suffix('a')?.parse::<u64>().ok();
            while let (Some(distance), Some(attempt), Some(due)) = (number(), number(), number()) {
                let retry = WaitingRetry::from_millis(attempt.try_into().ok()?, due)?;
                let failed = offset.checked_add_unsigned(distance).filter(|failed| *failed < i64::MAX)?;
                checkpoint.set_retry(failed, retry);
            }
            // The record at the committed offset is never finished.
            (checkpoint.offset == offset).then_some(checkpoint)
        };
        parse().unwrap_or_else(|| Self::at(offset))
    }

    /// Returns the metadata. Leaves out the runs that exceed `limit`, which costs duplicates, and loses nothing.
    ///
    /// The retries get the remaining room, oldest first. The attempts of the others start again with the next owner.
    pub(super) fn write(&self, limit: usize) -> String {
        let mut text = format!("{VERSION}:{}:", self.offset);
        let start = text.len();
        for run in self.runs() {
            if text.len() + run.len() > limit {
                break;
            }
            text.extend(run.number.map(|number| number.to_string()));
            text.push(run.letter.into());
        }
        let mut separator = RETRIES;
        for (offset, retry) in &self.retries {
            let entry =
                format!("{separator}{}a{}a{}a", offset - self.offset, retry.attempt, retry.due_millis());
            if text.len() + entry.len() > limit {
                break;
            }
            text.push_str(&entry);
            separator = "";
        }
        if text.len() == start { String::new() } else { text }
    }

    /// Returns true if records from the [end](Self::end) on must wait, so that the metadata stays complete.
    pub(super) fn is_full(&self) -> bool {
        let length = self.runs().map(Run::len).sum::<usize>();
        let in_flight = self.above.iter().filter(|(_, state)| matches!(state, State::InFlight(_)));
        let growth: i64 = in_flight.map(|(range, _)| range.end - range.start - 1).sum();
        length >= FRAGMENTED_METADATA_LEN && growth >= FULL_METADATA_LEN as i64 - length as i64
    }

    fn runs(&self) -> impl Iterator<Item = Run> {
        let mut end = self.offset;
        self.above.iter().flat_map(move |(range, state)| {
            let gap = (end < range.start).then(|| Run::new(range.start - end, State::Waiting(0)));
            end = range.end;
            gap.into_iter().chain([Run::new(range.end - range.start, *state)])
        })
    }
}

/// Adjacent offsets in the same state. The top of this file describes the format.
#[derive(Clone, Copy)]
struct Run {
    number: Option<i64>,
    letter: u8,
}

impl Run {
    fn new(length: i64, state: State) -> Self {
        let unfinished = |crashes: u8| Self {
            number: Some(length).filter(|length| *length > 1),
            letter: b'a' + crashes.min(LETTERS - 1),
        };
        match state {
            State::Finished => Self {
                number: Some(length / i64::from(LETTERS)).filter(|number| *number > 0),
                letter: b'A' + (length % i64::from(LETTERS)) as u8,
            },
            // Another owner reads this only if the present one has crashed.
            State::InFlight(crashes) => unfinished(crashes + 1),
            State::Waiting(crashes) => unfinished(crashes),
        }
    }

    fn len(self) -> usize {
        1 + self.number.map_or(0, |number| number.ilog10() as usize + 1)
    }
}

fn read_run(run: &str) -> Option<(i64, State)> {
    let (digits, letter) = run.split_at_checked(run.len() - 1)?;
    let number_or = |default: i64| if digits.is_empty() { Some(default) } else { digits.parse().ok() };
    match letter.bytes().next()? {
        letter @ b'a'..=b'z' => Some((number_or(1)?, State::Waiting(letter - b'a'))),
        letter @ b'A'..=b'Z' => {
            let length = number_or(0)?.checked_mul(LETTERS.into())?.checked_add((letter - b'A').into())?;
            Some((length, State::Finished))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ops::Range;

    use proptest::collection::vec;
    use proptest::prelude::ProptestConfig;
    use proptest::proptest;
    use proptest::test_runner::RngSeed;

    use super::{Checkpoint, MAX_METADATA_LEN, State, WaitingRetry, read_run};

    fn stored(checkpoint: &Checkpoint, limit: usize) -> Checkpoint {
        Checkpoint::read(checkpoint.offset(), &checkpoint.write(limit))
    }

    #[test]
    fn only_a_record_that_stays_in_flight_counts_a_crash() {
        let mut checkpoint = Checkpoint::at(7);
        checkpoint.deliver(7..5_010, 0);
        checkpoint.finish(8..5_007);
        checkpoint.requeue(5_007..5_008, 0);
        assert_eq!(checkpoint.write(MAX_METADATA_LEN), "windlass1:7:b192Ha2b");
        assert_eq!(
            [7, 5_007, 5_009].map(|offset| stored(&checkpoint, 99).crashes(offset)),
            [1, 0, 1].map(Some)
        );
        checkpoint.requeue_all();
        assert_eq!(checkpoint.write(MAX_METADATA_LEN), "windlass1:7:a192H");
    }

    #[test]
    fn retries_are_stored_until_their_records_finish_and_look_like_runs_that_change_nothing() {
        let mut checkpoint = Checkpoint::at(7);
        checkpoint.finish(8..10);
        for offset in [7, 8, 10, 11] {
            checkpoint.set_retry(offset, WaitingRetry::from_millis(3, 1_800_000_000_000).unwrap());
        }
        checkpoint.finish(11..12);
        let text = checkpoint.write(MAX_METADATA_LEN);
        assert_eq!(text, "windlass1:7:aCaB0a0a3a1800000000000a3a3a1800000000000a");
        assert_eq!(stored(&checkpoint, MAX_METADATA_LEN), checkpoint);
        let mut added = text.strip_prefix("windlass1:7:aCaB").unwrap().split_inclusive('a');
        assert!(added.all(|run| matches!(read_run(run), Some((_, State::Waiting(0))))));
        let cut = stored(&checkpoint, text.len() - 1);
        assert!(cut.retry(7).is_some() && cut.retry(10).is_none() && cut.is_finished(11));
    }

    #[test]
    fn foreign_outdated_and_damaged_metadata_is_ignored() {
        let damaged = ["aB7", "aBé", "a-1B", "a999999999999999999B", "9223372036854775807aB"];
        let damaged = damaged.map(|runs| format!("windlass1:7:{runs}"));
        for text in
            ["", "bgAAAAE=", "windlass1:6:aB", "windlass2:7:aB"].map(String::from).iter().chain(&damaged)
        {
            assert_eq!(Checkpoint::read(7, text), Checkpoint::at(7), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(0), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn no_order_and_no_cut_finishes_another_offset(ranges in vec((0..300_i64, 1..40_i64), 0..30), limit in 0..40_usize) {
            let (mut checkpoint, mut finished) = (Checkpoint::at(0), BTreeSet::new());
            checkpoint.deliver(0..200, 0);
            for (start, length) in ranges {
                checkpoint.finish(start..start + length);
                finished.extend(start..start + length);
                assert_eq!(Some(checkpoint.offset()), (0..400).find(|offset| !finished.contains(offset)));
            }
            assert_eq!(checkpoint.unfinished_in(&(50..250)), 200 - finished.range(50..250).count() as u64);
            assert!(checkpoint.write(limit).len() <= limit);
            let (whole, cut) = (stored(&checkpoint, MAX_METADATA_LEN), stored(&checkpoint, limit));
            for offset in 0..400 {
                assert_eq!(whole.is_finished(offset), finished.contains(&offset));
                assert!(!cut.is_finished(offset) || finished.contains(&offset));
            }
        }
    }

    #[test]
    fn records_in_flight_have_room_to_finish_in_any_order() {
        let mut checkpoint = Checkpoint::at(1 << 40);
        // Of each fetch, every second record finishes, but only after the next fetch.
        let mut last = 0..0;
        let finish = |checkpoint: &mut Checkpoint, fetch: &Range<i64>| {
            fetch.clone().step_by(2).for_each(|offset| checkpoint.finish(offset..offset + 1));
        };
        while !checkpoint.is_full() {
            let fetch = checkpoint.end()..checkpoint.end() + 900;
            checkpoint.deliver(fetch.clone(), 0);
            finish(&mut checkpoint, &last);
            last = fetch;
        }
        finish(&mut checkpoint, &last);
        assert!(checkpoint.write(usize::MAX).len() <= MAX_METADATA_LEN);
    }
}
