//! An empty queue that shows the tools that a source retries all its messages.
//!
//! A retry is a publish to a wait queue and an ack. So is a delayed message that succeeds, and the counters of the broker
//! are the same for both.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use lapin::options::QueueDeclareOptions;
use lapin::types::AMQPValue;

use super::LOG;
use super::channel::Channel;
use super::client::Client;
use super::message::{short, table, text};
use crate::clock::{Clock, SystemClock, after, within};
use crate::engine::Action;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::queue::FAILING_MARKER;

const OPERATION: &str = "mark queue as failing";

/// The time for which retries must go on without an ack, and then the time between two declarations.
const INTERVAL: Duration = Duration::from_secs(20);

/// Outlasts the longest pause between the retries of a suspected outage.
const EXPIRY_MILLIS: i64 = 150_000;

/// The time limit for the declaration. A batch of retries waits meanwhile.
const LIMIT: Duration = Duration::from_secs(1);

/// The pause after a failure, because the broker logs each refusal.
const LONG_PAUSE: Duration = Duration::from_secs(600);

/// The time at which a further retry declares the marker. `None` after an ack.
#[derive(Default)]
pub(super) struct FailingMarker(Mutex<Option<Instant>>);

impl FailingMarker {
    /// Notes a batch, and returns true if the marker must be declared.
    pub(super) fn is_due<T>(&self, batch: &[(T, Action)]) -> bool {
        let mut due = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if batch.iter().any(|(_, action)| matches!(action, Action::Remove)) {
            *due = None;
        } else if batch.iter().any(|(_, action)| matches!(action, Action::Retry { .. })) {
            let now = SystemClock.now();
            if due.is_none_or(|due| due <= now) {
                return due.replace(after(now, INTERVAL)).is_some();
            }
        }
        false
    }

    /// Without the marker, the verdict of the tools is only unknown. The consumer logs its failures anyway.
    pub(super) async fn declare(&self, client: &Client, queue: &str) {
        let declared = within(&SystemClock, LIMIT, request(client, queue)).await;
        let Err(error) = declared.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, OPERATION))) else {
            return;
        };
        tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "the tools cannot see that all calls fail");
        if error.kind() == ErrorKind::Refused {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) =
                Some(after(SystemClock.now(), LONG_PAUSE));
        }
    }
}

async fn request(client: &Client, queue: &str) -> Result<()> {
    let name = short("the queue name", &format!("{queue}{FAILING_MARKER}"))?;
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let arguments =
        table([("x-queue-type", text("classic")), ("x-expires", AMQPValue::LongLongInt(EXPIRY_MILLIS))]);
    client
        .on_channel(OPERATION, async |channel: &Channel| {
            channel.queue_declare(name, options, arguments).await
        })
        .await
        .map(drop)
}
