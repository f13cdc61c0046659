//! Decides how long a failed message waits, and when it has had its last attempt.

mod steps;

use std::time::Duration;

use crate::clock::backoff::{Backoff, Pause, seed};
use crate::message::Message;
use crate::source::{Capabilities, Cause, Nack};

const DAY: Duration = Duration::from_secs(24 * 3_600);

/// The number of retries that stands for no limit.
const UNLIMITED: u32 = u32::MAX;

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
        Self { delays: Delays::Steps, retries: steps::retries(duration) }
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
            (Pause::OfConsumer, Delays::Steps) if broker.wait_queues => steps::delay(attempt),
            (Pause::OfConsumer, Delays::Steps) => steps::jittered_delay(attempt, self.retries, seed),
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
            Delays::Steps => steps::retries(limit) <= self.retries,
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
    for alike in attempts.chunk_by(|one, next| steps::delay(*one) == steps::delay(*next)) {
        let range = match alike {
            [first, .., last] => format!("{first} to {last}"),
            _ => alike[0].to_string(),
        };
        assert_row(&[&range, &time(steps::delay(alike[0]))]);
    }
    assert_row(&[&policy.attempts().to_string(), "none; the message is dead-lettered"]);
    assert_eq!(policy.delays, Delays::Steps);
}
