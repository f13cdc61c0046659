//! Exponential backoff with deterministic jitter, and the retry options that a producer can attach to a message.

use std::time::Duration;

/// Outlasts the longest delay of the default retry policy, with its jitter. A queue whose messages all fail can be silent
/// for so long.
pub(crate) const LONGEST_RETRY_PAUSE: Duration = Duration::from_secs(35 * 60);

/// Exponential backoff with jitter.
///
/// [`delay`](Self::delay) is a pure function: the same attempt and seed give the same delay.
///
/// ```
/// use std::time::Duration;
/// use windlass::backoff::Backoff;
///
/// let backoff = Backoff::new(Duration::from_secs(1)).with_jitter(0.0);
/// assert_eq!(backoff.delay(1, 0), Duration::from_secs(1));
/// assert_eq!(backoff.delay(4, 0), Duration::from_secs(8));
/// ```
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Backoff {
    first: Duration,
    factor: f64,
    max: Duration,
    jitter: f64,
}

impl Backoff {
    /// The shortest delay.
    pub const SHORTEST: Duration = Duration::from_millis(1);

    /// The longest delay, 136 years.
    pub const LONGEST: Duration = Duration::from_secs(u32::MAX as u64);

    /// Creates a backoff that starts at `first`, doubles, and has 10 % jitter. It grows up to 30 times `first`, or up to 30 s
    /// if that is longer.
    ///
    /// ```
    /// use std::time::Duration;
    /// use windlass::backoff::Backoff;
    ///
    /// let backoff = Backoff::new(Duration::from_mins(1)).with_jitter(0.0);
    /// assert_eq!(backoff.delay(3, 0), Duration::from_mins(4));
    /// assert_eq!(backoff.delay(10, 0), Duration::from_mins(30));
    /// ```
    pub const fn new(first: Duration) -> Self {
        let max = if first.as_secs() == 0 { Duration::from_secs(30) } else { first.saturating_mul(30) };
        Self { first, factor: 2.0, max, jitter: 0.1 }
    }

    /// Sets the factor between two delays. Default: 2.
    #[must_use]
    pub const fn with_factor(mut self, factor: f64) -> Self {
        self.factor = factor;
        self
    }

    /// Sets the longest delay, jitter included. Default: 30 times the first delay, and at least 30 s.
    #[must_use]
    pub const fn with_max(mut self, max: Duration) -> Self {
        self.max = max;
        self
    }

    /// Sets the jitter as a share of the delay, from 0 to 1. Default: 0.1, which gives 90 % to 110 % of the delay.
    ///
    /// A retry policy omits it in RabbitMQ's wait queues, where round delays cost less.
    #[must_use]
    pub const fn with_jitter(mut self, jitter: f64) -> Self {
        self.jitter = jitter;
        self
    }

    /// Returns the delay after failed attempt number `attempt`, counted from 1. The seed selects the jitter.
    pub fn delay(&self, attempt: u32, seed: u64) -> Duration {
        let attempt = attempt.max(1);
        let growth = if attempt == 1 { 1.0 } else { self.factor.max(0.0).powf(f64::from(attempt - 1)) };
        // Limited before and after the jitter, so that the longest delays have jitter, too.
        let delay = self.clamp(self.first.as_secs_f64() * growth);
        self.clamp(delay.as_secs_f64() * self.jitter_factor(attempt, seed))
    }

    fn jitter_factor(&self, attempt: u32, seed: u64) -> f64 {
        let jitter = if self.jitter.is_nan() { 0.0 } else { self.jitter.clamp(0.0, 1.0) };
        1.0 + jitter * (2.0 * random_share(attempt, seed) - 1.0)
    }

    /// Converts seconds to a delay. NaN gives the shortest delay.
    fn clamp(&self, seconds: f64) -> Duration {
        let max = self.max.clamp(Self::SHORTEST, Self::LONGEST);
        let seconds = if seconds.is_nan() { 0.0 } else { seconds };
        if seconds >= max.as_secs_f64() {
            return max;
        }
        Duration::from_secs_f64(seconds.max(0.0)).clamp(Self::SHORTEST, max)
    }
}

/// The retries that the producer of a message has chosen. They override the retry policy of a consumer.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct RetryRule {
    /// `None` leaves the number to the consumer.
    pub(crate) retries: Option<u32>,
    pub(crate) pause: Pause,
}

/// The delays of a [`RetryRule`]: none, those of the producer, or those of the consumer's retry policy.
#[derive(Debug, Clone, Copy, PartialEq)]
#[cfg_attr(not(feature = "bullmq"), allow(dead_code))]
pub(crate) enum Pause {
    None,
    Backoff(Backoff),
    OfConsumer,
}

impl Pause {
    /// Replaces [`OfConsumer`](Self::OfConsumer) if the consumer has no delays, because the producer has asked for some.
    pub(crate) const FALLBACK: Backoff = Backoff::new(Duration::from_secs(1));
}

/// Returns a seed for a message id, the same on every machine: the FNV-1a hash.
pub(crate) fn seed(id: &str) -> u64 {
    id.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Maps an attempt and a seed to a number from 0 to 1, with the finalizer of SplitMix64.
///
/// Replicas of different releases must compute the same delays, and users' tests assert on them. fastrand does not fit,
/// because it has changed its numbers in a minor release (2.1).
pub(crate) fn random_share(attempt: u32, seed: u64) -> f64 {
    let mut mixed = (seed ^ u64::from(attempt).rotate_left(32)).wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^= mixed >> 31;
    (mixed >> 11) as f64 / (1_u64 << 53) as f64
}

#[test]
fn the_jitter_is_the_same_in_every_release() {
    // The published first values of FNV-1a for "a", and of SplitMix64 for the seed 0.
    assert_eq!(seed("a"), 0xaf63_dc4c_8601_ec8c);
    assert_eq!(random_share(0, 0), (0xe220_a839_7b1d_cdaf_u64 >> 11) as f64 / (1_u64 << 53) as f64);
}
