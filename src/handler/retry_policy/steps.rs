//! The delays of the default policy, of `for_up_to` and of `forever`.

use std::time::Duration;

use crate::clock::backoff::random_share;

/// The first delays in seconds, each with its number of retries. On RabbitMQ, each takes a single wait queue.
const STEPS: [(u64, u32); 5] = [(1, 1), (4, 1), (15, 1), (60, 1), (300, 12)];

/// The delay of all later retries.
const LONGEST: Duration = Duration::from_secs(1_800);

/// The largest share of its delay by which a retry comes early.
const JITTER: f64 = 0.1;

fn first_delays() -> impl Iterator<Item = Duration> {
    STEPS.into_iter().flat_map(|(seconds, retries)| (0..retries).map(move |_| Duration::from_secs(seconds)))
}

/// Returns the delay after the failure of an attempt, counted from 1.
pub(super) fn delay(attempt: u32) -> Duration {
    let mut last_attempt = 0;
    for (seconds, retries) in &STEPS {
        last_attempt += retries;
        if attempt <= last_attempt {
            return Duration::from_secs(*seconds);
        }
    }
    LONGEST
}

/// Like [`delay`], with jitter, for a policy with this number of `retries`.
///
/// Each retry but the last comes a little early, and the next delay makes up for that. So the jitter never adds up, and the
/// last retry is on time.
pub(super) fn jittered_delay(attempt: u32, retries: u32, seed: u64) -> Duration {
    let lead = |attempt: u32| match (1..retries).contains(&attempt) {
        true => Duration::from_millis(
            delay(attempt).mul_f64(JITTER * random_share(attempt, seed)).as_millis() as u64,
        ),
        false => Duration::ZERO,
    };
    delay(attempt) + lead(attempt.saturating_sub(1)) - lead(attempt)
}

/// Returns the smallest number of retries whose delays add up to at least `duration`.
pub(super) fn retries(duration: Duration) -> u32 {
    let mut left = duration;
    let mut retries = 0_u32;
    for delay in first_delays() {
        if left.is_zero() {
            return retries;
        }
        left = left.saturating_sub(delay);
        retries += 1;
    }
    let later = left.as_nanos().div_ceil(LONGEST.as_nanos());
    retries.saturating_add(u32::try_from(later).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{delay, jittered_delay, retries};

    #[test]
    fn the_last_retry_is_the_first_one_that_covers_the_duration() {
        for seconds in (0..=90).chain([3_679, 3_680, 3_681, 5_480, 5_481, 7_200, 86_400]) {
            let duration = Duration::from_secs(seconds);
            let delays = Vec::from_iter((1..=retries(duration)).map(delay));
            let total: Duration = delays.iter().sum();
            assert!(total >= duration, "{seconds}");
            assert!(delays.last().is_none_or(|last| total - *last < duration), "{seconds}");
        }
    }

    #[test]
    fn the_jitter_changes_the_delays_but_not_their_sum() {
        for (seed, retries) in (0..100).zip((2..70).cycle()) {
            let plain = Vec::from_iter((1..=retries).map(delay));
            let jittered =
                Vec::from_iter((1..=retries).map(|attempt| jittered_delay(attempt, retries, seed)));
            assert_eq!(jittered.iter().sum::<Duration>(), plain.iter().sum::<Duration>(), "{seed}");
            assert_ne!(jittered, plain, "{seed}");
            assert!(
                jittered.iter().zip(plain).all(|(jittered, plain)| jittered.abs_diff(plain) <= plain / 10)
            );
        }
    }

    #[test]
    fn the_tools_outwait_the_longest_delay() {
        assert!(super::LONGEST.mul_f64(1.0 + super::JITTER) < crate::clock::backoff::LONGEST_RETRY_PAUSE);
    }

    #[test]
    fn extreme_durations_have_one_retry_or_no_end() {
        assert_eq!([Duration::from_nanos(1), Duration::MAX].map(retries), [1, u32::MAX]);
    }
}
