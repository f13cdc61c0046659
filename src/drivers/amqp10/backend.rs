//! The methods of [`Broker`](crate::Broker).

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio_util::task::TaskTracker;

use super::browse;
use super::checks::Checks;
use super::connection::Server;
use super::description::arguments_for;
use super::disconnects::Disconnects;
use super::driver::Amqp10Driver;
use super::errors::is_forbidden;
use super::exclusive::{self, Claims, Exclusive};
use super::in_order::InOrder;
use super::management::Management;
use super::publisher::Publisher;
use super::restorer::Restorer;
use super::subscription::{Purpose, Subscription};
use super::topic::TopicExchange;
use crate::broker::{Backend, Binding, BrokerFacts, Publish, QueueStats, Routed, Survey, View, Visitor};
use crate::clock::SystemClock;
use crate::drivers::contract::facts::BrokerKind;
use crate::drivers::contract::open_source;
use crate::drivers::rabbitmq_rules::declaration::{DeadLetterTarget, Declaration, stream_refused};
use crate::drivers::rabbitmq_rules::refuse_reserved_name;
use crate::engine::Engine;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::dead_letter_queue;
use crate::source::{MessageSource, SourceOptions};

pub(super) struct Amqp10Backend {
    server: Arc<Server>,
    publisher: Arc<Publisher>,
    claims: Arc<Claims>,
    restorer: Arc<Restorer>,
    /// The tasks that close the links of cancelled calls of `browse`.
    closing: TaskTracker,
}

impl Amqp10Backend {
    pub(super) fn new(server: Server) -> Self {
        let server = Arc::new(server);
        let publisher = Arc::new(Publisher::new(Arc::clone(&server)));
        let claims = Arc::default();
        let restorer = Arc::new(Restorer::new(Arc::clone(&server), Arc::clone(&claims)));
        Self { server, publisher, claims, restorer, closing: TaskTracker::new() }
    }

    fn manage(&self, operation: &'static str) -> Management<'_> {
        Management::new(&self.server, operation)
    }

    fn subscription(&self, View { queue, options }: View<'_>, purpose: Purpose) -> Arc<Subscription> {
        Arc::new(Subscription {
            server: Arc::clone(&self.server),
            queue: queue.to_owned(),
            options: options.clone(),
            checks: Checks::default(),
            claims: Arc::clone(&self.claims),
            has_claimed: false.into(),
            exchange: TopicExchange::default(),
            restorer: Arc::clone(&self.restorer),
            disconnects: Arc::new(Disconnects::new(Arc::clone(&self.server.dialer))),
            closing: if purpose == Purpose::Browse { self.closing.clone() } else { TaskTracker::new() },
            purpose,
        })
    }

    fn driver(&self, subscription: Arc<Subscription>) -> Amqp10Driver {
        Amqp10Driver::new(subscription, Arc::clone(&self.publisher))
    }

    async fn open_exclusive(&self, name: &str, exclusive: Exclusive) -> Result<Arc<dyn MessageSource>> {
        let view = View { queue: name, options: &SourceOptions::default() };
        let driver = self.driver(self.subscription(view, Purpose::Own(exclusive)));
        driver.occupy().await?;
        open_source(driver).await
    }
}

impl Backend for Amqp10Backend {
    fn facts(&self) -> BrokerFacts {
        BrokerFacts { caveats: super::message::caveats, ..BrokerKind::AMQP10.facts }
    }

    fn source<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            let subscription = self.subscription(view, Purpose::Consume);
            let driver = self.driver(Arc::clone(&subscription));
            let source = Engine::open(driver, Arc::new(SystemClock)).await?;
            self.restorer.add_source(&subscription.queue, &subscription.disconnects);
            let is_single = subscription.checks.read(Declaration::has_single_consumer) == Some(true);
            let source: Arc<dyn MessageSource> =
                if is_single { Arc::new(InOrder::new(source)) } else { Arc::new(source) };
            Ok(source)
        })
    }

    fn publish<'a>(&'a self, Publish { queue, message, .. }: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.publisher.publish(queue, &message).await })
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { refuse_reserved_name(queue) })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // Declares only missing queues, so that existing ones need no permission.
            let mut node = self.manage("create queue");
            let dead_letters = dead_letter_queue(queue);
            let mut missing = Vec::new();
            for name in [&dead_letters, queue] {
                match node.describe(name).await {
                    Ok(found) => {
                        found.check_type(&SourceOptions::default())?;
                        self.restorer.add_queue(name, found.own_arguments());
                    }
                    Err(error) if is_forbidden(&error) && node.exists(name).await? => {}
                    Err(error) if is_forbidden(&error) || error.kind() == ErrorKind::NotFound => {
                        missing.push(name)
                    }
                    Err(error) => return Err(error),
                }
            }
            // Once this call has recreated a lost queue, nothing would show that its bindings are missing.
            if missing.contains(&queue)
                && self.restorer.unverified().contains(queue)
                && self.restorer.restore(queue).await?
            {
                missing.retain(|name| *name != queue);
            }
            for name in missing {
                let has_own_settings = node.declare(name, arguments_for(name)).await?;
                self.restorer.add_queue(name, has_own_settings.then(|| arguments_for(name)));
            }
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
            self.restorer.forget_queue(queue).await;
            match self.claims.take_link(queue) {
                Some(link) => {
                    exclusive::delete(&self.server, "delete queue", link.close().await?, queue).await
                }
                None => self.manage("delete queue").delete(queue).await,
            }
        })
    }

    fn stats<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move { Ok(self.survey(view).await?.stats) })
    }

    fn survey<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<Survey>> {
        Box::pin(async move { self.manage("stats").count(queue).await.map(Survey::from) })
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

    fn empty<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.manage("empty queue").empty(queue).await })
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
            let driver = self.driver(self.subscription(View { queue, options }, Purpose::Browse));
            browse::scan(self.manage("browse"), driver, View { queue, options }, visitor).await
        })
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

    fn publish_to<'a>(
        &'a self,
        Routed { exchange, key, message, .. }: Routed<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.publisher.publish_to(exchange, key, &message).await })
    }

    fn bind<'a>(&'a self, binding: Binding<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.restorer.bind(binding))
    }

    fn unbind<'a>(&'a self, binding: Binding<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.restorer.unbind(binding))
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
            self.publisher.close();
            self.closing.close();
            self.closing.wait().await;
        })
    }
}
