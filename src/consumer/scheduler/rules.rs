//! The limits within which the scheduler starts messages. `builder.rs` derives them from the settings and the source.

use std::time::Duration;

use crate::consumer::in_flight::InFlight;
use crate::source::{PartitionLimits, Prefetch, Reader, RetryLimits};

#[derive(Clone, Copy)]
pub(in crate::consumer) struct Rules {
    /// The number of calls at once.
    pub(in crate::consumer) concurrency: usize,
    /// The largest number of messages in a call, and their longest wait for each other.
    pub(in crate::consumer) batch_size: usize,
    pub(in crate::consumer) batch_wait: Duration,
    /// The limits for messages that wait, beyond one batch for each free worker.
    pub(in crate::consumer) max_waiting: usize,
    pub(in crate::consumer) max_waiting_bytes: usize,
    /// The time after which waiting messages return to the queue.
    pub(in crate::consumer) longest_wait: Option<Duration>,
    /// The prefetch of a keyed queue with a single active consumer.
    pub(in crate::consumer) fixed_prefetch: Option<usize>,
    pub(in crate::consumer) order: Order,
    pub(in crate::consumer) retry_limits: RetryLimits,
    pub(in crate::consumer) reader: Reader,
    /// True for a stream whose source has an order.
    pub(in crate::consumer) is_sequential: bool,
    /// The number of messages of one key that may run or settle at once.
    pub(in crate::consumer) per_key: usize,
    pub(in crate::consumer) is_partitioned: bool,
    /// False if the broker counts each delivery as an attempt.
    pub(in crate::consumer) has_exact_attempts: bool,
    /// True if the source is an engine, or wraps one.
    pub(in crate::consumer) has_engine: bool,
    /// The time of `stop_when_idle`.
    pub(in crate::consumer) idle_timeout: Option<Duration>,
    /// The `timeout` for each call.
    pub(in crate::consumer) call_timeout: Option<Duration>,
    /// True if a message is dead-lettered after too many deliveries without a settlement.
    pub(in crate::consumer) limits_deliveries: bool,
    /// The limit on the deliveries of a message, if the broker counts each as an attempt.
    pub(in crate::consumer) max_deliveries: u32,
}

impl Rules {
    /// Returns the limits for the source, with room for this number of `further` messages.
    pub(in crate::consumer) fn prefetch(&self, further: usize) -> Prefetch {
        let for_workers = if self.reader.is_stream { 0 } else { self.concurrency * self.batch_size };
        Prefetch {
            messages: self.max_waiting.saturating_add(for_workers + further),
            bytes: self.max_waiting_bytes,
            ordered: self.order != Order::None,
            partitions: self.partition_limits().map(|limits| PartitionLimits {
                pooled_messages: limits.pooled_messages.saturating_add(further),
                ..limits
            }),
            of_single_consumer: self.fixed_prefetch,
            reader: Reader::default(),
        }
    }

    /// Returns true if retries in place and the messages behind them count toward `max_waiting`. Usually they do not,
    /// because failing keys would stop all others. But a program lowers the prefetch to keep to a limit of its broker, and
    /// a fixed one cannot grow.
    #[inline]
    pub(super) fn counts_retries(&self) -> bool {
        self.max_waiting < Prefetch::DEFAULT_MAX || self.fixed_prefetch.is_some()
    }

    /// Returns true if a message that has waited for this long must return to the queue.
    pub(super) fn is_overdue(&self, wait: Duration) -> bool {
        self.longest_wait.is_some_and(|limit| wait >= limit)
    }

    /// Returns true if no message may be set aside. A single worker keeps the order of a RabbitMQ queue, where one
    /// redelivery is enough for a suspicion.
    pub(super) fn keeps_order_of_queue(&self) -> bool {
        self.is_sequential || self.has_exact_attempts && self.concurrency == 1
    }

    /// Reserves a quarter of the prefetch, so that a busy key in one partition does not stop the others.
    pub(super) fn partition_limits(&self) -> Option<PartitionLimits> {
        let reserved_messages = self.max_waiting / 4;
        let reserved_bytes = self.max_waiting_bytes / 4;
        (self.is_partitioned && self.order != Order::None).then(|| PartitionLimits {
            pooled_messages: (self.max_waiting - reserved_messages)
                .saturating_add(self.concurrency * self.batch_size),
            pooled_bytes: self.max_waiting_bytes - reserved_bytes,
            reserved_messages,
            reserved_bytes,
        })
    }

    /// Returns true if later messages of the key must not start before this one.
    pub(in crate::consumer) fn keeps_order(&self, in_flight: &InFlight) -> bool {
        self.per_key == 1 && in_flight.place.key.is_some() || self.retries_in_place(in_flight)
    }

    pub(in crate::consumer) fn retries_in_place(&self, in_flight: &InFlight) -> bool {
        self.order == Order::ByKeyThroughRetries
            && in_flight.place.key.is_some()
            && !self.nears_delivery_limit(in_flight)
    }

    /// Returns true if the broker would soon drop the message. Its retry must then be a copy in the broker, which has a new
    /// count.
    pub(in crate::consumer) fn nears_delivery_limit(&self, in_flight: &InFlight) -> bool {
        self.retry_limits.safe_deliveries.is_some_and(|safe| in_flight.message.unsettled_deliveries() >= safe)
    }

    /// Returns true if a retry in place returns to the queue with the messages that wait for it, before the broker takes it
    /// back.
    pub(in crate::consumer) fn requeues_retries(&self) -> bool {
        self.retry_limits.has_consumer_timeout && self.longest_wait.is_some()
    }

    /// Returns true if the settlement of a message only begins its wait for a retry in place.
    pub(in crate::consumer) fn stays_in_place(&self, in_flight: &InFlight) -> bool {
        in_flight.verdict.returning().is_some()
            && self.retries_in_place(in_flight)
            && in_flight.loss.is_none()
    }
}

/// The use that a consumer makes of keys.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::consumer) enum Order {
    None,
    /// `max_per_key`: the messages of a key start in order, but a retry waits in the broker, and frees its key.
    ByKey,
    /// `ordered_by`: a failed message retries *in place*. It waits in the process, and keeps its key.
    ByKeyThroughRetries,
}
