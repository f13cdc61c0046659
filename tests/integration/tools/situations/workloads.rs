//! Runs healthy and broken services for an hour, and checks which of them raise a critical alert.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use windlass::backoff::Backoff;
use windlass::clock::ControlledClock;
use windlass::codec::Raw;
use windlass::consumer::{Progress, RetryPolicy, StallReason};
use windlass::memory::MemoryBroker;
use windlass::overview::{Overview, QueueMetrics};
use windlass::{Broker, ConsumerHandle, Context, HandlerError, QueueConsumer};

use super::alerts::Recording;
use super::table::has_counters;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Workload {
    OneBadMessage,
    OneBadMessageWithBackoff,
    OneSlowBadMessageWithBackoff,
    PostponedOnce,
    PostponedEachMinute,
    RateLimited,
    LongJobs,
    BusyOutage,
    QuietOutage,
    Hung,
    OneHungCall,
    NoConsumer,
}

impl Workload {
    const ALL: [Self; 12] = [
        Self::OneBadMessage,
        Self::OneBadMessageWithBackoff,
        Self::OneSlowBadMessageWithBackoff,
        Self::PostponedOnce,
        Self::PostponedEachMinute,
        Self::RateLimited,
        Self::LongJobs,
        Self::BusyOutage,
        Self::QuietOutage,
        Self::Hung,
        Self::OneHungCall,
        Self::NoConsumer,
    ];

    fn queue(self) -> String {
        format!("{self:?}")
    }

    /// Returns the number of messages that are published before a scrape. There are four scrapes a minute.
    fn arrivals(self, scrape: usize) -> usize {
        match self {
            Self::BusyOutage => 7 + scrape % 2,
            Self::QuietOutage | Self::Hung => usize::from(scrape.is_multiple_of(4)),
            Self::LongJobs => usize::from(scrape.is_multiple_of(40)),
            _ if scrape > 0 => 0,
            Self::PostponedOnce | Self::PostponedEachMinute | Self::RateLimited => 50,
            _ => 1,
        }
    }

    fn replicas(self) -> usize {
        match self {
            Self::NoConsumer => 0,
            Self::QuietOutage => 3,
            _ => 1,
        }
    }

    /// Returns true if Prometheus also scrapes the consumer. For the others, the queue metrics must be enough.
    fn has_consumer_metrics(self) -> bool {
        matches!(self, Self::PostponedEachMinute | Self::RateLimited | Self::LongJobs | Self::OneHungCall)
    }

    async fn handle(self, context: Context) -> Result<(), HandlerError> {
        match self {
            Self::RateLimited => {}
            Self::LongJobs => context.clock().sleep(10 * MINUTE).await,
            Self::Hung | Self::OneHungCall => context.clock().sleep(DAY).await,
            Self::PostponedOnce => return Err(HandlerError::later(HOUR)),
            Self::PostponedEachMinute => return Err(HandlerError::later(MINUTE)),
            Self::OneSlowBadMessageWithBackoff => {
                context.clock().sleep(MINUTE).await;
                return Err(HandlerError::failed("the warehouse does not answer"));
            }
            _ => return Err(HandlerError::failed("the warehouse refuses")),
        }
        Ok(())
    }
}

struct Replica {
    workload: Workload,
    handle: ConsumerHandle,
    outcomes: Arc<Mutex<BTreeMap<&'static str, u64>>>,
}

impl Replica {
    async fn start(broker: &Broker, workload: Workload) -> Self {
        // As in a service that has run for a while.
        let outcomes = Arc::new(Mutex::new(BTreeMap::from([("done", 1)])));
        let counted = Arc::clone(&outcomes);
        let source = broker.source(&workload.queue()).await.unwrap();
        let consumer = QueueConsumer::with_codec(source, Raw, move |_: Bytes, context: Context| {
            workload.handle(context)
        })
        .on_event(move |event| *counted.lock().unwrap().entry(event.outcome.name()).or_default() += 1);
        let consumer = match workload {
            Workload::OneBadMessageWithBackoff | Workload::OneSlowBadMessageWithBackoff => {
                consumer.retry_policy(RetryPolicy::backoff(Backoff::new(Duration::from_secs(1)), u32::MAX))
            }
            Workload::RateLimited => consumer.rate_limit(1, 40 * MINUTE),
            Workload::LongJobs => consumer.max_concurrent(1).timeout(20 * MINUTE),
            _ => consumer,
        };
        Self { workload, handle: consumer.start().unwrap(), outcomes }
    }

    /// Imitates the exporter of a service. It leaves out the stalls that raise their own alert.
    fn metrics(&self) -> String {
        let queue = self.workload.queue();
        let mut lines = Vec::new();
        for (outcome, count) in self.outcomes.lock().unwrap().iter() {
            lines.push(format!(
                "windlass_messages_total{{queue=\"{queue}\",outcome=\"{outcome}\"}} {count}\n"
            ));
        }
        if matches!(self.handle.progress(), Progress::Stalled(stall) if stall.reason == StallReason::RateLimit)
        {
            lines.push(format!("windlass_consumers_stalled{{queue=\"{queue}\",reason=\"rate_limit\"}} 1\n"));
        }
        lines.concat()
    }
}

async fn record(name: &str) -> Recording {
    let clock = ControlledClock::new();
    let broker = MemoryBroker::with_clock(clock.clone()).like(name).unwrap().broker();
    let mut replicas = Vec::new();
    for workload in Workload::ALL {
        broker.create_queue(&workload.queue()).await.unwrap();
        for _ in 0..workload.replicas() {
            replicas.push(Replica::start(&broker, workload).await);
        }
    }
    let metrics = QueueMetrics::new(Overview::new(&broker).queues(Workload::ALL.map(Workload::queue)));
    let mut recording = Recording::default();
    for scrape in 0..300 {
        for workload in Workload::ALL {
            for _ in 0..workload.arrivals(scrape) {
                broker.publish(&workload.queue(), "{}").await.unwrap();
            }
        }
        clock.advance(Recording::INTERVAL).await;
        let mut text = metrics.render().await;
        let scraped = replicas.iter().filter(|replica| replica.workload.has_consumer_metrics());
        text.extend(scraped.map(Replica::metrics));
        recording.add(&text);
    }
    recording
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn only_broken_services_raise_a_critical_alert() {
    // The other imitations have the counters of the first, or lack them like the second.
    for name in ["postgres", "sqs"] {
        let recording = record(name).await;
        let mut checks = Vec::new();
        for workload in Workload::ALL {
            let alert = match (workload, has_counters(name)) {
                (Workload::NoConsumer, _) => "WindlassQueueWithoutConsumer",
                (
                    Workload::BusyOutage | Workload::QuietOutage | Workload::Hung | Workload::OneHungCall,
                    true,
                ) => "WindlassQueueStuck",
                // Without counters, only the consumers can report these.
                (
                    Workload::BusyOutage | Workload::QuietOutage | Workload::Hung | Workload::OneHungCall,
                    false,
                ) => {
                    continue;
                }
                _ => {
                    checks.push(recording.never_critical(&workload.queue()));
                    continue;
                }
            };
            checks.push(recording.keeps_firing(&workload.queue(), alert));
        }
        recording.run(&format!("workloads-{name}"), checks).await;
    }
}
