//! Stores dead letters: in a queue, or through the dead-letter exchange of their queue.

use std::sync::Once;
use std::time::Instant;

use super::queue::{Queue, QueueSettings};
use super::store::Store;
use crate::drivers::rabbitmq::facts::dead_letters::DeadLetterPlan;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::SourceOptions;

/// Stores the dead letters of one source.
pub(super) struct DeadLettering {
    pub(super) plan: DeadLetterPlan,
    /// True if the queue is from a topology. Any other one stands for a queue with unknown arguments.
    is_declared: bool,
    /// Limits the warning about an unroutable dead letter to one for each source.
    warning: Once,
}

impl DeadLettering {
    pub(super) fn new(name: &str, origin: &Queue, options: &SourceOptions) -> Self {
        let arguments = origin.spec().map(|spec| &spec.arguments);
        Self {
            plan: DeadLetterPlan::new(name, origin.dead_letters.clone(), options, arguments),
            is_declared: arguments.is_some(),
            warning: Once::new(),
        }
    }

    /// Returns an error if a source would have no destination for its dead letters.
    pub(super) fn check(&self, store: &mut Store) -> Result<()> {
        match self.plan.required_queue() {
            Some(queue) => store.queue(queue).map(drop),
            None if self.is_declared && self.plan.lacks_native_destination() => {
                store.queue(&self.plan.queue).map(drop).map_err(|_| unknown_queue("open"))
            }
            None => Ok(()),
        }
    }

    /// Returns the queue in which tools look for dead letters. Fails if RabbitMQ would not show it.
    pub(super) fn find_queue(&self, store: &mut Store) -> Result<String> {
        let queue = self.plan.queue_for_tools(store);
        let is_unknown = self.plan.is_native && !self.plan.is_chosen && store.queue(&queue).is_err();
        if is_unknown { Err(unknown_queue("find queue")) } else { Ok(queue) }
    }

    /// Stores a dead letter of the queue `origin`. If the dead-letter exchange routes it nowhere, it goes to the queue
    /// of the plan instead, so that it is not lost.
    pub(super) fn store_letter(
        &self,
        store: &mut Store,
        origin: &str,
        letter: &Message,
        now: Instant,
    ) -> Result<()> {
        if let Some((exchange, key)) = self.plan.route(letter, store) {
            let queues = store.route(exchange, key, letter.headers()).unwrap_or_default();
            self.plan.note(letter, !queues.is_empty());
            if !queues.is_empty() {
                return queues.iter().try_for_each(|queue| add(store, queue, letter, now));
            }
            self.warning.call_once(|| {
                tracing::warn!(
                    target: "windlass::memory",
                    queue = origin,
                    "the dead-letter exchange could not route a dead letter to any queue, so windlass stored it \
                     in {:?} instead; check that the exchange exists and is bound to the dead-letter queue",
                    self.plan.queue
                );
            });
        }
        // `declare` creates no dead-letter queue.
        if !self.plan.is_chosen && store.queue(origin)?.spec().is_some() {
            store.create_alone(&self.plan.queue, QueueSettings::Standard);
        }
        add(store, &self.plan.queue, letter, now)
    }
}

fn add(store: &mut Store, queue: &str, letter: &Message, now: Instant) -> Result<()> {
    let queue = store.queue(queue)?;
    queue.expect_dead_letters();
    queue.publish(letter, now);
    Ok(())
}

fn unknown_queue(operation: &'static str) -> Error {
    let text = "the queue's arguments do not name a dead-letter queue; set `dead_letter_queue` to the queue that \
                receives its dead letters";
    Error::new(ErrorKind::Invalid, operation).with_message(text)
}
