//! Checks that a source can work: its ACL permissions, the queue's job schedulers and pause, and the server's settings.
//!
//! Both drivers run this when the source opens, and at each periodic check, because an operator can change all of
//! these.

use bytes::Bytes;
use redis::cmd;

use super::queue::{Part, Queue};
use super::schedulers::{CronSchedule, OLD_FORMAT, cannot_continue, unsupported};
use super::scripts;
use crate::codec::queue::missing;
use crate::drivers::redis::client::errors::Reply;
use crate::drivers::redis::client::startup::RiskWatch;
use crate::engine::{Check, Findings};
use crate::error::{Error, ErrorKind, Result};

/// An item in the reply of `schedulers.lua`: the id, the pattern, the time zone, the interval and the number of runs.
type Scheduler = (String, Option<String>, Option<String>, Option<String>, Option<String>);

/// Runs the checks that apply to this part of the queue. Returns an error if its source cannot work.
pub(super) async fn check(
    queue: &Queue,
    risks: &RiskWatch,
    Check { operation, is_first }: Check,
) -> Result<Findings> {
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
    if queue.part == Part::All
        && let count @ 1.. = count_paused(queue, operation).await?
    {
        findings.block(
            "pause",
            format!(
                "the queue is paused (waiting jobs: {count}); resume it with `queue.resume()` in Node.js"
            ),
        );
    }
    let checked = risks.check(operation, &queue.connection, &queue.meta, &mut findings).await;
    checked.map_err(|error| queue.explain(error))?;
    Ok(findings)
}

/// Returns the number of jobs that a pause holds back.
async fn count_paused(queue: &Queue, operation: &'static str) -> Result<u64> {
    let [paused]: [Option<Bytes>; 1] =
        queue.run(operation, cmd("HMGET").arg(&queue.meta).arg("paused")).await?;
    if paused.is_none() {
        return Ok(0);
    }
    let counts: Option<[u64; 4]> = queue.run(operation, &queue.script(&scripts::COUNT)).await?;
    Ok(counts.map_or(0, |[ready, ..]| ready))
}

/// Returns true if the queue has a global rate limit or concurrency.
pub(super) async fn is_limited(queue: &Queue, operation: &'static str) -> Result<bool> {
    let limits: [Option<Bytes>; 2] =
        queue.run(operation, cmd("HMGET").arg(&queue.meta).arg(&["max", "concurrency"])).await?;
    Ok(limits.iter().any(Option::is_some))
}

/// Names the ACL rules that a source lacks. `failed` is the reply of `probe.lua`.
fn check_permissions(queue: &Queue, operation: &'static str, failed: &[(String, String)]) -> Result<()> {
    let denied = failed.iter().filter(|(_, reply)| Reply::new(reply).is_denial());
    let rules: Vec<_> = denied.map(|(rule, _)| rule.as_str()).collect();
    if rules.is_empty() {
        return Ok(());
    }
    let text =
        format!("the user lacks permissions; add `~{} {}` to its ACL rules", queue.key("*"), rules.join(" "));
    let error = Error::new(ErrorKind::Refused, operation).with_message(text).with_transient(false);
    Err(queue.explain(error.for_missing_permission()))
}

/// Returns the first scheduler that only a Node.js worker can continue, and the reason.
async fn unsupported_scheduler(queue: &Queue, operation: &'static str) -> Result<Option<(String, String)>> {
    let schedulers: Vec<Scheduler> = queue.run(operation, &queue.script(&scripts::SCHEDULERS)).await?;
    Ok(schedulers.into_iter().find_map(|(id, pattern, zone, interval, runs)| {
        let problem = match (pattern, interval) {
            // The key of a legacy repeatable job is `<name>:<job id>:<end date>:<time zone>:<pattern>`. The id of a
            // scheduler can have colons, too, but only a scheduler counts its runs.
            _ if runs.is_none() && id.split(':').count() >= 5 => OLD_FORMAT.into(),
            (_, Some(_)) => return None,
            (Some(pattern), None) => CronSchedule::read(&pattern, zone.as_deref()).err()?,
            (None, None) => OLD_FORMAT.into(),
        };
        Some((id, problem))
    }))
}
