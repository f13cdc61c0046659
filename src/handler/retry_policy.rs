//! Decides how long a failed message waits, and when it has had its last attempt.

use std::time::Duration;

use crate::clock::backoff::{Backoff, Pause, random_share, seed};
use crate::message::Message;
use crate::source::{Capabilities, Cause, Nack};

const DAY: Duration = Duration::from_secs(24 * 3_600);

/// The number of retries that stands for no limit.
const UNLIMITED: u32 = u32::MAX;

/// The first delays in seconds, each with its number of retries. On RabbitMQ, each takes a single wait queue.
const STEPS: [(u64, u32); 5] = [(1, 1), (4, 1), (15, 1), (60, 1), (300, 12)];

/// The delay of all later retries.
const LAST_STEP: Duration = Duration::from_secs(1_800);

/// The largest share of its delay by which a retry comes early.
const STEP_JITTER: f64 = 0.1;

/// The delays between the attempts of a failed message. After the last attempt, it is dead-lettered.
///
/// By default, a message is retried [for a day](Self::for_up_to), so that it outlasts most outages. A policy does
/// just what it says: with a short one, **an outage dead-letters each message whose retries end during it**, unless a
/// [`circuit_breaker`](crate::consumer::QueueConsumer::circuit_breaker) pauses the consumer.
///
/// A policy counts attempts, and on SQS and NATS, [each delivery](crate::guide::concepts#attempts) is one. A
/// [limit of the queue](crate::guide::reference::retries#limits-of-the-broker) can end the retries sooner. On BullMQ, a job's
/// `attempts` and `backoff` options override the policy.
///
/// ```
/// use std::time::Duration;
/// use windlass::backoff::Backoff;
/// use windlass::consumer::RetryPolicy;
///
/// let for_a_day = RetryPolicy::default();
/// let for_a_week = RetryPolicy::for_up_to(Duration::from_hours(7 * 24));
/// let endless = RetryPolicy::forever();
/// let listed = RetryPolicy::delays([5, 60, 3_600].map(Duration::from_secs));
/// let growing = RetryPolicy::backoff(Backoff::new(Duration::from_secs(1)), 10); // 1 s, 2 s, 4 s, up to 30 s
/// let never = RetryPolicy::delays([]);
/// # let _ = (for_a_day, for_a_week, endless, listed, growing, never);
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct RetryPolicy {
    delays: Delays,
    retries: u32,
}

#[derive(Debug, Clone, PartialEq)]
enum Delays {
    List(Vec<Duration>),
    Backoff(Backoff),
    /// [`STEPS`], and then [`LAST_STEP`]: the delays of the default policy, of `for_up_to` and of `forever`.
    Steps,
}

impl RetryPolicy {
    /// Retries until the delays add up to `duration`. Choose a time in which you can repair any outage.
    ///
    /// The delays are 1 s, 4 s, 15 s and 1 minute, then 5 minutes for an hour, and then 30 minutes. So an hour has 16
    /// retries, and a day has 62. The last delay is not shortened, and the time in the queue and in the handler does not
    /// count, so the dead letter can come later than `duration`.
    ///
    /// Jitter spreads the retries of messages that have failed together: a retry comes early by up to a tenth of its
    /// delay, and the next delay is longer by as much. It is omitted in RabbitMQ's wait queues, where round delays cost less.
    pub fn for_up_to(duration: Duration) -> Self {
        Self { delays: Delays::Steps, retries: step_retries(duration) }
    }

    /// Retries without a limit, with the delays of [`for_up_to`](Self::for_up_to).
    ///
    /// Use it if a key must never skip a message. A terminal error or an invalid payload still dead-letters one.
    #[doc(alias("unlimited", "infinite"))]
    pub fn forever() -> Self {
        Self { delays: Delays::Steps, retries: UNLIMITED }
    }

    /// Retries once after each of these delays. An empty list means no retries.
    #[doc(alias("fixed", "none"))]
    pub fn delays(delays: impl IntoIterator<Item = Duration>) -> Self {
        let delays = Vec::from_iter(delays);
        Self { retries: u32::try_from(delays.len()).unwrap_or(UNLIMITED), delays: Delays::List(delays) }
    }

    /// Retries up to `retries` times with growing delays, up to the [longest delay](Backoff::with_max) of the backoff.
    ///
    /// The jitter is omitted in RabbitMQ's wait queues, where round delays cost less.
    #[doc(alias("exponential"))]
    pub fn backoff(backoff: Backoff, retries: u32) -> Self {
        Self { delays: Delays::Backoff(backoff), retries }
    }

    /// Returns the number of retries. `None` if there is no limit.
    pub(crate) fn retries(&self) -> Option<u32> {
        (self.retries < UNLIMITED).then_some(self.retries)
    }

    /// Returns the number of attempts, or `u32::MAX` if there is no limit.
    pub(crate) fn attempts(&self) -> u32 {
        self.retries.saturating_add(1)
    }

    /// Returns true if a failure of this attempt dead-letters the message.
    pub(crate) fn is_last_attempt(&self, message: &Message) -> bool {
        message.attempt() > message.retry_rule().and_then(|rule| rule.retries).unwrap_or(self.retries)
    }

    /// Returns true if the consumer may repeat an attempt of this message while its service is not ready. Its producer or
    /// the program can rule that out, for work that must not be repeated.
    pub(crate) fn allows_extra_calls(&self, message: &Message) -> bool {
        self.retries > 0 && message.retry_rule().is_none_or(|rule| rule.retries.is_none())
    }

    pub(crate) fn has_zero_delay(&self) -> bool {
        matches!(&self.delays, Delays::List(delays) if delays.iter().any(Duration::is_zero))
    }

    /// Turns a retry into a dead letter after the last attempt. Otherwise, sets its delay if it has none.
    ///
    /// The delay has the jitter of `first`.
    pub(crate) fn apply(&self, nack: Nack, message: &Message, first: &Message, broker: Capabilities) -> Nack {
        let Nack::Retry { delay, cause } = nack else { return nack };
        if self.is_last_attempt(message) {
            let exhausted = Cause::new(format!("retry_exhausted:{}", message.attempt()));
            return Nack::dead_letter(exhausted.with_detail(cause.to_string()));
        }
        Nack::retry_after(delay.unwrap_or_else(|| self.delay(first, message, broker)), cause)
    }

    /// Returns the delay after a failure of the current attempt of `message`, with the jitter of `first`.
    pub(crate) fn delay(&self, first: &Message, message: &Message, broker: Capabilities) -> Duration {
        let (attempt, seed) = (message.attempt(), seed(&first.jitter_seed()));
        let of_backoff = |backoff: Backoff| match broker.wait_queues {
            true => backoff.with_jitter(0.0).delay(attempt, seed),
            false => backoff.delay(attempt, seed),
        };
        match (message.retry_rule().map_or(Pause::OfConsumer, |rule| rule.pause), &self.delays) {
            (Pause::None, _) => Duration::ZERO,
            (Pause::Backoff(backoff), _) | (Pause::OfConsumer, &Delays::Backoff(backoff)) => {
                of_backoff(backoff)
            }
            (Pause::OfConsumer, Delays::Steps) if broker.wait_queues => step_delay(attempt),
            (Pause::OfConsumer, Delays::Steps) => jittered_step_delay(attempt, self.retries, seed),
            // A message can allow more retries than the list has.
            (Pause::OfConsumer, Delays::List(delays)) => {
                let listed = delays.get(attempt as usize - 1).or(delays.last()).copied();
                listed.unwrap_or_else(|| of_backoff(Pause::FALLBACK))
            }
        }
    }

    /// Returns true if the delays add up to `limit`, without their jitter.
    pub(crate) fn reaches(&self, limit: Duration) -> bool {
        match &self.delays {
            Delays::Steps => step_retries(limit) <= self.retries,
            Delays::List(delays) => {
                delays.iter().copied().fold(Duration::ZERO, Duration::saturating_add) >= limit
            }
            Delays::Backoff(backoff) => total_delay(backoff.with_jitter(0.0), self.retries) >= limit,
        }
    }
}

/// Returns the sum of the first delays of a backoff without jitter.
fn total_delay(backoff: Backoff, retries: u32) -> Duration {
    // The delays have long stopped growing by then.
    let summed = retries.min(1_000);
    let rest = backoff.delay(summed, 0).saturating_mul(retries - summed);
    (1..=summed).map(|attempt| backoff.delay(attempt, 0)).fold(rest, Duration::saturating_add)
}

impl Default for RetryPolicy {
    /// Retries [for a day](Self::for_up_to).
    fn default() -> Self {
        Self::for_up_to(DAY)
    }
}

fn first_steps() -> impl Iterator<Item = Duration> {
    STEPS.into_iter().flat_map(|(seconds, retries)| (0..retries).map(move |_| Duration::from_secs(seconds)))
}

/// Returns the delay after the failure of an attempt, counted from 1.
fn step_delay(attempt: u32) -> Duration {
    let mut last_attempt = 0;
    for (seconds, retries) in &STEPS {
        last_attempt += retries;
        if attempt <= last_attempt {
            return Duration::from_secs(*seconds);
        }
    }
    LAST_STEP
}

/// Like [`step_delay`], with jitter, for a policy with this number of `retries`.
///
/// Each retry but the last comes a little early, and the next delay makes up for that. So the jitter never adds up, and the
/// last retry is on time.
fn jittered_step_delay(attempt: u32, retries: u32, seed: u64) -> Duration {
    let lead = |attempt: u32| match (1..retries).contains(&attempt) {
        true => Duration::from_millis(
            step_delay(attempt).mul_f64(STEP_JITTER * random_share(attempt, seed)).as_millis() as u64,
        ),
        false => Duration::ZERO,
    };
    step_delay(attempt) + lead(attempt.saturating_sub(1)) - lead(attempt)
}

/// Returns the smallest number of retries whose delays add up to at least `duration`.
fn step_retries(duration: Duration) -> u32 {
    let mut left = duration;
    let mut retries = 0_u32;
    for delay in first_steps() {
        if left.is_zero() {
            return retries;
        }
        left = left.saturating_sub(delay);
        retries += 1;
    }
    let later = left.as_nanos().div_ceil(LAST_STEP.as_nanos());
    retries.saturating_add(u32::try_from(later).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{
        Backoff, Capabilities, Delays, Message, Nack, Pause, RetryPolicy, jittered_step_delay, step_delay,
        step_retries,
    };

    #[test]
    fn the_last_retry_is_the_first_one_that_covers_the_duration() {
        for seconds in (0..=90).chain([3_679, 3_680, 3_681, 5_480, 5_481, 7_200, 86_400]) {
            let duration = Duration::from_secs(seconds);
            let delays = Vec::from_iter((1..=step_retries(duration)).map(step_delay));
            let total: Duration = delays.iter().sum();
            assert!(total >= duration, "{seconds}");
            assert!(delays.last().is_none_or(|last| total - *last < duration), "{seconds}");
        }
    }

    #[test]
    fn the_jitter_changes_the_delays_but_not_their_sum() {
        for (seed, retries) in (0..100).zip((2..70).cycle()) {
            let plain = Vec::from_iter((1..=retries).map(step_delay));
            let jittered =
                Vec::from_iter((1..=retries).map(|attempt| jittered_step_delay(attempt, retries, seed)));
            assert_eq!(jittered.iter().sum::<Duration>(), plain.iter().sum::<Duration>(), "{seed}");
            assert_ne!(jittered, plain, "{seed}");
            assert!(
                jittered.iter().zip(plain).all(|(jittered, plain)| jittered.abs_diff(plain) <= plain / 10)
            );
        }
    }

    #[test]
    fn the_tools_outwait_the_longest_delay() {
        assert!(
            super::LAST_STEP.mul_f64(1.0 + super::STEP_JITTER) < crate::clock::backoff::LONGEST_RETRY_PAUSE
        );
    }

    #[test]
    fn extreme_durations_have_one_retry_or_no_end() {
        assert_eq!([Duration::from_nanos(1), Duration::MAX].map(step_retries), [1, u32::MAX]);
    }

    #[test]
    fn the_rule_of_a_message_precedes_the_policy() {
        let second = Duration::from_secs(1);
        let delays = |retries, pause| {
            let message =
                Message::new("").with_retry_rule(Some(crate::clock::backoff::RetryRule { retries, pause }));
            let delay = |attempt| match RetryPolicy::delays([1, 2, 4].map(Duration::from_secs)).apply(
                Nack::retry("test"),
                &message.clone().with_attempt(attempt),
                &message,
                Capabilities::new(),
            ) {
                Nack::Retry { delay, .. } => delay.map(|delay| delay.as_secs()),
                _ => None,
            };
            (1..10).map_while(delay).collect::<Vec<_>>()
        };
        assert_eq!(delays(Some(0), Pause::None), [0; 0]);
        assert_eq!(delays(Some(2), Pause::None), [0, 0]);
        assert_eq!(delays(Some(5), Pause::OfConsumer), [1, 2, 4, 4, 4]);
        assert_eq!(delays(None, Pause::Backoff(Backoff::new(5 * second).with_jitter(0.0))), [5, 10, 20]);
    }

    #[test]
    fn the_manual_has_the_defaults() {
        use crate::testing::defaults_page::{assert_row, time};

        let policy = RetryPolicy::default();
        let attempts = Vec::from_iter(1..policy.attempts());
        for alike in attempts.chunk_by(|one, next| step_delay(*one) == step_delay(*next)) {
            let range = match alike {
                [first, .., last] => format!("{first} to {last}"),
                _ => alike[0].to_string(),
            };
            assert_row(&[&range, &time(step_delay(alike[0]))]);
        }
        assert_row(&[&policy.attempts().to_string(), "none; the message is dead-lettered"]);
        assert_eq!(policy.delays, Delays::Steps);
    }
}
