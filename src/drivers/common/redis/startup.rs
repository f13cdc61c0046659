//! Opens the first connection, and finds out what the server reveals about itself.

use redis::{InfoDict, cmd};

use super::LOG;
use super::connection::{Connection, address};
use super::digest::Digests;
use super::errors::optional;
use super::servers::{Servers, greeting};
use crate::drivers::common::url::invalid;
use crate::error::Result;

/// The facts about a server.
pub(crate) struct Profile {
    pub(crate) in_cluster: bool,
    /// `None` if the user lacks `+info`.
    info: Option<InfoDict>,
}

impl Profile {
    /// Connects, and tries again until the time for the startup is over. Logs a warning for each risky setting.
    ///
    /// Later calls of `scripts` send only a digest, if the user may do that.
    pub(crate) async fn read(
        servers: &Servers,
        connection: &Connection,
        scripts: &[&'static str],
    ) -> Result<Self> {
        let profile = servers.dialer.start(|| inspect(servers, connection, scripts)).await?;
        profile.warn_of_risks();
        Ok(profile)
    }

    /// Returns a field of `INFO`. Empty if it is unknown.
    pub(crate) fn setting(&self, name: &str) -> String {
        self.info.as_ref().and_then(|info| info.get(name)).unwrap_or_default()
    }

    pub(crate) fn evicts_any_key(&self) -> bool {
        self.setting("maxmemory_policy").starts_with("allkeys")
    }

    fn warn_of_risks(&self) {
        if self.setting("aof_enabled") == "0" {
            tracing::warn!(target: LOG, "Redis can lose messages when it restarts; set `appendonly yes`");
        }
        if self.evicts_any_key() {
            tracing::warn!(target: LOG, "Redis may delete queues to free memory; set `maxmemory-policy noeviction`");
        }
        let version = self.setting("redis_version");
        if ["5.", "6.0."].iter().any(|old| version.starts_with(old)) {
            tracing::warn!(target: LOG, version, "this server lacks commands for streams; use Redis 6.2 or later");
        }
    }
}

async fn inspect(servers: &Servers, connection: &Connection, scripts: &[&'static str]) -> Result<Profile> {
    let link = connection.first.get().await?;
    let session = &link.session;
    let info = optional(session.ask::<InfoDict>(&cmd("INFO")).await);
    let info = info.inspect_err(|error| link.watch.lose(error.clone()))?;
    let setting = |name: &str| info.as_ref().and_then(|info| info.get::<String>(name));
    let mode = match setting("redis_mode") {
        _ if setting("cluster_enabled").as_deref() == Some("1") => "cluster".into(),
        Some(mode) => mode,
        None => greeting(session, "mode").await?.unwrap_or_default(),
    };
    if mode == "sentinel" {
        return Err(invalid(format!("the server is a Sentinel; {}", servers.options.forms.sentinel)));
    }
    if mode == "cluster" {
        let nodes: String = optional(session.ask(cmd("CLUSTER").arg("NODES")).await)?.unwrap_or_default();
        // A line starts with an id and an address, such as `10.0.0.1:6379@16379`.
        let hosts = nodes.lines().filter_map(|line| address(line.split([' ', '@']).nth(1)?, &session.host));
        hosts.for_each(|host| servers.add(host));
    }
    let digests = Digests::ask(session, scripts).await.inspect_err(|error| link.watch.lose(error.clone()))?;
    servers.argument_limit.read("connect", &link).await?;
    servers.digests.get_or_init(|| digests);
    Ok(Profile { in_cluster: mode == "cluster", info })
}
