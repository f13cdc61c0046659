//! The work of a client process for one turn.

use std::time::Duration;

use futures::FutureExt;
use serde::{Deserialize, Serialize};
use windlass::Broker;

use crate::consumer;
use crate::drivers::{self, Address, DRIVERS, Driver, Plain};
use crate::meter::Measurement;
use crate::traffic::{Reader, Traffic};
#[cfg(feature = "postgres")]
use crate::workloads::aging;
use crate::workloads::publish::Publishing;
use crate::workloads::{idle, keyed, latency, publish, readers, shared_limit};

/// The argument that turns the bench into a client. The next one is a [`Job`] as JSON.
pub(crate) const FLAG: &str = "--job";

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Task {
    Consume(Traffic),
    /// Publishes the messages of the traffic, to its kind of queue.
    Publish(Publishing, Duration, Traffic),
    /// Publishes this many messages at once.
    Burst {
        count: usize,
        bytes: usize,
    },
    #[cfg(feature = "rabbitmq")]
    Requests(crate::workloads::requests::Case),
    Latency(latency::Pace),
    /// Publishes for the task `Latency` of another process.
    PublishOnDemand,
    /// Times the gaps between the messages of one key, for at most this long.
    KeyLatency(Traffic, Duration),
    /// Publishes messages that pass the backlog, by their keys or their priority, and times their start.
    Overtake(Traffic),
    /// Consumes under a shared limit, until the input ends.
    SharedLimit(Traffic),
    /// Calls `acquire` of a shared limit in several tasks, for this long.
    Acquire(Duration),
    /// Waits for one message on each of this many queues.
    Idle(usize),
    /// Opens several queues, one after the other.
    #[cfg(feature = "kafka")]
    Start,
    /// Counts all queues.
    #[cfg(feature = "kafka")]
    Status,
    Overhead(crate::workloads::overhead::Case),
    Threads(crate::workloads::threads::Case),
    #[cfg(feature = "postgres")]
    Insert {
        traffic: Traffic,
        is_batched: bool,
    },
    #[cfg(feature = "postgres")]
    Aged(aging::Past, aging::Work),
    /// Relays `count` messages from the PostgreSQL at `port`.
    #[cfg(feature = "postgres")]
    Relay {
        port: u16,
        count: usize,
    },
    #[cfg(feature = "bullmq")]
    Outages,
}

impl Task {
    /// Returns true if the client must pass the delay line at any distance, because the line counts its traffic.
    pub(crate) fn is_counted(&self) -> bool {
        match self {
            Self::Idle(_) | Self::Burst { .. } => true,
            #[cfg(feature = "kafka")]
            Self::Status => true,
            _ => false,
        }
    }

    /// Returns true if the measured messages end up in the queue.
    pub(crate) fn fills_queue(&self) -> bool {
        match self {
            Self::Publish(..) | Self::Burst { .. } => true,
            #[cfg(feature = "postgres")]
            Self::Relay { .. } => true,
            _ => false,
        }
    }

    /// Returns the traffic for which the queue is prepared.
    pub(crate) fn traffic(&self) -> Traffic {
        match self {
            Self::Consume(traffic)
            | Self::Publish(_, _, traffic)
            | Self::KeyLatency(traffic, _)
            | Self::Overtake(traffic)
            | Self::SharedLimit(traffic) => *traffic,
            #[cfg(feature = "postgres")]
            Self::Insert { traffic, .. } => *traffic,
            #[cfg(feature = "postgres")]
            Self::Aged(_, work) => work.empty_queue(),
            _ => Traffic::EMPTY,
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) driver: String,
    pub(crate) is_plain: bool,
    pub(crate) has_logger: bool,
    pub(crate) address: Address,
    pub(crate) queue: String,
    pub(crate) task: Task,
}

impl Job {
    pub(crate) async fn run(&self) -> Measurement {
        if self.has_logger {
            // The standard output carries the measurement.
            tracing_subscriber::fmt().with_writer(std::io::sink).init();
        }
        let measurement = match self.task {
            Task::Consume(traffic) => match traffic.reader {
                Reader::Consumer | Reader::BatchConsumer => consumer::run(self, traffic).boxed_local(),
                Reader::Forward => readers::run_forward(self, traffic).boxed_local(),
                Reader::Deliveries | Reader::Payloads => readers::run_loop(self, traffic).boxed_local(),
            },
            Task::Publish(publishing, time, _) => publish::run(self, publishing, time).boxed_local(),
            Task::Burst { count, bytes } => publish::run_burst(self, count, bytes).boxed_local(),
            #[cfg(feature = "rabbitmq")]
            Task::Requests(case) => crate::workloads::requests::run(self, case).boxed_local(),
            Task::Latency(pace) => latency::run(self, pace).boxed_local(),
            Task::PublishOnDemand => latency::publish_on_demand(self).boxed_local(),
            Task::KeyLatency(traffic, time) => keyed::run_latency(self, traffic, time).boxed_local(),
            Task::Overtake(traffic) => keyed::run_backlog(self, traffic).boxed_local(),
            Task::SharedLimit(traffic) => shared_limit::run(self, traffic).boxed_local(),
            Task::Acquire(time) => shared_limit::run_acquire(self, time).boxed_local(),
            Task::Idle(queues) => idle::run(self, queues).boxed_local(),
            #[cfg(feature = "kafka")]
            Task::Start => crate::workloads::clients::run_start(self).boxed_local(),
            #[cfg(feature = "kafka")]
            Task::Status => crate::workloads::clients::run_status(self).boxed_local(),
            Task::Overhead(case) => crate::workloads::overhead::run(self.is_plain, case).boxed_local(),
            Task::Threads(case) => crate::workloads::threads::run(case).boxed_local(),
            #[cfg(feature = "postgres")]
            Task::Insert { traffic, is_batched } => {
                crate::workloads::batches::run(self, traffic, is_batched).boxed_local()
            }
            #[cfg(feature = "postgres")]
            Task::Aged(past, work) => aging::run(self, past, work).boxed_local(),
            #[cfg(feature = "postgres")]
            Task::Relay { port, count } => crate::workloads::relay::run(self, port, count).boxed_local(),
            #[cfg(feature = "bullmq")]
            Task::Outages => crate::workloads::outages::run().boxed_local(),
        };
        measurement.await
    }

    pub(crate) fn driver(&self) -> &'static Driver {
        DRIVERS.iter().find(|driver| driver.name == self.driver).expect("the client has this broker")
    }

    /// Connects with windlass. The memory broker is in this process, so its queue is filled here.
    pub(crate) async fn open(&self) -> Broker {
        let broker = windlass::open(&self.address.url).await.unwrap();
        if self.driver().start.is_none() {
            drivers::create(&broker, &self.queue, self.task.traffic()).await;
        }
        broker
    }

    /// Connects with the plain client.
    pub(crate) async fn connect(&self, queue: &str) -> Box<dyn Plain> {
        let connect = self.driver().connect.expect("the broker has a plain client");
        connect(self.address.clone(), queue.to_owned()).await
    }
}
