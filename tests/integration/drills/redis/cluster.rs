//! The events of a cluster with three primaries and one replica. The URL names only the primary of the queue.

use std::time::Duration;

use windlass::clock::{Clock, SystemClock};

use super::{Driver, command, until_shows};
use crate::drill::{Drill, Load};
use crate::support::redis::{SLOTS, cluster, meet, plain, run, start};
use crate::support::{Logs, Ports, Server};

/// The time that each step of a move takes, so that commands meet the slot in each state.
const STEP: Duration = Duration::from_millis(20);

struct Cluster {
    /// The slot of the queue, its primary, and the replica of that primary.
    slot: u16,
    primary: Server,
    replica: Server,
    others: Vec<Server>,
    _buses: Ports,
}

async fn id(server: &Server) -> String {
    run(&plain(server).await, "CLUSTER MYID").await
}

impl Cluster {
    async fn start(driver: Driver, logs: &Logs, load: Load) -> (Self, Drill) {
        let (buses, mut others) = cluster().await;
        let slot: u16 = run(&plain(&others[0]).await, &format!("CLUSTER KEYSLOT {}", driver.key)).await;
        let primary = others.remove(SLOTS.iter().position(|slots| slots.contains(&slot)).unwrap());
        command(&primary, "CONFIG SET repl-diskless-sync-delay 0").await;

        let replica =
            start(&["--cluster-enabled", "yes", "--cluster-port", &buses.distribution.to_string()]).await;
        for server in others.iter().chain([&primary]) {
            meet(&plain(&replica).await, server, server.port()).await;
            until_shows(&replica, "CLUSTER NODES", &id(server).await).await;
        }
        until_shows(&replica, "CLUSTER INFO", "cluster_state:ok").await;
        command(&replica, &format!("CLUSTER REPLICATE {}", id(&primary).await)).await;
        until_shows(&replica, "INFO", "link_status:up").await;
        // A primary votes only for a replica that it knows.
        for server in others.iter().chain([&primary]) {
            until_shows(server, "CLUSTER NODES", "slave").await;
        }
        let drill = Drill::start(&driver.url("", &[&primary]), logs, load).await;
        (Self { slot, primary, replica, others, _buses: buses }, drill)
    }

    /// Lets the cluster give up a silent server after 3 s. A busy machine could reach that limit during the start.
    async fn shorten_timeout(&self) {
        for server in self.others.iter().chain([&self.primary, &self.replica]) {
            command(server, "CONFIG SET cluster-node-timeout 3000").await;
        }
    }

    async fn until_elected(&self) {
        until_shows(&self.replica, "INFO", "role:master").await;
        for server in self.others.iter().chain([&self.replica]) {
            until_shows(server, "CLUSTER INFO", "cluster_state:ok").await;
        }
    }

    /// Takes the steps of `redis-cli --cluster reshard`, which cannot choose a slot. Its order of the keys is random. Here,
    /// `first` leads, so that the commands for it are redirected during the whole move.
    async fn move_slot(&self, first: &str) {
        let Self { slot, primary: old, others, .. } = self;
        let (new, redis, mut keys) = (&others[0], plain(old).await, vec![first.to_owned()]);
        command(new, &format!("CLUSTER SETSLOT {slot} IMPORTING {}", id(old).await)).await;
        command(old, &format!("CLUSTER SETSLOT {slot} MIGRATING {}", id(new).await)).await;
        while !keys.is_empty() {
            SystemClock.sleep(STEP).await;
            let mut migrate = redis::cmd("MIGRATE");
            migrate.arg("127.0.0.1").arg(new.port()).arg(&["", "0", "60000", "KEYS"]).arg(&keys);
            // This fails with `BUSYKEY` if a client has created one of the keys on the new server, too.
            migrate.exec_async(&mut redis.clone()).await.unwrap_or_else(|error| panic!("{keys:?}: {error}"));
            keys = run(&redis, &format!("CLUSTER GETKEYSINSLOT {slot} 10")).await;
        }
        for server in [new, old, &others[1]] {
            command(server, &format!("CLUSTER SETSLOT {slot} NODE {}", id(new).await)).await;
        }
        assert_eq!(run::<u32>(&plain(new).await, &format!("EXISTS {first}")).await, 1);
    }
}

impl Driver {
    pub(super) async fn kill_primary_of_cluster(self, logs: &Logs) -> String {
        let (cluster, mut drill) = Cluster::start(self, logs, Load::Busy).await;
        cluster.shorten_timeout().await;
        drill.stops(async { cluster.primary.kill() }).await;
        drill.may_have_lost();
        cluster.until_elected().await;
        drill.finish().await
    }

    pub(super) async fn freeze_primary_of_cluster(self, logs: &Logs, load: Load) -> String {
        let (cluster, mut drill) = Cluster::start(self, logs, load).await;
        cluster.shorten_timeout().await;
        drill.warns(async { cluster.primary.freeze() }).await;
        if load == Load::Busy {
            drill.may_have_lost();
        }
        cluster.until_elected().await;
        drill.finish().await
    }

    pub(super) async fn switch_over_in_cluster(self, logs: &Logs, load: Load) -> String {
        let (cluster, drill) = Cluster::start(self, logs, load).await;
        command(&cluster.replica, "CLUSTER FAILOVER").await;
        until_shows(&cluster.primary, "INFO", "role:slave").await;
        drill.finish().await
    }

    pub(super) async fn move_slot(self, logs: &Logs, load: Load) -> String {
        let (cluster, drill) = Cluster::start(self, logs, load).await;
        // A backlog has many keys, so the slot is on two servers for some seconds.
        let backlog = if load == Load::Busy { drill.add_backlog().await } else { 0..0 };
        cluster.move_slot(self.key).await;
        drill.until_handled(backlog).await;
        let seen = drill.finish().await;
        until_shows(&cluster.primary, "INFO errorstats", "errorstat_MOVED").await;
        seen
    }
}
