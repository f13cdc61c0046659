//! The exclusive queues of `claim` and `subscribe`. RabbitMQ deletes each with the connection that has created it.
//!
//! They are classic queues, which cannot delay or change a message. So a retry is a copy, as over `amqp://`.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use super::connection::Server;
use super::description::Description;
use super::errors::is_forbidden;
use super::link::Link;
use super::management::Management;
use super::publisher::Publisher;
use super::receiver::Slot;
use super::wire::Session;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::rabbitmq_rules::Wait;
use crate::error::{ErrorKind, Result};
use crate::message::Message;

/// The time for which retries share the result of declaring a wait queue, because each request needs a connection.
const DECLARED_TIME: Duration = Duration::from_secs(1);

/// The same for a missing permission, because the broker logs each refusal.
const REFUSAL_TIME: Duration = Duration::from_secs(20);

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

/// The wait queues that a source has declared recently, each with the result and the time until which that stands.
#[derive(Default)]
pub(super) struct WaitQueues(Mutex<HashMap<String, (Result<()>, Instant)>>);

/// The copy of a message, which returns to the exclusive `queue` of the claim or the topic `name` after a delay.
pub(super) struct Retry<'a> {
    pub(super) exclusive: Exclusive,
    pub(super) name: &'a str,
    pub(super) queue: &'a str,
    pub(super) copy: &'a Message,
    pub(super) delay: Duration,
}

impl WaitQueues {
    pub(super) async fn store(&self, server: &Server, publisher: &Publisher, retry: Retry<'_>) -> Result<()> {
        let Retry { exclusive, name, queue, copy, delay } = retry;
        if delay.is_zero() {
            return publisher.publish_for(name, queue, copy).await;
        }
        let wait = Wait::new(delay, queue, (exclusive == Exclusive::Subscriber).then_some(0));
        let wait_queue = wait.queue();
        // Declaring starts the time again after which the broker deletes a temporary queue.
        if !wait.is_temporary() {
            match publisher.publish_for(name, &wait_queue, copy).await {
                Err(error) if error.kind() == ErrorKind::Unroutable => {}
                published => return published,
            }
        }
        self.declare(server, &wait).await?;
        publisher.publish_for(name, &wait_queue, copy).await
    }

    async fn declare(&self, server: &Server, wait: &Wait<'_>) -> Result<()> {
        // Held during the request, so that the retries of a batch share it.
        let mut declared = self.0.lock().await;
        let now = SystemClock.now();
        declared.retain(|_, (_, end)| now < *end);
        if let Some((result, _)) = declared.get(&wait.queue()) {
            return result.clone();
        }
        let result = Management::new(server, "retry").declare_wait_queue(wait).await;
        let time = if result.as_ref().is_err_and(is_forbidden) { REFUSAL_TIME } else { DECLARED_TIME };
        declared.insert(wait.queue(), (result.clone(), after(SystemClock.now(), time)));
        result
    }
}
