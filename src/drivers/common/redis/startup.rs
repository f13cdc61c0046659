//! Opens the first connection, and finds out what the server reveals about itself.

use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};

use redis::{InfoDict, cmd};

use super::LOG;
use super::connection::Connection;
use super::digest::Digests;
use super::errors::optional;
use super::replicas::check_wait;
use super::servers::{Servers, greeting};
use crate::drivers::common::url::invalid;
use crate::error::{Escaped, Result};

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

    /// Returns a watch for the risky settings that appear from now on.
    #[cfg_attr(not(feature = "redis"), allow(dead_code))]
    pub(crate) fn watch(&self) -> RiskWatch {
        RiskWatch(self.info.as_ref().map(|info| Mutex::new(risks(info))))
    }

    fn warn_of_risks(&self) {
        for (_, text) in self.info.iter().flat_map(risks) {
            tracing::warn!(target: LOG, "{}", Escaped(&text));
        }
        let version = self.setting("redis_version");
        if ["5.", "6.0."].iter().any(|old| version.starts_with(old)) {
            tracing::warn!(target: LOG, version, "this server lacks commands for streams; use Redis 6.2 or later");
        }
    }
}

/// The subject and the text of a warning about a setting.
type Risk = (&'static str, &'static str);

fn evicts_any_key(info: &InfoDict) -> bool {
    info.get::<String>("maxmemory_policy").is_some_and(|policy| policy.starts_with("allkeys"))
}

fn risks(info: &InfoDict) -> Vec<Risk> {
    let mut risks = Vec::new();
    if info.get::<String>("aof_enabled").as_deref() == Some("0") {
        risks.push(("persistence", "Redis can lose messages when it restarts; set `appendonly yes`"));
    }
    if evicts_any_key(info) {
        risks.push(("eviction", "Redis may delete queues to free memory; set `maxmemory-policy noeviction`"));
    }
    risks
}

/// The risks that were logged at the startup, and have lasted since. `None` if the user lacks `+info`, because each
/// further question would be an entry in the `ACL LOG` of the server.
#[cfg_attr(not(feature = "redis"), allow(dead_code))]
pub(crate) struct RiskWatch(Option<Mutex<Vec<Risk>>>);

#[cfg_attr(not(feature = "redis"), allow(dead_code))]
impl RiskWatch {
    /// Returns the other risks of the server that has `key`.
    pub(crate) async fn look(
        &self,
        operation: &'static str,
        connection: &Connection,
        key: &str,
    ) -> Result<Vec<Risk>> {
        let Some(logged) = &self.0 else { return Ok(Vec::new()) };
        let info = optional(connection.run::<InfoDict>(operation, key, &cmd("INFO")).await)?;
        let mut found = info.as_ref().map(risks).unwrap_or_default();
        let mut logged = logged.lock().unwrap_or_else(PoisonError::into_inner);
        logged.retain(|risk| found.contains(risk));
        found.retain(|risk| !logged.contains(risk));
        Ok(found)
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
        servers.in_cluster.store(true, Ordering::Relaxed);
        servers.learn(&nodes, &session.host);
    }
    if servers.options.replicas > 0 {
        check_wait(session).await?;
    }
    let digests = Digests::ask(session, scripts).await.inspect_err(|error| link.watch.lose(error.clone()))?;
    servers.argument_limit.read("connect", &link).await?;
    servers.digests.get_or_init(|| digests);
    Ok(Profile { in_cluster: mode == "cluster", info })
}
