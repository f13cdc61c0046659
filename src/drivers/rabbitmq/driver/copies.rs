//! Replaces a delivery with a copy, and creates the queue for it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::RabbitDriver;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::rabbitmq_rules::Wait;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::rabbitmq::errors::{alarm, is_at_connection_limit, is_at_queue_limit, lacks_permission};
use crate::rabbitmq::publisher::Target;
use crate::rabbitmq::subscription::Token;

/// The time for which a refused command is not sent again.
const REFUSAL_TIME: Duration = Duration::from_secs(20);

/// The time after which a copy that is not confirmed looks for an alarm.
const ALARM_POLL: Duration = Duration::from_millis(250);

/// The state that the copies of a source share.
#[derive(Default)]
pub(super) struct Copies {
    publishing_to_queues: Refusal,
    publishing_to_exchange: Refusal,
    creating_wait_queues: Refusal,
    creating_dead_letter_queue: Refusal,
    /// The queues that are being created. All copies for a queue share one command.
    declaring: Mutex<HashMap<String, Arc<OnceCell<Result<()>>>>>,
}

/// The last refusal of a command, and the time until which it stands. Each refusal costs a channel.
#[derive(Default)]
struct Refusal(Mutex<Option<(Instant, Error)>>);

impl Refusal {
    async fn guard(&self, command: impl Future<Output = Result<()>>) -> Result<()> {
        let last = || self.0.lock();
        if let Some((_, error)) = last().as_ref().filter(|(end, _)| SystemClock.now() < *end) {
            return Err(error.clone());
        }
        let error = match command.await {
            Err(error) if lacks_permission(&error) || error.kind() == ErrorKind::NotFound => {
                error.with_transient(false)
            }
            Err(error) if is_at_queue_limit(&error) => error,
            // The connection of the source works, so a retry can wait in the process. A requeue would skip its delay.
            Err(error) if is_at_connection_limit(&error) => {
                return Err(Error::new(ErrorKind::Refused, "settle").with_source(error));
            }
            done => return done,
        };
        *last() = Some((after(SystemClock.now(), REFUSAL_TIME), error.clone()));
        Err(error)
    }
}

impl RabbitDriver {
    /// Publishes a copy to a queue, and acks the original once the broker has confirmed the copy.
    pub(super) async fn replace(
        &self,
        token: &Token,
        queue: &str,
        wait: Option<&Wait<'_>>,
        copy: &Message,
    ) -> Result<()> {
        self.with(token, |_| ())?;
        self.store(queue, wait, copy).await?;
        self.ack_original(token)
    }

    /// Acks without a delay, because a crash before the ack duplicates the message.
    pub(super) fn ack_original(&self, token: &Token) -> Result<()> {
        self.with(token, |open| {
            open.acks.ack(token.tag, SystemClock.now());
            open.send_acks();
        })
    }

    /// Publishes a copy to a queue. Creates a missing queue, unless it belongs to another program.
    pub(super) async fn store(&self, queue: &str, wait: Option<&Wait<'_>>, copy: &Message) -> Result<()> {
        if wait.is_some_and(Wait::is_temporary) {
            self.declare(queue, wait).await?;
        }
        let is_ours = wait.is_some() || queue != self.queue() && !self.setup().dead_letters.is_chosen;
        match self.publish_to_queue(queue, wait, copy).await {
            Err(error) if error.kind() == ErrorKind::Unroutable && is_ours => {
                self.declare(queue, wait).await?;
                self.publish_to_queue(queue, wait, copy).await
            }
            published => published,
        }
    }

    async fn publish_to_queue(&self, queue: &str, wait: Option<&Wait<'_>>, copy: &Message) -> Result<()> {
        let Some(wait) = wait else { return self.publish_copy(Target::Queue(queue), copy).await };
        let publish = move |copy| async move { self.publish_copy(Target::Queue(queue), &copy).await };
        self.client.publish_to_wait_queue(wait, copy, publish).await
    }

    pub(super) async fn publish_copy(&self, target: Target<'_>, copy: &Message) -> Result<()> {
        let refusal = match target {
            Target::Queue(_) => &self.copies.publishing_to_queues,
            _ => &self.copies.publishing_to_exchange,
        };
        // The broker reports an alarm only after a publish, whose confirmation comes when the alarm has ended.
        let blocked = async {
            while !self.client.publisher.is_blocked() {
                SystemClock.sleep(ALARM_POLL).await;
            }
        };
        let published = tokio::select! {
            biased;
            () = blocked => Err(alarm("settle")),
            published = refusal.guard(Box::pin(self.client.publisher.publish_copy(target, copy))) => published,
        };
        match target {
            // All queues share one permission, so a standing refusal can come from another one.
            Target::Queue(queue) => published.map_err(|error| error.replace_context("queue", queue)),
            _ => published,
        }
    }

    async fn declare(&self, queue: &str, wait: Option<&Wait<'_>>) -> Result<()> {
        let outcome = {
            let mut declaring = self.copies.declaring.lock();
            declaring.retain(|_, outcome| !outcome.initialized());
            Arc::clone(declaring.entry(queue.to_owned()).or_default())
        };
        let refusal = match wait {
            Some(_) => &self.copies.creating_wait_queues,
            None => &self.copies.creating_dead_letter_queue,
        };
        outcome.get_or_init(|| refusal.guard(Box::pin(self.client.declare(queue, wait)))).await.clone()
    }
}
