//! Implements [`Backend`] and [`Tools`] for a memory broker.
//!
//! Each operation first refuses what the imitated broker would refuse (see `checks.rs`), and then changes the
//! [`Store`].

use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::task::consume_budget;

use super::dead_letters::DeadLettering;
use super::driver::{Access, MemoryDriver};
use super::queue::{Operation, ScanCursor, next_number};
use super::store::Store;
use super::{MemoryBroker, checks};
use crate::broker::backend::refusals::{
    cannot_declare, cannot_limit, cannot_list, cannot_route, unsupported,
};
use crate::broker::backend::{
    Backend, Binding, BrokerFacts, Change, Grant, Pause, Publish, PublishOnce, RegisterSchedule,
    Registration, Reservation, Routed, Schedule, StorageKey, Survey, Tools, View, Visitor,
};
use crate::broker::topology::{DECLARE, Topology};
use crate::broker::{ListedQueue, Published, QueueStats};
use crate::clock::Clock;
use crate::codec::queue::{is_dead_letter_queue, taken};
use crate::drivers::shared::calls::lost;
use crate::drivers::shared::facts::{BrokerKind, Keying, Routing, nats};
use crate::engine::Engine;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{DIRECT_REPLY_TO, Message, is_reply_address};
use crate::source::{DeadLetter, MessageSource};

/// The backend of one `Broker`. Closing or dropping it deletes the exclusive queues that it has declared and not
/// opened.
pub(super) struct Connection {
    memory: MemoryBroker,
    /// Identifies the owner of declared exclusive queues.
    number: u64,
}

impl Connection {
    pub(super) fn new(memory: MemoryBroker) -> Self {
        Self { memory, number: next_number() }
    }

    fn kind(&self) -> &BrokerKind {
        &self.memory.0.kind
    }

    fn check(&self, operation: &'static str, view: View<'_>) -> Result<()> {
        checks::view(self.kind(), &mut self.memory.0.lock(), operation, view)
    }

    /// Adds a message to its queue, or hands a reply to the call that waits for it.
    fn store(&self, Publish { queue, message, delay }: Publish<'_>) -> Result<()> {
        if is_reply_address(queue) {
            self.memory.0.calls.answer(self.kind().header_format.convert(&message));
            return Ok(());
        }
        let now = self.memory.0.clock.now();
        self.with(move |store| {
            let unroutable = |_| Error::new(ErrorKind::Unroutable, "publish");
            let found = store.queue(queue).map_err(unroutable)?;
            found.check_priority(queue, &message)?;
            found.check_fault(Operation::Publish)?;
            found.publish_after(&message, delay.unwrap_or_default(), now);
            Ok(())
        })
    }

    /// Calls `change` with the schedule of a shared limit, and the time.
    fn with_limit<T>(&self, limit: &str, change: impl FnOnce(&mut Schedule, i64) -> T) -> T {
        let mut store = self.memory.0.lock();
        let now = self.clock().wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        // A test can set its clock to the start of the epoch.
        let unused = Schedule { last_slot: i64::MIN / 2, ..Schedule::default() };
        change(store.limits.entry(limit.to_owned()).or_insert(unused), now.try_into().unwrap_or_default())
    }

    /// Creates an exclusive queue, and opens its source.
    fn open_exclusive(&self, queue: String, topic: Option<&str>) -> Result<Arc<dyn MessageSource>> {
        self.with(|store| match store.queue(&queue) {
            Ok(_) => Err(taken("claim", &queue)),
            Err(_) => store.create_exclusive(&queue, topic).map(drop),
        })?;
        let mut driver =
            MemoryDriver::new(Arc::clone(&self.memory.0), queue.clone(), topic.unwrap_or(&queue));
        driver.set_access(Access::Claimed);
        Ok(Arc::new(Engine::new(driver, self.clock())))
    }

    /// Makes a new source the owner of its queue, if that is exclusive.
    fn take_access(&self, name: &str) -> Result<Access> {
        let mut store = self.memory.0.lock();
        let queue = store.queue(name)?;
        match queue.spec().filter(|spec| spec.exclusive).cloned() {
            None => Ok(Access::Shared),
            Some(spec) if queue.take_reserved(self.number) => {
                Ok(Access::Declared { spec, connection: self.number })
            }
            Some(_) => Err(taken("open", name)),
        }
    }

    fn disconnect(&self) {
        self.memory.0.lock().delete_reserved(self.number);
        self.memory.0.changed.notify_waiters();
    }

    /// Runs `work` under the lock of the store, and then wakes the waiting sources. Use it for each change to messages.
    fn with<R>(&self, work: impl FnOnce(&mut Store) -> Result<R>) -> Result<R> {
        let result = work(&mut self.memory.0.lock());
        self.memory.0.changed.notify_waiters();
        result
    }

    /// Sends a request and waits for its reply, imitating the direct reply-to of RabbitMQ.
    async fn call(&self, request: Routed<'_>) -> Result<Message> {
        let Routed { exchange, key, .. } = request;
        let message = request.message.with_reply_to(format!("{DIRECT_REPLY_TO}.memory"));
        let queues = self.memory.0.lock().route(exchange, key, message.headers())?;
        let (caller, reply) = oneshot::channel();
        let _call = self.memory.0.calls.add(&message, queues, caller);
        match exchange {
            "" => self.publish(Publish { queue: key, message, delay: None }).await?,
            _ => self.publish_to(Routed { message, ..request }).await?,
        }
        reply.await.map_err(|_| lost())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.disconnect();
    }
}

impl Backend for Connection {
    fn facts(&self) -> BrokerFacts {
        // An imitation refuses what its broker refuses, but stores messages in its own way.
        let BrokerFacts { system, has_priority_property, stored_size, .. } = BrokerKind::MEMORY.facts;
        let mut facts = BrokerFacts { system, has_priority_property, stored_size, ..self.kind().facts };
        // The driver knows the queue behind an exchange, so the tools need not search for it.
        facts.live.has_dead_letter_exchanges = false;
        // Unlike on RabbitMQ, dead letters stay in the order of their arrival.
        facts.live.sorts_by_priority = false;
        // There is no `hold`, so a redrive takes dead letters with a source.
        facts.live.has_dead_letters_in_place = false;
        facts
    }

    fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.memory.0.clock)
    }

    fn source<'a>(
        &'a self,
        view @ View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            self.check("open", view)?;
            checks::source(&mut self.memory.0.lock(), queue, self.number)?;
            let dead_letters = DeadLettering::new(queue, self.memory.0.lock().queue(queue)?, options);
            let dead_letter_broker = options.dead_letter_broker().filter(|_| !is_dead_letter_queue(queue));
            if let Some(broker) = dead_letter_broker {
                match broker.stats(&dead_letters.plan.queue).await {
                    // The other broker may only allow publishing.
                    Err(error) if matches!(error.kind(), ErrorKind::Refused | ErrorKind::Unsupported) => {}
                    counted => {
                        _ = counted.map_err(|error| error.with_context("option", "dead_letter_broker"))?
                    }
                }
            } else {
                dead_letters.check(&mut self.memory.0.lock())?;
            }
            if self.memory.0.is_imitation() {
                checks::join_group(&mut self.memory.0.lock(), view)?;
            }
            if self.kind().keying == Keying::SingleConsumer {
                self.memory.0.lock().queue(queue)?.adopt_keyed_arguments();
            }
            let mut driver =
                MemoryDriver::with_options(Arc::clone(&self.memory.0), queue.to_owned(), queue, options);
            driver.set_access(self.take_access(queue)?);
            driver.dead_letter_broker = dead_letter_broker.cloned();
            Ok(self.memory.open(driver))
        })
    }

    fn publish<'a>(&'a self, request: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            checks::destination(self.kind(), request.queue)?;
            self.kind().header_format.check(&request.message)?;
            self.memory.publishing(request.queue, || self.store(request)).await
        })
    }

    fn register_schedule<'a>(&'a self, request: RegisterSchedule<'a>) -> BoxFuture<'a, Result<Registration>> {
        Box::pin(async move {
            checks::destination(self.kind(), request.queue)?;
            self.with(|store| store_schedule(self.kind(), store, request))
        })
    }

    fn publish_once<'a>(&'a self, request: PublishOnce<'a>) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            checks::destination(self.kind(), request.queue)?;
            self.kind().header_format.check(&request.message)?;
            let queue = request.queue;
            let publish = |store: &mut Store| store_once(self.kind(), store, request, self.clock().now());
            self.memory.publishing(queue, || self.with(publish)).await
        })
    }

    fn republish<'a>(&'a self, View { queue, .. }: View<'a>, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // A command puts a dead letter behind the others.
            if DeadLetter::of(&message).is_some()
                && let Ok(found) = self.memory.0.lock().queue(queue)
            {
                found.expect_dead_letters();
            }
            self.store(Publish { queue, message, delay: None })
        })
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let exists = self.memory.0.lock().queue(queue).is_ok();
            if exists { Ok(()) } else { (self.kind().check_new_name)("create queue", queue) }
        })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check_queue_name(queue).await?;
            self.with(move |store| {
                if store.queue(queue).is_ok_and(|found| found.exclusive) {
                    return Err(taken("create queue", queue));
                }
                let is_new = store.queue(queue).is_err();
                store.create_standard(queue).is_from_create_queue |= is_new;
                Ok(())
            })
        })
    }

    fn create_keyed_queue<'a>(
        &'a self,
        queue: &'a str,
        max_per_key: u32,
    ) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(async move {
            self.kind().keying.check_creation(queue, max_per_key)?;
            self.check_queue_name(queue).await?;
            let keying = self.kind().keying;
            self.with(move |store| {
                let is_new = store.queue(queue).is_err();
                let found = store.create_standard(queue);
                if found.exclusive {
                    return Err(taken("create keyed queue", queue));
                }
                if keying == Keying::SingleConsumer {
                    return found.choose_single_consumer(queue, is_new).map(|()| Some(1));
                }
                // A plain queue becomes keyed here: one from a test stands for the queue that the program creates. Only one
                // from `create_queue` stays plain, if the broker stores the keys itself, and so needs `convert_queue`.
                if found.max_per_key().is_none() && (!found.is_from_create_queue || keying != Keying::Stored)
                {
                    found.convert(Some(max_per_key), keying);
                }
                found.is_from_create_queue |= is_new;
                Ok(found.max_per_key())
            })
        })
    }

    fn convert_queue<'a>(&'a self, queue: &'a str, max_per_key: Option<u32>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.kind().keying.check_conversion(queue, max_per_key)?;
            let now = self.clock().now();
            self.with(move |store| {
                let found = store.queue_at(now, queue)?;
                if found.exclusive {
                    return Err(taken("convert queue", queue));
                }
                found.convert(max_per_key, Keying::Stored);
                Ok(())
            })
        })
    }

    fn reserve<'a>(&'a self, limit: &'a str, request: Reservation) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(async move {
            checks::ability(self.kind().keying == Keying::Stored, cannot_limit)?;
            Ok(self.with_limit(limit, |schedule, now| request.apply(schedule, now)))
        })
    }

    fn pause_limit<'a>(&'a self, limit: &'a str, request: Pause) -> BoxFuture<'a, Result<i64>> {
        Box::pin(async move {
            Ok(self.with_limit(limit, |schedule, now| request.apply(&mut schedule.paused_until, now)))
        })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.with(move |store| {
                store.delete(queue);
                Ok(())
            })
        })
    }

    fn stats<'a>(&'a self, view @ View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            self.check("stats", view)?;
            let now = self.clock().now();
            self.with(move |store| Ok(store.queue_at(now, queue)?.stats()))
        })
    }

    fn scan<'a>(
        &'a self,
        view @ View { queue, .. }: View<'a>,
        mut visitor: Visitor<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check("browse", view)?;
            let mut last = ScanCursor::default();
            loop {
                let time @ (now, _) = (self.clock().now(), self.clock().wall());
                let page = self.memory.0.lock().queue_at(now, queue)?.page(
                    visitor.part(),
                    &mut last,
                    visitor.wanted(),
                    time,
                );
                if page.is_empty() {
                    return Ok(());
                }
                page.into_iter().for_each(|(message, key)| visitor.visit_at(message, key));
                consume_budget().await;
            }
        })
    }

    fn ping(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { Ok(()) })
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(async move {
            checks::ability(self.kind().has_queue_list, cannot_list)?;
            self.with(|store| Ok(store.names().into_iter().map(ListedQueue::new).collect()))
        })
    }

    fn publish_to<'a>(
        &'a self,
        Routed { exchange, key, message, .. }: Routed<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            checks::ability(self.kind().routing != Routing::None, cannot_route)?;
            (self.kind().check_key)("publish", key)?;
            self.kind().header_format.check(&message)?;
            if self.kind().routing == Routing::Subjects {
                checks::subject(&mut self.memory.0.lock(), exchange, key)?;
                let request = Publish { queue: exchange, message, delay: None };
                return self.memory.publishing(exchange, || self.store(request)).await;
            }
            let now = self.clock().now();
            let route = move |store: &mut Store| {
                let queues = store.route(exchange, key, message.headers())?;
                if queues.is_empty() {
                    return Err(Error::new(ErrorKind::Unroutable, "publish"));
                }
                queues.iter().try_for_each(|queue| store.queue(queue)?.check_fault(Operation::Publish))?;
                store.publish_to_each(&queues, &message, now)
            };
            self.memory.publishing(exchange, || self.with(route)).await
        })
    }

    fn request<'a>(&'a self, request: Routed<'a>) -> BoxFuture<'a, Result<Message>> {
        Box::pin(self.call(request))
    }

    fn declare<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            checks::ability(self.kind().has_topologies, cannot_declare)?;
            topology.names().try_for_each(|name| (self.kind().facts.check_name)(DECLARE, name))?;
            self.with(|store| store.declare(topology, self.number))
        })
    }

    fn bind<'a>(&'a self, Binding { queue, exchange, pattern }: Binding<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            checks::ability(self.kind().routing == Routing::Exchanges, || unsupported("bind"))?;
            (self.kind().check_key)("bind", pattern)?;
            self.with(move |store| store.bind(queue, exchange, pattern))
        })
    }

    fn unbind<'a>(&'a self, Binding { queue, exchange, pattern }: Binding<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            checks::ability(self.kind().routing == Routing::Exchanges, || unsupported("unbind"))?;
            (self.kind().check_key)("unbind", pattern)?;
            self.with(move |store| {
                store.unbind(queue, exchange, pattern);
                Ok(())
            })
        })
    }

    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            checks::ability(self.kind().has_topics, || unsupported("broadcast"))?;
            (self.kind().facts.check_name)("broadcast", topic)?;
            self.kind().header_format.check(&message)?;
            let now = self.clock().now();
            let spread = move |store: &mut Store| {
                match store.route(topic, "", message.headers()) {
                    // The topic has never had a subscriber.
                    Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                    queues => store.publish_to_each(&queues?, &message, now),
                }
            };
            self.memory.publishing(topic, || self.with(spread)).await
        })
    }

    fn subscribe<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            checks::ability(self.kind().has_topics, || unsupported("subscribe"))?;
            (self.kind().facts.check_name)("subscribe", topic)?;
            let queue = self.memory.0.lock().name_subscriber(topic);
            self.open_exclusive(queue, Some(topic))
        })
    }

    fn claim<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            checks::ability(self.kind().has_topics, || unsupported("claim"))?;
            (self.kind().facts.check_name)("claim", queue)?;
            self.open_exclusive(queue.to_owned(), None)
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.disconnect();
        })
    }

    fn tools(&self) -> &dyn Tools {
        self
    }
}

impl Tools for Connection {
    fn max_per_key<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(async move {
            let mut store = self.memory.0.lock();
            let found = store.queue(queue)?;
            Ok(if found.has_single_consumer() { Some(1) } else { found.max_per_key() })
        })
    }

    fn survey<'a>(&'a self, view @ View { queue, .. }: View<'a>) -> Option<BoxFuture<'a, Result<Survey>>> {
        Some(Box::pin(async move {
            self.check("stats", view)?;
            let now = self.clock().now();
            self.with(move |store| Ok(store.queue_at(now, queue)?.survey(&self.kind().facts.live, now)))
        }))
    }

    fn change<'a>(
        &'a self,
        View { queue, .. }: View<'a>,
        change: Change,
        keys: &'a [StorageKey],
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let now = self.clock().now();
            self.with(move |store| Ok(store.queue_at(now, queue)?.change(change, keys, now)))
        })
    }

    fn empty<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let now = self.clock().now();
            self.with(move |store| {
                store.queue_at(now, queue).map(|queue| queue.empty(&self.kind().facts.live))
            })
        })
    }

    fn dead_letter_queue<'a>(&'a self, View { queue, options }: View<'a>) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            let mut store = self.memory.0.lock();
            let dead_letters = match store.queue(queue) {
                Ok(found) if found.spec().is_some() => DeadLettering::new(queue, found, options),
                _ => return Ok(options.dead_letters_of(queue)),
            };
            dead_letters.find_queue(&mut store)
        })
    }

    fn age_of_oldest<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<Option<Duration>>> {
        Box::pin(async move {
            let now = self.clock().now();
            self.with(move |store| Ok(store.queue_at(now, queue)?.age_of_oldest(now)))
        })
    }
}

/// Publishes a message, unless the window of its deduplication key is still open.
fn store_once(
    kind: &BrokerKind,
    store: &mut Store,
    PublishOnce { queue: name, message, once }: PublishOnce<'_>,
    now: Instant,
) -> Result<Published> {
    let queue = store.queue(name).map_err(|_| Error::new(ErrorKind::Unroutable, "publish"))?;
    if let Some(window) = kind.initial_window.filter(|_| queue.is_from_create_queue) {
        nats::check_window(&nats::stream(name), window, once.window())?;
    }
    queue.check_priority(name, &message)?;
    queue.check_fault(Operation::Publish)?;
    let is_new = queue.once.take(once, now);
    if is_new {
        queue.publish_after(&message, once.delay(), now);
    }
    Ok(match is_new {
        _ if !kind.reports_duplicates => Published::Unknown,
        true => Published::New,
        false => Published::Duplicate,
    })
}

fn store_schedule(
    kind: &BrokerKind,
    store: &mut Store,
    RegisterSchedule { queue, key, checksum, now }: RegisterSchedule<'_>,
) -> Result<Registration> {
    let queue = store.queue(queue).map_err(|_| Error::new(ErrorKind::Unroutable, "publish"))?;
    let since = queue.once.register_schedule(key, checksum, now, kind.remembers_schedules);
    Ok(Registration { since, fixed_window: kind.initial_window })
}
