//! Finds the wait queues of a queue, which hold its retries and delayed messages (see `delay.rs`). AMQP cannot list
//! queues, so this asks for each name that one can have.
//!
//! Wait queues come in groups, each behind one exchange, its *entrance*. That is declared before them, so a group
//! without it can be skipped.

use futures::future::try_join_all;

use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::delay::{FoundWaitQueues, possible_wait_queues};
use crate::error::Result;

/// The number of concurrent look-ups. Each needs a channel of its own, because RabbitMQ closes one that asks for a
/// missing name.
const LOOKUPS: usize = 8;

impl Client {
    /// Finds the wait queues of a queue. It asks for the exchange that each has under its own name, and not for the
    /// queue: another program can have a queue of such a name, which `delete_queue` must not delete.
    pub(in crate::drivers::rabbitmq) async fn find_wait_queues(
        &self,
        operation: &'static str,
        queue: &str,
    ) -> Result<FoundWaitQueues> {
        let mut found = FoundWaitQueues::new(queue);
        for possible in possible_wait_queues(queue) {
            if !self.has_exchange(operation, &possible.entrance).await? {
                continue;
            }
            let mut queues = Vec::new();
            for names in possible.queues.chunks(LOOKUPS) {
                let replies =
                    try_join_all(names.iter().map(|name| self.has_exchange(operation, name))).await?;
                queues.extend(
                    names.iter().zip(replies).filter(|(_, exists)| *exists).map(|(name, _)| name.clone()),
                );
            }
            found.add(possible, queues);
        }
        Ok(found)
    }
}
