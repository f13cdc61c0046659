//! The events of Redis: alone, with a Sentinel, and as a cluster. Redis Streams and BullMQ share them.

use crate::drill::{Drill, LEASE, Load, QUEUE};
use crate::support::redis::{add_slots, meet, plain, run, start};
use crate::support::{Logs, Ports, Server, until};

/// A driver that keeps its queues in Redis.
#[derive(Clone, Copy)]
struct Driver {
    scheme: &'static str,
    parameters: &'static str,
    /// The command that deletes the waiting messages.
    empty: &'static str,
}

macro_rules! on_redis {
    ($module:ident, $broker:literal, $driver:expr, $logs:ident; $($own:tt)*) => {
        pub(crate) mod $module {
            use super::Driver;
            use crate::drill::Load::{Busy, Idle};
            use crate::server;

            const DRIVER: Driver = $driver;

            crate::table::drills! {
                $broker, $logs;
                long late_start "the service starts before its broker" => DRIVER.alone(async |node, url| server::late_start(node, url, $logs).await);
                short restart "the server crashes and restarts" => DRIVER.alone(async |node, url| server::restart(node, url, $logs, Busy).await);
                long idle_restart "the same, while idle" => DRIVER.alone(async |node, url| server::restart(node, url, $logs, Idle).await);
                long freeze "the server freezes" => DRIVER.alone(async |node, url| server::freeze(node, url, $logs).await);
                long killed_primary "the primary dies, and a replica takes over" => DRIVER.kill_watched_primary($logs);
                long killed_primary_of_cluster "the same, in a cluster" => DRIVER.kill_primary_of_cluster($logs);
                long switchover "a planned switchover" => DRIVER.switch_over_with_sentinel($logs, Busy);
                long idle_switchover "a planned switchover, while idle" => DRIVER.switch_over_with_sentinel($logs, Idle);
                long switchover_in_cluster "a planned switchover in a cluster" => DRIVER.switch_over_in_cluster($logs, Busy);
                long idle_switchover_in_cluster "a planned switchover in a cluster, while idle" => DRIVER.switch_over_in_cluster($logs, Idle);
                short memory_limit "the memory is full" => DRIVER.fill_memory($logs);
                long permission "a permission goes and returns" => DRIVER.revoke($logs);
                long emptied "an operator empties the queue" => DRIVER.empty($logs);
                long recreated "the queue is deleted and created again" => DRIVER.recreate($logs);
                $($own)*
            }
        }
    };
}

on_redis! {
    streams, "Redis", Driver { scheme: "redis", parameters: "", empty: "XTRIM orders MAXLEN 0" }, logs;
    long edited "an operator destroys the group" =>
        DRIVER.go_on(logs, redis::cmd("XGROUP").arg(&["DESTROY", "orders", "windlass"]));
    long leftovers "earlier clients have left their names" =>
        DRIVER.go_on(logs, redis::cmd("EVAL").arg(super::ADD_NAMES).arg(1).arg("orders"));
}

on_redis! {
    bullmq, "BullMQ", Driver { scheme: "bullmq", parameters: "&prefix=%7Bbull%7D", empty: "DEL {bull}:orders:wait" }, logs;
}

const ADD_NAMES: &str =
    "for name = 1, 20000 do redis.call('XGROUP', 'CREATECONSUMER', KEYS[1], 'windlass', name) end";

async fn command(server: &Server, command: &str) {
    run::<()>(&plain(server).await, command).await;
}

async fn until_shows(server: &Server, command: &str, text: &str) {
    until(text, async || run::<String>(&plain(server).await, command).await.contains(text)).await;
}

/// A primary, its replica, and what decides between them.
struct Pair<T> {
    primary: Server,
    replica: Server,
    arbiter: T,
}

async fn watched_pair() -> Pair<Server> {
    let primary = start(&["--repl-diskless-sync-delay", "0"]).await;
    let port = primary.port().to_string();
    let replica = start(&["--repl-diskless-sync-delay", "0", "--replicaof", "127.0.0.1", &port]).await;
    until_shows(&replica, "INFO", "link_status:up").await;
    let monitor = format!("sentinel monitor shop 127.0.0.1 {port} 1");
    let limits = ["sentinel down-after-milliseconds shop 3000", "sentinel failover-timeout shop 10000"];
    let arbiter = start(&["--sentinel", &monitor, limits[0], limits[1]]).await;
    until("the Sentinel reaches the replica", async || {
        let replicas: Vec<Vec<String>> = run(&plain(&arbiter).await, "SENTINEL REPLICAS shop").await;
        replicas.iter().any(|fields| fields.windows(2).any(|pair| pair == ["master-link-status", "ok"]))
    })
    .await;
    Pair { primary, replica, arbiter }
}

async fn cluster_pair() -> Pair<Ports> {
    let arbiter = Ports::claim().unwrap();
    let node = async |bus: u16| {
        let bus = bus.to_string();
        start(&["--cluster-enabled", "yes", "--repl-diskless-sync-delay", "0", "--cluster-port", &bus]).await
    };
    let (primary, replica) = (node(arbiter.plain).await, node(arbiter.tls).await);
    add_slots(&plain(&primary).await, 0..=16383).await;
    meet(&plain(&replica).await, &primary, primary.port()).await;
    for server in [&primary, &replica] {
        until_shows(server, "CLUSTER INFO", "cluster_state:ok").await;
    }
    let id: String = run(&plain(&primary).await, "CLUSTER MYID").await;
    command(&replica, &format!("CLUSTER REPLICATE {id}")).await;
    until_shows(&replica, "INFO", "link_status:up").await;
    until_shows(&primary, "CLUSTER NODES", "slave").await;
    Pair { primary, replica, arbiter }
}

impl Driver {
    fn url(self, login: &str, server: &Server) -> String {
        format!("{}://{login}127.0.0.1:{}?{LEASE}{}", self.scheme, server.port(), self.parameters)
    }

    fn sentinel_url(self, sentinel: &Server) -> String {
        format!("{}+sentinel://127.0.0.1:{}/shop?{LEASE}{}", self.scheme, sentinel.port(), self.parameters)
    }

    async fn alone(self, event: impl AsyncFnOnce(&Server, &str) -> String) -> String {
        let server = start(&[]).await;
        event(&server, &self.url("", &server)).await
    }

    async fn kill_watched_primary(self, logs: &Logs) -> String {
        let Pair { primary, replica, arbiter } = watched_pair().await;
        let mut drill = Drill::start(&self.sentinel_url(&arbiter), logs, Load::Busy).await;
        drill.stops(async { primary.kill() }).await;
        drill.may_have_lost();
        until_shows(&arbiter, "INFO", &format!("address=127.0.0.1:{}", replica.port())).await;
        drill.finish().await
    }

    /// The old primary takes writes until its clients learn of the new one.
    async fn switch_over_with_sentinel(self, logs: &Logs, load: Load) -> String {
        let Pair { primary, replica: _replica, arbiter } = watched_pair().await;
        let mut drill = Drill::start(&self.sentinel_url(&arbiter), logs, load).await;
        command(&arbiter, "SENTINEL FAILOVER shop").await;
        until("the old primary is a replica", async || {
            let info = redis::cmd("INFO").query_async::<String>(&mut plain(&primary).await).await;
            // The Sentinel closes all connections when it changes a role.
            info.is_ok_and(|info| info.contains("role:slave"))
        })
        .await;
        if load == Load::Busy {
            drill.may_have_lost();
        }
        drill.finish().await
    }

    async fn kill_primary_of_cluster(self, logs: &Logs) -> String {
        let Pair { primary, replica, arbiter: _buses } = cluster_pair().await;
        let mut drill = Drill::start(&self.url("", &primary), logs, Load::Busy).await;
        drill.stops(async { primary.kill() }).await;
        drill.may_have_lost();
        command(&replica, "CLUSTER FAILOVER TAKEOVER").await;
        drill.finish().await
    }

    async fn switch_over_in_cluster(self, logs: &Logs, load: Load) -> String {
        let Pair { primary, replica, arbiter: _buses } = cluster_pair().await;
        let drill = Drill::start(&self.url("", &primary), logs, load).await;
        command(&replica, "CLUSTER FAILOVER").await;
        until_shows(&primary, "INFO", "role:slave").await;
        drill.finish().await
    }

    async fn fill_memory(self, logs: &Logs) -> String {
        let server = start(&[]).await;
        let mut drill = Drill::start(&self.url("", &server), logs, Load::Busy).await;
        drill.refuses(command(&server, "CONFIG SET maxmemory 1")).await;
        command(&server, "CONFIG SET maxmemory 0").await;
        drill.finish().await
    }

    async fn revoke(self, logs: &Logs) -> String {
        let server = start(&[]).await;
        command(&server, "ACL SETUSER worker on >secret ~* +@all").await;
        let mut drill = Drill::start(&self.url("worker:secret@", &server), logs, Load::Busy).await;
        drill.stops(command(&server, "ACL SETUSER worker -@write")).await;
        command(&server, "ACL SETUSER worker +@all").await;
        drill.finish().await
    }

    /// Runs a command, and then sends many messages through the queue.
    async fn go_on(self, logs: &Logs, event: &redis::Cmd) -> String {
        let server = start(&[]).await;
        let drill = Drill::start(&self.url("", &server), logs, Load::Busy).await;
        event.exec_async(&mut plain(&server).await).await.unwrap();
        drill.burst().await;
        drill.finish().await
    }

    async fn empty(self, logs: &Logs) -> String {
        let server = start(&[]).await;
        let mut drill = Drill::start(&self.url("", &server), logs, Load::Busy).await;
        command(&server, self.empty).await;
        drill.may_have_lost();
        drill.finish().await
    }

    async fn recreate(self, logs: &Logs) -> String {
        let server = start(&[]).await;
        let mut drill = Drill::start(&self.url("", &server), logs, Load::Busy).await;
        drill.stops(command(&server, "FLUSHALL")).await;
        drill.may_have_lost();
        drill.broker.create_queue(QUEUE).await.unwrap();
        drill.finish().await
    }
}
