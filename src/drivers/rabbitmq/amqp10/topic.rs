//! Creates the queue of a subscriber, and binds it for every message of an exchange.

use std::sync::atomic::{AtomicBool, Ordering};

use uuid::Uuid;

use super::binder::Binder;
use super::connection::Server;
use super::description::Description;
use super::management::{Exchange, Management};
use super::wire::Session;
use crate::broker::topology::{key_for_all_messages, subscriber_stem};
use crate::error::Result;

/// The exchange of a subscriber, across its connections.
#[derive(Default)]
pub(super) struct TopicExchange {
    /// True if it had another program's settings. Recreating it would make that program's next declaration fail.
    is_foreign: AtomicBool,
}

impl TopicExchange {
    /// Creates and binds a queue that belongs to the connection of `session`.
    pub(super) async fn subscribe(
        &self,
        server: &Server,
        session: Session,
        topic: &str,
    ) -> Result<(Session, Description)> {
        let mut node = Management::on(server, "subscribe", session)?;
        // Each connection takes a new name, because the broker may still keep the queue of the lost one.
        let queue = format!("{}.{}", subscriber_stem(topic), &Uuid::new_v4().simple().to_string()[..12]);
        let description = node.declare_exclusive(&queue).await?;
        let mut binder = Binder { node: &mut node, queue: &queue, claim: None };
        if self.is_foreign.load(Ordering::Relaxed) {
            // Fails while the exchange is missing, so that asking for its type does not create it.
            binder.bind_existing(topic, "").await?;
        }
        // A missing permission ends a session, so this has its own.
        let key = match Management::new(server, "subscribe").declare_exchange(topic, "fanout").await? {
            Exchange::Own => "",
            Exchange::Foreign { kind } => {
                self.is_foreign.store(true, Ordering::Relaxed);
                key_for_all_messages(topic, &kind)?
            }
            // The type is unknown, so both keys are bound. A message that matches both arrives once.
            Exchange::Forbidden(_) if binder.try_bind(topic, "").await? => "#",
            Exchange::Forbidden(error) => return Err(error),
        };
        binder.bind_existing(topic, key).await?;
        Ok((node.into_session().await?, description))
    }
}
