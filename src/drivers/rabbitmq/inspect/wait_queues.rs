//! Finds the wait queues of a queue. AMQP cannot list queues, so this asks for each name that one can have.

use futures::future::try_join_all;

use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::delay::{FoundWaitQueues, possible_wait_queues};
use crate::error::Result;

/// The number of channels on which wait queues are looked up. Each missing one ends its channel.
const LOOKUPS: usize = 8;

impl Client {
    /// Finds the wait queues of a queue by their exchanges, because another program can have a queue of such a name.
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
