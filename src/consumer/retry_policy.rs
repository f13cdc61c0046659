mod steps;

use std::time::Duration;

use crate::backoff::{Backoff, Pause, seed};
use crate::handler::HandlerError;
use crate::message::Message;
use crate::source::{Capabilities, Cause, Nack, Settlement};

/// The delays between the attempts of a failed message. After the last attempt, it is dead-lettered.
///
/// For a service, use [`for_up_to`](Self::for_up_to). On BullMQ, the options `attempts` and `backoff` of a job override
/// this policy.
///
/// ```
/// use std::time::Duration;
/// use windlass::backoff::Backoff;
/// use windlass::consumer::RetryPolicy;
///
/// let patient = RetryPolicy::for_up_to(Duration::from_secs(24 * 3_600)); // for a day
/// let default = RetryPolicy::default(); // 1 s, 2 s, 4 s
/// let listed = RetryPolicy::delays([5, 60, 3_600].map(Duration::from_secs));
/// let growing = RetryPolicy::backoff(Backoff::new(Duration::from_secs(1)), 10); // 1 s, 2 s, 4 s, up to 30 s
/// let never = RetryPolicy::delays([]);
/// # let _ = (patient, default, listed, growing, never);
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct RetryPolicy(Delays);

#[derive(Debug, Clone, PartialEq)]
enum Delays {
    List(Vec<Duration>),
    Backoff { backoff: Backoff, retries: u32 },
    UpTo { duration: Duration, retries: u32 },
}

impl RetryPolicy {
    /// Retries until the delays add up to `duration`. Choose a time in which you can repair any outage, such as a day.
    ///
    /// The delays are 1 s, 4 s, 15 s and 1 minute, then 5 minutes for an hour, and then 30 minutes, without jitter. So an
    /// hour has 16 retries, and a day has 62. The last delay is not shortened, and the time in the queue and in the handler
    /// does not count, so the dead letter can come later than `duration`.
    ///
    /// With this policy, a consumer does not look for [outages](crate::guide::outages): failures do not slow it down,
    /// and each one uses an attempt. A message whose [retries within a call](crate::handler::WithPolicies::retry) have failed
    /// gets these retries, too. If a dependency needs rest, or BullMQ jobs set their own `attempts`, add a
    /// [`circuit_breaker`](super::QueueConsumer::circuit_breaker).
    ///
    /// The policy counts attempts, and on SQS and NATS, [each delivery](crate::guide::concepts#attempts) is one. If a
    /// [limit of the broker](crate::guide::failures#limits-of-the-broker) would end the retries sooner, a consumer warns at its
    /// start, and a stream at its first `settle`.
    ///
    /// ```
    /// # #[cfg(feature = "json")]
    /// # fn consumer(source: std::sync::Arc<dyn windlass::MessageSource>) {
    /// # use windlass::{Context, HandlerError, QueueConsumer};
    /// # async fn ship(_: u32, _: Context) -> Result<(), HandlerError> { Ok(()) }
    /// use std::time::Duration;
    /// use windlass::consumer::RetryPolicy;
    ///
    /// let day = Duration::from_secs(24 * 3_600);
    /// let consumer = QueueConsumer::new(source, ship).retry_policy(RetryPolicy::for_up_to(day));
    /// # }
    /// ```
    pub fn for_up_to(duration: Duration) -> Self {
        Self(Delays::UpTo { duration, retries: steps::retries(duration) })
    }

    /// Retries once after each of these delays. An empty list means no retries, also during an
    /// [outage](crate::guide::outages).
    #[doc(alias("fixed", "none"))]
    pub fn delays(delays: impl IntoIterator<Item = Duration>) -> Self {
        Self(Delays::List(delays.into_iter().collect()))
    }

    /// Retries up to `retries` times with growing delays. They stop growing at 30 s, unless you set
    /// [`Backoff::with_max`].
    ///
    /// The jitter is omitted where RabbitMQ needs a wait queue for each distinct delay.
    #[doc(alias("exponential"))]
    pub fn backoff(backoff: Backoff, retries: u32) -> Self {
        Self(Delays::Backoff { backoff, retries })
    }

    /// Returns true if a failure of this attempt dead-letters the message.
    pub(super) fn is_last_attempt(&self, message: &Message) -> bool {
        message.attempt()
            > message.retry_rule().and_then(|rule| rule.retries).unwrap_or_else(|| self.retries())
    }

    /// Returns true if the consumer may repeat an attempt of this message, as in an outage. Its producer or the program
    /// can rule that out, for work that must not be repeated.
    pub(crate) fn allows_extra_calls(&self, message: &Message) -> bool {
        self.retries() > 0 && message.retry_rule().is_none_or(|rule| rule.retries.is_none())
    }

    pub(super) fn retries(&self) -> u32 {
        match &self.0 {
            Delays::List(delays) => u32::try_from(delays.len()).unwrap_or(u32::MAX),
            Delays::Backoff { retries, .. } | Delays::UpTo { retries, .. } => *retries,
        }
    }

    /// Returns the time of [`for_up_to`](Self::for_up_to). `None` for any other policy.
    pub(super) fn duration(&self) -> Option<Duration> {
        if let Delays::UpTo { duration, .. } = self.0 { Some(duration) } else { None }
    }

    pub(super) fn has_zero_delay(&self) -> bool {
        matches!(&self.0, Delays::List(delays) if delays.iter().any(Duration::is_zero))
    }

    /// Replaces the default dead letter after the retries within a call, if the program has asked for long retries. They
    /// replace the rule for outages, which would otherwise protect such a message.
    pub(crate) fn continue_retries(&self, error: &HandlerError, settlement: &mut Settlement) {
        if let (HandlerError::RetryExhausted { .. }, Some(_), Settlement::Nack(Nack::DeadLetter { cause })) =
            (error, self.duration(), &*settlement)
        {
            *settlement = Nack::retry(cause.clone()).into();
        }
    }

    /// Sets the delay of a retry that has none, or turns it into a dead letter after the last attempt.
    pub(crate) fn apply(&self, nack: Nack, message: &Message, broker: Capabilities) -> Nack {
        let Nack::Retry { delay: None, cause } = nack else { return nack };
        let (attempt, rule) = (message.attempt(), message.retry_rule());
        if self.is_last_attempt(message) {
            let exhausted = Cause::new(format!("retry_exhausted:{attempt}"));
            return Nack::dead_letter(exhausted.with_detail(cause.to_string()));
        }
        let delay = match (rule.map_or(Pause::OfConsumer, |rule| rule.pause), &self.0) {
            (Pause::None, _) => Duration::ZERO,
            (Pause::Backoff(ref backoff), _) | (Pause::OfConsumer, &Delays::Backoff { ref backoff, .. }) => {
                delay_for(message, *backoff, broker)
            }
            (Pause::OfConsumer, Delays::UpTo { .. }) => steps::delay(attempt),
            // A message can allow more retries than the list has.
            (Pause::OfConsumer, Delays::List(delays)) => {
                let listed = delays.get(attempt as usize - 1).or(delays.last()).copied();
                listed.unwrap_or_else(|| delay_for(message, Pause::FALLBACK, broker))
            }
        };
        Nack::Retry { delay: Some(delay), cause }
    }
}

fn delay_for(message: &Message, backoff: Backoff, broker: Capabilities) -> Duration {
    let backoff = if broker.wait_queues { backoff.with_jitter(0.0) } else { backoff };
    backoff.delay(message.attempt(), seed(&message.jitter_seed()))
}

impl Default for RetryPolicy {
    /// 1 s, 2 s and 4 s.
    fn default() -> Self {
        Self::delays([1, 2, 4].map(Duration::from_secs))
    }
}

#[test]
fn the_rule_of_a_message_precedes_the_policy() {
    let second = Duration::from_secs(1);
    let delays = |retries, pause| {
        let message = Message::new("").with_retry_rule(Some(crate::backoff::RetryRule { retries, pause }));
        let delay = |attempt| match RetryPolicy::default().apply(
            Nack::retry("test"),
            &message.clone().with_attempt(attempt),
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
