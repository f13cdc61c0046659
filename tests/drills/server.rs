//! The events that any single server can have.

use crate::drill::{Drill, Load};
use crate::support::{Logs, Server, until};

pub(crate) async fn late_start(server: &Server, url: &str, logs: &Logs) -> String {
    server.kill();
    let (drill, ()) = tokio::join!(Drill::start(url, logs, Load::Busy), async {
        until("the wait is logged", async || logs.count("cannot connect") > 0).await;
        server.restart().await;
    });
    format!("waits, {}", drill.finish().await)
}

pub(crate) async fn restart(server: &Server, url: &str, logs: &Logs, load: Load) -> String {
    let mut drill = Drill::start(url, logs, load).await;
    drill.stops(async { server.kill() }).await;
    server.restart().await;
    drill.finish().await
}

pub(crate) async fn freeze(server: &Server, url: &str, logs: &Logs) -> String {
    let mut drill = Drill::start(url, logs, Load::Busy).await;
    drill.stops(async { server.freeze() }).await;
    server.thaw();
    drill.finish().await
}
