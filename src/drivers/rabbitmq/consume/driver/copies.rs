//! Publishes the *copy* that replaces a delivery: a retry, a requeue that must not count, or a dead letter. RabbitMQ
//! can neither delay nor change a delivery, so each of these is a new message.
//!
//! The original is acked only after the broker has confirmed its copy. If the copy fails, the original stays unsettled.
//! After `Refused`, a retry waits in this process instead.
//!
//! A *wait queue* has a TTL and no consumer, and passes each expired message on. The *delay path* (`delay.rs`) is the
//! chain of wait queues and exchanges for one delay. It ends in an exchange that is bound to the source's queue, and
//! keeps the routing key of a message.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{Access, RabbitDriver};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::connect::errors::{
    alarm, is_at_connection_limit, is_at_queue_limit, lacks_permission,
};
use crate::drivers::rabbitmq::consume::subscription::Token;
use crate::drivers::rabbitmq::delay::{DelayPath, DelayPathBuilder, Group, Sender};
use crate::drivers::rabbitmq::publish::publisher::Target;
use crate::drivers::rabbitmq::restore::Via;
use crate::drivers::rabbitmq::restore::lock::LastSeen;
use crate::drivers::rabbitmq::wait_queues::{PathMessage, group_for};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;

/// The time for which a refused command is not sent again.
const REFUSAL_TIME: Duration = Duration::from_secs(20);

/// The interval at which an unconfirmed copy checks for a memory or disk alarm.
const ALARM_POLL: Duration = Duration::from_millis(250);

/// The recent refusals, and the last check of the dead-letter queue. RabbitMQ grants permissions for each exchange, and
/// all direct publishes to queues use the default one. So there is one `Refusal` for each permission that copies need.
#[derive(Default)]
pub(super) struct Copies {
    publishing_to_queues: Refusal,
    publishing_to_exchange: Refusal,
    publishing_on_path: Refusal,
    creating_dead_letter_queue: Refusal,
    dead_letter_queue: LastSeen,
}

/// The last refusal of a command, and the time until which it stands. The broker closes a channel and logs an error for
/// each refusal, which must not happen for every message.
#[derive(Default)]
struct Refusal(Mutex<Option<(Instant, Error)>>);

impl Refusal {
    /// Runs `command`, unless the broker has refused it within [`REFUSAL_TIME`]. Returns that error again instead.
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
            done => return done.map_err(refuse_at_connection_limit),
        };
        *last() = Some((after(SystemClock.now(), REFUSAL_TIME), error.clone()));
        Err(error)
    }
}

/// Turns the error of a publishing connection that exceeds the broker's limit into `Refused`. The connection of the
/// source still works, so the retry can wait in the process. As an outage, it would be requeued, and skip its delay.
fn refuse_at_connection_limit(error: Error) -> Error {
    if is_at_connection_limit(&error) {
        Error::new(ErrorKind::Refused, "settle").with_source(error)
    } else {
        error
    }
}

impl RabbitDriver {
    /// Replaces a delivery with a copy that joins the end of its queue after a delay.
    ///
    /// Even without a delay, a message with a routing key of its own takes the delay path. The default exchange would
    /// replace that key with the name of the queue, and the queue's dead-letter exchange might then not route it.
    pub(super) async fn return_copy(&self, token: &Token, copy: &Message, delay: Duration) -> Result<()> {
        // If the channel is lost, the broker has requeued the original, and a copy would duplicate it.
        self.with(token, |_| ())?;
        let queue = &*self.queue();
        if delay.is_zero() && !DelayPath::is_needed(queue, copy) {
            self.publish_copy(Target::Queue(queue), copy).await?;
            return self.ack_original(token);
        }
        let group = match self.is_temporary() {
            // These wait queues expire, because nobody would delete them. Each channel has its own, since those of an
            // earlier one may be on a node that is down.
            true => Group::Temporary(token.generation),
            false => group_for(copy, self.client.consuming().version()),
        };
        let path = DelayPath::new(queue, delay, group);
        let routed = PathMessage::new(&path, copy);
        let publish = || self.publish_copy(routed.target(), &routed.message);
        self.client.delay_paths().send(&path, Sender::Source, self.client.commands(queue), publish).await?;
        self.ack_original(token)
    }

    /// Returns true if the queue ends with its consumers, and its name may never be used again.
    fn is_temporary(&self) -> bool {
        match self.access {
            Access::Subscribed(_) | Access::Declared(_) => true,
            Access::Claimed => false,
            Access::Shared => self.client.has_declared_temporary(&self.queue),
        }
    }

    /// Binds the queue to the exchange through which its delayed messages return, once for each channel. The queue may
    /// have been replaced, and so have lost that binding. A user who may not bind it gets the error at the first retry.
    pub(super) async fn rebind_delay_path(&self) {
        if !std::mem::take(&mut self.state().needs_rebind) {
            return;
        }
        let commands = self.client.commands(&self.queue);
        let bound = match self.access {
            Access::Claimed => Box::pin(DelayPathBuilder::claim(&self.queue, commands)).await,
            // Not for a dead-letter queue: the tools that read it often may not bind, and the broker would log each
            // refusal.
            Access::Shared if self.options.dead_letters_of(&self.queue) != self.queue => {
                Box::pin(DelayPathBuilder::rebind(&self.queue, commands)).await
            }
            _ => Ok(()),
        };
        if let Err(error) = bound {
            self.state().needs_rebind = error.is_transient();
            tracing::debug!(
                target: LOG, queue = self.queue, error = %Escaped(Chain(&error)),
                "cannot bind the queue for its delayed messages"
            );
        }
    }

    /// Deletes the exchange that [`rebind_delay_path`](Self::rebind_delay_path) has created for a claimed queue.
    pub(super) async fn release_claim(&self) {
        if let Err(error) =
            DelayPathBuilder::release_claim(&self.queue, self.client.commands(&self.queue)).await
        {
            tracing::debug!(
                target: LOG, queue = self.queue, error = %Escaped(Chain(&error)),
                "the exchange for delayed messages stays for the next owner"
            );
        }
    }

    /// Acks without a delay, because a crash before the ack duplicates the message.
    pub(super) fn ack_original(&self, token: &Token) -> Result<()> {
        self.with(token, |open| {
            open.acks.ack(token.tag, SystemClock.now());
            open.send_acks();
        })
    }

    /// Publishes a dead letter to a queue. Creates a missing queue, unless the program has named it (`is_chosen`), or
    /// it is the source's own.
    ///
    /// A successful check that the queue exists is trusted for a while. `Unroutable` shows that it was deleted since,
    /// so the check and the publish are repeated once.
    pub(super) async fn store(&self, queue: &str, copy: &Message) -> Result<()> {
        if queue == self.queue() || self.setup().dead_letters.is_chosen {
            return self.publish_copy(Target::Queue(queue), copy).await;
        }
        let Copies { dead_letter_queue, creating_dead_letter_queue, .. } = &self.copies;
        let store = async || {
            let check = creating_dead_letter_queue.guard(Box::pin(self.ensure_exists(queue)));
            dead_letter_queue.check_if_due(check).await?;
            self.publish_copy(Target::Queue(queue), copy).await
        };
        let start = SystemClock.now();
        match store().await {
            Err(error) if error.kind() == ErrorKind::Unroutable => {
                dead_letter_queue.forget_before(start).await;
                store().await
            }
            stored => stored,
        }
    }

    /// Publishes with a confirm. During an alarm, fails instead of waiting.
    pub(super) async fn publish_copy(&self, target: Target<'_>, copy: &Message) -> Result<()> {
        let refusal = match target {
            Target::Queue(_) => &self.copies.publishing_to_queues,
            Target::Through { .. } => &self.copies.publishing_on_path,
            _ => &self.copies.publishing_to_exchange,
        };
        // The broker reports an alarm only after a publish, whose confirmation comes when the alarm has ended.
        let blocked = async {
            while !self.client.publisher().is_blocked() {
                SystemClock.sleep(ALARM_POLL).await;
            }
        };
        let published = tokio::select! {
            biased;
            () = blocked => Err(alarm("settle")),
            published = refusal.guard(Box::pin(self.client.publisher().publish_copy(target, copy))) => published,
        };
        match target {
            // All queues share one permission, so a standing refusal can come from another one.
            Target::Queue(queue) => published.map_err(|error| error.replace_context("queue", queue)),
            _ => published,
        }
    }

    /// Waits for another replica that creates the dead-letter queue, or else creates a missing one.
    ///
    /// RabbitMQ shows a new quorum queue before it has started, and deletes it again, with confirmed messages, if the
    /// start fails. So its creator holds a lock (`restore/lock.rs`), and the queue is looked up only under that lock.
    async fn ensure_exists(&self, queue: &str) -> Result<()> {
        let mut session = self.client.session("dead-letter");
        session.lock(Via::Consuming, queue).await?;
        let exists = self.client.may_exist("dead-letter", queue).await;
        session.end().await;
        if exists? {
            return Ok(());
        }
        self.client.declare_dead_letter_queue(queue).await.map_err(|error| error.with_context("queue", queue))
    }
}
