//! The delays that wait queues have, and those that add up to the delay of a message.
//!
//! A *wait queue* holds each message for one fixed TTL, and a message passes several in turn (see `delay.rs`). Each is
//! a quorum queue that stays, so a small set of delays has to serve all messages.
//!
//! Each [`Delay`] is a part of the name of a wait queue, and AMQP cannot list queues. So these tables are a stored
//! format: the tools and `delete_queue` do not find a wait queue whose delay is missing here.

use std::fmt;
use std::time::Duration;

/// The delays below a second, in milliseconds. Each is at most twice the next, so `split` reaches any number without
/// using one twice.
const SHORT: [u64; 12] = [500, 300, 200, 100, 50, 30, 20, 10, 5, 3, 2, 1];

/// The exponent of the longest delay. From a second on, the delays are powers of two, in seconds. Their sum must reach
/// `LONGEST`.
const LONGEST_POWER: u32 = 28;

/// The further delays, in seconds, that retry policies often have. Each wait queue that a message passes costs the broker
/// as much as a publish, so these have their own. They are never a part of a sum.
const ROUND: [u64; 13] = [3_600, 1_800, 900, 600, 300, 120, 60, 30, 20, 15, 10, 5, 3];

/// The longest delay of a message, in milliseconds. RabbitMQ accepts times of up to ten years, and a temporary wait
/// queue expires 60 s after its delay, which is `UNUSED` in `delay.rs`.
const LONGEST: u64 = 315_360_000_000 - 60_000;

/// The time for which a wait queue keeps each message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Delay {
    pub(super) millis: u64,
}

impl Delay {
    /// Returns the delays of all wait queues that are not temporary, longest first.
    pub(in crate::drivers::rabbitmq) fn all() -> Vec<Self> {
        let mut all = Vec::from_iter(summands().chain(round()).map(|millis| Self { millis }));
        all.sort_by(|one, other| other.cmp(one));
        all
    }

    /// Returns different delays, longest first, whose sum is at least `delay`, and exceeds it by at most the
    /// [`tolerance`].
    ///
    /// None may occur twice, because RabbitMQ takes a message that expires into the same queue again for a loop, and
    /// stops it.
    pub(super) fn split(delay: Duration) -> Vec<Self> {
        let mut rest = whole_millis(delay);
        let tolerance = tolerance(rest);
        if let Some(millis) = round().find(|millis| (rest..=rest + tolerance).contains(millis)) {
            return vec![Self { millis }];
        }
        let mut delays = Vec::new();
        for millis in summands() {
            // A summand may exceed the rest by the tolerance. It is then the last one, and saves the smaller ones.
            if rest > 0 && millis <= rest + tolerance {
                delays.push(Self { millis });
                rest = rest.saturating_sub(millis);
            }
        }
        delays
    }

    /// Returns one delay for a temporary wait queue, which a message passes alone. Rounds up within the [`tolerance`],
    /// so that similar delays share a wait queue. The result need not be in the tables, because such a queue deletes
    /// itself.
    pub(super) fn at_least(delay: Duration) -> Self {
        let wanted = whole_millis(delay);
        let unit = [500, 100, 50, 10, 5].into_iter().find(|unit| *unit <= tolerance(wanted)).unwrap_or(1);
        Self { millis: wanted.next_multiple_of(unit) }
    }

    /// Returns true for a text such as `500ms` or `4s`.
    pub(super) fn is_label(text: &str) -> bool {
        text.strip_suffix("ms").or(text.strip_suffix('s')).is_some_and(|number| number.parse::<u64>().is_ok())
    }
}

impl fmt::Display for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.millis {
            millis if millis % 1_000 == 0 => write!(f, "{}s", millis / 1_000),
            millis => write!(f, "{millis}ms"),
        }
    }
}

/// Returns the delays that can be a part of a sum, longest first.
fn summands() -> impl Iterator<Item = u64> {
    (0..=LONGEST_POWER).rev().map(|exponent| 1_000 << exponent).chain(SHORT)
}

fn round() -> impl Iterator<Item = u64> {
    ROUND.into_iter().map(|seconds| seconds * 1_000)
}

fn whole_millis(delay: Duration) -> u64 {
    delay.as_nanos().div_ceil(1_000_000).clamp(1, LONGEST.into()) as u64
}

/// Returns the milliseconds that rounding may add. A message may be late by a second or an eighth, whichever is less,
/// and half of that is left for the broker to move it.
fn tolerance(millis: u64) -> u64 {
    (millis / 8).min(1_000) / 2
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{Delay, Duration, LONGEST};
    use crate::clock::backoff::random_share;

    const YEAR: u64 = 365 * 86_400_000;

    fn split(millis: u64) -> Vec<u64> {
        Delay::split(Duration::from_millis(millis)).into_iter().map(|delay| delay.millis).collect()
    }

    fn random_delays(longest: u64) -> impl Iterator<Item = u64> {
        (0..1_000).map(move |number| (random_share(number, 7) * longest as f64) as u64 + 1)
    }

    #[test]
    fn no_delay_ends_early_or_uses_more_than_half_of_its_lateness() {
        for wanted in (1..20_000).chain(random_delays(3_700_000)).chain(random_delays(LONGEST - 1)) {
            let allowed = wanted..=wanted + (wanted / 16).min(500);
            let delays = split(wanted);
            assert!(allowed.contains(&delays.iter().sum()), "{wanted}: {delays:?}");
            assert!(delays.is_sorted_by(|one, next| one > next), "{wanted}: {delays:?}");
            assert!(allowed.contains(&Delay::at_least(Duration::from_millis(wanted)).millis), "{wanted}");
        }
        assert_eq!(Delay::split(Duration::from_nanos(1_000_001)), [Delay { millis: 2 }]);
        assert_eq!(split(u64::MAX).iter().sum::<u64>(), LONGEST);
    }

    #[test]
    fn whole_seconds_are_exact() {
        for seconds in [33, 25 * 3_600, 33 * 86_400] {
            assert_eq!(split(seconds * 1_000).iter().sum::<u64>(), seconds * 1_000);
        }
    }

    #[test]
    fn usual_retry_delays_need_one_wait_queue() {
        for millis in [10, 100, 500, 1_000, 4_000, 5_000, 15_000, 30_000, 60_000, 300_000, 1_800_000] {
            assert_eq!(split(millis), [millis]);
        }
    }

    #[test]
    fn random_delays_of_up_to_a_year_share_26_wait_queues() {
        let used = BTreeSet::from_iter(random_delays(YEAR).flat_map(split));
        assert_eq!(used.len(), 26);
        assert!(used.iter().all(|&millis| Delay::all().contains(&Delay { millis })));
    }
}
