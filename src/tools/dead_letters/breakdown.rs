//! Counts dead letters by their cause, their last error and their kind, in bounded memory. Does no I/O.
//!
//! Errors often differ only in an id. So each dead letter is counted twice: under the [`pattern`] of its error, and under
//! the error itself (a variant). A pattern with few variants is reported as those, and any other as one group.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::SystemTime;

use super::Summary;
use crate::message::Message;
use crate::source::{Cause, DeadLetter};
use crate::tools::conditions::kind_of;
use crate::tools::error_patterns::{merge, pattern, without_positions};

/// The number of errors with the same [`pattern`] that are counted separately.
const MAX_VARIANTS: usize = 4;

/// The number of patterns from which further errors are counted by their cause only. From twice as many on, all further
/// dead letters share one group.
const MAX_PATTERNS: usize = 1_000;

/// The number of kinds that are counted in one group, and in all groups together.
const MAX_IN_GROUP: usize = 100;

const MAX_IN_ALL: usize = 10_000;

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
    /// The last error, which is the [detail](Cause::detail) of the cause. Errors form one group if they differ only in a line
    /// or a column, or if more than four differ only in words with digits. `#` stands for each word that differs.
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
    /// The number with which a filter selects this group.
    pub(crate) key: u64,
}

impl CauseGroup {
    fn new(cause: Option<&str>, key: u64, is_rest: bool) -> Self {
        let cause = cause.map(str::to_owned);
        Self { cause, error: None, is_rest, count: 0, kinds: Vec::new(), first_at: None, last_at: None, key }
    }

    fn add(
        &mut self,
        error: Option<&str>,
        at: Option<SystemTime>,
        kind: Option<&str>,
        counter: &mut KindCounter,
    ) {
        match (&self.error, error.filter(|_| !self.is_rest)) {
            (None, error) => self.error = error.map(str::to_owned),
            (Some(template), Some(error)) if template != error => self.error = Some(merge(template, error)),
            _ => {}
        }
        counter.add(&mut self.kinds, kind);
        self.count += 1;
        (self.first_at, self.last_at) = (self.first_at.into_iter().chain(at).min(), self.last_at.max(at));
    }
}

/// Returns the key of a group. The hasher has no random seed, because the dashboard puts keys into URLs.
fn key(cause: Option<&str>, error: Option<&str>, is_rest: bool) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((cause, error, is_rest))
}

/// Returns true if a cause belongs to the group with this key, which can be a variant or a whole pattern.
pub(super) fn is_in_group(cause: Option<&Cause>, group: u64) -> bool {
    let (code, error) = (cause.map(Cause::code), cause.and_then(Cause::detail));
    [without_positions, pattern].into_iter().any(|mask| key(code, error.map(mask).as_deref(), false) == group)
}

/// The counts of a scan so far.
#[derive(Default)]
pub(crate) struct Tally {
    /// By the key of each pattern, its group and the groups of its first variants. One more than `MAX_VARIANTS` shows
    /// that there are too many.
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
        let (of_all, of_variant) =
            (key(code, pattern, is_rest), key(code, error.map(without_positions).as_deref(), false));
        let (all, variants) = self
            .patterns
            .entry(of_all)
            .or_insert_with(|| (CauseGroup::new(code, of_all, is_rest), Vec::new()));
        if !is_rest
            && variants.len() <= MAX_VARIANTS
            && variants.iter().all(|variant| variant.key != of_variant)
        {
            variants.push(CauseGroup::new(code, of_variant, false));
        }
        let kind = kind_of(message, letter.as_ref());
        for group in variants.iter_mut().filter(|variant| variant.key == of_variant).chain([all]) {
            group.add(error, at, kind, &mut self.kinds);
        }
    }

    pub(crate) fn finish(self, summary: Summary) -> Breakdown {
        let choose =
            |(all, variants): (CauseGroup, Vec<_>)| match all.is_rest || variants.len() > MAX_VARIANTS {
                true => vec![all],
                false => variants,
            };
        let mut groups: Vec<_> = self.patterns.into_values().flat_map(choose).collect();
        groups.iter_mut().for_each(|group| sort_kinds(&mut group.kinds));
        groups.sort_by_cached_key(|group| (Reverse(group.count), group.cause.clone(), group.error.clone()));
        Breakdown { groups, summary }
    }
}

/// Bounds the memory for kinds. Has the number of entries in the lists of all groups.
#[derive(Default)]
struct KindCounter(usize);

impl KindCounter {
    /// Counts a kind in the list of a group. A kind that once found no room never does, so each count is exact.
    fn add(&mut self, kinds: &mut Vec<(String, u64)>, kind: Option<&str>) {
        let Some(kind) = kind else { return };
        if let Some((_, count)) = kinds.iter_mut().find(|(known, _)| known == kind) {
            *count += 1;
        } else if kinds.len() < MAX_IN_GROUP && self.0 < MAX_IN_ALL {
            self.0 += 1;
            kinds.push((kind.to_owned(), 1));
        }
    }
}

fn sort_kinds(kinds: &mut [(String, u64)]) {
    kinds.sort_by(|(a, of_a), (b, of_b)| (Reverse(of_a), a).cmp(&(Reverse(of_b), b)));
}
