//! The events of a primary and its replica, with a Sentinel.

use super::replica::pair;
use super::{Driver, command, until_shows};
use crate::drill::{Drill, LEASE, Load};
use crate::support::redis::{plain, run, start};
use crate::support::{Logs, Server, until};

struct Watched {
    primary: Server,
    replica: Server,
    sentinel: Server,
}

impl Watched {
    async fn start() -> Self {
        let (primary, replica) = pair().await;
        let monitor = format!("sentinel monitor shop 127.0.0.1 {} 1", primary.port());
        let limits = ["sentinel down-after-milliseconds shop 3000", "sentinel failover-timeout shop 10000"];
        let sentinel = start(&["--sentinel", &monitor, limits[0], limits[1]]).await;
        until("the Sentinel reaches the replica", async || {
            let replicas: Vec<Vec<String>> = run(&plain(&sentinel).await, "SENTINEL REPLICAS shop").await;
            replicas.iter().any(|fields| fields.windows(2).any(|pair| pair == ["master-link-status", "ok"]))
        })
        .await;
        Self { primary, replica, sentinel }
    }

    fn url(&self, Driver { scheme, parameters, .. }: Driver) -> String {
        format!("{scheme}+sentinel://127.0.0.1:{}/shop?{LEASE}{parameters}", self.sentinel.port())
    }

    async fn until_promoted(&self) {
        until_shows(&self.sentinel, "INFO", &format!("address=127.0.0.1:{}", self.replica.port())).await;
    }
}

impl Driver {
    pub(super) async fn kill_watched_primary(self, logs: &Logs) -> String {
        let servers = Watched::start().await;
        let mut drill = Drill::start(&servers.url(self), logs, Load::Busy).await;
        drill.stops(async { servers.primary.kill() }).await;
        drill.may_have_lost();
        servers.until_promoted().await;
        drill.finish().await
    }

    pub(super) async fn freeze_watched_primary(self, logs: &Logs) -> String {
        let servers = Watched::start().await;
        let mut drill = Drill::start(&servers.url(self), logs, Load::Busy).await;
        drill.warns(async { servers.primary.freeze() }).await;
        drill.may_have_lost();
        servers.until_promoted().await;
        drill.finish().await
    }

    /// The old primary takes writes until its clients learn of the new one.
    pub(super) async fn switch_over_with_sentinel(self, logs: &Logs, load: Load) -> String {
        let servers = Watched::start().await;
        let mut drill = Drill::start(&servers.url(self), logs, load).await;
        command(&servers.sentinel, "SENTINEL FAILOVER shop").await;
        until_shows(&servers.primary, "INFO", "role:slave").await;
        if load == Load::Busy {
            drill.may_have_lost();
        }
        drill.finish().await
    }
}
