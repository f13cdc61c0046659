//! Declares a batch again, and first looks up what the broker has lost.

use std::collections::BTreeSet;

use super::Restorer;
use super::batch::{BATCH_SIZE, Batch};
use super::notice::Notice;
use super::object::Object;
use super::protocol::{Declared, Requests, Via};
use crate::broker::topology::ExchangeSpec;
use crate::error::Result;

impl Restorer {
    /// Declares the first objects of a batch, and notes their results. Fails only if the broker is not reached.
    pub(super) async fn repeat(&self, requests: &mut dyn Requests, batch: Batch) -> Result<()> {
        let Batch { via, mut objects } = batch;
        let _guard = self.in_flight.read().await;
        let losses = {
            let mut state = self.state();
            objects
                .retain(|object| state.backlog.contains(object) && !state.fail_if_blocked(object, self.log));
            state.losses
        };
        if objects.is_empty() {
            return Ok(());
        }
        self.prepare_exchanges(requests, &mut objects).await;
        let lost = self.find_lost_queues(requests, via, &mut objects).await;
        let is_lost = |object: &Object| matches!(object, Object::Queue(queue) if lost.contains(&queue.name));
        let mut answers = match objects.iter().position(is_lost) {
            Some(0) => requests.create(via, &objects[0]).await?,
            first_lost => requests.restore(via, &objects[..first_lost.unwrap_or(objects.len())]).await?,
        };
        self.verify_exchanges(requests, &objects, &mut answers).await?;
        self.try_variants(requests, via, &objects, &mut answers).await?;

        let mut state = self.state();
        for (object, declared) in objects.iter().zip(answers) {
            if let (Object::Queue(queue), Declared::Done) = (object, &declared)
                && lost.contains(&queue.name)
            {
                (self.log)(Notice::Recreated(&queue.name));
            }
            if !state.backlog.contains(object) {
                continue;
            }
            if state.losses == losses {
                state.finish(object, declared, self.log);
            } else {
                state.finish_outdated(object, declared, self.log);
            }
        }
        Ok(())
    }

    /// Withdraws the success of an exchange that was refused before, if it is still missing.
    ///
    /// A conflict ends with a deletion, during which RabbitMQ confirms a declaration but ignores it. See `declare` in
    /// <https://github.com/rabbitmq/rabbitmq-server/blob/main/deps/rabbit/src/rabbit_exchange.erl>.
    async fn verify_exchanges(
        &self,
        requests: &mut dyn Requests,
        objects: &[Object],
        answers: &mut [Declared],
    ) -> Result<()> {
        for (object, answer) in objects.iter().zip(answers) {
            let (Object::Exchange(exchange), Declared::Done) = (object, &answer) else { continue };
            let earlier = self.state().backlog.error_of(object.node());
            if let Some(error) = earlier
                && requests.lacks_exchange(Via::Separate, &exchange.name).await?
            {
                *answer = Declared::Failed(error);
            }
        }
        Ok(())
    }

    /// Ends the conflict of a queue that another replica has created again with more or fewer defaults.
    async fn try_variants(
        &self,
        requests: &mut dyn Requests,
        via: Via,
        objects: &[Object],
        answers: &mut [Declared],
    ) -> Result<()> {
        for (object, answer) in objects.iter().zip(answers) {
            let (Object::Queue(queue), Declared::Conflict(_)) = (object, &answer) else { continue };
            for variant in queue.variants().into_iter().filter(|variant| variant != queue) {
                if let [Declared::Done] = requests.create(via, &Object::Queue(variant.clone())).await?[..] {
                    self.with_record(|record| record.replace_queue(queue, variant));
                    *answer = Declared::Done;
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the missing queues that the broker should have kept. Ends the batch before a queue without an answer.
    async fn find_lost_queues(
        &self,
        requests: &mut dyn Requests,
        via: Via,
        objects: &mut Vec<Object>,
    ) -> Vec<String> {
        let (places, names): (Vec<usize>, Vec<String>) = self.with_record(|record| {
            let lasting = objects.iter().enumerate().filter_map(|(place, object)| match object {
                Object::Queue(queue) if !record.can_vanish(&queue.name) => Some((place, queue.name.clone())),
                _ => None,
            });
            lasting.unzip()
        });
        if names.is_empty() {
            return names;
        }
        // The declaration reports any error.
        let answers = requests.lacks_queues(via, &names).await.unwrap_or_else(|_| vec![false]);
        if let Some(&unanswered) = places.get(answers.len()) {
            objects.truncate(unanswered);
        }
        if answers.contains(&true) {
            self.state().backlog.note_data_loss();
        }
        names.into_iter().zip(answers).filter_map(|(name, is_missing)| is_missing.then_some(name)).collect()
    }

    /// Ends the batch with the first exchange that `bind` has used, and plans those calls.
    async fn prepare_exchanges(&self, requests: &mut dyn Requests, objects: &mut Vec<Object>) {
        let first = {
            let state = self.state();
            // After a refusal, the bindings from the first attempt are still in the backlog.
            objects.iter().position(|object| {
                matches!(object, Object::Exchange(exchange) if !state.record.binds_from(&exchange.name).is_empty())
                    && !state.backlog.has_failed(object)
            })
        };
        let Some(place) = first else { return };
        objects.truncate(place + 1);
        if let Some(Object::Exchange(exchange)) = objects.last() {
            self.plan_lost_binds(requests, exchange).await;
        }
    }

    /// Makes the calls of `bind` due if their exchange has lost its bindings. It would confirm messages without them.
    async fn plan_lost_binds(&self, requests: &mut dyn Requests, exchange: &ExchangeSpec) {
        // A restart can delete a transient exchange, and another program may have declared it since. After an error, the
        // declaration reports it.
        if exchange.durable
            && !matches!(requests.lacks_exchange(Via::Separate, &exchange.name).await, Ok(true))
        {
            return;
        }
        let bindings = self.with_record(|record| record.binds_from(&exchange.name));
        let queues =
            BTreeSet::from_iter(bindings.iter().map(|binding| binding.destination.name().to_owned()));
        let missing = missing_among(requests, &Vec::from_iter(queues)).await;

        let mut state = self.state();
        let mut due = Vec::new();
        // `unbind` may have removed some in the meantime.
        for binding in state.record.binds_from(&exchange.name) {
            let queue = binding.destination.name();
            if !missing.contains(queue) {
                due.push(Object::Binding(binding));
            } else if state.unverified.remove(queue) {
                // A queue is restored only once, because it makes its other exchanges due again.
                state.restore(binding.destination);
            }
        }
        state.backlog.add(due);
    }
}

/// Returns the queues that are known to be missing. The source or the binding of a queue reports any error about it.
pub(super) async fn missing_among(requests: &mut dyn Requests, mut queues: &[String]) -> BTreeSet<String> {
    let mut missing = BTreeSet::new();
    while !queues.is_empty() {
        let batch = &queues[..queues.len().min(BATCH_SIZE)];
        let answers = requests.lacks_queues(Via::Separate, batch).await.unwrap_or_else(|_| vec![false]);
        queues = &queues[answers.len()..];
        let answered = batch.iter().zip(answers);
        missing.extend(answered.filter(|(_, is_missing)| *is_missing).map(|(queue, _)| queue.clone()));
    }
    missing
}
