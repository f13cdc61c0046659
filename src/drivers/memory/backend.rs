//! The operations of a [`Broker`](crate::Broker) on queues in memory.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, ready};
use tokio::task::consume_budget;

use super::MemoryBroker;
use super::driver::MemoryDriver;
use super::store::{Operation, Store};
use crate::broker::{Backend, ListedQueue, QueueStats, Visitor, browse_by_scan};
use crate::clock::Clock;
use crate::engine::Engine;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::missing_exchange;
use crate::source::{MessageSource, SourceOptions};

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
    fn with<'a, R: Send + 'a>(
        &'a self,
        work: impl FnOnce(&mut Store) -> Result<R> + Send + 'a,
    ) -> BoxFuture<'a, Result<R>> {
        Box::pin(async move {
            let result = work(&mut self.memory.0.lock());
            self.memory.0.changed.notify_waiters();
            result
        })
    }
}

impl Backend for Connection {
    fn system(&self) -> &'static str {
        "memory"
    }

    fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.memory.0.clock)
    }

    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move { self.source_with(queue, &SourceOptions::default()).await })
    }

    fn source_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            if self.memory.0.lock().queue(queue)?.exclusive {
                return Err(Error::new(ErrorKind::AlreadyClaimed, "open").with_context("queue", queue));
            }
            if let Some(chosen) = &options.dead_letter_queue {
                self.memory.0.lock().queue(chosen)?;
            }
            let mut driver = MemoryDriver::new(Arc::clone(&self.memory.0), queue.to_owned(), queue);
            driver.dead_letters = options.dead_letters_of(queue);
            Ok(Arc::new(Engine::new(driver, self.clock())) as Arc<dyn MessageSource>)
        })
    }

    fn dead_letter_queue<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<String>> {
        Box::pin(ready(Ok(options.dead_letters_of(queue))))
    }

    fn publish<'a>(&'a self, queue: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        self.publish_after(queue, message, Duration::ZERO)
    }

    fn publish_after<'a>(
        &'a self,
        queue: &'a str,
        message: Message,
        delay: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        let now = self.memory.0.clock.now();
        self.with(move |store| {
            let unroutable = |_| Error::new(ErrorKind::Unroutable, "publish");
            let queue = store.queue(queue).map_err(unroutable)?;
            queue.fail(Operation::Publish)?;
            queue.publish_after(message.as_sent(), delay, now);
            Ok(())
        })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        self.with(move |store| {
            store.create(queue);
            Ok(())
        })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        self.with(move |store| {
            store.delete(queue);
            Ok(())
        })
    }

    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        let now = self.clock().now();
        self.with(move |store| Ok(store.queue_at(now, queue)?.stats()))
    }

    fn stats_with<'a>(&'a self, queue: &'a str, _: &'a SourceOptions) -> BoxFuture<'a, Result<QueueStats>> {
        self.stats(queue)
    }

    fn browse<'a>(&'a self, queue: &'a str, limit: usize) -> BoxFuture<'a, Result<Vec<Message>>> {
        browse_by_scan(self, queue, limit)
    }

    fn scan<'a>(
        &'a self,
        queue: &'a str,
        _: &'a SourceOptions,
        mut visitor: Visitor<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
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
        })
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        self.with(|store| Ok(store.names().into_iter().map(ListedQueue::new).collect()))
    }

    fn age_of_oldest<'a>(
        &'a self,
        queue: &'a str,
        _: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Option<Duration>>> {
        let now = self.clock().now();
        self.with(move |store| Ok(store.queue_at(now, queue)?.age_of_oldest(now)))
    }

    fn publish_to<'a>(
        &'a self,
        exchange: &'a str,
        key: &'a str,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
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

    fn bind<'a>(&'a self, queue: &'a str, exchange: &'a str, pattern: &'a str) -> BoxFuture<'a, Result<()>> {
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

    fn unbind<'a>(
        &'a self,
        queue: &'a str,
        exchange: &'a str,
        pattern: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        self.with(move |store| {
            if let Some(exchange) = store.exchanges.get_mut(exchange) {
                exchange.bindings.remove(&(queue.into(), pattern.into()));
            }
            Ok(())
        })
    }

    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        let now = self.clock().now();
        self.with(move |store| {
            for queue in store.exchanges.get(topic).map(|exchange| exchange.queues("")).unwrap_or_default() {
                store.queue(&queue)?.publish(message.as_sent(), now);
            }
            Ok(())
        })
    }

    fn subscribe<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        let create = move |store: &mut Store| Ok(store.subscribe(topic));
        Box::pin(async move { self.open(topic, create) })
    }

    fn claim<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        let create = move |store: &mut Store| match store.queue(queue) {
            Ok(_) => Err(Error::new(ErrorKind::AlreadyClaimed, "claim").with_context("queue", queue)),
            Err(_) => {
                store.create(queue).exclusive = true;
                Ok(queue.to_owned())
            }
        };
        Box::pin(async move { self.open(queue, create) })
    }
}
