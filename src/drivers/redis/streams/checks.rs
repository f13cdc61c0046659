//! Checks that a source can work: its ACL permissions, its consumer group, and the server's settings.
//!
//! The driver runs this when the source opens, and at each periodic check. Joining the group also recreates it if it is
//! missing.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use redis::cmd;

use super::group::Group;
use super::queue::Queue;
use super::scripts;
use crate::drivers::redis::client::errors::{Reply, is_denial};
use crate::drivers::redis::client::startup::RiskWatch;
use crate::engine::{Check, Findings};
use crate::error::{Error, ErrorKind, Result};

/// The ACL rules without which a source can still receive and ack, if it has the only group of a queue from
/// `create_queue`.
const OPTIONAL_RULES: [&str; 10] =
    ["+del", "+get", "+xadd", "+xclaim", "+xgroup|create", "+xrange", "+xread", "+xtrim", "+zadd", "+zrem"];

pub(super) struct Checks {
    risks: RiskWatch,
    /// True if the last probe has found all permissions, and no command was denied since.
    ///
    /// A probe causes errors that the server counts in its statistics, so it runs only with a reason.
    is_permitted: AtomicBool,
    /// The number of lost connections at the last probe. Another server can have other rules.
    lost_connections: AtomicU64,
}

impl Checks {
    pub(super) fn new(risks: RiskWatch) -> Self {
        Self { risks, is_permitted: AtomicBool::new(false), lost_connections: AtomicU64::new(0) }
    }

    /// Lets the next check probe the permissions if this error is a denial.
    pub(super) fn note(&self, error: &Error) {
        if is_denial(error) {
            self.is_permitted.store(false, Ordering::Relaxed);
        }
    }

    /// Checks the permissions, joins the group, and reads the settings. `custom_dlq` is from the source's options.
    pub(super) async fn check(
        &self,
        Check { operation, is_first }: Check,
        queue: &Queue,
        custom_dlq: Option<&Queue>,
        group: &Group,
    ) -> Result<Findings> {
        let (mut findings, lost) = (Findings::default(), queue.connection.lost_connections());
        let has_reconnected = self.lost_connections.swap(lost, Ordering::Relaxed) != lost;
        if has_reconnected || !self.is_permitted.load(Ordering::Relaxed) {
            self.is_permitted.store(false, Ordering::Relaxed);
            // `self.is_permitted` stays false if the probe fails or is cancelled, so the next check repeats it.
            let mut is_permitted = check_permissions(operation, queue, &mut findings).await?;
            if let Some(custom_dlq) = custom_dlq {
                match check_writable(operation, custom_dlq).await {
                    // An open source still handles the good messages.
                    Err(error) if !is_first && (is_denial(&error) || error.kind() == ErrorKind::NotFound) => {
                        findings.warn(
                            "chosen dead-letter queue",
                            format!(
                                "dead-lettering will fail, because the dead-letter queue is missing or not \
                                 writable: {error}"
                            ),
                        );
                        is_permitted = false;
                    }
                    checked => checked?,
                }
            }
            self.is_permitted.store(is_permitted, Ordering::Relaxed);
        }
        let joined = group.join(operation, queue).await.inspect_err(|error| self.note(error))?;
        if joined.is_held_back {
            findings.warn(
                "unused group",
                "the stream keeps growing, because entries are kept until the consumer group `windlass` has \
                 also read them; if that group is unused, remove it with `XGROUP DESTROY`",
            );
        }
        if joined.lacks_dead_letters {
            findings.warn(
                "dead-letter queue",
                "the dead-letter queue is missing, so dead-lettering will fail; \
                                            create it with `create_queue`",
            );
        }
        if joined.is_ahead {
            let text = "new entries are not being delivered, because the consumer group's last delivered ID has a \
                 timestamp in the future; reset that ID with `XGROUP SETID`";
            findings.block("position", text);
        }
        let risks = self.risks.check(operation, &queue.connection, &queue.stream.key, &mut findings).await;
        risks.map_err(|error| queue.explain(error))?;
        Ok(findings)
    }
}

/// Returns an error that names the ACL rules that a consumer lacks, or warns and returns false if it can work without.
async fn check_permissions(operation: &'static str, queue: &Queue, findings: &mut Findings) -> Result<bool> {
    let failed: Vec<(String, String)> = queue.run(operation, &queue.script(&scripts::PROBE)).await?;
    let denied = failed.iter().filter(|(_, reply)| Reply::new(reply).is_denial());
    let rules: Vec<_> = denied.map(|(rule, _)| rule.as_str()).collect();
    if rules.is_empty() {
        return Ok(true);
    }
    let text = format!("the user lacks permissions; add `{}` to its ACL rules", rules.join(" "));
    // The flags are true if windlass may delete acked entries, and if this is also the only group of the stream.
    match queue.run::<(bool, bool)>(operation, &queue.short_script(&scripts::OWNER, &[])).await {
        // The stream of another program is never trimmed.
        Ok((false, _)) if rules == ["+xtrim"] => Ok(true),
        Ok((_, true)) if rules.iter().all(|rule| OPTIONAL_RULES.contains(rule)) => {
            findings
                .warn("permissions", format!("retries and some other operations may fail, because {text}"));
            Ok(false)
        }
        Err(error) if !is_denial(&error) => Err(error),
        _ => {
            Err(queue
                .explain(Error::new(ErrorKind::Refused, operation).with_message(text).with_transient(false)))
        }
    }
}

/// Returns an error unless the user can add entries to this queue.
async fn check_writable(operation: &'static str, queue: &Queue) -> Result<()> {
    queue.groups(operation).await?;
    // No entry can have this id, so the command fails after the check of the permission.
    match queue.run::<()>(operation, cmd("XADD").arg(&queue.stream.key).arg(&["0-0", "", ""])).await {
        Err(error) if is_denial(&error) || Reply::of(&error).is_none() => Err(error),
        _ => Ok(()),
    }
}
