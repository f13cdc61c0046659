//! Opens a broker's first connection, and checks the server's version, mode, persistence and eviction policy.
//!
//! [`Profile::read`] does that once. A source repeats the check for risky settings with a [`RiskWatch`].

use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use redis::{InfoDict, cmd};

use super::LOG;
use super::connection::Connection;
use super::errors::{Reply, optional};
use super::servers::{Servers, hello_field};
use super::session::{Digests, check_wait};
use crate::engine::Findings;
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::network::url::invalid;

/// Which of a driver's keys have a time to live. The `volatile-*` eviction policies can delete those.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Locks {
    #[cfg_attr(not(feature = "redis"), allow(dead_code))]
    None,
    /// The locks of jobs have one.
    Expire,
    /// All keys of the queue have a time to live.
    #[cfg_attr(not(feature = "redis"), allow(dead_code))]
    ExclusiveQueue,
}

/// The facts about a server.
pub(crate) struct Profile {
    pub(crate) in_cluster: bool,
    /// `None` if the user lacks `+info`.
    info: Option<InfoDict>,
    locks: Locks,
}

impl Profile {
    /// Connects, and tries again until the time for the startup is over. Refuses a server that cannot keep a queue, and
    /// logs a warning for each other risky setting.
    ///
    /// Later calls of `scripts` send only a digest, if the user may do that.
    pub(crate) async fn read(
        servers: &Servers,
        connection: &Connection,
        scripts: &[&'static str],
        locks: Locks,
    ) -> Result<Self> {
        let (in_cluster, info) = servers.dialer.start(|| inspect(servers, connection, scripts)).await?;
        if let Some(info) = &info {
            check_server(info)?;
            for (_, text) in risks(info, locks) {
                tracing::warn!(target: LOG, "{}", Escaped(&text));
            }
        }
        Ok(Self { in_cluster, info, locks })
    }

    /// Returns a watch for the risky settings that appear from now on.
    pub(crate) fn watch(&self) -> RiskWatch {
        let logged = self.info.as_ref().map(|info| Mutex::new(risks(info, self.locks)));
        RiskWatch { logged, locks: self.locks }
    }

    /// Like [`watch`](Self::watch), for the source of an exclusive queue, which has a further risk.
    #[cfg_attr(not(feature = "redis"), allow(dead_code))]
    pub(crate) fn watch_exclusive(&self) -> RiskWatch {
        RiskWatch { locks: Locks::ExclusiveQueue, ..self.watch() }
    }
}

const EVICTION: &str = "Redis can evict whole queues, because it has a memory limit and an `allkeys` eviction policy; \
                        set `maxmemory-policy noeviction`, or use a server that is not a cache";

fn check_server(info: &InfoDict) -> Result<()> {
    let version: String = info.get("redis_version").unwrap_or_default();
    if ["5.", "6.0."].iter().any(|old| version.starts_with(old)) {
        let text = format!("Redis {version} lacks the commands that windlass needs; use Redis 6.2 or later");
        return Err(Error::new(ErrorKind::Unsupported, "connect").with_message(text));
    }
    if evicts(info, "allkeys") {
        return Err(Error::new(ErrorKind::Refused, "connect").with_message(EVICTION).with_transient(false));
    }
    Ok(())
}

/// The subject and the text of a warning about a setting.
type Risk = (&'static str, &'static str);

/// Returns true if the eviction policy starts with `keys`, unless the server reports no memory limit. Some hosts omit
/// the limit.
fn evicts(info: &InfoDict, keys: &str) -> bool {
    info.get::<String>("maxmemory").as_deref() != Some("0")
        && info.get::<String>("maxmemory_policy").is_some_and(|policy| policy.starts_with(keys))
}

fn risks(info: &InfoDict, locks: Locks) -> Vec<Risk> {
    let mut risks = Vec::new();
    if info.get::<String>("aof_enabled").as_deref() == Some("0") {
        // With the setting only in its file, Redis ignores its snapshot at the next start.
        let text = "AOF persistence is off, so Redis can lose messages when it restarts; first enable it with \
             `CONFIG SET appendonly yes`, then add that setting to the configuration file (for hosted servers, \
             see `docs/brokers/redis.md`)";
        risks.push(("persistence", text));
    }
    // If this appears after the startup, consumers go on, because each message that they handle is safe.
    if evicts(info, "allkeys") {
        risks.push(("eviction", EVICTION));
    }
    if locks == Locks::Expire && evicts(info, "volatile") {
        let text = "Redis may evict job locks when it runs out of memory, so jobs can run twice; set \
                    `maxmemory-policy noeviction`";
        risks.push(("eviction of locks", text));
    }
    if locks == Locks::ExclusiveQueue && evicts(info, "volatile") {
        let text = "Redis may evict exclusive queues (from `subscribe` or `claim`) when it runs out of \
                    memory; set `maxmemory-policy noeviction`";
        risks.push(("eviction of exclusive queues", text));
    }
    risks
}

/// Finds the risky settings of a server while a source is open.
pub(crate) struct RiskWatch {
    /// The risks that were logged at the startup, and have lasted since. `None` if the user lacks `+info`, because each
    /// further `INFO` would be an entry in the `ACL LOG` of the server.
    logged: Option<Mutex<Vec<Risk>>>,
    locks: Locks,
}

impl RiskWatch {
    /// Adds the other risks of the server that has `key`. In a cluster, its settings can differ from those of the first.
    pub(crate) async fn check(
        &self,
        operation: &'static str,
        connection: &Connection,
        key: &str,
        findings: &mut Findings,
    ) -> Result<()> {
        let Some(logged) = &self.logged else { return Ok(()) };
        let info = optional(connection.run::<InfoDict>(operation, key, &cmd("INFO")).await)?;
        let found = info.map(|info| risks(&info, self.locks)).unwrap_or_default();
        let mut logged = logged.lock();
        logged.retain(|risk| found.contains(risk));
        for (subject, text) in found.into_iter().filter(|risk| !logged.contains(risk)) {
            findings.warn(subject, text);
        }
        Ok(())
    }
}

/// Returns true for a cluster, and the reply to `INFO`.
async fn inspect(
    servers: &Servers,
    connection: &Connection,
    scripts: &[&'static str],
) -> Result<(bool, Option<InfoDict>)> {
    let link = connection.first.get().await?;
    let session = &link.session;
    // A busy server keeps its link for the next attempt. After any other error, that attempt connects again.
    let lose = |error: &Error| {
        if !Reply::of(error).is_some_and(Reply::is_busy) {
            link.watch.lose(error.clone());
        }
    };
    // This also waits until the server is ready. While it loads its data, `INFO` would report no persistence.
    let digests = Digests::new(session, scripts).await.inspect_err(lose)?;
    let info = optional(session.ask::<InfoDict>(&cmd("INFO")).await).inspect_err(lose)?;
    let setting = |name: &str| info.as_ref().and_then(|info| info.get::<String>(name));
    let mode = match setting("redis_mode") {
        _ if setting("cluster_enabled").as_deref() == Some("1") => "cluster".into(),
        Some(mode) => mode,
        None => hello_field(session, "mode").await?.unwrap_or_default(),
    };
    if mode == "sentinel" {
        return Err(invalid(format!("the server is a Sentinel; {}", servers.options.hints.sentinel)));
    }
    if mode == "cluster" {
        let nodes: String = optional(session.ask(cmd("CLUSTER").arg("NODES")).await)?.unwrap_or_default();
        servers.in_cluster.store(true, Ordering::Relaxed);
        servers.learn(&nodes, &session.host);
    }
    if let Some(1..) = servers.options.replicas {
        check_wait(session).await?;
    }
    session.replicas.note(info.as_ref());
    link.read_argument_limit("connect").await?;
    servers.digests.get_or_init(|| digests);
    Ok((mode == "cluster", info))
}

#[test]
fn an_old_server_and_one_that_evicts_queues_are_refused() {
    for (info, refusal) in [
        ("redis_version:6.0.20", Some(ErrorKind::Unsupported)),
        ("redis_version:6.2.0", None),
        ("maxmemory_policy:allkeys-lfu", Some(ErrorKind::Refused)),
        ("maxmemory:0\nmaxmemory_policy:allkeys-lfu", None),
        ("maxmemory:1000\nmaxmemory_policy:volatile-ttl", None),
    ] {
        assert_eq!(check_server(&InfoDict::new(info)).err().map(|error| error.kind()), refusal, "{info}");
    }
}
