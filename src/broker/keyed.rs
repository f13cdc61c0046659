//! Creates and converts keyed queues.

use super::Broker;
use crate::codec::queue::{check_name, is_dead_letter_queue};
use crate::error::{Error, ErrorKind, Result};

const CREATE: &str = "create keyed queue";
const CONVERT: &str = "convert queue";

/// A broker counts the running messages of a key at each settlement, so their number needs a bound.
const HIGHEST_LIMIT: u32 = 10_000;

/// # Keyed queues
impl Broker {
    /// Creates a [keyed queue](crate::guide::ordering#keyed-queues) and its dead-letter queue. Succeeds if they exist.
    ///
    /// At most `max_per_key` messages with the same [key](crate::Message::with_key) are in flight at once, in all processes
    /// together. A limit of 1 keeps the order of each key. A higher limit shares the workers among the keys.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use windlass::Message;
    ///
    /// let broker = windlass::open("memory:").await?;
    /// broker.create_keyed_queue("bookings", 1).await?;
    /// broker.publish("bookings", Message::new("deposit").with_key("account-7")).await?;
    /// broker.publish("bookings", Message::new("withdraw").with_key("account-7")).await?;
    ///
    /// let source = broker.source("bookings").await?;
    /// assert_eq!(source.receive_batch(10).await?.len(), 1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// An existing queue keeps its limit, which an operator may have [changed](Self::convert_queue). A difference is logged.
    ///
    /// The broker records that the queue is keyed, so other processes need not make this call. On RabbitMQ and Kafka, the
    /// consumer or the stream keeps the order, and a loop that calls [`receive`](crate::MessageSource::receive) must do that itself.
    ///
    /// # Errors
    ///
    /// - `Invalid` if the limit is not between 1 and 10,000, if you ask for order and the queue has a higher limit, or if a
    ///   plain queue has this name. On Kafka, an existing topic becomes keyed instead.
    /// - `Unsupported` on NATS, BullMQ, standard SQS queues and over `amqp10://`, for a limit above 1 on RabbitMQ, Kafka and
    ///   SQS, and on PostgreSQL until [`migrate`](Self::migrate) has indexed a large table of an older schema.
    pub async fn create_keyed_queue(&self, queue: &str, max_per_key: usize) -> Result<()> {
        let wanted = check(CREATE, queue, max_per_key)?;
        self.check_new_name(CREATE, queue)?;
        let found = self.call(CREATE, |backend| backend.create_keyed_queue(queue, wanted)).await?;
        compare_limits(queue, found, wanted)
    }

    /// Converts an existing queue with its backlog to a [keyed queue](crate::guide::reference::ordering#convert-a-queue), changes
    /// its limit, or with `None` converts it back to a plain queue.
    ///
    /// Publishers and consumers can keep running, but consumers get no new messages until the conversion has ended. If the
    /// call is interrupted, nothing is lost: repeat it.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist. `Invalid` for a limit that is not between 1 and 10,000. `Unsupported` except
    /// on PostgreSQL, SQLite, Redis and in memory, and for a Redis stream that other groups read.
    pub async fn convert_queue(&self, queue: &str, max_per_key: Option<usize>) -> Result<()> {
        check_name(CONVERT, queue)?;
        let limit = max_per_key.map(|limit| check(CONVERT, queue, limit)).transpose()?;
        self.call(CONVERT, |backend| backend.convert_queue(queue, limit)).await
    }

    /// Returns true if a queue keeps the order of each key. The command that asks reports an error by itself.
    pub(crate) async fn keeps_order(&self, queue: &str) -> bool {
        matches!(self.call("find queue", |backend| backend.tools().max_per_key(queue)).await, Ok(Some(1)))
    }
}

fn check(operation: &'static str, queue: &str, max_per_key: usize) -> Result<u32> {
    check_name(operation, queue)?;
    let text = match u32::try_from(max_per_key) {
        _ if is_dead_letter_queue(queue) => {
            format!(
                "{queue:?} is a dead-letter queue, which cannot be keyed; use the name of the original \
                 queue"
            )
        }
        Ok(limit @ 1..=HIGHEST_LIMIT) => return Ok(limit),
        _ => {
            format!(
                "`max_per_key` is {max_per_key}, which is out of range; use 1 for ordering, or up to \
                 {HIGHEST_LIMIT} for fairness between keys"
            )
        }
    };
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}

/// Refuses an existing queue that cannot keep the promise on which the program relies.
fn compare_limits(queue: &str, found: Option<u32>, wanted: u32) -> Result<()> {
    let cause = match found {
        Some(found) if found == wanted => return Ok(()),
        Some(found) if wanted > 1 => {
            tracing::warn!(
                target: "windlass::broker", queue, found, wanted,
                "the queue already exists and keeps its `max_per_key` of {found:?}; to change it to \
                 {wanted:?}, use `windlass convert` or `convert_queue`"
            );
            return Ok(());
        }
        Some(found) => {
            format!("already exists with a `max_per_key` of {found}, so it does not guarantee ordering")
        }
        None => "already exists as a plain queue".to_owned(),
    };
    Err(Error::new(ErrorKind::Invalid, CREATE).with_message(format!(
        "queue {queue:?} {cause}; run `windlass convert {queue} --max-per-key {wanted}`, or use \
         `convert_queue`"
    )))
}
