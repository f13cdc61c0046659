//! The operations of a [`Broker`](crate::Broker) on queues in memory.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::consume_budget;

use super::MemoryBroker;
use super::driver::MemoryDriver;
use super::store::{Operation, Store};
use crate::broker::{ListedQueue, QueueStats, Visitor};
use crate::clock::Clock;
use crate::drivers::common::backend::{Binding, BrokerFacts, BuiltinBackend, Publish, Routed, View};
use crate::drivers::common::driver::AsDriver;
use crate::engine::Engine;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::missing_exchange;
use crate::source::MessageSource;

pub(super) struct Connection {
    pub(super) memory: MemoryBroker,
}

impl Connection {
    /// Opens a source for the queue that `prepare` returns.
    fn open(
        &self,
        name: &str,
        prepare: impl FnOnce(&mut Store) -> Result<String>,
    ) -> Result<Arc<dyn MessageSource>> {
        let queue = prepare(&mut self.memory.0.lock())?;
        Ok(self.memory.open(queue, name))
    }

    /// Runs `work` on the store.
    fn with<R>(&self, work: impl FnOnce(&mut Store) -> Result<R>) -> Result<R> {
        let result = work(&mut self.memory.0.lock());
        self.memory.0.changed.notify_waiters();
        result
    }
}

impl BuiltinBackend for Connection {
    const FACTS: BrokerFacts = BrokerFacts {
        has_delays: true,
        // A test can use the options of the broker in production.
        has_groups: true,
        has_native_dead_letters: true,
        has_body: |_| true,
        ..BrokerFacts::new("memory")
    };

    fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.memory.0.clock)
    }

    async fn source(&self, View { queue, options }: View<'_>) -> Result<Arc<dyn MessageSource>> {
        if self.memory.0.lock().queue(queue)?.exclusive {
            return Err(Error::new(ErrorKind::AlreadyClaimed, "open").with_context("queue", queue));
        }
        if let Some(chosen) = &options.dead_letter_queue {
            self.memory.0.lock().queue(chosen)?;
        }
        let mut driver = MemoryDriver::new(Arc::clone(&self.memory.0), queue.to_owned(), queue);
        driver.dead_letters = options.dead_letters_of(queue);
        Ok(Arc::new(Engine::new(AsDriver(driver), self.clock())) as Arc<dyn MessageSource>)
    }

    async fn publish(&self, Publish { queue, message, delay }: Publish<'_>) -> Result<()> {
        let now = self.memory.0.clock.now();
        self.with(move |store| {
            let unroutable = |_| Error::new(ErrorKind::Unroutable, "publish");
            let queue = store.queue(queue).map_err(unroutable)?;
            queue.fail(Operation::Publish)?;
            queue.publish_after(message.as_sent(), delay.unwrap_or_default(), now);
            Ok(())
        })
    }

    async fn create_queue(&self, queue: &str) -> Result<()> {
        self.with(move |store| {
            store.create(queue);
            Ok(())
        })
    }

    async fn delete_queue(&self, queue: &str) -> Result<()> {
        self.with(move |store| {
            store.delete(queue);
            Ok(())
        })
    }

    async fn stats(&self, View { queue, .. }: View<'_>) -> Result<QueueStats> {
        let now = self.clock().now();
        self.with(move |store| Ok(store.queue_at(now, queue)?.stats()))
    }

    async fn scan(&self, View { queue, .. }: View<'_>, mut visitor: Visitor<'_>) -> Result<()> {
        let mut start = 0;
        loop {
            let now = self.clock().now();
            let page = self.memory.0.lock().queue_at(now, queue)?.page(&mut start, visitor.wanted());
            if page.is_empty() {
                return Ok(());
            }
            page.into_iter().for_each(|message| visitor.visit(message));
            consume_budget().await;
        }
    }

    async fn list_queues(&self) -> Result<Vec<ListedQueue>> {
        self.with(|store| Ok(store.names().into_iter().map(ListedQueue::new).collect()))
    }

    async fn age_of_oldest(&self, View { queue, .. }: View<'_>) -> Result<Option<Duration>> {
        let now = self.clock().now();
        self.with(move |store| Ok(store.queue_at(now, queue)?.age_of_oldest(now)))
    }

    async fn publish_to(&self, Routed { exchange, key, message }: Routed<'_>) -> Result<()> {
        let now = self.clock().now();
        self.with(move |store| {
            let found = store.exchanges.get(exchange).ok_or_else(|| missing_exchange("publish", exchange))?;
            let queues = found.queues(key);
            if queues.is_empty() {
                return Err(Error::new(ErrorKind::Unroutable, "publish"));
            }
            queues.iter().try_for_each(|queue| store.queue(queue)?.fail(Operation::Publish))?;
            queues
                .iter()
                .try_for_each(|queue| store.queue(queue).map(|queue| queue.publish(message.as_sent(), now)))
        })
    }

    async fn bind(&self, Binding { queue, exchange, pattern }: Binding<'_>) -> Result<()> {
        self.with(move |store| {
            store.queue(queue)?;
            store
                .exchanges
                .entry(exchange.into())
                .or_default()
                .bindings
                .insert((queue.into(), pattern.into()));
            Ok(())
        })
    }

    async fn unbind(&self, Binding { queue, exchange, pattern }: Binding<'_>) -> Result<()> {
        self.with(move |store| {
            if let Some(exchange) = store.exchanges.get_mut(exchange) {
                exchange.bindings.remove(&(queue.into(), pattern.into()));
            }
            Ok(())
        })
    }

    async fn broadcast(&self, topic: &str, message: Message) -> Result<()> {
        let now = self.clock().now();
        self.with(move |store| {
            for queue in store.exchanges.get(topic).map(|exchange| exchange.queues("")).unwrap_or_default() {
                store.queue(&queue)?.publish(message.as_sent(), now);
            }
            Ok(())
        })
    }

    async fn subscribe(&self, topic: &str) -> Result<Arc<dyn MessageSource>> {
        self.open(topic, |store| Ok(store.subscribe(topic)))
    }

    async fn claim(&self, queue: &str) -> Result<Arc<dyn MessageSource>> {
        let create = move |store: &mut Store| match store.queue(queue) {
            Ok(_) => Err(Error::new(ErrorKind::AlreadyClaimed, "claim").with_context("queue", queue)),
            Err(_) => {
                store.create(queue).exclusive = true;
                Ok(queue.to_owned())
            }
        };
        self.open(queue, create)
    }

    async fn close(&self) {}
}
