//! Connects the service to the memory broker, and injects the broker's faults: duplicates, lost acks, late messages,
//! failed publishes, and deliveries to a second instance.
//!
//! Only the first instance fetches from the queue. The second one gets only the deliveries that a fault injects for it.

use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, select};
use tokio::task;

use super::gates::{GateKind, stop_if_crashed, wait_at_gate};
use super::{Caller, Delivery, InstanceId, State, World};
use crate::clock::{Clock, after};
use crate::drivers::memory::{Interceptor, MemoryDriver};
use crate::engine::{Action, Driver, Engine, Fetch};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::MessageSource;
use crate::testing::crash_test::faulty::{Faulty, Injector};
use crate::testing::crash_test::plan::Fault;

/// Connects the memory broker with the run of the current thread.
pub(super) struct Interception;

impl Interceptor for Interception {
    fn source(&self, driver: MemoryDriver, clock: Arc<dyn Clock>) -> Arc<dyn MessageSource> {
        let Some(world) = World::current() else { return Arc::new(Engine::new(driver, clock)) };
        let (queue, instance) = (driver.queue_name().to_owned(), world.lock().current.instance);
        world.lock().consumed.insert(queue.clone());
        Arc::new(Engine::new(Faulty::new(driver, Connection { world, instance, queue }), clock))
    }

    fn before_publish<'a>(&self, destination: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(wait_at_publish(GateKind::BeforePublish(destination.to_owned()), ErrorKind::Disconnected))
    }

    fn after_publish<'a>(&self, destination: &'a str) -> BoxFuture<'a, Result<()>> {
        if let Some(world) = World::current() {
            world.note_traffic(&mut world.lock());
        }
        Box::pin(wait_at_publish(GateKind::AfterPublish(destination.to_owned()), ErrorKind::Timeout))
    }
}

/// Waits at a gate of a publish. Returns an error of this kind if the plan lets it fail there.
async fn wait_at_publish(stop: GateKind, kind: ErrorKind) -> Result<()> {
    if wait_at_gate(|| stop).await {
        Ok(())
    } else {
        Err(Error::new(kind, "publish").with_message("the crash test simulated a lost connection"))
    }
}

/// The connection of an instance to a queue.
struct Connection {
    world: Arc<World>,
    instance: InstanceId,
    queue: String,
}

impl Connection {
    /// Returns the injected deliveries that wait for this source.
    fn injected<'a>(&self, state: &'a mut State) -> impl Iterator<Item = (&'a u64, &'a mut Delivery)> {
        let State { deliveries, trace, .. } = state;
        deliveries.iter_mut().filter(|(_, delivery)| {
            !delivery.is_fetched
                && delivery.instance == self.instance
                && trace.messages[delivery.number].queue == self.queue
        })
    }

    fn fetch_injected(&self, max: usize) -> Vec<(Message, u64)> {
        let mut state = self.world.lock();
        self.world.complete_start(&mut state, self.instance);
        let injected = self.injected(&mut state).take(max).map(|(token, delivery)| {
            delivery.is_fetched = true;
            (delivery.message.clone(), *token)
        });
        injected.collect()
    }

    /// Applies the faults of a fetch. Keeps the messages that are on time in `fetched`, and returns the actions that
    /// delay the others.
    fn admit(&self, fetched: &mut Vec<(Message, u64)>) -> Vec<(u64, Action)> {
        let state = &mut *self.world.lock();
        let mut late = Vec::new();
        let keeps_order = self.world.memory.queue(&self.queue).max_per_key() == Some(1);
        for (mut message, token) in take(fetched) {
            let number = state.trace.number(&self.queue, &message);
            state.trace.messages[number].runs_alone = keeps_order && message.key_in_queue().is_some();
            self.world.note_traffic(state);
            if let Some(delay) =
                self.world.lateness(state, number).or_else(|| self.world.withhold(state, number))
            {
                late.push((token, Action::Retry { message, delay }));
                continue;
            }
            let name = state.trace.name(number);
            if state.trace.messages[number].calls == 0 && state.take_fault(Fault::Returned(number)) {
                message = message.with_attempt(2).with_unsettled_deliveries(1);
                state.trace.faults.push(format!(
                    "The first call for {name} is attempt 2, because another process had prefetched it."
                ));
            }
            let mut copy = None;
            if state.take_fault(Fault::AdjacentDuplicate(number)) {
                copy = self.world.memory.queue(&self.queue).deliver_again(token, false);
                state.trace.faults.push(format!("A duplicate of {name} arrives right behind it."));
            }
            for (message, token) in [(message, token)].into_iter().chain(copy) {
                state.deliveries.insert(token, Delivery::new(self.instance, number, message.clone()));
                fetched.push((message, token));
            }
        }
        late
    }

    /// Returns the action that the broker carries out in place of the requested one, and the fault that has changed it.
    /// Only an ack is changed. It becomes a retry, which is how the memory broker delivers the message again.
    fn inject_fault(&self, token: u64, action: &Action) -> (Action, Option<String>) {
        let mut state = self.world.lock();
        let (Action::Remove, Some(delivery)) = (action, state.deliveries.get(&token)) else {
            return (action.clone(), None);
        };
        let (number, attempt, message) =
            (delivery.number, delivery.message.attempt(), delivery.message.as_sent());
        if state.take_fault(Fault::LostAck(number)) {
            let fault =
                format!("The ack of {} is lost, so the message arrives again.", state.trace.name(number));
            // As on SQS and NATS, so that a handler can rely neither on the attempt nor on the time of the delivery.
            let message = message.with_attempt(attempt.saturating_add(1));
            (Action::Retry { message, delay: Duration::from_millis(1) }, Some(fault))
        } else if state.take_fault(Fault::Duplicate(number)) {
            let fault = format!("A duplicate of {} arrives after its ack.", state.trace.name(number));
            (Action::Retry { message, delay: Duration::ZERO }, Some(fault))
        } else if state.take_fault(Fault::DelayedDuplicate(number)) {
            let delay = self.world.options.longest_delay;
            state.duplicate_due = Some(after(self.world.clock.now(), delay));
            let fault =
                format!("A duplicate of {} arrives {delay:?} after its ack.", state.trace.name(number));
            (Action::Retry { message, delay }, Some(fault))
        } else if state.take_fault(Fault::Early(number)) {
            let delay = state.withheld_until.saturating_duration_since(self.world.clock.now());
            let fault = format!(
                "The broker delivers {} first, and then its duplicate among the others.",
                state.trace.name(number)
            );
            (Action::Retry { message, delay }, Some(fault))
        } else {
            (Action::Remove, None)
        }
    }

    /// Updates the trace and the deliveries after a settlement. `fault` describes the fault that has changed it.
    fn record(&self, token: u64, action: &Action, fault: Option<String>, result: &Result<()>) {
        let mut state = self.world.lock();
        if result.is_ok() {
            state.trace.faults.extend(fault);
            if let Some(delivery) = state.deliveries.get(&token) {
                let is_retry = matches!(action, Action::Retry { message, .. } if message.attempt() > delivery.message.attempt());
                let number = delivery.number;
                state.trace.messages[number].was_retried |= is_retry;
                state.trace.messages[number].was_acked |= matches!(action, Action::Remove);
            }
            if let Action::DeadLetter(letter) = action {
                state.trace.dead_letters.push((self.queue.clone(), letter.clone()));
            }
        }
        if !matches!(action, Action::Extend) {
            state.deliveries.remove(&token);
            state.holds.retain(|hold| hold.token != token);
            // A loop has no settlement for a message that its source returns when it closes.
            if let Some(call) = self.find_call(&state, token) {
                self.world.remove_call(&mut state, call);
            }
            self.world.note_traffic(&mut state);
        }
    }

    fn find_call(&self, state: &State, wanted: u64) -> Option<u64> {
        state.find_call(
            self.instance,
            |caller| matches!(caller, Caller::Loop { token, .. } if token == wanted),
        )
    }
}

impl<D: Driver<Token = u64>> Injector<D> for Connection {
    async fn fetch(&self, driver: &D, request: Fetch) -> Result<Vec<(Message, u64)>> {
        stop_if_crashed(&self.world, self.instance).await;
        let injected = self.fetch_injected(request.max);
        if !injected.is_empty() || self.instance.is_second {
            return Ok(injected);
        }
        loop {
            let mut fetched = driver.fetch(request).await?;
            let late = self.admit(&mut fetched);
            if late.is_empty() {
                return Ok(fetched);
            }
            driver.settle(&late).await?.into_iter().collect::<Result<()>>()?;
            if !fetched.is_empty() {
                return Ok(fetched);
            }
        }
    }

    async fn settle(&self, driver: &D, batch: &[(u64, Action)]) -> Result<Vec<Result<()>>> {
        stop_if_crashed(&self.world, self.instance).await;
        let distorted = batch.iter().map(|(token, action)| {
            let (action, fault) = self.inject_fault(*token, action);
            ((*token, action), fault)
        });
        let (batch, faults): (Vec<_>, Vec<_>) = distorted.unzip();
        let results = driver.settle(&batch).await?;
        for (((token, action), fault), result) in batch.iter().zip(faults).zip(&results) {
            self.record(*token, action, fault, result);
        }
        Ok(results)
    }

    async fn wait(&self, driver: &D) {
        let injected = async {
            loop {
                let injected = self.world.injected.notified();
                if self.injected(&mut self.world.lock()).next().is_some() {
                    return;
                }
                injected.await;
            }
        };
        if self.instance.is_second {
            injected.await;
        } else {
            select(pin!(injected), pin!(driver.wait())).await;
        }
    }

    fn note_received(&self, token: &u64) {
        let mut state = self.world.lock();
        if !state.trace.with_consumer.contains(&self.queue)
            && self.find_call(&state, *token).is_none()
            && let Some(number) = state.deliveries.get(token).map(|delivery| delivery.number)
        {
            let caller = Caller::Loop { task: task::try_id(), token: *token };
            self.world.begin_call(&mut state, self.instance, caller, &[number]);
        }
    }

    fn note_settlement(&self, token: &u64) {
        let mut state = self.world.lock();
        if let Some(call) = self.find_call(&state, *token) {
            self.world.complete_call(&mut state, call);
        }
    }
}
