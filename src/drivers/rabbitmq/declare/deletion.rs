//! Deletes a queue with all that windlass has created for it, except its dead-letter queue.

use super::declarer::Session;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::errors::lacks_permission;
use crate::drivers::rabbitmq::delay::Found;
use crate::drivers::rabbitmq::restore::Via;
use crate::error::Result;

const DELETE: &str = "delete queue";

impl Client {
    /// Deletes a queue, and first its wait queues, whose messages would reach the next queue of this name.
    pub(in crate::drivers::rabbitmq) async fn delete_queue(&self, queue: &str) -> Result<()> {
        // This waits for the restorer, which may need the lock.
        self.restorer.forget_queue(queue).await;
        let mut session = self.session(DELETE);
        session.lock(Via::Consuming, queue).await?;
        let waits = match self.find_wait_queues(DELETE, queue).await {
            // Newer releases show them only to a user who may use them.
            Err(error) if lacks_permission(&error) => Found::new(queue),
            found => found?,
        };
        for wait in &waits.queues {
            delete(&mut session, wait).await.map_err(|error| error.with_context("wait queue", wait))?;
        }
        self.accepted().remove(queue);
        delete(&mut session, queue).await?;
        self.priorities.forget(queue);
        match session.delete_exchanges(&waits.exchanges).await {
            // Such a user has found no wait queue, either.
            Err(error) if lacks_permission(&error) => {}
            deleted => deleted?,
        }
        session.end().await;
        self.delete_retry_marker(DELETE, queue).await?;
        self.unmark_keyed(DELETE, queue).await
    }
}

async fn delete(session: &mut Session<'_>, queue: &str) -> Result<()> {
    let delete = async |channel: &Channel| channel.queue_delete(queue.into(), Default::default()).await;
    session.run(Via::Consuming, delete).await?.map(drop)
}
