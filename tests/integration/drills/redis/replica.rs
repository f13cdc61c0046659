//! The events of a primary and its replica, without a Sentinel or a cluster.

use super::{Driver, command, until_shows};
use crate::drill::{Drill, Load};
use crate::support::redis::start;
use crate::support::{Logs, Server};

/// Starts a primary and its replica.
pub(super) async fn pair() -> (Server, Server) {
    let primary = start(&["--repl-diskless-sync-delay", "0"]).await;
    let port = primary.port().to_string();
    let replica = start(&["--repl-diskless-sync-delay", "0", "--replicaof", "127.0.0.1", &port]).await;
    until_follows(&replica, &primary).await;
    (primary, replica)
}

async fn until_follows(replica: &Server, primary: &Server) {
    until_shows(replica, "INFO", "link_status:up").await;
    until_shows(primary, "INFO", "state=online").await;
}

/// The primary holds back writes until its replica has all of them. Then they swap their roles.
async fn fail_over(primary: &Server, replica: &Server) {
    command(primary, "FAILOVER").await;
    until_follows(primary, replica).await;
    until_shows(primary, "INFO", "failover_state:no-failover").await;
}

impl Driver {
    pub(super) async fn hand_over(self, logs: &Logs, load: Load) -> String {
        let (first, second) = pair().await;
        let drill = Drill::start(&self.url("", &[&first, &second]), logs, load).await;
        fail_over(&first, &second).await;
        drill.finish().await
    }

    pub(super) async fn hand_over_and_back(self, logs: &Logs, load: Load) -> String {
        let (first, second) = pair().await;
        let mut drill = Drill::start(&self.url("", &[&first]), logs, load).await;
        drill.stops(fail_over(&first, &second)).await;
        drill.names("replica").await;
        fail_over(&second, &first).await;
        drill.finish().await
    }

    /// Between the two commands, the old primary takes writes that the new one never gets.
    pub(super) async fn demote(self, logs: &Logs, load: Load) -> String {
        let (first, second) = pair().await;
        let mut drill = Drill::start(&self.url("", &[&first, &second]), logs, load).await;
        command(&second, "REPLICAOF NO ONE").await;
        command(&first, &format!("REPLICAOF 127.0.0.1 {}", second.port())).await;
        if load == Load::Busy {
            drill.may_have_lost();
        }
        until_follows(&first, &second).await;
        drill.finish().await
    }
}
