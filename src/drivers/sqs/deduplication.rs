//! Refuses `publish_once` where SQS would not compare its key with those of all other messages.
//!
//! In high throughput mode, a FIFO queue [compares keys](https://github.com/localstack/localstack/pull/10274) only within a
//! message group.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use super::connection::Connection;
use super::queue::Queue;
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Error, ErrorKind, Result};

const OPERATION: &str = "publish once";

/// The time for which the setting of a queue is reused. Each request costs as much as a publish.
const VALID: Duration = Duration::from_secs(60);

/// The queues that deduplicate across groups, each with the end of that knowledge.
///
/// The lock is fair, so that messages keep their order while one of them asks.
#[derive(Default)]
pub(super) struct Scopes(Mutex<HashMap<String, Instant>>);

impl Scopes {
    /// Returns an error if a key would count only within its group. A role that may not read the setting passes.
    pub(super) async fn check(&self, connection: &Arc<Connection>, queue: &str) -> Result<()> {
        let mut checked = self.0.lock().await;
        checked.retain(|_, end| SystemClock.now() < *end);
        if checked.contains_key(queue) {
            return Ok(());
        }
        if Queue::find(connection, OPERATION, queue).await?.settings().await?.deduplicates_by_group {
            let text = "the queue deduplicates only within a message group, so the same key could be published \
                        once for each group; set its `DeduplicationScope` to `queue`, or call `publish` with \
                        the `MessageDeduplicationId` header if that is enough";
            return Err(Error::new(ErrorKind::Unsupported, OPERATION)
                .with_message(text)
                .with_context("queue", queue));
        }
        checked.insert(queue.to_owned(), after(SystemClock.now(), VALID));
        Ok(())
    }
}
