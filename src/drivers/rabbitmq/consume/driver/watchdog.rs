//! Notices that a quorum queue has lost its majority, and leaves a node that is cut off from its cluster.
//!
//! A node without the majority keeps its clients, and reports the last numbers that it knows, so its queues look empty.
//! When a consumer has been idle for a while, a task therefore sends a *probe*: a `basic.get` on a separate connection,
//! which only a majority can answer.
//!
//! | own node | other nodes | own node again | result |
//! |---|---|---|---|
//! | answers, or the probe is inconclusive | not asked | not asked | nothing |
//! | silent | any | answers, or the consumer's progress has changed | nothing |
//! | silent | one answers | no answer | the source moves to another node |
//! | silent | none answers | no answer | `is_silent`: fetches that find no message fail |
//!
//! The *credit* is the number of further messages that the broker may push. The *progress* is a value that changes with
//! each delivery and each new consumer.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::RabbitDriver;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::probes::{Probe, ProbeResult};
use crate::drivers::rabbitmq::consume::subscription::{Slot, Subscription};
use crate::drivers::rabbitmq::inspect::profile::Kind;
use crate::error::{Escaped, Result};
use crate::network::url::Address;

/// The time without a delivery after which the queue is probed.
const INTERVAL: Duration = Duration::from_secs(5);

/// The interval at which the consumer's progress is read, and the pause between the probes of a silent queue.
const TICK: Duration = Duration::from_secs(1);

impl RabbitDriver {
    /// Begins to probe the queue, if the source can move to another node. A classic queue lives on one node, and has no
    /// majority to lose.
    pub(super) fn start_watchdog(&self) -> Result<()> {
        let (host, mode) = self.on_open(|open| (Arc::clone(open.channel.host()), open.planner.mode()))?;
        let (setup, other_hosts) = (self.setup(), self.client.consuming().hosts_except(&host));
        // A queue with a single active consumer refuses probes. Its majority activates another consumer instead.
        let may_be_single = mode.is_fixed() && setup.profile.may_be_single();
        if setup.profile.kind != Kind::Classic && !may_be_single && !other_hosts.is_empty() {
            let watchdog = Watchdog {
                client: Arc::clone(&self.client),
                queue: self.queue.clone(),
                host,
                other_hosts,
                slot: Arc::downgrade(&self.slot),
                changing: Arc::clone(&self.changing),
            };
            let task = AbortOnDropHandle::new(tokio::spawn(watchdog.run()));
            self.state().watchdog = Some(task);
        }
        Ok(())
    }

    pub(super) fn stop_watchdog(&self) {
        self.state().watchdog = None;
    }
}

/// The task for one channel. The driver aborts it before it opens another channel, and when it closes.
struct Watchdog {
    client: Arc<Client>,
    queue: String,
    /// The node of the source.
    host: Arc<Address>,
    other_hosts: Vec<Address>,
    slot: Weak<Mutex<Slot>>,
    /// The lock of the driver for changes of its consumer.
    changing: Arc<tokio::sync::Mutex<()>>,
}

impl Watchdog {
    /// Marks the subscription while its queue does not answer. Closes it if the queue answers on another node.
    ///
    /// The queue counts as silent only if a second probe on the own node fails, too, and the consumer has received nothing
    /// since before the first.
    async fn run(self) {
        let (mut own, mut is_silent) = (self.probe(&self.host), false);
        loop {
            // While the queue is silent, the probes go on without waiting for an idle consumer. The source may have
            // stopped its consumer after the error, and `is_silent` would then never be cleared.
            let before = if is_silent { self.waiting() } else { self.until_idle().await };
            is_silent = false;
            if self.keeping_order(own.ask()).await == ProbeResult::Silent {
                let others = self.other_hosts.iter().map(async |host| self.probe(host).ask().await);
                let works_elsewhere =
                    self.keeping_order(join_all(others)).await.contains(&ProbeResult::Works);
                // An election may have ended meanwhile.
                is_silent =
                    self.keeping_order(own.ask()).await != ProbeResult::Works && self.waiting() == before;
                if is_silent && works_elsewhere {
                    return self.leave();
                }
            }
            self.with(|open| open.is_silent = is_silent);
            if is_silent {
                SystemClock.sleep(TICK).await;
            }
        }
    }

    /// Runs probes. An ordered source gets no new credit meanwhile, by an ack or by another consumer.
    ///
    /// A probe finds no message while the consumer has credit, but a burst can use that up just before the probe
    /// arrives. The probe then takes the next message, and holds it for a round trip. With new credit, later ones would
    /// overtake it.
    async fn keeping_order<T>(&self, probes: impl Future<Output = T>) -> T {
        if self.with(|open| open.planner.keeps_order()) != Some(true) {
            return probes.await;
        }
        let _guard = self.changing.lock().await;
        self.with(|open| open.acks.are_withheld = true);
        let results = probes.await;
        self.with(Subscription::resume_acks);
        results
    }

    fn probe(&self, host: &Address) -> Probe<'_> {
        self.client.probes().of(host, &self.queue)
    }

    fn with<T>(&self, work: impl FnOnce(&mut Subscription) -> T) -> Option<T> {
        self.slot.upgrade()?.lock().open().map(work)
    }

    /// Returns the progress of the consumer, if the broker may push a message to it.
    fn waiting(&self) -> Option<(u64, u64)> {
        self.with(|open| open.progress().filter(|_| open.credit() > 0))?
    }

    /// Waits until the consumer has waited for an [`INTERVAL`], and returns its progress.
    async fn until_idle(&self) -> Option<(u64, u64)> {
        let (mut before, mut since) = (None, SystemClock.now());
        loop {
            let (progress, now) = (self.waiting(), SystemClock.now());
            if progress.is_none() || progress != before {
                (before, since) = (progress, now);
            } else if after(since, INTERVAL) <= now {
                return progress;
            }
            SystemClock.sleep(TICK).await;
        }
    }

    fn leave(&self) {
        tracing::warn!(
            target: LOG, queue = self.queue, host = %Escaped(&self.host),
            "the queue is not responding on the current node, which may be cut off from its cluster; \
             switching to another node automatically"
        );
        self.client.publisher().leave(&self.host, |_| true);
        self.client.consuming().leave(&self.host);
        if let Some(slot) = self.slot.upgrade() {
            slot.lock().close();
        }
    }
}
