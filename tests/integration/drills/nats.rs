//! The events of NATS: alone, on three nodes, and behind a leaf node.

use serde_json::{Value, json};

use crate::drill::{Drill, LEASE, Load, QUEUE};
use crate::server;
use crate::support::nats::{Cluster, HubAndLeaf, Nats, Plain};
use crate::support::{Logs, Server, until, until_some};
use crate::table::drills;

drills! {
    "NATS", logs;
    long late_start "the service starts before its broker" => alone(async |node, url| server::late_start(node, url, logs).await);
    long early_start "the service starts while the cluster elects its leaders" => start_early(logs);
    long restart "the server crashes and restarts" => alone(async |node, url| server::restart(node, url, logs, Load::Busy).await);
    long idle_restart "the same, while idle" => alone(async |node, url| server::restart(node, url, logs, Load::Idle).await);
    long freeze "the server freezes" => alone(async |node, url| server::freeze(node, url, logs).await);
    long blackout "all nodes crash and restart" => crash_all(logs);
    long killed_leader "the primary dies in a cluster" => lose_leader(logs, Load::Busy, Server::kill);
    long frozen_leader "the primary freezes in a cluster" => lose_leader(logs, Load::Busy, Server::freeze);
    long idle_frozen_leader "the primary freezes in a cluster, while idle" => lose_leader(logs, Load::Idle, Server::freeze);
    long switchover "a planned switchover in a cluster" => step_down(logs, Load::Busy, STREAM);
    long idle_switchover "a planned switchover in a cluster, while idle" => step_down(logs, Load::Idle, STREAM);
    long consumer_leader "the leader of the consumer changes" => step_down(logs, Load::Busy, CONSUMER);
    long idle_consumer_leader "the leader of the consumer changes, while idle" => step_down(logs, Load::Idle, CONSUMER);
    long meta_leader "the meta leader changes" => change_meta_leader(logs);
    long lame_duck "a node enters lame duck mode" => retire(logs, Load::Busy);
    long idle_lame_duck "a node enters lame duck mode, while idle" => retire(logs, Load::Idle);
    long rolling_restart "a rolling restart" => roll(logs);
    long minority "the cluster loses its majority" => lose_majority(logs, Load::Busy);
    long idle_minority "the cluster loses its majority, while idle" => lose_majority(logs, Load::Idle);
    long single_replica "the node of a queue with one replica dies" => kill_only_replica(logs);
    long lost_hub "a leaf node loses its hub" => lose_hub(logs);
    long full_storage "the storage limit of the account is reached" => fill_storage(logs);
    long permission "a permission goes and returns" => revoke(logs);
    long emptied "an operator empties the queue" => empty(logs);
    long recreated "the queue is deleted and created again" => recreate(logs);
    long paused "an operator pauses and resumes the queue" => pause(logs);
    long deleted_consumer "an operator deletes the consumer, and it is created again" => delete_consumer(logs);
    long edited_consumer "an operator edits the consumer" => edit_consumer(logs);
}

/// The stream and the consumer of the queue, with `*` for the verb of the API.
const STREAM: &str = "STREAM.*.orders";
const CONSUMER: &str = "CONSUMER.*.orders.windlass";

const CONFIG: &str = "
    accounts {
        SHOP {
            jetstream { max_file: 1GB }
            users: [{ user: owner, password: x }, { user: worker, password: x, permissions { publish { deny: nothing } } }]
        }
        SYSTEM { users: [{ user: system, password: x }] }
    }
    system_account: SYSTEM
    no_auth_user: owner
    lame_duck_grace_period: 5s";

async fn alone(event: impl AsyncFnOnce(&Server, &str) -> String) -> String {
    let nats = Nats::start().await;
    event(&nats.server, &format!("{}?{LEASE}", nats.url())).await
}

/// A cluster with the queue. The service knows only one node, and learns the others from it.
struct Site {
    cluster: Cluster,
    /// The node that has led the stream at the start.
    leader: usize,
    /// A client of the node after the leader.
    operator: Plain,
}

impl Site {
    async fn new(replicas: u8) -> Self {
        let cluster = Cluster::with_config(|_| CONFIG.into(), &[]).await;
        let creator = windlass::open(&cluster.url(&format!("replicas={replicas}&{LEASE}"))).await.unwrap();
        creator.create_queue(QUEUE).await.unwrap();
        creator.close().await.unwrap();
        let leader = cluster.leader(&STREAM.replace('*', "INFO")).await;
        let operator = cluster.nodes[(leader + 1) % 3].plain().await;
        Self { cluster, leader, operator }
    }

    /// Starts a drill with three replicas, on the node that leads the stream.
    async fn start(logs: &Logs, load: Load) -> (Self, Drill) {
        let site = Self::new(3).await;
        let drill = Drill::start(&url(site.node(0)), logs, load).await;
        (site, drill)
    }

    /// Returns a node, counted from the first leader.
    fn node(&self, number: usize) -> &Nats {
        &self.cluster.nodes[(self.leader + number) % 3]
    }

    /// Waits until the stream or the consumer has a leader other than `old`, and returns its name.
    async fn leader_after(&self, group: &str, old: &str) -> String {
        until_some("there is a new leader", async || {
            let info = self.operator.try_call(&group.replace('*', "INFO"), Value::Null).await?;
            info["cluster"]["leader"].as_str().filter(|leader| *leader != old).map(Into::into)
        })
        .await
    }

    /// Waits until the other nodes have taken over from the first leader.
    async fn until_replaced(&self) {
        for group in [STREAM, CONSUMER] {
            self.leader_after(group, &format!("n{}", self.leader)).await;
        }
    }

    /// Starts these nodes again, and waits until the queue works.
    async fn restart(&self, numbers: &[usize]) {
        for number in numbers {
            self.node(*number).server.restart().await;
        }
        self.cluster.until_whole().await;
        for group in [STREAM, CONSUMER] {
            self.leader_after(group, "").await;
        }
    }

    async fn call(&self, group: &str, verb: &str, request: Value) -> Value {
        self.operator.call(&group.replace('*', verb), request).await
    }

    async fn edit_config(&self, old: &str, new: &str) {
        for node in &self.cluster.nodes {
            node.edit_config(old, new).await;
        }
    }
}

fn url(node: &Nats) -> String {
    format!("nats://worker:x@{}?replicas=3&{LEASE}", node.address())
}

async fn start_early(logs: &Logs) -> String {
    let site = Site::new(3).await;
    site.cluster.nodes.iter().for_each(|node| node.server.kill());
    site.node(0).server.restart().await;
    let url = format!("{}&startup_timeout_ms=120000", url(site.node(0)));
    let (drill, ()) = tokio::join!(Drill::start(&url, logs, Load::Busy), async {
        until("the wait is logged", async || logs.count("JetStream is not ready") > 0).await;
        site.restart(&[1, 2]).await;
    });
    format!("waits, {}", drill.finish().await)
}

async fn crash_all(logs: &Logs) -> String {
    let (site, mut drill) = Site::start(logs, Load::Busy).await;
    drill.stops(async { site.cluster.nodes.iter().for_each(|node| node.server.kill()) }).await;
    site.restart(&[0, 1, 2]).await;
    drill.finish().await
}

async fn lose_leader(logs: &Logs, load: Load, event: fn(&Server)) -> String {
    let (site, mut drill) = Site::start(logs, load).await;
    drill.warns(async { event(&site.node(0).server) }).await;
    site.until_replaced().await;
    drill.finish().await
}

async fn step_down(logs: &Logs, load: Load, group: &str) -> String {
    let (site, drill) = Site::start(logs, load).await;
    for _ in 0..3 {
        let old = site.leader_after(group, "").await;
        site.call(group, "LEADER.STEPDOWN", Value::Null).await;
        site.leader_after(group, &old).await;
    }
    drill.finish().await
}

async fn change_meta_leader(logs: &Logs) -> String {
    let (site, drill) = Site::start(logs, Load::Busy).await;
    let leader = async || site.node(0).monitor("jsz").await["meta_cluster"]["leader"].take();
    let old = leader().await;
    site.node(0).plain_as("system", "x").await.call("META.LEADER.STEPDOWN", Value::Null).await;
    until("there is a new leader", async || ![&old, &Value::Null].contains(&&leader().await)).await;
    drill.finish().await
}

async fn retire(logs: &Logs, load: Load) -> String {
    let (site, drill) = Site::start(logs, load).await;
    site.node(0).retire().await;
    site.until_replaced().await;
    drill.finish().await
}

async fn roll(logs: &Logs) -> String {
    let (site, drill) = Site::start(logs, Load::Busy).await;
    for number in 0..3 {
        site.node(number).retire().await;
        site.restart(&[number]).await;
    }
    drill.finish().await
}

/// The service stays connected to the last node, which leads the stream for some more seconds.
async fn lose_majority(logs: &Logs, load: Load) -> String {
    let (site, mut drill) = Site::start(logs, load).await;
    drill.stops(async { (1..3).for_each(|number| site.node(number).server.kill()) }).await;
    if load == Load::Busy {
        drill.refuses("servers are running").await;
    }
    site.restart(&[1, 2]).await;
    drill.finish().await
}

async fn kill_only_replica(logs: &Logs) -> String {
    let site = Site::new(1).await;
    let mut drill = Drill::start(&url(site.node(1)), logs, Load::Busy).await;
    drill.stops(async { site.node(0).server.kill() }).await;
    drill.refuses("servers").await;
    site.restart(&[0]).await;
    drill.finish().await
}

async fn lose_hub(logs: &Logs) -> String {
    let both = HubAndLeaf::start().await;
    let mut drill = Drill::start(&format!("{}?domain=hub&{LEASE}", both.leaf.url()), logs, Load::Busy).await;
    drill.stops(async { both.hub.server.kill() }).await;
    drill.refuses("disabled or unreachable").await;
    both.hub.server.restart().await;
    both.until_linked().await;
    drill.finish().await
}

/// Another stream takes the room, so consuming frees none.
async fn fill_storage(logs: &Logs) -> String {
    let (site, mut drill) = Site::start(logs, Load::Busy).await;
    site.operator.add_stream("VIDEOS", json!({ "num_replicas": 3 })).await;
    site.operator.publish("videos.long", vec![0; 900_000]).await;
    site.edit_config("max_file: 1GB", "max_file: 500KB").await;
    drill.refuses("resource limits exceeded").await;
    site.operator.call("STREAM.PURGE.VIDEOS", Value::Null).await;
    drill.finish().await
}

async fn revoke(logs: &Logs) -> String {
    let (site, mut drill) = Site::start(logs, Load::Busy).await;
    let (granted, revoked) = ("deny: nothing", "deny: '$JS.API.CONSUMER.MSG.NEXT.>'");
    drill.stops(site.edit_config(granted, revoked)).await;
    drill.names("permission").await;
    site.edit_config(revoked, granted).await;
    drill.finish().await
}

async fn empty(logs: &Logs) -> String {
    let (site, mut drill) = Site::start(logs, Load::Busy).await;
    site.call(STREAM, "PURGE", Value::Null).await;
    drill.may_have_lost();
    drill.finish().await
}

async fn recreate(logs: &Logs) -> String {
    let (_site, mut drill) = Site::start(logs, Load::Busy).await;
    let broker = drill.broker.clone();
    drill.stops(async { broker.delete_queue(QUEUE).await.unwrap() }).await;
    drill.may_have_lost();
    broker.create_queue(QUEUE).await.unwrap();
    drill.finish().await
}

/// Needs NATS 2.11.
async fn pause(logs: &Logs) -> String {
    let (site, mut drill) = Site::start(logs, Load::Busy).await;
    site.call(CONSUMER, "PAUSE", json!({ "pause_until": "2200-01-01T00:00:00Z" })).await;
    until("the pause applies", async || site.call(CONSUMER, "INFO", Value::Null).await["paused"] == true)
        .await;
    drill.holds().await;
    site.call(CONSUMER, "PAUSE", json!({})).await;
    drill.finish().await
}

async fn delete_consumer(logs: &Logs) -> String {
    let (site, mut drill) = Site::start(logs, Load::Busy).await;
    drill.stops(async { drop(site.call(CONSUMER, "DELETE", Value::Null).await) }).await;
    drill.broker.create_queue(QUEUE).await.unwrap();
    drill.finish().await
}

async fn edit_consumer(logs: &Logs) -> String {
    let (site, drill) = Site::start(logs, Load::Busy).await;
    let mut config = site.call(CONSUMER, "INFO", Value::Null).await["config"].take();
    (config["max_batch"], config["ack_wait"]) = (2.into(), 3_000_000_000_u64.into());
    site.call(CONSUMER, "CREATE", json!({ "stream_name": QUEUE, "config": config, "action": "update" }))
        .await;
    drill.finish().await
}
