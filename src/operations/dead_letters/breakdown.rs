//! Counts dead letters by their cause and their last error, in bounded memory. Does no I/O.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::SystemTime;

use super::Summary;
use super::kinds::{self, KindCounter, kind_of};
use crate::message::Message;
use crate::source::{Cause, DeadLetter};

/// The number of errors with the same [`pattern`] that are counted separately.
const MAX_VARIANTS: usize = 4;

/// The number of patterns from which further errors are counted by their cause only. From twice as many on, all further
/// dead letters share one group.
const MAX_PATTERNS: usize = 1_000;

/// The selected dead letters, counted by their cause and their last error.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Breakdown {
    /// The groups, the largest first.
    pub groups: Vec<CauseGroup>,
    /// The totals. [`done`](Summary::done) is the number of selected dead letters.
    pub summary: Summary,
}

/// Dead letters with the same cause and a similar last error.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CauseGroup {
    /// The [code](Cause::code) of the cause. `None` for messages without a readable reason.
    pub cause: Option<String>,
    /// The last error, which is the [detail](Cause::detail) of the cause. If more than four errors differ only in words
    /// with digits, they form one group, in which `#` stands for each such word.
    pub error: Option<String>,
    /// True for a group of the dead letters that are left after 1,000 groups. They have various errors, and without a
    /// `cause` also various causes.
    pub is_rest: bool,
    /// The number of dead letters.
    pub count: u64,
    /// The [kinds](super::DeadLetters::kind) of these dead letters, each with its number, the most frequent first.
    ///
    /// The numbers add up to less than `count` if some dead letters have no kind. A group lists at most the first 100
    /// kinds that were found, and fewer if there are thousands in all groups together.
    pub kinds: Vec<(String, u64)>,
    /// The earliest time at which one was dead-lettered.
    pub first_at: Option<SystemTime>,
    /// The latest such time.
    pub last_at: Option<SystemTime>,
}

impl CauseGroup {
    fn new(cause: Option<&str>, error: Option<&str>, is_rest: bool) -> Self {
        let (cause, error) = (cause.map(str::to_owned), error.map(str::to_owned));
        Self { cause, error, is_rest, count: 0, kinds: Vec::new(), first_at: None, last_at: None }
    }

    fn add(&mut self, at: Option<SystemTime>, kind: Option<&str>, counter: &mut KindCounter) {
        counter.add(&mut self.kinds, kind);
        self.count += 1;
        (self.first_at, self.last_at) = (self.first_at.into_iter().chain(at).min(), self.last_at.max(at));
    }

    /// Returns the number with which a filter selects this group.
    #[cfg(feature = "dashboard")]
    pub(crate) fn key(&self) -> Option<u64> {
        (!self.is_rest).then(|| key(self.cause.as_deref(), self.error.as_deref(), false))
    }
}

fn key(cause: Option<&str>, error: Option<&str>, is_rest: bool) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((cause, error, is_rest))
}

pub(super) fn is_in_group(cause: Option<&Cause>, group: u64) -> bool {
    let (code, error) = (cause.map(Cause::code), cause.and_then(Cause::detail));
    key(code, error, false) == group || key(code, error.map(pattern).as_deref(), false) == group
}

/// Replaces each word that has a digit with `#`. Such words are mostly ids, times and addresses.
pub(super) fn pattern(mut error: &str) -> String {
    let is_in_word = |character: char| character.is_ascii_alphanumeric() || character == '-';
    let mut pattern = String::with_capacity(error.len());
    while !error.is_empty() {
        let (word, rest) =
            error.split_at(error.find(|character| !is_in_word(character)).unwrap_or(error.len()));
        let gap;
        (gap, error) = rest.split_at(rest.find(is_in_word).unwrap_or(rest.len()));
        pattern.extend([
            if word.contains(|character: char| character.is_ascii_digit()) { "#" } else { word },
            gap,
        ]);
    }
    pattern
}

#[derive(Default)]
pub(crate) struct Tally {
    /// For each pattern, its group and the groups of its first few errors.
    patterns: HashMap<u64, (CauseGroup, Vec<CauseGroup>)>,
    kinds: KindCounter,
}

impl Tally {
    pub(crate) fn add(&mut self, message: &Message) {
        let letter = DeadLetter::of(message);
        let at = letter.as_ref().map(|letter| letter.at).filter(|at| *at > SystemTime::UNIX_EPOCH);
        let code = letter.as_ref().map(|letter| letter.cause.code());
        let error = letter.as_ref().and_then(|letter| letter.cause.detail());
        let pattern = error.map(pattern);
        let fits = |key, limit| self.patterns.len() < limit || self.patterns.contains_key(&key);
        let (code, pattern, is_rest) = match pattern.as_deref() {
            pattern if fits(key(code, pattern, false), MAX_PATTERNS) => (code, pattern, false),
            _ => (code.filter(|_| fits(key(code, None, true), 2 * MAX_PATTERNS)), None, true),
        };
        let new = || (CauseGroup::new(code, pattern, is_rest), Vec::new());
        let (all, variants) = self.patterns.entry(key(code, pattern, is_rest)).or_insert_with(new);
        let kind = kind_of(message, letter.as_ref());
        all.add(at, kind, &mut self.kinds);
        if variants.len() <= MAX_VARIANTS && variants.iter().all(|variant| variant.error.as_deref() != error)
        {
            variants.push(CauseGroup::new(code, error, false));
        }
        variants
            .iter_mut()
            .filter(|variant| variant.error.as_deref() == error)
            .for_each(|variant| variant.add(at, kind, &mut self.kinds));
    }

    pub(crate) fn finish(self, summary: Summary) -> Breakdown {
        let choose =
            |(all, variants): (CauseGroup, Vec<_>)| match all.is_rest || variants.len() > MAX_VARIANTS {
                true => vec![all],
                false => variants,
            };
        let mut groups: Vec<_> = self.patterns.into_values().flat_map(choose).collect();
        groups.iter_mut().for_each(|group| kinds::sort(&mut group.kinds));
        groups.sort_by_cached_key(|group| (Reverse(group.count), group.cause.clone(), group.error.clone()));
        Breakdown { groups, summary }
    }
}

#[test]
fn words_with_digits_are_left_out_of_a_pattern() {
    for (error, expected) in [
        ("", ""),
        ("order 7 not found", "order # not found"),
        ("user 3f2a9c1e-beef-4000-8000-aaaaaaaaaaaa: größe", "user #: größe"),
        ("10.0.0.1:5432 is read-only", "#.#.#.#:# is read-only"),
    ] {
        assert_eq!(pattern(error), expected);
    }
}
