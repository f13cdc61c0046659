//! Runs the replicas and their traffic, and restarts a replica that the poison message has aborted.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use windlass::Broker;
use windlass::clock::{Clock, SystemClock};

use super::journal::{Journal, SharedJournal};
use super::replica::{Replica, ReplicaId};
use super::service::QUEUES;
use super::site::Site;
use super::traffic::{self, Traffic};
use crate::support::LIMIT;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Fleet {
    pub(super) broker: Broker,
    url: String,
    journal: SharedJournal,
    replicas: BTreeMap<ReplicaId, Replica>,
    last_id: ReplicaId,
    traffic: Option<Traffic>,
    started_at: Instant,
}

impl Fleet {
    /// Creates the queues, and starts the traffic and one replica.
    pub(super) async fn start(site: &Site) -> Self {
        let broker = windlass::open(&site.url).await.unwrap();
        for queue in QUEUES {
            broker.create_queue(queue).await.unwrap();
        }
        let mut fleet = Self {
            broker,
            url: site.url.clone(),
            journal: SharedJournal::default(),
            replicas: BTreeMap::new(),
            last_id: 0,
            traffic: None,
            started_at: SystemClock.now(),
        };
        fleet.start_traffic();
        fleet.add();
        fleet.expect_work("the start").await;
        fleet
    }

    pub(super) fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock().unwrap()
    }

    pub(super) fn ids(&self) -> Vec<ReplicaId> {
        self.replicas.keys().copied().collect()
    }

    pub(super) fn add(&mut self) -> ReplicaId {
        self.last_id += 1;
        self.insert(Replica::start(self.last_id, &self.url, Arc::clone(&self.journal)));
        self.last_id
    }

    pub(super) fn insert(&mut self, replica: Replica) {
        self.replicas.insert(replica.id, replica);
    }

    pub(super) fn remove(&mut self, id: ReplicaId) -> Replica {
        self.replicas.remove(&id).unwrap()
    }

    pub(super) fn start_traffic(&mut self) {
        self.traffic = Some(Traffic::start(self.broker.clone(), Arc::clone(&self.journal)));
    }

    /// Publishes `count` further messages to each queue at once.
    pub(super) async fn add_backlog(&self, count: usize) {
        traffic::publish(&self.broker, &self.journal, count).await;
    }

    /// Ends the traffic, and waits until all of it is handled.
    pub(super) async fn drain(&mut self) {
        if let Some(traffic) = self.traffic.take() {
            traffic.stop().await;
        }
        self.until("no message is left", |journal| journal.unhandled_before(SystemClock.now()).is_empty())
            .await;
    }

    /// Waits until all healthy messages so far are handled, and each replica has handled a new one from each queue.
    pub(super) async fn expect_work(&mut self, event: &str) {
        self.expect_work_from(SystemClock.now(), event).await;
    }

    pub(super) async fn expect_work_from(&mut self, time: Instant, event: &str) {
        for queue in QUEUES {
            let what = format!("each replica gets work from {queue} after {event}");
            self.supervise_until(&what, |fleet| {
                fleet.replicas.keys().all(|id| fleet.journal().has_work_after(*id, queue, time))
            })
            .await;
        }
        let what = format!("the earlier messages are handled after {event}");
        self.until(&what, |journal| journal.unhandled_before(time).is_empty()).await;
        let crashes = self.journal().poisoned.len();
        println!(
            "{:.1?}, {crashes} crashes: all replicas work after {event}",
            SystemClock.now() - self.started_at
        );
    }

    /// Waits until a faulty message is handled after its repair.
    pub(super) async fn until_handled(&mut self, id: &str) {
        self.until(&format!("the message `{id}` is handled"), |journal| journal.repaired.contains(id)).await;
    }

    /// Each crash has its own timeout, because it costs a lease.
    pub(super) async fn until_crashes(&mut self, count: usize) {
        for crash in 1..=count {
            self.until(&format!("crash {crash}"), |journal| journal.poisoned.len() >= crash).await;
        }
    }

    pub(super) async fn until(&mut self, what: &str, is_done: impl Fn(&Journal) -> bool) {
        self.supervise_until(what, |fleet| is_done(&fleet.journal())).await;
    }

    async fn supervise_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let start = SystemClock.now();
        while !is_done(self) {
            assert!(
                SystemClock.now() < start + LIMIT,
                "not within {LIMIT:?}: {what}; unhandled since then: {:?}",
                self.journal().unhandled_before(start)
            );
            assert!(!self.traffic.as_ref().is_some_and(Traffic::has_failed), "a publish has failed");
            self.restart_crashed();
            SystemClock.sleep(POLL_INTERVAL).await;
        }
    }

    fn restart_crashed(&mut self) {
        for id in self.ids() {
            if self.replicas[&id].has_ended() {
                assert!(self.journal().poisoned.contains(&id), "replica {id} has ended by itself");
                self.remove(id);
                self.add();
            }
        }
    }
}
