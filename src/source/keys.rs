//! The facts about the keys of a queue, which pass from a driver through its engine to the consumer.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

/// The keys of a queue, as the last fetch has found them. A driver reports them in its [facts](crate::engine::SourceFacts).
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct KeyFacts {
    /// The limit that the broker itself enforces. `None` for a plain queue.
    pub max_per_key: Option<u32>,
    /// True if messages wait in the broker for their keys. A batch then does not wait for more messages.
    pub has_waiting: bool,
    /// True for a keyed queue whose broker only delivers in order, as RabbitMQ and Kafka do. Its consumer or stream must
    /// run one message of a key at a time, and retry in place. This is known when the source opens, and does not change.
    pub is_left_to_consumer: bool,
    /// True if a RabbitMQ queue counts as keyed only because of the arguments in the program's own topology. The program
    /// has never asked for keys, so messages without one get no warning.
    pub(crate) are_optional: bool,
}

impl KeyFacts {
    /// Returns the facts of a queue whose broker enforces this limit.
    pub(crate) fn of_broker(max_per_key: Option<u32>, has_waiting: bool) -> Self {
        Self { max_per_key, has_waiting, ..Self::default() }
    }

    /// Returns true if the broker itself keeps the order of each key, by delivering one of its messages at a time.
    pub(crate) fn keeps_order(self) -> bool {
        self.max_per_key == Some(1)
    }

    /// Returns true if the broker or the consumer keeps the order of the keys.
    pub(crate) fn is_ordered(self) -> bool {
        self.keeps_order() || self.is_left_to_consumer
    }
}

/// The [`KeyFacts`] of a driver, which must report them without a lock.
#[derive(Default)]
pub(crate) struct LastKeyFacts {
    /// 0 stands for `None`.
    max_per_key: AtomicU32,
    has_waiting: AtomicBool,
}

impl LastKeyFacts {
    pub(crate) fn get(&self) -> KeyFacts {
        let max_per_key = Some(self.max_per_key.load(Relaxed)).filter(|limit| *limit > 0);
        KeyFacts::of_broker(max_per_key, self.has_waiting.load(Relaxed))
    }

    pub(crate) fn set(&self, facts: KeyFacts) {
        self.max_per_key.store(facts.max_per_key.unwrap_or(0), Relaxed);
        self.has_waiting.store(facts.has_waiting, Relaxed);
    }
}
