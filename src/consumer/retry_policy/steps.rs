//! The delays of [`RetryPolicy::for_up_to`](super::RetryPolicy::for_up_to).

use std::time::Duration;

/// The first delays in seconds, each with its number of retries. They are few, because RabbitMQ needs a queue for each.
const STEPS: [(u64, u32); 5] = [(1, 1), (4, 1), (15, 1), (60, 1), (300, 12)];

/// The delay of all later retries.
const LONGEST: Duration = Duration::from_secs(1_800);

fn first_delays() -> impl Iterator<Item = Duration> {
    STEPS.into_iter().flat_map(|(seconds, retries)| (0..retries).map(move |_| Duration::from_secs(seconds)))
}

/// Returns the delay after the failure of an attempt, counted from 1.
pub(super) fn delay(attempt: u32) -> Duration {
    first_delays().nth(attempt.saturating_sub(1) as usize).unwrap_or(LONGEST)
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

    use super::{delay, retries};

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
    fn extreme_durations_have_one_retry_or_no_end() {
        assert_eq!([Duration::from_nanos(1), Duration::MAX].map(retries), [1, u32::MAX]);
    }
}
