//! The queues in which delayed messages wait.

use std::time::Duration;

/// A temporary wait queue is deleted after its delay and this time, in milliseconds.
const UNUSED: u64 = 60_000;

/// The longest delay, in milliseconds. RabbitMQ accepts times of up to ten years.
const LONGEST_DELAY: u64 = 315_360_000_000 - UNUSED;

/// A queue whose messages move to the queue `to` after `delay` milliseconds.
pub(crate) struct Wait<'a> {
    delay: u64,
    to: &'a str,
    /// Identifies the connection if `to` is deleted with it. Then this queue is deleted some time after its last use.
    connection: Option<u64>,
}

impl<'a> Wait<'a> {
    /// Rounds the delay up by at most an eighth.
    ///
    /// Each delay needs a separate queue, because a message expires only at the head of its queue. Rounding keeps the
    /// number of queues small.
    pub(crate) fn new(delay: Duration, to: &'a str, connection: Option<u64>) -> Self {
        let wanted = delay.as_micros().div_ceil(1_000).clamp(1, LONGEST_DELAY.into()) as u64;
        let units = [86_400_000, 3_600_000, 60_000, 1_000, 100, 10, 1];
        let unit = units.into_iter().find(|unit| *unit <= wanted).unwrap_or(1);
        let octave = unit << (wanted / unit).ilog2();
        let steps = (8..=16).map(|eighths| (octave * eighths).div_ceil(8));
        let step = steps.into_iter().find(|step| *step >= wanted).unwrap_or(wanted);
        let next_unit = units.into_iter().rev().find(|next| *next > unit).unwrap_or(u64::MAX);
        Self { delay: step.min(next_unit).min(LONGEST_DELAY), to, connection }
    }

    pub(crate) fn queue(&self) -> String {
        match self.connection {
            Some(connection) => format!("{}.{connection}.wait.{}", self.to, self.delay),
            None => format!("{}.wait.{}", self.to, self.delay),
        }
    }

    #[cfg(feature = "rabbitmq")]
    pub(crate) fn delay(&self) -> Duration {
        Duration::from_millis(self.delay)
    }

    pub(crate) fn is_temporary(&self) -> bool {
        self.connection.is_some()
    }

    /// Returns the arguments of the queue, as the values of a protocol.
    pub(crate) fn arguments<T>(&self, long: fn(i64) -> T, text: fn(&str) -> T) -> Vec<(&'static str, T)> {
        let number = |number: u64| long(i64::try_from(number).unwrap_or(i64::MAX));
        let mut arguments = vec![
            ("x-message-ttl", number(self.delay)),
            ("x-dead-letter-exchange", text("")),
            ("x-dead-letter-routing-key", text(self.to)),
        ];
        if self.is_temporary() {
            // Each retry declares the queue, which starts this time again. A quorum queue would ignore that.
            arguments.extend([("x-queue-type", text("classic")), ("x-expires", number(self.delay + UNUSED))]);
        } else {
            // These cannot change, because processes of two versions may create the queue at the same moment. It has no
            // consumers, so it needs no delivery limit.
            arguments.extend([
                ("x-queue-type", text("quorum")),
                ("x-dead-letter-strategy", text("at-least-once")),
                ("x-overflow", text("reject-publish")), // `at-least-once` needs it
            ]);
        }
        arguments
    }
}

/// Returns `orders` for `orders.wait.1000`, and `None` for a name that no wait queue has.
pub(super) fn destination_of(queue: &str) -> Option<&str> {
    let (destination, delay) = queue.rsplit_once(".wait.")?;
    delay.parse::<u64>().is_ok().then_some(destination)
}

#[test]
fn delays_are_rounded_up_by_at_most_an_eighth() {
    let round = |millis| Wait::new(Duration::from_millis(millis), "q", None).delay;
    assert_eq!([0, 1, 1_000, 1_001, 30_000, 3_500_000].map(round), [1, 1, 1_000, 1_125, 30_000, 3_600_000]);
    for wanted in (1..200_000).step_by(37) {
        assert!(round(wanted) >= wanted && round(wanted) <= wanted + wanted / 8 + 1, "{wanted}");
    }
    assert_eq!(round(u64::MAX), LONGEST_DELAY);
}
