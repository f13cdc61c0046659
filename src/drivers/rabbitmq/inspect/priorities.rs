//! Inspects a queue before a message with a priority is published to it, over AMQP 0-9-1.
//!
//! RabbitMQ silently ignores a priority for which a queue has no level, and a priority would reorder a *keyed* queue,
//! which keeps the order of each message key. This file finds out both, from the type and the arguments of the queue
//! (its `Profile`). The shared [`PriorityGuard`](crate::drivers::rabbitmq::rules::priority_guard::PriorityGuard) caches
//! the result, and refuses the message if necessary.

use std::sync::Arc;

use super::checks::{declaration_of, inspect, inspect_again};
use super::profile::Inspected;
use super::profile::Profile;
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::errors::lacks_permission;
use crate::drivers::rabbitmq::rules::declaration::Declaration;
use crate::drivers::rabbitmq::rules::priority_guard::{PriorityFacts, needs_guard};
use crate::error::{ErrorKind, Result};
use crate::message::Message;

const OPERATION: &str = "publish";

impl Client {
    /// Calls `send` with a message for this queue, unless the queue would not honour its priority.
    pub(in crate::drivers::rabbitmq) async fn with_priority_check<T, F: Future<Output = Result<T>>>(
        &self,
        queue: &str,
        message: Message,
        send: impl FnOnce(Message) -> F,
    ) -> Result<T> {
        if !needs_guard(queue, &message) {
            return send(message).await;
        }
        let inspect = |previous| Box::pin(self.inspect_priorities(queue, previous));
        Box::pin(self.priorities().publish(queue, message, self.consuming().publish_timeout(), inspect, send))
            .await
    }

    /// `previous` is the guard's last result for this queue. Starting from it avoids refusals, which the broker logs.
    async fn inspect_priorities(&self, queue: &str, previous: Option<Arc<Inspected>>) -> Result<Inspected> {
        if let Some(declaration) = self.own_exclusive_queue(queue) {
            return Ok(Inspected::Queue { profile: Profile::exclusive(declaration, None), is_keyed: false });
        }
        // After a lost connection, the queue may be missing until the restorer has declared it again.
        self.restorer().catch_up_on_queue(queue).await?;
        let inspected = match previous.as_deref() {
            Some(Inspected::Queue { profile, .. }) => {
                inspect_again(self, OPERATION, queue, Some(profile)).await
            }
            _ => inspect(self, OPERATION, queue).await,
        };
        let profile = match inspected {
            // An inspection refuses only a stream with this kind.
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(Inspected::Stream),
            // The queue is exclusive to another connection, or this user may only publish. Neither must stop the
            // publish.
            Err(error) if error.kind() == ErrorKind::AlreadyClaimed || lacks_permission(&error) => {
                Profile::unknown(self.consuming().version())
            }
            inspected => inspected?,
        };
        let found = Inspected::Queue { is_keyed: self.is_keyed(OPERATION, queue, &profile).await?, profile };
        if previous.is_none() && found.levels().is_none() {
            tracing::info!(
                target: LOG, queue,
                "cannot check whether the queue honours priorities, because its arguments are hidden from this \
                 user; publishing them unchecked"
            );
        }
        Ok(found)
    }

    /// Returns the settings of an exclusive queue of this program, from its own record, because an inspection cannot
    /// find them out. A queue from `Broker::claim` has no arguments.
    fn own_exclusive_queue(&self, queue: &str) -> Option<Declaration> {
        self.restorer().with_record(|record| match record.queue(queue) {
            Some(declared) => declared.exclusive.then(|| declaration_of(declared)),
            None => record.is_claimed(queue).then(Declaration::default),
        })
    }
}
