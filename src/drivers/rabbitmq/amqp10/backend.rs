//! Implements [`Backend`] and [`Tools`] over AMQP 1.0. Each management call opens its own connection, and each source
//! has one.
//!
//! | term | meaning | see |
//! |---|---|---|
//! | restorer | declares the queues and bindings of these calls again after a lost connection | `restore.rs` |
//! | lock | lets one process at a time create or delete a queue; it ends with the session of its `node` | `restore/lock.rs` |
//! | claim | the exclusive queue of `Broker::claim`, which only its source's connection can bind or delete | `exclusive.rs` |
//! | wait queue | holds the retries or delayed messages of another queue, as a part of a *delay path* | `wait_queues.rs` |
//! | own settings | those that windlass gives an object; the restorer recreates no other one | `restore/own_calls.rs` |

use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt, join};
use tokio::sync::watch;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::binder::Binder;
use super::browse;
use super::checks::Checks;
use super::connection::{LOG, Server};
use super::declarer::Declarer;
use super::driver::Amqp10Driver;
use super::errors::is_forbidden;
use super::exclusive::{self, Claims, Exclusive, TopicExchange};
use super::management::{Exchange, Management};
use super::publisher::Publisher;
use super::subscription::{Subscription, Usage};
use super::wait_queues::{self, TargetQueue};
use crate::broker::QueueStats;
use crate::broker::backend::{
    Backend, Binding, BrokerFacts, Publish, Purpose, Routed, Survey, Tools, View, Visitor,
};
use crate::broker::topology::BindingSpec;
use crate::broker::topology::standard::standard_queue;
use crate::clock::SystemClock;
use crate::codec::queue::dead_letter_queue;
use crate::drivers::rabbitmq::delay::{DelayPath, DelayPathBuilder, FoundWaitQueues};
use crate::drivers::rabbitmq::facts::keyed;
use crate::drivers::rabbitmq::facts::priorities::Levels;
use crate::drivers::rabbitmq::restore::lock::Locking;
use crate::drivers::rabbitmq::restore::{Restorer, log_notices};
use crate::drivers::rabbitmq::rules::declaration::{
    DeadLetterTarget, Declaration, purpose_of, stream_refused,
};
use crate::drivers::rabbitmq::rules::priority_guard::{PriorityFacts, PriorityGuard, needs_guard};
use crate::drivers::rabbitmq::rules::refuse_reserved_name;
use crate::drivers::rabbitmq::rules::risks::note_missing_defaults;
use crate::drivers::shared::facts::BrokerKind;
use crate::drivers::shared::open_source;
use crate::drivers::shared::publishing::gate::OnOutage;
use crate::engine::Engine;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Headers, Message};
use crate::source::{Delivery, MessageSource, Nack, Prefetch, Receipt, SourceOptions, SourceState};

pub(super) struct Amqp10Backend {
    server: Arc<Server>,
    publisher: Arc<Publisher>,
    claims: Arc<Claims>,
    restorer: Arc<Restorer>,
    delay_paths: Arc<DelayPathBuilder>,
    priorities: PriorityGuard<Arguments>,
    /// Runs the restorer, and `wait_queues::finish`. Each source shares it, so dropping the backend does not end it.
    restorer_task: Arc<AbortOnDropHandle<()>>,
    /// The tasks that close the links of cancelled calls of `browse`.
    closing: TaskTracker,
}

impl Amqp10Backend {
    pub(super) fn new(server: Server) -> Self {
        let server = Arc::new(server);
        let publisher = Arc::new(Publisher::new(Arc::clone(&server)));
        let claims = Arc::default();
        let declarer = Arc::new(Declarer { server: Arc::clone(&server), claims: Arc::clone(&claims) });
        let restorer = Arc::new(Restorer::new(declarer, Arc::clone(&server.dialer), log_notices!(LOG)));
        let delay_paths = Arc::default();
        let finish = wait_queues::finish(Arc::clone(&delay_paths), Arc::clone(&server), Arc::clone(&claims));
        let restore = join(Arc::clone(&restorer).run(), finish).map(drop);
        let restorer_task = Arc::new(AbortOnDropHandle::new(tokio::spawn(restore)));
        Self {
            priorities: PriorityGuard::new(Arc::clone(&server.dialer)),
            server,
            publisher,
            claims,
            restorer,
            delay_paths,
            restorer_task,
            closing: TaskTracker::new(),
        }
    }

    fn manage(&self, operation: &'static str) -> Management<'_> {
        Management::new(&self.server, operation)
    }

    fn subscription(&self, View { queue, options }: View<'_>, purpose: Usage) -> Arc<Subscription> {
        Arc::new(Subscription {
            server: Arc::clone(&self.server),
            queue: queue.to_owned(),
            options: options.clone(),
            checks: Checks::default(),
            limits: Default::default(),
            claims: Arc::clone(&self.claims),
            has_claimed: false.into(),
            exchange: TopicExchange::default(),
            restorer: Arc::clone(&self.restorer),
            delay_paths: Arc::clone(&self.delay_paths),
            _restorer_task: Arc::clone(&self.restorer_task),
            registration: None.into(),
            closing: if purpose == Usage::Browse { self.closing.clone() } else { TaskTracker::new() },
            purpose,
        })
    }

    fn driver(&self, subscription: Arc<Subscription>) -> Amqp10Driver {
        Amqp10Driver::new(subscription, Arc::clone(&self.publisher))
    }

    /// Publishes to a queue. The default exchange replaces the routing key with the name of the queue. So a copy that
    /// must keep its key, as in a redrive, goes through the exchange at the end of the queue's delay path instead.
    async fn send(&self, queue: &str, message: Message) -> Result<()> {
        if !message.is_copy() || !DelayPath::is_needed(queue, &message) {
            return self.publisher.publish(queue, &message).await;
        }
        let (target, path) = (
            TargetQueue { server: &self.server, queue, owner: self.claims.slot(queue) },
            DelayPath::back_to(queue),
        );
        Box::pin(target.send(&self.delay_paths, &self.publisher, queue, &path, &message, OnOutage::Wait))
            .await
    }

    async fn open_exclusive(&self, name: &str, exclusive: Exclusive) -> Result<Arc<dyn MessageSource>> {
        let view = View { queue: name, options: &SourceOptions::default() };
        let driver = self.driver(self.subscription(view, Usage::Own(exclusive)));
        driver.create_and_consume().await?;
        open_source(driver).await
    }
}

impl Backend for Amqp10Backend {
    fn facts(&self) -> BrokerFacts {
        BrokerFacts { caveats: super::message::caveats, ..BrokerKind::AMQP10.facts }
    }

    fn source<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            let subscription = self.subscription(view, Usage::Consume);
            *subscription.registration.lock() = Some(self.restorer.register(&subscription.queue)?);
            let driver = self.driver(Arc::clone(&subscription));
            let source = Engine::open(driver, Arc::new(SystemClock)).await?;
            let is_single = subscription.checks.read(Declaration::has_single_consumer) == Some(true);
            let source: Arc<dyn MessageSource> =
                if is_single { Arc::new(InOrder::new(source)) } else { Arc::new(source) };
            Ok(source)
        })
    }

    fn publish<'a>(&'a self, Publish { queue, message, .. }: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if !needs_guard(queue, &message) {
                return self.send(queue, message).await;
            }
            let inspect =
                |previous: Option<_>| Box::pin(Arguments::find(&self.server, queue, previous.is_none()));
            let (limit, send) = (self.server.options.publish_timeout, |message| self.send(queue, message));
            Box::pin(self.priorities.publish(queue, message, limit, inspect, send)).await
        })
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { refuse_reserved_name(queue) })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.restorer.prepare_creation(queue).await?;
            // Declares only missing queues, so that existing ones need no permission.
            let mut node = self.manage("create queue");
            node.lock(queue).await?;
            let dead_letters = dead_letter_queue(queue);
            let mut missing = Vec::new();
            // The dead-letter queue comes first, so that it exists before the broker can move a message there.
            for name in [&dead_letters, queue] {
                match node.describe(name).await {
                    Ok(found) => {
                        found.check_type(&SourceOptions::default())?;
                        note_missing_defaults(&standard_queue(name), &found.declaration.arguments);
                        let own_settings = found.declaration.own_settings(name);
                        self.restorer.with_record(|record| record.calls().add_queue(name, own_settings));
                    }
                    // The user may not see its arguments, so the queue is accepted as it is, and is not restored.
                    Err(error) if is_forbidden(&error) && node.exists(name).await? => {}
                    Err(error) if is_forbidden(&error) || error.kind() == ErrorKind::NotFound => {
                        missing.push(name)
                    }
                    Err(error) => return Err(error),
                }
            }
            for name in missing {
                let settings = standard_queue(name);
                let own_settings = node.declare(&settings).await?.then_some(settings);
                self.restorer.with_record(|record| record.calls().add_queue(name, own_settings));
            }
            node.release_lock().await;
            Ok(())
        })
    }

    fn create_keyed_queue<'a>(
        &'a self,
        queue: &'a str,
        max_per_key: u32,
    ) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(async move { BrokerKind::AMQP10.keying.check_creation(queue, max_per_key).map(|()| None) })
    }

    fn convert_queue<'a>(&'a self, queue: &'a str, max_per_key: Option<u32>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { BrokerKind::AMQP10.keying.check_conversion(queue, max_per_key) })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // Forget the queue before taking the lock: this waits for the restorer's declarations, which may need that
            // lock.
            self.restorer.forget_queue(queue).await;
            let mut node = self.manage("delete queue");
            node.lock(queue).await?;
            // The search uses a second connection, because a missing exchange would end the session that holds the lock.
            let waits = match wait_queues::find(&mut self.manage("delete queue"), queue).await {
                // The broker shows them only to a user who may use them.
                Err(error) if is_forbidden(&error) => FoundWaitQueues::new(queue),
                found => found?,
            };
            // Wait queues go first, or a failure could leave their messages to the next queue of this name. Their
            // exchanges go last, because `find` needs those to continue an interrupted deletion.
            for wait in &waits.queues {
                node.delete(wait).await.map_err(|error| error.with_context("wait queue", wait))?;
            }
            self.priorities.forget(queue);
            match self.claims.take_link(queue) {
                Some(link) => {
                    exclusive::delete(&self.server, "delete queue", link.close().await?, queue).await?;
                }
                None => node.delete(queue).await?,
            }
            for exchange in &waits.exchanges {
                match node.delete_exchange(exchange).await {
                    // Such a user has found no wait queue, either.
                    Err(error) if is_forbidden(&error) => break,
                    deleted => deleted?,
                }
            }
            super::retry_marker::delete(&mut node, queue).await?;
            node.release_lock().await;
            Ok(())
        })
    }

    fn stats<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move { Ok(Survey::from(self.manage("stats").count(view.queue).await?).stats) })
    }

    fn ping(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.manage("check health").ping().await })
    }

    fn scan<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        visitor: Visitor<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let driver = self.driver(self.subscription(View { queue, options }, Usage::Browse));
            browse::scan(|| self.manage("browse"), driver, View { queue, options }, visitor).await
        })
    }

    fn publish_to<'a>(
        &'a self,
        Routed { exchange, key, message, .. }: Routed<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.publisher.publish_to(exchange, key, &message).await })
    }

    fn bind<'a>(&'a self, Binding { queue, exchange, pattern }: Binding<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut binder = Binder { node: &mut self.manage("bind"), queue, claim: self.claims.slot(queue) };
            let declared = binder.bind(exchange, pattern).await?;
            self.restorer.with_record(|record| record.calls().add_binding(queue, exchange, pattern));
            let is_known =
                self.restorer.with_record(|record| record.calls().owns_exchange(exchange).is_some());
            let found = match declared {
                Some(found) => found,
                // The restorer may create the exchange again only if it has windlass's settings, and only a declaration
                // shows that. It is sent once for each exchange, because the broker logs each conflict and each refusal.
                None if is_known => return Ok(()),
                None => binder.node.declare_exchange(exchange, "topic").await?,
            };
            self.restorer
                .with_record(|record| record.calls().add_exchange(exchange, matches!(found, Exchange::Own)));
            Ok(())
        })
    }

    fn unbind<'a>(&'a self, Binding { queue, exchange, pattern }: Binding<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.restorer.forget_binding(&BindingSpec::queue(queue, exchange, pattern)).await;
            let mut binder =
                Binder { node: &mut self.manage("unbind"), queue, claim: self.claims.slot(queue) };
            binder.unbind(exchange, pattern).await
        })
    }

    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match self.publisher.publish_to(topic, "", &message).await {
                // The topic has no subscriber, or has never had one.
                Err(error)
                    if matches!(error.kind(), ErrorKind::Unroutable | ErrorKind::NotFound)
                        && error.operation() == "publish" =>
                {
                    Ok(())
                }
                published => published,
            }
        })
    }

    fn subscribe<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(self.open_exclusive(topic, Exclusive::Subscriber))
    }

    fn claim<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(self.open_exclusive(queue, Exclusive::Claim))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.restorer_task.abort();
            self.publisher.close();
            self.closing.close();
            self.closing.wait().await;
        })
    }

    fn tools(&self) -> &dyn Tools {
        self
    }
}

impl Tools for Amqp10Backend {
    fn survey<'a>(&'a self, View { queue, .. }: View<'a>) -> Option<BoxFuture<'a, Result<Survey>>> {
        Some(Box::pin(async move { self.manage("stats").count(queue).await.map(Survey::from) }))
    }

    fn find_limits<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<Vec<&'static str>>> {
        Box::pin(async move {
            let declaration = self.manage("find queue").describe(queue).await?.declaration;
            if declaration.text("x-queue-type") == Some("stream") {
                return Err(stream_refused("find queue", queue));
            }
            Ok(declaration.removing_arguments().collect())
        })
    }

    fn find_purpose<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<Option<Purpose>>> {
        Box::pin(async move { purpose_of(self.find_limits(view).await).map(Some) })
    }

    fn wait_queues<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(async move { Ok(wait_queues::find(&mut self.manage("find queue"), queue).await?.queues) })
    }

    fn empty<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move { self.manage("empty queue").empty(queue).await })
    }

    fn dead_letter_queue<'a>(&'a self, View { queue, options }: View<'a>) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            if !options.native_dead_letters || options.dead_letter_queue.is_some() {
                return Ok(options.dead_letters_of(queue));
            }
            let found = self.manage("find queue").describe(queue).await?;
            if let Some(DeadLetterTarget::Queue(name)) = found.dead_letter_target() {
                return Ok(name.to_owned());
            }
            let text = "windlass cannot see which queue is bound to the dead-letter exchange; set \
                `dead_letter_queue` to that queue";
            Err(Error::new(ErrorKind::Invalid, "find queue").with_message(text).with_context("queue", queue))
        })
    }
}

/// Keeps the order of a queue with a single active consumer, by making the prefetch always
/// [ordered](Prefetch::ordered). No other consumer could take the messages that the source would requeue, and later
/// ones would overtake them.
struct InOrder<S>(S);

impl<S: MessageSource> InOrder<S> {
    fn new(source: S) -> Self {
        source.set_prefetch(Prefetch::default().with_ordered(true));
        Self(source)
    }
}

impl<S: MessageSource> MessageSource for InOrder<S> {
    fn inner_source(&self) -> Option<&dyn MessageSource> {
        Some(&self.0)
    }

    fn set_prefetch(&self, limits: Prefetch) -> bool {
        self.0.set_prefetch(limits.with_ordered(true))
    }

    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        self.0.receive()
    }

    fn receive_batch(&self, max: usize) -> BoxFuture<'_, Result<Vec<Delivery>>> {
        self.0.receive_batch(max)
    }

    fn watched_state(&self) -> Option<&watch::Sender<SourceState>> {
        self.0.watched_state()
    }

    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        self.0.ack(receipt)
    }

    fn ack_batch(&self, receipts: Vec<Receipt>) -> BoxFuture<'static, Vec<Result<()>>> {
        self.0.ack_batch(receipts)
    }

    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        self.0.nack(receipt, nack)
    }

    fn release_with(&self, receipts: Vec<Receipt>) -> BoxFuture<'_, Result<()>> {
        self.0.release_with(receipts)
    }
}

/// The arguments of a queue, which tell the [`PriorityGuard`] how it treats priorities. `None` if the user has no
/// permission for the queue.
struct Arguments(Option<Headers>);

impl Arguments {
    async fn find(server: &Server, queue: &str, is_first_inspection: bool) -> Result<Self> {
        match Management::new(server, "publish").describe(queue).await {
            Err(error) if is_forbidden(&error) => {
                if is_first_inspection {
                    tracing::info!(
                        target: LOG, queue,
                        "cannot check whether the queue honours priorities, because its arguments are hidden from \
                         this user; publishing them unchecked"
                    );
                }
                Ok(Self(None))
            }
            found => Ok(Self(Some(found?.declaration.arguments))),
        }
    }
}

impl PriorityFacts for Arguments {
    fn levels(&self) -> Option<Levels> {
        // This driver connects to no release before 4.3.
        self.0.as_ref().map(|arguments| Levels::of(arguments, None))
    }

    fn is_keyed(&self) -> bool {
        self.0.as_ref().is_some_and(|arguments| keyed::obstacle(arguments).is_none())
    }

    fn is_hidden(&self) -> bool {
        self.0.is_none()
    }
}
