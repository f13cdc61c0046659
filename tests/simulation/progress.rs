//! Mixes healthy messages with all kinds of bad ones on a working broker, and checks that they finish in time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::consumer::{ConsumerEvent, ConsumerHandle, RetryPolicy};
use windlass::crash_test::__private::Random;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::{Context, HandlerError, Message, QueueConsumer};

const SECOND: Duration = Duration::from_secs(1);

/// The time of the handler for a healthy message, and for a message of the busy key.
const QUICK: Duration = Duration::from_millis(1);
const SLOW: Duration = Duration::from_secs(5);

/// The limit of the prefetch. Some large messages exceed it.
const BYTES: usize = 100_000;

fn header<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
    message.headers().get(name)?.as_str()
}

async fn handle(_: Bytes, context: Context) -> Result<(), HandlerError> {
    match header(context.message(), "kind").unwrap() {
        "failing" => return Err(HandlerError::failed("simulated")),
        "flaky" if context.attempt() == 1 => return Err(HandlerError::failed("simulated")),
        "panicking" => panic!("simulated"),
        "invalid" => return Err(HandlerError::invalid_input("simulated")),
        "busy" => context.clock().sleep(SLOW).await,
        _ => context.clock().sleep(QUICK).await,
    }
    Ok(())
}

struct Mix {
    random: Random,
    clock: ControlledClock,
    queue: MemoryQueue,
    is_ordered: bool,
    per_key: usize,
    in_place: bool,
    /// The time between two calls under the rate limit.
    spacing: Duration,
    /// The time at which each message was published. Its id is the index.
    published: Vec<Instant>,
    finished: Arc<Mutex<Vec<(Message, Instant)>>>,
    /// The longest time that a healthy message may take, with the messages published so far.
    bound: Duration,
    hopeless: usize,
}

/// Runs one simulation, and panics if a healthy message is late, or any message is left.
pub(crate) fn simulate(seed: u64, verbose: bool) {
    crate::block_on(async {
        let mut mix = Mix::new(seed);
        let _consumer = mix.start(verbose);
        for _ in 0..2 + mix.random.below(8) {
            mix.publish_burst();
            if mix.random.percent(40) {
                mix.clock.advance(mix.random.millis(15_000)).await;
            }
        }
        mix.clock.advance(mix.bound).await;
        // On a quiet queue, the remaining bad messages would take much longer.
        for _ in 0..500 {
            if mix.finished.lock().unwrap().len() < mix.published.len() {
                mix.publish("healthy", None, 0);
                mix.clock.advance(SECOND * 10).await;
            }
        }
        mix.check();
    });
}

impl Mix {
    fn new(seed: u64) -> Self {
        let (mut random, clock) = (Random::new(seed), ControlledClock::new());
        let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
        if random.percent(30) {
            queue.set_lease(SECOND * 30);
        }
        let is_ordered = random.percent(70);
        let in_place = is_ordered && random.percent(50);
        let per_key = if random.percent(30) && !in_place { 3 } else { 1 };
        let (published, finished) = (Vec::new(), Arc::default());
        Self {
            random,
            clock,
            queue,
            is_ordered,
            per_key,
            in_place,
            spacing: Duration::ZERO,
            published,
            finished,
            bound: SECOND / 10,
            hopeless: 0,
        }
    }

    fn start(&mut self, verbose: bool) -> ConsumerHandle {
        let (finished, clock, start) = (Arc::clone(&self.finished), self.clock.clone(), self.clock.now());
        let record = move |event: &ConsumerEvent| {
            if verbose {
                println!("{:?} {event} {:?}", clock.now() - start, event.message.headers());
            }
            if event.is_final() {
                finished.lock().unwrap().push((event.message.clone(), clock.now()));
            }
        };
        let mut consumer = QueueConsumer::with_codec(self.queue.source(), Raw, handle)
            .max_concurrent(self.per_key + 1 + self.random.below(7) as usize)
            .max_prefetch_bytes(BYTES)
            .retry_policy(RetryPolicy::delays([SECOND]))
            .on_event(record);
        let key = |message: &Message| header(message, "key").map(str::to_owned);
        if self.in_place {
            consumer = consumer.ordered_by(key);
        } else if self.is_ordered {
            consumer = consumer.max_per_key(self.per_key, key);
        }
        if self.random.percent(30) {
            consumer = consumer.rate_limit(1_000, SECOND);
            self.spacing = SECOND / 1_000;
        }
        consumer.start().unwrap()
    }

    fn publish_burst(&mut self) {
        let kinds = ["healthy", "healthy", "large", "failing", "panicking", "flaky", "invalid", "busy"];
        let kind = kinds[self.random.below(7 + u64::from(self.is_ordered)) as usize];
        let keys = [0, 1, 3, 100][self.random.below(4) as usize];
        for _ in 0..1 + self.random.below(60) {
            let key = if kind == "busy" { Some(0) } else { (keys > 0).then(|| self.random.below(keys)) };
            let size = if kind == "large" { self.random.below(2 * BYTES as u64) as usize } else { 0 };
            self.publish(kind, key, size);
            self.bound += QUICK;
            self.bound += self.spacing * 2;
            self.hopeless += usize::from(matches!(kind, "failing" | "panicking" | "invalid"));
        }
    }

    fn publish(&mut self, kind: &str, key: Option<u64>, size: usize) {
        let mut message = Message::new(vec![0; size]).with_id(self.published.len().to_string());
        if let Some(key) = key {
            message = message.with_header("key", format!("{kind}-{key}"));
        }
        self.queue.publish(message.with_header("kind", kind));
        self.published.push(self.clock.now());
    }

    fn check(&self) {
        let (finished, mut last_of_key) = (self.finished.lock().unwrap(), BTreeMap::new());
        assert_eq!(finished.len(), self.published.len(), "each message must finish once");
        assert_eq!(self.queue.dead_letters().len(), self.hopeless, "dead letters");
        for (message, at) in finished.iter() {
            let (number, kind): (usize, _) =
                (message.id().parse().unwrap(), header(message, "kind").unwrap());
            let (took, is_healthy) = (*at - self.published[number], matches!(kind, "healthy" | "large"));
            let bound = self.bound;
            assert!(!is_healthy || took <= bound, "message {number} took {took:?}, over {bound:?}");
            if let Some(key) = header(message, "key")
                .filter(|_| self.per_key == 1 && (self.in_place || self.is_ordered && is_healthy))
            {
                assert!(last_of_key.insert(key, number) < Some(number), "message {number} was overtaken");
            }
        }
    }
}
