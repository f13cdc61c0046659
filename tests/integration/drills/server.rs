//! The events that any single server can have.

use crate::drill::{Drill, Load};
use crate::support::{Logs, Server, until};

/// The text of the system for a full disk.
pub(crate) const NO_SPACE: &str = "No space left on device";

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

/// Sets the clock forward by an hour, which ends all leases. The server needs the option `--movable-clock`.
pub(crate) async fn jump_clock(server: &Server, url: &str, logs: &Logs) -> String {
    let mut drill = Drill::start(url, logs, Load::Busy).await;
    drill.keep_one_in_flight().await;
    drill.warns(async { std::fs::write(server.data().join("clock-has-jumped"), "").unwrap() }).await;
    drill.finish().await
}

/// Fills or frees the disk of a server that has the option `--fillable-disk`.
pub(crate) fn set_disk_full(server: &Server, is_full: bool) {
    let file = server.data().join("disk-is-full");
    if is_full { std::fs::write(file, "") } else { std::fs::remove_file(file) }.unwrap();
}
