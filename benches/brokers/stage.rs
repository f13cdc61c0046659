//! Runs the turns of a workload on one server, at one distance.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use windlass::Broker;

use crate::delay_line::DelayLine;
use crate::drivers::{Address, Driver, Server};
use crate::job::{Job, Task};
use crate::meter::Measurement;
use crate::options::Options;
use crate::side::Side;
use crate::support::{until, until_some};
use crate::traffic::Order;

/// A server, and the delay line in front of it.
pub(crate) struct Host {
    pub(crate) server: Box<dyn Server>,
    pub(crate) line: DelayLine,
}

impl Host {
    /// Returns `None` for the memory broker.
    pub(crate) async fn start(driver: &Driver) -> Option<Self> {
        let (start, line) = (driver.start?, DelayLine::bind());
        let server = start(line.port()).await;
        line.forward_to(server.port_behind_line());
        Some(Self { server, line })
    }

    /// Connects without the delay line, to prepare and inspect a queue.
    pub(crate) async fn open(&self, queue: &str) -> Broker {
        let url = self.server.url(self.server.port(), queue);
        until_some("the server is ready", async || windlass::open(&url).await.ok()).await
    }

    /// Deletes the queue of a turn whose clients have ended.
    pub(crate) async fn tear_down(&self, broker: Broker, queue: &str) {
        self.server.delete(&broker, queue).await;
        broker.close().await.unwrap();
        self.server.clean_up();
    }
}

pub(crate) struct Stage<'a> {
    pub(crate) driver: &'static Driver,
    pub(crate) host: Option<&'a Host>,
    pub(crate) round_trip: Duration,
    pub(crate) workload: &'static str,
    pub(crate) options: &'a Options,
}

impl<'a> Stage<'a> {
    pub(crate) fn new(
        driver: &'static Driver,
        host: Option<&'a Host>,
        round_trip: Duration,
        workload: &'static str,
        options: &'a Options,
    ) -> Self {
        if let Some(host) = host {
            host.line.set_round_trip(round_trip);
        }
        Self { driver, host, round_trip, workload, options }
    }

    /// Returns windlass, and if the options ask for them, the same with a logger and its baseline.
    pub(crate) fn versions(&self) -> Vec<Side> {
        let logged = self.options.has_logger.then_some(Side::Logged);
        let baseline = self.options.baseline.clone().map(Side::Baseline);
        [Side::Windlass].into_iter().chain(logged).chain(baseline).collect()
    }

    /// Returns the versions of windlass, and the plain client.
    pub(crate) fn sides(&self) -> Vec<Side> {
        let has_plain = self.driver.connect.is_some() && !self.options.is_alone;
        self.versions().into_iter().chain(has_plain.then_some(Side::Plain)).collect()
    }

    pub(crate) fn sides_and_peers(&self) -> Vec<Side> {
        self.sides().into_iter().chain(self.peers()).collect()
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = Side> {
        self.options.peers(self.driver, self.workload).iter().copied().map(Side::Peer)
    }

    /// Runs each entry in alternating turns. Returns the measurements of each entry.
    pub(crate) async fn alternate(&self, entries: &[(Side, Task)], turns: usize) -> Vec<Vec<Measurement>> {
        let mut results = vec![Vec::new(); entries.len()];
        for turn in 0..turns {
            // The order changes with each turn, because a server can slow down as it ages.
            for index in (0..entries.len()).map(|index| (index + turn) % entries.len()) {
                let (side, task) = &entries[index];
                results[index].push(self.turn(side, *task).await);
            }
        }
        results
    }

    /// Runs the same task on each side, in alternating turns.
    pub(crate) async fn compare(&self, sides: &[Side], task: Task, turns: usize) -> Vec<Vec<Measurement>> {
        self.alternate(&Vec::from_iter(sides.iter().map(|side| (side.clone(), task))), turns).await
    }

    /// Runs a task on a new queue.
    pub(crate) async fn turn(&self, side: &Side, task: Task) -> Measurement {
        let job = self.job(side, task);
        let Some(host) = self.host else { return side.spawn(&job, 0).finish().await };
        if let Side::Peer(_) = side {
            let measurement = side.spawn(&job, host.server.port()).finish().await;
            host.server.clean_up();
            return measurement;
        }
        let broker = host.open(&job.queue).await;
        host.server.create(&broker, &job.queue, task.traffic()).await;
        let measurement = side.spawn(&job, host.server.port()).finish().await;
        if task.fills_queue() {
            let published = (measurement.warm_up + measurement.messages) as u64;
            let has_all = async || broker.stats(&job.queue).await.unwrap().ready == published;
            until("the queue has all published messages", has_all).await;
        }
        host.tear_down(broker, &job.queue).await;
        measurement
    }

    /// Describes a task on a queue with a new name.
    pub(crate) fn job(&self, side: &Side, task: Task) -> Job {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let suffix = if task.traffic().order == Order::Fifo { ".fifo" } else { "" };
        let queue = format!("bench-{}{suffix}", NEXT.fetch_add(1, Ordering::Relaxed));
        let (url, port) = self.host.map_or(("memory:".into(), 0), |Host { server, line }| {
            let port =
                if task.is_counted() || !self.round_trip.is_zero() { line.port() } else { server.port() };
            (server.url(port, &queue), port)
        });
        let address = Address { url, port };
        let (is_plain, has_logger) = (*side == Side::Plain, *side == Side::Logged);
        Job { driver: self.driver.name.into(), is_plain, has_logger, address, queue, task }
    }
}
