//! Empties a queue. SQS accepts only one `PurgeQueue` in 60 s.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aws_sdk_sqs::error::ProvideErrorMetadata;

use super::connection::Effect;
use super::queue::Queue;
use crate::clock::{Clock, SystemClock, after};
use crate::error::Result;

const LIMIT: Duration = Duration::from_secs(75);
const PAUSE: Duration = Duration::from_secs(3);

/// An earlier purge does not promise to delete later messages. So this waits until they are gone, or SQS accepts another.
pub(super) async fn purge(queue: &Queue) -> Result<()> {
    let end = after(SystemClock.now(), LIMIT);
    let mut has_warned = false;
    while !request(queue, end).await? && has_messages(queue).await? {
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(target: "windlass::sqs", queue = queue.text, "waiting up to a minute, because SQS is still purging the queue");
        }
        SystemClock.sleep(PAUSE).await;
    }
    Ok(())
}

/// Returns false if another purge is in progress. After `end`, that is an error.
async fn request(queue: &Queue, end: Instant) -> Result<bool> {
    let was_sent = AtomicBool::new(false);
    let sent = queue.connection.call(queue.operation, &queue.text, Effect::Idempotent, |client| {
        let request = client.purge_queue().queue_url(&queue.url);
        // If a reply is lost, the repeated request meets its own purge.
        let is_repeated = was_sent.swap(true, Ordering::Relaxed);
        async move {
            let Err(error) = request.send().await else { return Ok(true) };
            let is_in_progress = error.code().is_some_and(|code| code.ends_with("PurgeQueueInProgress"));
            if is_in_progress && SystemClock.now() < end { Ok(is_repeated) } else { Err(error) }
        }
    });
    sent.await
}

async fn has_messages(queue: &Queue) -> Result<bool> {
    let stats = queue.stats().await?;
    Ok(stats.ready > 0 || stats.delayed > Some(0) || stats.in_flight > Some(0))
}
