//! The exclusive queues of `claim` and `subscribe`. RabbitMQ deletes each with the connection that has created it.
//!
//! They are classic queues, which cannot delay or change a message. So a retry is a copy, as over `amqp://`.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use super::connection::Server;
use super::description::Description;
use super::link::Link;
use super::management::Management;
use super::receiver::Slot;
use super::wire::Session;
use crate::error::Result;

/// The use of an exclusive queue.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Exclusive {
    Claim,
    Subscriber,
}

/// Creates the queue of a claim. It belongs to the connection of `session`.
pub(super) async fn claim(server: &Server, session: Session, queue: &str) -> Result<(Session, Description)> {
    let mut node = Management::on(server, "claim", session)?;
    let description = node.declare_exclusive(queue).await?;
    Ok((node.into_session().await?, description))
}

/// Deletes an exclusive queue, so that its name is free when `close` returns. The end of the connection frees it later.
pub(super) async fn delete(
    server: &Server,
    operation: &'static str,
    session: Session,
    queue: &str,
) -> Result<()> {
    // Only this connection can delete the queue, so no other queue has its name.
    Management::on(server, operation, session)?.delete(queue).await
}

/// The links of the queues that a broker has claimed. RabbitMQ lets only their own connections bind or delete them.
#[derive(Default)]
pub(super) struct Claims(parking_lot::Mutex<HashMap<String, Weak<Slot>>>);

impl Claims {
    pub(super) fn add(&self, queue: &str, slot: &Arc<Slot>) {
        let mut claims = self.0.lock();
        claims.retain(|_, slot| slot.strong_count() > 0);
        claims.insert(queue.to_owned(), Arc::downgrade(slot));
    }

    pub(super) fn slot(&self, queue: &str) -> Option<Arc<Slot>> {
        self.0.lock().get(queue)?.upgrade()
    }

    /// Takes the link of a queue from its source, which then connects again.
    pub(super) fn take_link(&self, queue: &str) -> Option<Link> {
        let slot = self.0.lock().remove(queue)?.upgrade()?;
        slot.lock().take()
    }
}
