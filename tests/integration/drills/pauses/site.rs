//! The broker of one run: a node or a cluster, which can be paused and restarted.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use fastrand::Rng;
use serde_json::Value;
use windlass::clock::{Clock, SystemClock};

use crate::support::rabbit::{Cluster, Node, Options, Series};
use crate::support::until_some;

/// The greatest age of the numbers in the management API.
pub(crate) const STATISTICS_AGE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Pause {
    /// SIGSTOP holds the broker for 6 to 12 s.
    Stop,
    /// The broker runs a fifth of the time, for 20 to 30 s.
    Throttle,
}

pub(crate) enum Site {
    Node(Box<Node>),
    Cluster(Box<Cluster>),
}

impl Site {
    /// `settings` are further entries for the application `rabbit` in `advanced.config`.
    pub(crate) async fn start(nodes: u64, settings: &[&str]) -> Self {
        // These are RabbitMQ's defaults. The other tests want fresher numbers, which hundreds of queues make expensive.
        let millis = STATISTICS_AGE.as_millis();
        let tick = format!("{{quorum_tick_interval, {millis}}}");
        let settings = [&[&*tick], settings].concat().join(", ");
        let options = Options::new()
            .config(format!("collect_statistics_interval = {millis}"))
            .application(format!("{{rabbit, [{settings}]}}"));
        match nodes {
            1 => Self::Node(Box::new(Node::start(options).await)),
            3 => Self::Cluster(Box::new(Cluster::start(options).await)),
            _ => panic!("the drill runs on 1 or 3 nodes, and not on {nodes}"),
        }
    }

    pub(crate) fn nodes(&self) -> &[Node] {
        match self {
            Self::Node(node) => std::slice::from_ref(node),
            Self::Cluster(cluster) => &cluster.nodes,
        }
    }

    pub(crate) fn describe(&self) -> String {
        let Series(major, minor) = self.nodes()[0].series();
        format!("RabbitMQ {major}.{minor}, nodes: {}", self.nodes().len())
    }

    /// Returns a URL with all nodes. Each replica prefers another one.
    pub(crate) fn url(&self, replica: usize) -> String {
        let mut hosts =
            Vec::from_iter(self.nodes().iter().map(|node| format!("127.0.0.1:{}", node.amqp_port())));
        hosts.rotate_left(replica % self.nodes().len());
        format!("amqp://guest:guest@{}/%2F", hosts.join(","))
    }

    /// Pauses all nodes, or one of them, and calls `meanwhile` at the start. Returns a description of the pause.
    pub(crate) async fn pause(&self, pause: Pause, random: &mut Rng, meanwhile: impl FnOnce()) -> String {
        let one = random.usize(..self.nodes().len());
        let nodes = if random.bool() { self.nodes() } else { &self.nodes()[one..=one] };
        let (stops, stopped, running) = match pause {
            Pause::Stop => (1, random.u64(6_000..=12_000), 0),
            Pause::Throttle => {
                let running = random.u64(100..=500);
                (random.u64(20_000..=30_000) / (5 * running), 4 * running, running)
            }
        };
        let mut meanwhile = Some(meanwhile);
        for _ in 0..stops {
            nodes.iter().for_each(Node::freeze);
            if let Some(meanwhile) = meanwhile.take() {
                meanwhile();
            }
            SystemClock.sleep(Duration::from_millis(stopped)).await;
            nodes.iter().for_each(Node::thaw);
            SystemClock.sleep(Duration::from_millis(running)).await;
        }
        format!("{stops} × {stopped} ms on {} of {} nodes", nodes.len(), self.nodes().len())
    }

    /// See [`Node::slow_down_metadata`].
    pub(crate) async fn slow_down_metadata(&self) {
        for node in self.nodes() {
            node.slow_down_metadata().await;
        }
    }

    /// Shuts each node down gracefully, and starts it again. The first one stays down until `time`.
    pub(crate) async fn restart_not_before(&self, time: Instant) {
        for node in self.nodes() {
            node.ctl(&["shutdown"]).await;
            SystemClock.sleep_until(time).await;
            node.restart().await;
            if let Self::Cluster(cluster) = self {
                cluster.until_whole().await;
            }
        }
    }

    /// Returns true if the virtual host runs on all nodes.
    pub(crate) async fn is_running(&self) -> bool {
        let host = self.get("/api/vhosts/%2F").await;
        self.nodes().iter().all(|node| host["cluster_state"][node.name()] == "running")
    }

    /// Returns the name, the type and the number of messages of each queue.
    pub(crate) async fn queues(&self) -> Vec<Value> {
        serde_json::from_value(self.get("/api/queues/%2F?columns=name,type,messages").await).unwrap()
    }

    /// Returns the names of the exchanges, without those that each virtual host has.
    pub(crate) async fn exchanges(&self) -> Vec<String> {
        let exchanges = self.get("/api/exchanges/%2F?columns=name&disable_stats=true").await;
        let names = exchanges.as_array().unwrap().iter().map(name_of);
        names.filter(|name| !name.is_empty() && !name.starts_with("amq.")).map(str::to_owned).collect()
    }

    /// Returns the queues that a node has failed to start, and has therefore deleted.
    pub(crate) fn failed_creations(&self) -> BTreeSet<String> {
        let mut queues = BTreeSet::new();
        for node in self.nodes() {
            let log = std::fs::read(node.folder().join("log/node.log")).unwrap();
            let log = String::from_utf8_lossy(&log);
            let failures = log.split("failed to form new cluster '%2F_").skip(1);
            queues.extend(failures.map(|rest| rest.split_once('\'').unwrap().0.to_owned()));
        }
        queues
    }

    /// Deletes a queue as an operator does, without windlass.
    pub(crate) async fn delete_queue(&self, queue: &str) {
        let node = &self.nodes()[0];
        let (status, answer) =
            node.management().request("DELETE", &node.api_path("queues", queue), None).await;
        assert!(matches!(status, 204 | 404), "delete {queue}: {status} {answer}");
    }

    async fn get(&self, path: &str) -> Value {
        let management = self.nodes()[0].management();
        until_some(&format!("the broker answers GET {path}"), || management.try_get(path)).await
    }
}

/// Returns the name of an object in the management API.
pub(crate) fn name_of(object: &Value) -> &str {
    object["name"].as_str().unwrap()
}
