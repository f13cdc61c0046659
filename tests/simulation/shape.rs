//! Starts one program as a consumer of a random shape: with or without batches, keys and retries in place.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::watch;
use windlass::codec::Raw;
use windlass::consumer::{ConsumerHandle, RetryPolicy, default_on_result};
use windlass::crash_test::__private::Random;
use windlass::handler::{BatchResult, CircuitBreaker, Handler, WithPolicies};
use windlass::source::Settlement;
use windlass::{
    BatchConsumer, BatchContext, Context, HandlerError, Message, MessageSource, QueueConsumer, Router,
};

/// The user's code.
pub(crate) trait Program: Send + Sync + 'static {
    fn handle(&self, context: &Context) -> impl Future<Output = Result<(), HandlerError>> + Send;

    fn on_result(&self, result: &Result<(), HandlerError>, _: &Message) -> Settlement {
        default_on_result(result)
    }
}

/// Returns a router that spreads the messages over two routes by their ids. One has a concurrency limit.
pub(crate) fn two_routes(handler: impl Handler<Bytes, Output = ()>) -> Router {
    let handler = Arc::new(handler);
    let router = Router::by(|message| Some((message.id().bytes().last()? % 2).to_string()));
    let limited = WithPolicies::new(Arc::clone(&handler)).concurrency(3, usize::MAX);
    router.route_with_codec("0", Raw, limited).route_with_codec("1", Raw, handler)
}

#[derive(Debug)]
pub(crate) struct Shape {
    /// More than one key can occupy.
    pub(crate) workers: usize,
    pub(crate) batch_size: usize,
    batch_wait: Duration,
    /// The limit for the messages that have the same header `key`.
    pub(crate) per_key: Option<usize>,
    pub(crate) in_place: bool,
    pub(crate) policy: RetryPolicy,
    pub(crate) breaker: Option<CircuitBreaker>,
}

impl Shape {
    pub(crate) fn draw(random: &mut Random, has_keys: bool, policy: RetryPolicy) -> Self {
        let per_key = has_keys.then(|| [1, 1, 2, 3][random.below(4) as usize]);
        Self {
            workers: per_key.unwrap_or(0) + 1 + random.below(4) as usize,
            batch_size: if random.percent(35) { 2 + random.below(6) as usize } else { 1 },
            batch_wait: random.millis(2_000),
            per_key,
            in_place: per_key == Some(1) && random.percent(70),
            policy,
            breaker: None,
        }
    }

    pub(crate) fn start(
        &self,
        source: Arc<dyn MessageSource>,
        ready: watch::Receiver<bool>,
        program: &Arc<impl Program>,
        verbose: bool,
    ) -> ConsumerHandle {
        let (program, decider, clock) = (Arc::clone(program), Arc::clone(program), source.clock());
        let start = clock.now();
        if verbose {
            println!("{self:?}");
        }
        // Both kinds of consumer have these methods.
        macro_rules! start {
            ($consumer:expr) => {{
                let mut consumer = $consumer
                    .max_concurrent(self.workers)
                    .retry_policy(self.policy.clone())
                    .readiness(ready)
                    .on_result(move |result, message| decider.on_result(result, message));
                if verbose {
                    consumer = consumer.on_event(move |event| println!("{:?} {event}", clock.now() - start));
                }
                let key =
                    |message: &windlass::Message| message.headers().get("key")?.as_str().map(str::to_owned);
                consumer = match self.per_key {
                    Some(_) if self.in_place => consumer.ordered_by(key),
                    Some(max) => consumer.max_per_key(max, key),
                    None => consumer,
                };
                if let Some(breaker) = &self.breaker {
                    consumer = consumer.circuit_breaker(breaker.clone());
                }
                consumer.start().unwrap()
            }};
        }
        if self.batch_size == 1 {
            return start!(QueueConsumer::with_codec(source, Raw, move |_: Bytes, context: Context| {
                let program = Arc::clone(&program);
                async move { program.handle(&context).await }
            }));
        }
        let handler = move |_: Vec<Bytes>, batch: BatchContext| {
            let program = Arc::clone(&program);
            async move {
                let calls: Vec<_> = batch.contexts().iter().map(|context| program.handle(context)).collect();
                BatchResult::Each(join_all(calls).await)
            }
        };
        start!(
            BatchConsumer::with_codec(source, Raw, handler)
                .max_batch_size(self.batch_size)
                .max_batch_wait(self.batch_wait)
        )
    }
}
