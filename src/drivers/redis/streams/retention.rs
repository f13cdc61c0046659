//! Applies the limits for dead letters to a stream.
//!
//! The shared [`Trimmer`] decides when to trim, and `retention.lua` deletes the entries. It keeps those that are in
//! flight, or that another group has not acked.

use std::sync::{Arc, Once};

use super::queue::Queue;
use super::{LOG, scripts};
use crate::drivers::redis::client::lua::milliseconds;
use crate::drivers::shared::retention::Retention;
use crate::drivers::shared::retention::trimmer::{Trim, Trimmed, Trimmer};
use crate::error::{Escaped, Result};

/// The reply of `retention.lua`: the numbers deleted as too old and as too many, the start of the next step, the number
/// of entries in flight before it, and the reason why entries stay (`foreign`, or `group <name>`).
type Step = (u64, u64, Option<String>, u64, Option<String>);

/// Returns the trimmer for a source of `queue`.
pub(super) fn trimmer(limits: Retention, queue: &str, dead_letters: Queue) -> Trimmer {
    let name = dead_letters.name.clone();
    let shared = Arc::new((dead_letters, Once::new()));
    Trimmer::new(limits, queue, &name, move |request| {
        let shared = Arc::clone(&shared);
        async move { trim(&shared.0, request, &shared.1).await }
    })
}

/// Deletes one batch. That takes several scripts, because the server does nothing else during each.
async fn trim(queue: &Queue, Trim { limits, batch }: Trim, warning: &Once) -> Result<Trimmed> {
    let (mut trimmed, mut next, mut in_flight) = (Trimmed::default(), Some("-".to_owned()), 0);
    let mut left = u64::from(batch);
    while let Some(start) = next.filter(|_| left > 0) {
        let mut script = queue.short_script(&scripts::RETENTION, &[]);
        script.arg(limits.max_age.map_or(0, milliseconds)).arg(limits.max_messages.unwrap_or(0));
        script.arg(left).arg(start).arg(in_flight);
        let (too_old, too_many, rest, skipped, obstacle): Step =
            match queue.run("trim dead letters", &script).await {
                // The deletions so far must be reported. A lasting error returns at the next trim.
                Err(_) if left < u64::from(batch) => break,
                step => step?,
            };
        trimmed = Trimmed { too_old: trimmed.too_old + too_old, too_many: trimmed.too_many + too_many };
        (left, next, in_flight) = (left.saturating_sub(too_old + too_many), rest, skipped);
        if let Some(obstacle) = obstacle {
            warning.call_once(|| warn(queue, &obstacle));
        }
    }
    Ok(trimmed)
}

fn warn(queue: &Queue, obstacle: &str) {
    let key = queue.stream.trim();
    match obstacle.strip_prefix("group ") {
        Some(group) => tracing::warn!(
            target: LOG, queue = queue.name, group,
            "dead letters that exceed the retention limits are kept, because another consumer group has not \
             acked them; if that group is unused, remove it with `XGROUP DESTROY`"
        ),
        None => tracing::warn!(
            target: LOG, queue = queue.name, key = key.as_str(),
            "the dead-letter retention limits do not apply, because another application created this stream; \
             trim it yourself, or run `SET {key} yes` to apply the limits",
            key = Escaped(&key)
        ),
    }
}
