//! The checks of a source. They run when it opens, and again while it works, because an operator can change their subjects.

use bytes::Bytes;
use redis::{InfoDict, cmd};

use super::queue::{Part, Queue};
use super::schedule::Calendar;
use super::schedulers::{OLD_FORMAT, cannot_continue, unsupported};
use super::{LOG, scripts};
use crate::drivers::common::redis::errors::{Reply, optional};
use crate::drivers::common::redis::startup::Profile;
use crate::engine::{Findings, Look};
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::queue::missing;

/// The id, the pattern, the time zone, the interval and the number of runs.
type Scheduler = (String, Option<String>, Option<String>, Option<String>, Option<String>);

/// Runs the checks that apply to this part of the queue. Returns an error if its source cannot work.
pub(super) async fn look(queue: &Queue, Look { operation, is_first }: Look) -> Result<Findings> {
    let mut findings = Findings::default();
    match queue.run::<Option<Vec<_>>>(operation, &queue.script(&scripts::PROBE)).await? {
        Some(failed) => check_permissions(queue, operation, &failed)?,
        None if is_first => return Err(missing(operation, &queue.name)),
        // Fetches report a deleted queue, and notice sooner that it is back.
        None => {}
    }
    if queue.part == Part::All
        && let Some((scheduler, problem)) = unsupported_scheduler(queue, operation).await?
    {
        if is_first {
            return Err(unsupported(operation, queue, &scheduler, &problem));
        }
        // The other jobs of the queue can still run.
        findings.warn("schedulers", cannot_continue(&scheduler, &problem));
    }
    // In a cluster, this reaches the server of the queue, whose settings can differ from those of the first one.
    let memory = optional(queue.run::<InfoDict>(operation, cmd("INFO").arg("memory")).await)?;
    let setting = |name: &str| memory.as_ref().and_then(|memory| memory.get(name)).unwrap_or_default();
    if let Some(eviction) = Eviction::of(setting) {
        findings.warn(eviction.subject(), eviction.text());
    }
    Ok(findings)
}

/// Returns true if the queue has a global rate limit or concurrency.
pub(super) async fn is_limited(queue: &Queue, operation: &'static str) -> Result<bool> {
    let limits: [Option<Bytes>; 2] =
        queue.run(operation, cmd("HMGET").arg(&queue.meta).arg(&["max", "concurrency"])).await?;
    Ok(limits.iter().any(Option::is_some))
}

/// Checks the first server of a broker, which may only publish.
pub(super) fn check_server(profile: &Profile) -> Result<()> {
    match Eviction::of(|name| profile.setting(name)) {
        Some(eviction @ Eviction::Jobs) => {
            return Err(Error::new(ErrorKind::Refused, "connect")
                .with_message(eviction.text())
                .with_transient(false));
        }
        Some(eviction @ Eviction::Locks) => tracing::warn!(target: LOG, "{}", Escaped(eviction.text())),
        None => {}
    }
    Ok(())
}

/// Names the access rules that a source lacks. `failed` is the reply of `probe.lua`.
fn check_permissions(queue: &Queue, operation: &'static str, failed: &[(String, String)]) -> Result<()> {
    let denied = failed.iter().filter(|(_, reply)| Reply::new(reply).is_denial());
    let rules: Vec<_> = denied.map(|(rule, _)| rule.as_str()).collect();
    if rules.is_empty() {
        return Ok(());
    }
    let text = format!("the user lacks access rules; add `~{} {}`", queue.key("*"), rules.join(" "));
    let error = Error::new(ErrorKind::Refused, operation).with_message(text).with_transient(false);
    Err(queue.explain(error.for_missing_permission()))
}

/// Returns the first scheduler that only a worker for Node can continue, and the reason.
async fn unsupported_scheduler(queue: &Queue, operation: &'static str) -> Result<Option<(String, String)>> {
    let schedulers: Vec<Scheduler> = queue.run(operation, &queue.script(&scripts::SCHEDULERS)).await?;
    Ok(schedulers.into_iter().find_map(|(id, pattern, zone, interval, runs)| {
        let problem = match (pattern, interval) {
            // Only a scheduler counts its runs.
            _ if runs.is_none() && id.split(':').count() >= 5 => OLD_FORMAT.into(),
            (_, Some(_)) => return None,
            (Some(pattern), None) => Calendar::read(&pattern, zone.as_deref()).err()?,
            (None, None) => OLD_FORMAT.into(),
        };
        Some((id, problem))
    }))
}

/// The keys that a full server deletes.
#[derive(Clone, Copy)]
enum Eviction {
    Jobs,
    Locks,
}

impl Eviction {
    /// `setting` returns a field of `INFO`.
    fn of(setting: impl Fn(&str) -> String) -> Option<Self> {
        match setting("maxmemory_policy").split('-').next() {
            _ if setting("maxmemory") == "0" => None,
            Some("allkeys") => Some(Self::Jobs),
            Some("volatile") => Some(Self::Locks),
            _ => None,
        }
    }

    fn subject(self) -> &'static str {
        match self {
            Self::Jobs => "eviction of jobs",
            Self::Locks => "eviction of locks",
        }
    }

    fn text(self) -> String {
        let risk = match self {
            Self::Jobs => "Redis deletes jobs when its memory is full",
            Self::Locks => "Redis may delete locks to free memory, so that jobs run twice",
        };
        format!("{risk}; set `maxmemory-policy noeviction`")
    }
}
