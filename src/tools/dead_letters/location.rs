//! Finds the queue that has the dead letters.
//!
//! That is the one which the driver names. If that is `<queue>.dlq` on RabbitMQ and does not exist, it is the one behind the
//! dead-letter exchange, which only the management API shows.

use std::collections::HashMap;

use super::DeadLetters;
use crate::broker::ListedQueue;
use crate::codec::queue::dead_letter_queue;
use crate::error::{Error, ErrorKind, Fix, Result};
use crate::source::SourceOptions;

/// A dead-letter queue, and the options for reading it.
pub(in crate::tools) struct Location {
    pub(in crate::tools) queue: String,
    pub(super) options: SourceOptions,
    /// True if other queues may have their dead letters there, too.
    pub(super) may_be_shared: bool,
    /// True if only the management API has shown the queue.
    pub(in crate::tools) is_behind_exchange: bool,
}

impl DeadLetters {
    pub(in crate::tools) async fn find(&self) -> Result<Location> {
        let named = self.named_by_driver().await?;
        if !self.broker.live_facts().has_dead_letter_exchanges || !self.is_default(&named) {
            return Ok(named);
        }
        // Any other error is left to the command, which may need no permission to count.
        if !self.broker.stats(&named.queue).await.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(named);
        }
        let listed = self.broker.catalog().await;
        let origin = listed.iter().find(|listed| listed.name == self.queue);
        origin.and_then(|origin| self.behind_exchange(origin)).ok_or_else(|| self.not_found(&named))
    }

    /// Like [`find`](Self::find), for a caller that has listed the queues. The result need not exist.
    pub(in crate::tools) async fn find_among(
        &self,
        listed: &HashMap<&str, &ListedQueue>,
    ) -> Result<Location> {
        let named = self.named_by_driver().await?;
        let origin = listed
            .get(&*self.queue)
            .filter(|_| self.is_default(&named) && !listed.contains_key(&*named.queue));
        Ok(origin.and_then(|origin| self.behind_exchange(origin)).unwrap_or(named))
    }

    async fn named_by_driver(&self) -> Result<Location> {
        self.options.check(&self.queue)?;
        let view = self.broker.view(&self.queue, &self.options)?;
        Ok(self.location(
            self.broker.call("find queue", |backend| backend.tools().dead_letter_queue(view)).await?,
        ))
    }

    fn is_default(&self, location: &Location) -> bool {
        !location.may_be_shared && self.options.dead_letter_queue.is_none()
    }

    fn behind_exchange(&self, origin: &ListedQueue) -> Option<Location> {
        let queue = origin.report.as_ref()?.behind_exchange.clone()?;
        Some(Location { is_behind_exchange: true, ..self.location(queue) })
    }

    fn location(&self, queue: String) -> Location {
        let options =
            SourceOptions::default().with_dead_letter_queue(&queue).with_body(self.options.body.clone());
        let may_be_shared = queue != dead_letter_queue(&self.queue);
        Location { queue, options, may_be_shared, is_behind_exchange: false }
    }

    fn not_found(&self, Location { queue, .. }: &Location) -> Error {
        let fix = if self.broker.has_catalog() { Fix::NameDeadLetterQueue } else { Fix::FindDeadLetterQueue };
        let cause =
            format!("queue \"{queue}\" does not exist, but a dead-letter exchange may lead to another queue");
        Error::new(ErrorKind::NotFound, "find queue").with_fix(cause, fix)
    }
}
