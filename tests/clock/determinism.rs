//! Each kind of test on a controlled clock has one trace, although its messages have random ids.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::StreamExt;
use windlass::backoff::Backoff;
use windlass::clock::{Clock, ControlledClock};
use windlass::consumer::RetryPolicy;
use windlass::dead_letters::DeadLetters;
use windlass::handler::{CircuitBreaker, Forward, Handler, WithPolicies};
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::outbox::{self, Outbox};
use windlass::{
    BatchConsumer, BatchContext, ConsumerHandle, Context, Error, ErrorKind, HandlerError, Message,
    QueueConsumer, Router,
};

use crate::bench::secs;
use crate::support::sized;

const BACKOFF: Backoff = Backoff::new(secs(1));

#[derive(Clone)]
struct World {
    clock: ControlledClock,
    start: Instant,
    memory: MemoryBroker,
    queue: MemoryQueue,
    trace: Arc<Mutex<Vec<String>>>,
}

/// A handler that adds each call to the trace. Odd jobs fail.
#[derive(Clone)]
struct Replica(World, usize);

impl Handler<u32> for Replica {
    type Output = ();

    async fn handle(&self, job: u32, _: Context) -> Result<(), HandlerError> {
        self.0.work(self.1, job).await
    }
}

type Consumer = QueueConsumer<Replica, u32>;

impl World {
    fn like(broker: &str) -> Self {
        let clock = ControlledClock::new();
        let memory = MemoryBroker::with_clock(clock.clone()).like(broker).unwrap();
        Self { start: clock.now(), queue: memory.queue("jobs"), trace: Arc::default(), clock, memory }
    }

    async fn work(&self, replica: usize, job: u32) -> Result<(), HandlerError> {
        let time = self.clock.now() - self.start;
        self.trace.lock().unwrap().push(format!("{time:?}: job {job} in replica {replica}"));
        self.clock.sleep(Duration::from_millis(100)).await;
        if job.is_multiple_of(2) { Ok(()) } else { Err(HandlerError::failed("odd")) }
    }

    fn replicas(&self, configure: impl Fn(Consumer) -> Consumer) -> [ConsumerHandle; 3] {
        [0, 1, 2].map(|number| {
            let consumer = QueueConsumer::new(self.queue.source(), Replica(self.clone(), number));
            configure(consumer.max_concurrent(2).retry_policy(policy())).start().unwrap()
        })
    }

    fn publish(&self) {
        jobs().for_each(|job| self.queue.publish(job));
    }

    async fn run(&self, configure: impl Fn(Consumer) -> Consumer) {
        let _replicas = self.replicas(configure);
        self.publish();
        self.finish().await;
    }

    async fn finish(&self) {
        self.clock.advance(secs(40)).await;
    }
}

fn policy() -> RetryPolicy {
    RetryPolicy::backoff(BACKOFF, 2)
}

fn jobs() -> impl Iterator<Item = Message> {
    (0..6).map(|job: u32| Message::new(job.to_string()).with_key(job % 3).with_kind("job"))
}

fn assert_one_trace(broker: &str, test: impl AsyncFn(&World)) {
    let mut traces = BTreeSet::new();
    for _ in 0..sized(5, 100) {
        let world = World::like(broker);
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test(&world));
        traces.insert(world.trace.lock().unwrap().clone());
    }
    assert_eq!(traces.len(), 1, "{traces:#?}");
    assert!(traces.first().unwrap().len() >= 6, "{traces:#?}");
}

#[tokio::test]
async fn a_chosen_id_keeps_its_delays_and_random_ids_still_get_jitter() {
    let world = World::like("postgres");
    let _replicas = world.replicas(|consumer| consumer);
    world.queue.publish(Message::new("1").with_id("a"));
    (0..3).for_each(|_| world.queue.publish("1"));
    world.clock.advance(secs(1) / 2).await;

    const FNV_OF_A: u64 = 0xaf63_dc4c_8601_ec8c;
    let history = world.queue.history().to_string();
    assert!(
        history.contains(&format!("a attempt 1: retry in {:?}", BACKOFF.delay(1, FNV_OF_A))),
        "{history}"
    );
    let delays = history.lines().map(|line| line.split_once("retry in").unwrap().1);
    assert_eq!(BTreeSet::from_iter(delays).len(), 4, "{history}");
}

#[test]
fn retries_with_backoff_have_one_trace() {
    assert_one_trace("rabbitmq", async |world| world.run(|consumer| consumer).await);
}

#[test]
fn retries_in_place_have_one_trace() {
    assert_one_trace("kafka", async |world| world.run(Consumer::ordered_by_key).await);
}

#[test]
fn retries_within_a_call_have_one_trace() {
    assert_one_trace("postgres", async |world| {
        let handler = WithPolicies::new(Replica(world.clone(), 0)).retry(3, BACKOFF);
        let _consumer = QueueConsumer::new(world.queue.source(), handler).start().unwrap();
        world.publish();
        world.finish().await;
    });
}

#[test]
fn retries_of_a_request_have_one_trace() {
    assert_one_trace("postgres", async |world| {
        let handler = WithPolicies::new(Replica(world.clone(), 0)).retry(6, BACKOFF);
        let context = Context::for_request("http").with_clock(Arc::new(world.clock.clone()));
        let call = tokio::spawn(async move { handler.handle(1, context).await });
        world.finish().await;
        call.await.unwrap().unwrap_err();
    });
}

#[test]
fn timeouts_have_one_trace() {
    assert_one_trace("nats", async |world| world.run(|consumer| consumer.timeout(secs(1) / 20)).await);
}

#[test]
fn a_rate_limit_has_one_trace() {
    assert_one_trace("redis", async |world| world.run(|consumer| consumer.rate_limit(1, secs(1))).await);
}

#[test]
fn a_shared_limit_has_one_trace() {
    assert_one_trace("postgres", async |world| {
        let limit = world.memory.broker().shared_limit("api", 1, secs(1)).await.unwrap();
        world.run(|consumer| consumer.shared_limit(limit.clone())).await;
    });
}

#[test]
fn a_limit_for_each_tenant_has_one_trace() {
    assert_one_trace("sqs", async |world| {
        world.run(|consumer| consumer.max_concurrent(4).max_per_payload_key(2, |job| job % 2)).await;
    });
}

#[test]
fn a_shared_circuit_breaker_has_one_trace() {
    assert_one_trace("rabbitmq", async |world| {
        let breaker = CircuitBreaker::after_failures(2);
        world.run(|consumer| consumer.circuit_breaker(breaker.clone())).await;
    });
}

#[test]
fn an_outage_has_one_trace() {
    assert_one_trace("rabbitmq", async |world| {
        (0..25).for_each(|job| world.queue.publish((2 * job + 1).to_string()));
        let consumer = QueueConsumer::new(world.queue.source(), Replica(world.clone(), 0));
        let _consumer = consumer.retry_policy(policy()).start().unwrap();
        world.clock.advance(secs(5)).await;
    });
}

#[test]
fn a_keyed_queue_has_one_trace() {
    assert_one_trace("postgres", async |world| {
        world.memory.broker().create_keyed_queue("jobs", 1).await.unwrap();
        world.run(|consumer| consumer).await;
    });
}

#[test]
fn batches_have_one_trace() {
    assert_one_trace("kafka", async |world| {
        let insert = async |world: World, jobs: Vec<u32>, _: BatchContext| {
            futures::future::join_all(jobs.into_iter().map(|job| world.work(0, job))).await
        };
        let handler = windlass::handler::WithState::new(world.clone(), insert);
        let _consumer =
            BatchConsumer::new(world.queue.source(), handler).retry_policy(policy()).start().unwrap();
        world.publish();
        world.finish().await;
    });
}

#[test]
fn a_stream_has_one_trace() {
    async fn read(world: World) {
        let mut jobs = world.queue.source().payloads();
        while let Some(Ok((job, delivery))) = jobs.next().await {
            delivery.settle(world.work(0, job).await, &policy()).await.unwrap();
        }
    }
    assert_one_trace("rabbitmq", async |world| {
        tokio::spawn(read(world.clone()));
        world.publish();
        world.finish().await;
    });
}

#[test]
fn a_router_has_one_trace() {
    assert_one_trace("bullmq", async |world| {
        let router = Router::new().route("job", Replica(world.clone(), 0));
        let _consumer =
            QueueConsumer::new(world.queue.source(), router).retry_policy(policy()).start().unwrap();
        world.queue.publish(Message::new("7").with_kind("unknown"));
        world.publish();
        world.finish().await;
    });
}

#[test]
fn a_pipeline_has_one_trace() {
    async fn pass_on(job: u32, _: Context) -> Result<Forward, HandlerError> {
        Ok(Forward::new().publish("jobs", job.to_string()))
    }
    assert_one_trace("sqlite", async |world| {
        let first = world.memory.queue("first");
        jobs().for_each(|job| first.publish(job));
        let handler = Forward::with(world.memory.broker(), pass_on);
        let _first = QueueConsumer::new(first.source(), handler).start().unwrap();
        let _replicas = world.replicas(|consumer| consumer);
        world.finish().await;
    });
}

#[test]
fn an_outbox_has_one_trace() {
    assert_one_trace("postgres", async |world| {
        let stored = world.memory.queue("outbox");
        jobs().for_each(|job| {
            stored.publish(Outbox::new("outbox").row("jobs", job).unwrap().message().clone())
        });
        world.queue.fail_next(Operation::Publish, Error::new(ErrorKind::Timeout, "publish"));
        let _relay = outbox::relay(stored.source(), world.memory.broker()).start().unwrap();
        let _replicas = world.replicas(|consumer| consumer);
        world.finish().await;
    });
}

#[test]
fn a_broadcast_has_one_trace() {
    assert_one_trace("redis", async |world| {
        let broker = world.memory.broker();
        let mut subscribers = Vec::new();
        for number in 0..3 {
            let consumer =
                QueueConsumer::new(broker.subscribe("news").await.unwrap(), Replica(world.clone(), number));
            subscribers.push(consumer.retry_policy(policy()).start().unwrap());
        }
        broker.broadcast("news", "1").await.unwrap();
        world.finish().await;
    });
}

#[test]
fn a_rolling_deploy_has_one_trace() {
    assert_one_trace("rabbitmq", async |world| {
        let old = world.replicas(|consumer| consumer);
        world.publish();
        world.clock.until_idle().await;
        let _new = world.replicas(|consumer| consumer);
        for replica in old {
            tokio::join!(replica.stop(), world.clock.advance(secs(1)));
        }
        world.finish().await;
    });
}

#[test]
fn lost_connections_have_one_trace() {
    assert_one_trace("rabbitmq", async |world| {
        let _replicas = world.replicas(|consumer| consumer);
        world.publish();
        for _ in 0..3 {
            world.clock.advance(secs(1) / 20).await;
            world.queue.cut_connections();
        }
        world.finish().await;
    });
}

#[test]
fn poison_messages_have_one_trace() {
    for broker in ["rabbitmq", "sqs"] {
        assert_one_trace(broker, async |world| {
            world.queue.publish("8");
            for _ in 0..15 {
                let crashing = world.queue.source();
                let _unsettled = crashing.receive().await.unwrap();
                world.queue.cut_connections();
                let _stale = crashing.close().await;
            }
            world.run(|consumer| consumer).await;
        });
    }
}

#[test]
fn a_redrive_has_one_trace() {
    assert_one_trace("postgres", async |world| {
        let _replicas = world.replicas(|consumer| consumer);
        world.publish();
        world.finish().await;
        let letters = DeadLetters::new(&world.memory.broker(), "jobs");
        tokio::join!(letters.redrive(), world.finish()).0.unwrap();
    });
}
