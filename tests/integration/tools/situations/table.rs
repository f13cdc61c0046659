//! The right answers.

use std::time::Duration;

use windlass::overview::{Count, QueueStatus};

/// The pause between two messages of a publisher on a real broker.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Situation {
    Idle,
    Busy,
    LongJobs,
    WaitingRetries,
    Hung,
    Failing,
    NoConsumer,
    BlockedKey,
    StuckOutbox,
}

pub(super) struct Cell {
    /// The verdict that must be reached.
    pub(super) verdict: &'static str,
    /// The others that are true at some time, besides `unknown`.
    also: &'static [&'static str],
    /// The alert that must fire. If there is none, no alert may fire.
    pub(super) alert: Option<&'static str>,
}

pub(super) fn has_counters(broker: &str) -> bool {
    let is_old_redis =
        broker == "redis" && std::env::var("REDIS_VERSION").is_ok_and(|version| version == "6.2");
    !["amqp10", "sqs"].contains(&broker) && !is_old_redis
}

impl Situation {
    /// Only some brokers have keyed queues, and only a database has an outbox.
    pub(super) fn on(broker: &str) -> Vec<Self> {
        let mut all = vec![
            Self::Idle,
            Self::Busy,
            Self::LongJobs,
            Self::WaitingRetries,
            Self::Hung,
            Self::Failing,
            Self::NoConsumer,
        ];
        all.extend(
            ["postgres", "sqlite", "redis", "sqs", "kafka"].contains(&broker).then_some(Self::BlockedKey),
        );
        all.extend(["postgres", "sqlite"].contains(&broker).then_some(Self::StuckOutbox));
        all
    }

    pub(super) fn cell(self, broker: &str) -> Cell {
        let (verdict, also, alert): (_, &[_], _) = match (self, has_counters(broker)) {
            (Self::Idle, true) => ("idle", &["moving"], None),
            (Self::Busy, true) => ("moving", &[], None),
            (Self::LongJobs, true) => ("no_ack", &["moving"], None),
            (Self::WaitingRetries, true) => ("delayed", &[], None),
            (Self::LongJobs, false) => ("unknown", &["unchanged"], None),
            (Self::Idle | Self::Busy | Self::WaitingRetries, false) => ("unknown", &[], None),
            (Self::Hung, true) => ("no_progress", &["no_ack"], Some("WindlassQueueStuck")),
            (Self::Failing, true) => ("failing", &[], Some("WindlassQueueStuck")),
            (Self::Hung | Self::Failing, false) => ("growing", &[], Some("WindlassQueueFallingBehind")),
            (Self::NoConsumer, _) => {
                ("no_consumer", &["unchanged", "no_progress"], Some("WindlassQueueWithoutConsumer"))
            }
            // Kafka's consumers keep the order, so the broker only sees that they commit nothing.
            (Self::BlockedKey, _) if broker == "kafka" => {
                ("no_progress", &["no_ack"], Some("WindlassQueueStuck"))
            }
            (Self::BlockedKey, _) if broker == "sqs" => ("unchanged", &[], None),
            (Self::BlockedKey, _) => ("key_blocked", &[], Some("WindlassMessagesTooOld")),
            (Self::StuckOutbox, _) => ("unsent", &["delayed", "failing"], Some("WindlassOutboxStuck")),
        };
        Cell { verdict, also, alert }
    }

    /// Unlike the memory broker, SQS does not know its consumers.
    pub(super) fn real_verdict(self, broker: &str) -> &'static str {
        match (self, broker) {
            (Self::NoConsumer, "sqs") => "no_progress",
            _ => self.cell(broker).verdict,
        }
    }

    pub(super) fn check(self, broker: &str, status: &QueueStatus) {
        let cell = self.cell(broker);
        let found = status.verdict.name();
        assert!(
            [cell.verdict, "unknown"].contains(&found) || cell.also.contains(&found),
            "{self:?} on {broker}: {status:?}"
        );
    }

    pub(super) fn has_right_numbers(self, broker: &str, status: &QueueStatus) -> bool {
        let counts = status.counts.as_ref().unwrap();
        let count = |count| {
            if ["sqs", "kafka"].contains(&broker) { Count::Approximate(count) } else { Count::Exact(count) }
        };
        let flows = |incoming: bool, outgoing: bool| match status.flow {
            Some(flow) => is_rate(flow.in_per_second, incoming) && is_rate(flow.out_per_second, outgoing),
            None => !has_counters(broker),
        };
        match self {
            Self::Idle => {
                counts.ready() == count(0) && counts.dead_letters().value() == Some(0) && counts.due() == 0
            }
            Self::Busy => flows(true, true),
            Self::LongJobs => {
                counts.backlog() == 2 && (counts.in_flight().value() > Some(0) || broker == "kafka")
            }
            Self::WaitingRetries if ["nats", "sqs"].contains(&broker) => {
                counts.backlog() + counts.delayed().value().unwrap_or(0) == 5 && counts.due() == 1
            }
            Self::WaitingRetries => counts.delayed().value() == Some(5) && counts.due() == 0,
            Self::Hung => flows(true, false),
            // RabbitMQ counts retries as acks, until the consumer has failed for a while.
            Self::Failing => broker == "rabbitmq" && counts.delayed().value() > Some(0) || flows(true, false),
            Self::NoConsumer => {
                counts.ready() == count(3) && (counts.has_consumers == Some(false) || broker == "sqs")
            }
            Self::BlockedKey => {
                counts.backlog() + counts.delayed().value().unwrap_or(0) == 3
                    && counts.ready().value() >= Some(2)
            }
            Self::StuckOutbox => counts.backlog() == 0 && counts.oldest_retry > Some(Duration::from_secs(3)),
        }
    }
}

/// Returns true if a rate is about that of a publisher, which a busy machine slows down, or about 0.
fn is_rate(rate: f64, is_flowing: bool) -> bool {
    let share = rate * PAUSE.as_secs_f64();
    if is_flowing { (0.05..1.1).contains(&share) } else { share < 0.02 }
}
