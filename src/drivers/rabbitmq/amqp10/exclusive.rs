//! The exclusive queues of `Broker::claim` and `Broker::subscribe`. A *claim* has a name that the program has chosen, and
//! the program binds it. A *subscriber* has a random name, and is bound here to the exchange of its topic.
//!
//! RabbitMQ deletes such a queue with the connection that has created it. So the functions here take the session on which
//! the source will consume, and hand it back. A request that can lack a permission ends that session, and so the queue.
//!
//! They are classic queues, which cannot delay or change a message. So a retry is a copy, as over `amqp://`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use uuid::Uuid;

use super::binder::Binder;
use super::connection::Server;
use super::link::{Link, Slot};
use super::management::{Description, Exchange, Management};
use super::wire::Session;
use crate::broker::topology::{key_for_all_messages, subscriber_stem};
use crate::error::Result;

/// The call that has created an exclusive queue.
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

/// The exchange of a subscriber, across its connections.
///
/// The subscriber's queue is bound so that it gets every message of the exchange, whatever its type.
#[derive(Default)]
pub(super) struct TopicExchange {
    /// True once the exchange was found with other settings than a durable fanout, so that it belongs to another program.
    /// It is then never created here, because a fanout in its place would make that program's next declaration fail.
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
        // Declaring a fanout creates a missing exchange, and otherwise reveals its type, which decides the binding key.
        // The user may lack that permission, and the refusal would end the session of the new queue, so this uses another
        // one.
        let key = match Management::new(server, "subscribe").declare_exchange(topic, "fanout").await? {
            Exchange::Own => "",
            Exchange::Foreign { kind } => {
                self.is_foreign.store(true, Ordering::Relaxed);
                key_for_all_messages(topic, &kind)?
            }
            // The type is unknown, so both keys are bound: `""` matches all messages of a fanout or a headers exchange,
            // and `#` those of a topic exchange. A message that matches both arrives once.
            Exchange::Forbidden(_) if binder.try_bind(topic, "").await? => "#",
            Exchange::Forbidden(error) => return Err(error),
        };
        binder.bind_existing(topic, key).await?;
        Ok((node.into_session().await?, description))
    }
}
