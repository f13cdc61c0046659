//! The ways in which brokers provide keyed queues, and the advice where they do not.

use super::sqs;
use crate::broker::backend::refusals::{cannot_convert, cannot_key};
use crate::error::{Error, ErrorKind, Result};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keying {
    /// windlass keeps the state of the keys in the broker. Such a broker can store a shared limit, too.
    Stored,
    /// Each key belongs to a partition, whose consumer keeps its order.
    Partitions,
    /// Each key is a group of an SQS FIFO queue.
    Groups,
    /// The queue has a single active consumer, which keeps the order of all keys.
    SingleConsumer,
    /// The broker has keyed queues only over AMQP 0-9-1.
    OtherProtocol,
    None,
}

impl Keying {
    /// Refuses a keyed queue that the broker cannot provide.
    pub(crate) fn check_creation(self, queue: &str, max_per_key: u32) -> Result<()> {
        self.check("create keyed queue", queue, max_per_key)
    }

    fn check(self, operation: &'static str, queue: &str, max_per_key: u32) -> Result<()> {
        let text = match self {
            Self::Groups if !sqs::is_fifo(queue) => {
                "a standard SQS queue does not guarantee ordering; use a FIFO queue, whose name ends with \
                 `.fifo`"
            }
            Self::Partitions | Self::Groups | Self::SingleConsumer if max_per_key > 1 => {
                "this broker supports only one message per key at a time; set `max_per_key` to 1, or use \
                 PostgreSQL, SQLite or Redis"
            }
            Self::Stored | Self::Partitions | Self::Groups | Self::SingleConsumer => return Ok(()),
            Self::OtherProtocol => {
                "keyed queues on RabbitMQ are not supported over AMQP 1.0; connect with `amqp://`"
            }
            Self::None => return Err(cannot_key(queue)),
        };
        Err(unsupported(operation, text).with_context("queue", queue))
    }

    pub(crate) fn check_conversion(self, queue: &str, max_per_key: Option<u32>) -> Result<()> {
        const OPERATION: &str = "convert queue";
        if self == Self::None {
            return Err(cannot_convert(queue));
        }
        self.check(OPERATION, queue, max_per_key.unwrap_or(1))?;
        let text = match self {
            Self::Partitions => {
                "a Kafka topic needs no conversion; to make it keyed, use `create_keyed_queue` and restart its \
                 consumers, and to make it plain again, delete its marker topic (see `docs/reference/kafka.md`)"
            }
            Self::Groups => {
                "an SQS FIFO queue cannot be converted, because it is always keyed; for a plain queue, create a \
                 standard queue and move the messages there"
            }
            Self::SingleConsumer => {
                "RabbitMQ cannot convert an existing queue; create a queue with a new name, and transfer the \
                 backlog with `windlass move`"
            }
            _ => return Ok(()),
        };
        Err(unsupported(OPERATION, text).with_context("queue", queue))
    }
}

fn unsupported(operation: &'static str, text: &'static str) -> Error {
    Error::new(ErrorKind::Unsupported, operation).with_message(text)
}
