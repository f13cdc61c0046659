//! The abilities and the fixed limits of each kind of broker.
//!
//! The memory broker imitates a broker with these values, so they depend on no feature. A limit belongs here only if no
//! setting can raise it. The facts of RabbitMQ are in `rabbitmq::facts`, and those of the memory broker in `memory`.

mod bullmq;
mod headers;
mod kafka;
mod keying;
mod live;
pub(in crate::drivers) mod nats;
mod sqs;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub(crate) use self::headers::HeaderFormat;
pub(crate) use self::keying::Keying;
use super::publishing::size::check_size;
use crate::broker::backend::refusals::cannot_deduplicate;
use crate::broker::backend::{BrokerFacts, CheckText, LiveFacts};
use crate::engine::RetryStore;
use crate::source::{Body, RetryLimits};

const USUAL_LEASE: Option<Duration> = Some(Duration::from_secs(30));

/// The meaning of `publish_to`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Routing {
    None,
    /// It names an exchange, to which `bind` adds queues.
    Exchanges,
    /// It names a stream and one of its subjects. There is no `bind`.
    Subjects,
}

/// The queues whose retries spend their delay in a separate "wait queue", as on RabbitMQ.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitQueues {
    None,
    ForExclusive,
    ForAll,
}

impl WaitQueues {
    pub(crate) fn are_used(self, is_exclusive: bool) -> bool {
        self == Self::ForAll || self == Self::ForExclusive && is_exclusive
    }
}

/// How messages return to their queue.
#[derive(Clone, Copy, Default)]
pub(crate) struct Returning {
    /// True if a requeued message loses its place.
    pub(crate) requeues_at_end: bool,
    /// See [`Capabilities::retries_overtake`](crate::source::Capabilities::retries_overtake).
    pub(crate) retries_overtake: bool,
    /// True if a delivery cannot show that its message has [returned before](Message::returns).
    pub(crate) leaves_no_mark: bool,
}

impl Returning {
    pub(in crate::drivers) const USUAL: Self =
        Self { requeues_at_end: false, retries_overtake: false, leaves_no_mark: false };
    pub(in crate::drivers) const OVERTAKING: Self = Self { retries_overtake: true, ..Self::USUAL };
}

/// A kind of broker, as the memory broker imitates it. The backend of the real one reports only its `facts`.
#[derive(Clone, Copy)]
pub(crate) struct BrokerKind {
    pub(crate) facts: BrokerFacts,
    /// The feature of its driver.
    pub(crate) feature: &'static str,
    /// True if the broker has `broadcast`, `subscribe` and `claim`.
    pub(crate) has_topics: bool,
    /// True if the broker has `declare`.
    pub(crate) has_topologies: bool,
    pub(crate) has_queue_list: bool,
    pub(crate) routing: Routing,
    /// True if an operator creates the groups, and not a source. A queue from `create_queue` then has only the default one.
    pub(crate) has_fixed_groups: bool,
    pub(crate) keying: Keying,
    /// True if a keyed queue obeys [`Message::latest_only`](crate::Message::latest_only).
    pub(crate) has_latest_only: bool,
    /// See [`Capabilities::exact_attempts`](crate::source::Capabilities::exact_attempts).
    pub(crate) has_exact_attempts: bool,
    pub(crate) returning: Returning,
    pub(crate) wait_queues: WaitQueues,
    /// The limits that each queue has by default.
    pub(crate) retry_limits: RetryLimits,
    pub(crate) retry_store: RetryStore,
    pub(crate) header_format: HeaderFormat,
    /// The default lease. `None` if the broker has no leases.
    pub(crate) lease: Option<Duration>,
    /// Refuses a name that only a queue of another program can have. Drivers apply it after a search for such a queue.
    pub(crate) check_new_name: CheckText,
    pub(crate) check_group: CheckText,
    /// Refuses a key of `publish_to`, or a pattern of `bind`.
    pub(crate) check_key: CheckText,
    /// The window that a queue from `create_queue` has for all keys, until an operator changes it.
    pub(crate) initial_window: Option<Duration>,
    /// False if `publish_once` returns `Unknown`.
    pub(crate) reports_duplicates: bool,
    /// False if the broker has no place for the first start of a schedule, so that no missed tick runs.
    pub(crate) remembers_schedules: bool,
}

/// Returns the facts of a broker with delays, deduplication and dead-letter queues.
pub(in crate::drivers) const fn usual(system: &'static str, live: LiveFacts) -> BrokerFacts {
    BrokerFacts { has_delays: true, has_dead_letter_queues: true, live, ..BrokerFacts::new(system) }
}

impl BrokerKind {
    pub(crate) const KAFKA: Self = Self {
        returning: Returning { leaves_no_mark: true, ..Returning::OVERTAKING },
        retry_store: RetryStore::Position,
        header_format: HeaderFormat::Kafka,
        keying: Keying::Partitions,
        ..Self::new(BrokerFacts {
            has_delays: false,
            has_groups: true,
            has_dead_letter_brokers: true,
            check_name: kafka::check_name,
            check_window: |_, _| Err(cannot_deduplicate()),
            ..usual("kafka", live::KAFKA)
        })
    };

    pub(crate) const NATS: Self = Self {
        has_topics: true,
        routing: Routing::Subjects,
        has_fixed_groups: true,
        has_exact_attempts: false,
        lease: USUAL_LEASE,
        check_new_name: nats::check_length,
        check_group: nats::check_group,
        check_key: nats::check_subject,
        initial_window: Some(nats::DEFAULT_WINDOW),
        returning: Returning::OVERTAKING,
        ..Self::new(BrokerFacts { has_groups: true, ..usual("nats", live::NATS) })
    };

    pub(crate) const POSTGRES: Self = Self {
        feature: "postgres",
        has_topics: true,
        lease: USUAL_LEASE,
        retry_store: RetryStore::Message,
        keying: Keying::Stored,
        has_latest_only: true,
        ..Self::new(BrokerFacts {
            check_size: |message| {
                let fix = "send a smaller message, because PostgreSQL cannot be configured to allow more";
                check_size("publish", message.body().len(), 1 << 30, fix)
            },
            has_priorities: true,
            ..usual("postgresql", live::TABLES)
        })
    };

    pub(crate) const SQLITE: Self = Self {
        facts: BrokerFacts {
            check_size: |message| {
                let fix = "send a smaller message, because SQLite does not support larger rows";
                // A row has at most 1,000,000,000 bytes, and needs room for the headers of a dead letter.
                check_size("publish", message.size(), 999_000_000, fix)
            },
            has_priorities: true,
            ..usual("sqlite", live::TABLES)
        },
        feature: "sqlite",
        ..Self::POSTGRES
    };

    pub(crate) const REDIS: Self = Self {
        has_topics: true,
        lease: USUAL_LEASE,
        returning: Returning { requeues_at_end: true, ..Returning::USUAL },
        retry_store: RetryStore::Message,
        keying: Keying::Stored,
        ..Self::new(BrokerFacts {
            has_groups: true,
            has_body: |body| matches!(body, Body::Standard | Body::Field(_) | Body::AllFields),
            check_size: |message| {
                let fix = "send a smaller message, because Redis does not support larger stream entries";
                check_size("publish", message.body().len(), 1 << 30, fix)
            },
            ..usual("redis", live::REDIS)
        })
    };

    pub(crate) const BULLMQ: Self = Self {
        lease: USUAL_LEASE,
        retry_store: RetryStore::Message,
        ..Self::new(BrokerFacts {
            // Failed jobs stay in their queue, so a program can neither choose their place nor publish to it.
            has_dead_letter_queues: false,
            check_name: bullmq::check_name,
            has_priorities: true,
            ..usual("bullmq", live::BULLMQ)
        })
    };

    pub(crate) const SQS: Self = Self {
        feature: "sqs",
        has_exact_attempts: false,
        lease: Some(Duration::from_secs(60)),
        check_new_name: sqs::check_new_name,
        initial_window: Some(sqs::WINDOW),
        reports_duplicates: false,
        remembers_schedules: false,
        returning: Returning::OVERTAKING,
        keying: Keying::Groups,
        ..Self::new(BrokerFacts {
            has_body: |body| matches!(body, Body::Standard | Body::Sns | Body::EventBridge),
            check_name: sqs::check_name,
            check_delay: sqs::check_delay,
            check_window: sqs::check_window,
            check_size: sqs::check_size,
            stored_size: sqs::stored_size,
            ..usual("aws_sqs", live::SQS)
        })
    };

    /// Returns a kind of broker with plain queues.
    pub(in crate::drivers) const fn new(facts: BrokerFacts) -> Self {
        Self {
            facts,
            feature: facts.system,
            has_topics: false,
            has_topologies: false,
            has_queue_list: true,
            routing: Routing::None,
            has_fixed_groups: false,
            keying: Keying::None,
            has_latest_only: false,
            has_exact_attempts: true,
            returning: Returning::USUAL,
            wait_queues: WaitQueues::None,
            retry_limits: RetryLimits::NONE,
            retry_store: RetryStore::None,
            header_format: HeaderFormat::Json,
            lease: None,
            check_new_name: |_, _| Ok(()),
            check_group: |_, _| Ok(()),
            check_key: |_, _| Ok(()),
            initial_window: None,
            reports_duplicates: true,
            remembers_schedules: true,
        }
    }

    /// Returns the kind for the name of a feature, or for a scheme in lower case.
    pub(crate) fn named(name: &str) -> Option<Self> {
        Some(match name.strip_suffix("+sentinel").unwrap_or(name) {
            "memory" => Self::MEMORY,
            "rabbitmq" | "amqp" | "amqps" => Self::RABBITMQ,
            "amqp10" | "amqps10" => Self::AMQP10,
            "kafka" => Self::KAFKA,
            "nats" | "tls" => Self::NATS,
            "postgres" | "postgresql" => Self::POSTGRES,
            "sqlite" => Self::SQLITE,
            "redis" | "rediss" | "valkey" | "valkeys" => Self::REDIS,
            "bullmq" | "bullmqs" => Self::BULLMQ,
            "sqs" => Self::SQS,
            _ => return None,
        })
    }
}
