//! Plays each situation in a queue of its own.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use windlass::codec::Raw;
use windlass::consumer::RetryPolicy;
use windlass::memory::MemoryBroker;
use windlass::outbox::{self, Outbox};
use windlass::overview::Overview;
use windlass::{Broker, ConsumerHandle, Context, HandlerError, Message, QueueConsumer};

use super::table::Situation;
use crate::support::bounded;

const LONG_JOB: Duration = Duration::from_secs(100);

pub(super) struct Scene {
    broker: Broker,
    pub(super) situations: Vec<Situation>,
    queues: Vec<String>,
    consumers: Vec<ConsumerHandle>,
    publishers: JoinSet<()>,
    /// Ends the calls that hang.
    ended: CancellationToken,
}

impl Scene {
    /// Returns when each consumer has had a message. A publisher sends one message in each `pause`.
    pub(super) async fn start(broker: &Broker, name: &str, pause: Duration) -> Self {
        let mut scene = Self {
            broker: broker.clone(),
            situations: Situation::on(name),
            queues: Vec::new(),
            consumers: Vec::new(),
            publishers: JoinSet::new(),
            ended: CancellationToken::new(),
        };
        for situation in scene.situations.clone() {
            let suffix = if situation == Situation::BlockedKey && name == "sqs" { ".fifo" } else { "" };
            let queue = format!("{situation:?}{suffix}");
            scene.fill(situation, &queue).await;
            scene.queues.push(queue);
        }
        let starts = scene
            .situations
            .iter()
            .zip(&scene.queues)
            .map(|(situation, queue)| scene.consume(*situation, queue));
        scene.consumers = join_all(starts).await.into_iter().flatten().collect();
        for (situation, queue) in scene.situations.iter().zip(&scene.queues) {
            let pause = match situation {
                Situation::Busy | Situation::Hung | Situation::Failing => pause,
                Situation::LongJobs => LONG_JOB,
                _ => continue,
            };
            scene.publishers.spawn(publish(broker.clone(), queue.clone(), pause));
        }
        scene
    }

    pub(super) fn overview(&self) -> Overview {
        Overview::new(&self.broker).queues(&self.queues)
    }

    async fn fill(&self, situation: Situation, queue: &str) {
        match situation {
            Situation::BlockedKey => self.broker.create_keyed_queue(queue, 1).await.unwrap(),
            _ => self.broker.create_queue(queue).await.unwrap(),
        }
        let count = match situation {
            Situation::WaitingRetries => 5,
            Situation::NoConsumer | Situation::BlockedKey => 3,
            Situation::LongJobs => 2,
            _ => 1,
        };
        for _ in 0..count {
            let message = match situation {
                Situation::BlockedKey => Message::new("{}").with_key("account-7"),
                Situation::StuckOutbox => {
                    Outbox::new("outbox").row("missing", "{}").unwrap().message().clone()
                }
                _ => Message::new("{}"),
            };
            self.broker.publish(queue, message).await.unwrap();
        }
    }

    async fn consume(&self, situation: Situation, queue: &str) -> Option<ConsumerHandle> {
        if situation == Situation::NoConsumer {
            return None;
        }
        let source = self.broker.source(queue).await.unwrap();
        if situation == Situation::StuckOutbox {
            return Some(outbox::relay(source, MemoryBroker::new().broker()).start().unwrap());
        }
        let called = CancellationToken::new();
        let first_call = called.clone().cancelled_owned();
        let ended = self.ended.clone();
        let handler = move |_: Bytes, context: Context| {
            called.cancel();
            let call = ended.clone().run_until_cancelled_owned(handle(situation, context));
            async { call.await.unwrap_or(Ok(())) }
        };
        let hourly = RetryPolicy::delays([Duration::from_secs(3_600)]);
        let consumer = QueueConsumer::with_codec(source, Raw, handler);
        let consumer = match situation {
            Situation::LongJobs => consumer.max_concurrent(1),
            Situation::WaitingRetries => consumer.retry_policy(hourly),
            Situation::BlockedKey => consumer.retry_policy(hourly).ordered_by_key(),
            _ => consumer,
        };
        let running = consumer.start().unwrap();
        bounded("the first call", first_call).await;
        Some(running)
    }

    pub(super) async fn stop(mut self) {
        assert!(self.publishers.try_join_next().is_none(), "a publisher has failed");
        self.publishers.shutdown().await;
        self.ended.cancel();
        join_all(self.consumers.iter().map(ConsumerHandle::stop)).await;
    }
}

async fn handle(situation: Situation, context: Context) -> Result<(), HandlerError> {
    match situation {
        Situation::Idle | Situation::Busy => {}
        Situation::LongJobs => context.clock().sleep(LONG_JOB).await,
        Situation::Hung => context.clock().sleep(1_000 * LONG_JOB).await,
        _ => return Err(HandlerError::failed("the warehouse is down")),
    }
    Ok(())
}

async fn publish(broker: Broker, queue: String, pause: Duration) {
    loop {
        broker.clock().sleep(pause).await;
        broker.publish(&queue, "{}").await.unwrap();
    }
}
