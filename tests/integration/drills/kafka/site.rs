//! One cluster, and a service for each kind of group member. They all live through the same event.
//!
//! Each service runs the same script on its own thread, so that it has its own log.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use futures::future::join_all;
use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication};
use tokio::sync::{Mutex, watch};
use windlass::clock::{Clock, SystemClock};
use windlass::{Broker, ConsumerHandle};

use crate::drill::{Drill, Load};
use crate::support::kafka::Kafka;
use crate::support::kafka::cluster::Cluster;
use crate::support::ledger::Ledger;
use crate::support::{Logs, log_to, until, until_at_most};

/// The name of each service, which is also that of its group, and the parameters of its members.
const MEMBERS: [(&str, &str); 4] = [
    ("classic", "group.protocol=classic"),
    ("classic-static", "group.protocol=classic&group.instance.id=first"),
    ("consumer", "group.protocol=consumer"),
    ("consumer-static", "group.protocol=consumer&group.instance.id=first"),
];

/// The parts that the brokers have at the start of a drill.
#[derive(Clone, Copy)]
pub(super) enum Role {
    /// Coordinates all groups.
    Coordinator,
    /// Leads all queues. The topics for retries have leaders on each broker.
    Leader,
    Follower,
}

pub(super) struct Site {
    pub(super) cluster: Cluster,
    coordinator: usize,
    /// The number of events for which each service is ready. One that has ended is ready for all.
    arrivals: watch::Sender<[usize; MEMBERS.len()]>,
    finished_events: Mutex<usize>,
}

/// Runs a script in each service, on brokers with these settings. Returns the text for README.md, on which all agree.
pub(super) async fn run(settings: &str, script: impl AsyncFn(&Service<'_>) -> String + Sync) -> String {
    // Several clusters at once would starve each other.
    static TURN: Mutex<()> = Mutex::const_new(());
    let _turn = TURN.lock().await;
    let site = Site::new(settings).await;
    let seen = thread::scope(|scope| {
        let (site, script) = (&site, &script);
        let spawn = |index: usize| {
            let thread = thread::Builder::new().name(MEMBERS[index].0.into());
            thread.spawn_scoped(scope, move || site.serve(index, script)).unwrap()
        };
        std::array::from_fn::<_, { MEMBERS.len() }, _>(spawn).map(|thread| thread.join().unwrap())
    });
    let results = Vec::from_iter(MEMBERS.iter().map(|member| member.0).zip(&seen));
    assert!(seen.iter().all(|each| each.is_some() && *each == seen[0]), "{results:?}");
    seen[0].clone().unwrap()
}

/// Returns the queues of the drills in all services.
pub(super) fn queues() -> [String; MEMBERS.len()] {
    MEMBERS.map(|(name, _)| format!("orders-{name}"))
}

impl Site {
    async fn new(settings: &str) -> Self {
        let cluster = Cluster::start(|_| format!("offsets.topic.num.partitions=1\n{settings}")).await;
        let coordinator = cluster.nodes[0].leader("__consumer_offsets").await;
        let coordinator = cluster.nodes.iter().position(|node| node.id() == coordinator).unwrap();
        let site =
            Self { cluster, coordinator, arrivals: Default::default(), finished_events: Mutex::new(0) };
        let replicas = [Role::Leader, Role::Follower, Role::Coordinator].map(|role| site.node(role).id());
        let (queues, partitions) = (queues(), [&replicas[..]; 2]);
        let topics =
            queues.each_ref().map(|queue| NewTopic::new(queue, 2, TopicReplication::Variable(&partitions)));
        let admin = site.node(Role::Leader).admin();
        for created in admin.create_topics(&topics, &AdminOptions::new()).await.unwrap() {
            created.unwrap();
        }
        site.until_known(&queues[MEMBERS.len() - 1]).await;
        join_all(MEMBERS.map(|(name, _)| site.create_queues(name))).await;
        site
    }

    async fn create_queues(&self, group: &str) {
        let broker = self.node(Role::Leader).open(group).await;
        broker.create_queues([format!("orders-{group}"), format!("refunds-{group}")]).await.unwrap();
        broker.close().await.unwrap();
        for queue in ["orders", "refunds"] {
            self.until_known(&format!("{queue}-{group}.{group}.dlq")).await;
        }
    }

    /// Waits until each broker knows a topic, and so all earlier ones.
    async fn until_known(&self, topic: &str) {
        join_all(self.cluster.nodes.iter().map(|node| node.leader(topic))).await;
    }

    /// Returns `None` if the script fails. The other services go on, so a run shows which kinds of members have a fault.
    fn serve(&self, index: usize, script: &impl AsyncFn(&Service<'_>) -> String) -> Option<String> {
        let (name, logs) = (MEMBERS[index].0, Logs::default());
        let _guard = log_to(logs.clone());
        let queue = queues()[index].clone();
        let service = Service { site: self, index, name, queue, logs, events: AtomicUsize::new(0) };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let seen = catch_unwind(AssertUnwindSafe(|| runtime.block_on(script(&service))));
        self.arrivals.send_modify(|arrivals| arrivals[index] = usize::MAX);
        seen.inspect_err(|_| println!("the log of {name}:\n{}", service.logs.text())).ok()
    }

    pub(super) fn node(&self, role: Role) -> &Kafka {
        &self.cluster.nodes[(self.coordinator + role as usize) % 3]
    }

    /// Starts these brokers again, and waits until the cluster works.
    pub(super) async fn restart(&self, roles: &[Role]) {
        join_all(roles.iter().map(|role| self.node(*role).server.restart())).await;
        self.until_whole().await;
    }

    pub(super) async fn until_whole(&self) {
        for node in &self.cluster.nodes {
            node.until_in_sync(3).await;
        }
        self.node(Role::Follower).has_commit("none", "none").await;
    }

    /// Waits until two brokers have taken over from the third, which is not the follower.
    pub(super) async fn until_replaced(&self) {
        self.node(Role::Follower).until_in_sync(2).await;
        self.node(Role::Follower).has_commit("none", "none").await;
    }
}

pub(super) struct Service<'a> {
    pub(super) site: &'a Site,
    index: usize,
    pub(super) name: &'static str,
    pub(super) queue: String,
    pub(super) logs: Logs,
    events: AtomicUsize,
}

impl Service<'_> {
    /// Returns a URL. `parameters` is empty, or starts with `&`.
    pub(super) fn url(&self, parameters: &str) -> String {
        let (hosts, (name, member)) = (self.site.cluster.hosts(), MEMBERS[self.index]);
        format!("kafka://{hosts}?group={name}&client.id={name}&{member}{parameters}")
    }

    pub(super) fn is_classic(&self) -> bool {
        self.name.starts_with("classic")
    }

    /// Waits until all services are at this step, and until one of them has run the event.
    pub(super) async fn once(&self, event: impl Future<Output = ()>) {
        let number = self.events.fetch_add(1, Ordering::Relaxed) + 1;
        self.site.arrivals.send_modify(|arrivals| arrivals[self.index] = number);
        let mut arrivals = self.site.arrivals.subscribe();
        drop(arrivals.wait_for(|arrivals| arrivals.iter().all(|each| *each >= number)).await);
        let mut finished = self.site.finished_events.lock().await;
        if *finished < number {
            let start = SystemClock.now();
            event.await;
            println!("step {number} took {:.1?}", SystemClock.now() - start);
            *finished = number;
        }
    }

    /// Returns when messages flow in all services.
    pub(super) async fn start(&self, parameters: &str, load: Load) -> (Drill, SecondQueue) {
        let drill = Drill::start_on(&self.url(parameters), &self.queue, &self.logs, load).await;
        let second = SecondQueue::start(&drill, format!("refunds-{}", self.name)).await;
        self.once(self.site.until_whole()).await;
        (drill, second)
    }
}

/// A quiet queue of the same service.
pub(super) struct SecondQueue {
    broker: Broker,
    name: String,
    ledger: Ledger,
    consumer: ConsumerHandle,
}

impl SecondQueue {
    async fn start(drill: &Drill, name: String) -> Self {
        let (broker, ledger) = (drill.broker.clone(), Ledger::default());
        let consumer = ledger.consume(&broker, &name).await;
        let queue = Self { broker, name, ledger, consumer };
        queue.check().await;
        queue
    }

    /// Checks that a new message is handled.
    pub(super) async fn check(&self) {
        let count = self.ledger.count();
        let publish = async || self.broker.publish(&self.name, count.to_string()).await.is_ok();
        until("a message for the second queue is confirmed", publish).await;
        let is_handled = async || (self.ledger.count() > count).then_some(());
        let handled = until_at_most(Duration::from_secs(60), is_handled).await;
        assert!(handled.is_some(), "the second queue has stopped: {:?}", self.consumer.health());
    }

    /// Checks that the queue commits again. Its group member recovers separately from that of the drill, and records
    /// arrive meanwhile. If it asks a frozen broker for its coordinator, it waits for 12 s, which outlasts a shutdown.
    async fn check_commits(&self) {
        self.check().await;
        let is_committed = async || self.broker.stats(&self.name).await.ok().filter(|stats| stats.ready == 0);
        let committed = until_at_most(Duration::from_secs(60), is_committed).await;
        assert!(committed.is_some(), "the second queue no longer commits: {:?}", self.consumer.health());
    }

    /// Finishes the drill, and checks that this queue has outlasted both the event and the other consumer.
    pub(super) async fn finish(self, drill: Drill) -> String {
        let seen = drill.finish().await;
        self.check_commits().await;
        self.check().await;
        let report = self.consumer.stop().await;
        assert!(report.error.is_none(), "{report:?}");
        assert_eq!(self.broker.stats(&self.name).await.unwrap().ready, 0, "the last commit is missing");
        seen
    }
}
