//! Reads the dead letters of a FIFO queue in the order of their arrival.
//!
//! SQS hides the rest of a group while one of its messages is in flight. So a dead letter that windlass has published
//! gets a separate group, which lets the tools see all of them. SQS keeps no order between groups, so a reader takes
//! all that it can get, and sorts them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::sync::Mutex;

use super::connection::{BATCH, CALL_TIMEOUT};
use super::deliveries::{Deliveries, Token};
use super::message::Properties;
use crate::clock::{Clock, SystemClock, within};
use crate::engine::Action;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// The limits for one call of [`receive_sorted`]. The engine waits 10 s for a fetch.
const MAX_TIME: Duration = Duration::from_secs(5);
const MAX_BYTES: usize = 64 << 20;
const MAX_RECEIVES: usize = 64;

/// The shortest wait with which SQS asks all of its servers.
const WAIT: Duration = Duration::from_secs(1);

/// Receives up to `max` messages, oldest first. After an error, returns those that it has, too.
pub(super) async fn receive_sorted(
    deliveries: &Deliveries,
    max: usize,
) -> (Vec<(Message, Token)>, Result<()>) {
    let end = SystemClock.now() + MAX_TIME.min(deliveries.receiver.lease / 2);
    let (mut all, mut bytes, mut result) = (Vec::new(), 0, Ok(()));
    loop {
        // Each round asks for as many messages as have arrived so far, so a short queue needs few requests.
        let wanted = (max - all.len()).min(all.len().clamp(BATCH, MAX_RECEIVES * BATCH));
        let receives = (0..wanted).step_by(BATCH).map(|asked| receive(deliveries, wanted - asked));
        let mut are_all_busy = true;
        for reply in join_all(receives).await {
            let messages = reply.unwrap_or_else(|error| {
                result = Err(error);
                Vec::new()
            });
            are_all_busy &= !messages.is_empty();
            bytes += messages.iter().map(|(message, _)| message.size()).sum::<usize>();
            all.extend(messages);
        }
        // SQS itself keeps the order of the messages that are still in their group.
        let needs_sorting = all.iter().any(|(message, _)| sent(message, |sent| sent.group.is_none()));
        if !are_all_busy || !needs_sorting || all.len() >= max {
            break;
        }
        if SystemClock.now() >= end || bytes >= MAX_BYTES {
            tracing::warn!(
                target: "windlass::sqs", queue = deliveries.queue.text, sorted = all.len(),
                "the FIFO queue has too many dead letters to sort by age, so they may be listed or redriven \
                 out of order; none are lost, and no action is needed"
            );
            break;
        }
    }
    all.sort_by_key(|(message, _)| sent(message, |sent| (sent.sent_at, sent.sequence_number)));
    (all, result)
}

/// Reads a value from the SQS properties of a message.
fn sent<T: Default>(message: &Message, read: impl FnOnce(&Properties) -> T) -> T {
    message.metadata().map(read).unwrap_or_default()
}

async fn receive(deliveries: &Deliveries, max: usize) -> Result<Vec<(Message, Token)>> {
    let received = within(&SystemClock, CALL_TIMEOUT, Box::pin(deliveries.receive(max, WAIT))).await;
    received.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "receive")))
}

type Held = VecDeque<(Message, Token)>;

/// The sorted messages that a source has received but not fetched yet, and the time at which their leases were last
/// set.
///
/// They are invisible in SQS, so the source must call [`requeue`](Self::requeue) when it stops.
#[derive(Default)]
pub(super) struct Sorted(Mutex<(Held, Option<Instant>)>);

impl Sorted {
    /// Returns the oldest messages. Receives and sorts the next run if none are left.
    pub(super) async fn take(&self, deliveries: &Deliveries, max: usize) -> Result<Vec<(Message, Token)>> {
        let (held, leased_at) = &mut *self.0.lock().await;
        let now = SystemClock.now();
        if held.is_empty() {
            let (messages, result) = receive_sorted(deliveries, usize::MAX).await;
            (*held, *leased_at) = (messages.into(), Some(now));
            result?;
        }
        // The engine counts a lease from its fetch, so the messages must not be much older.
        if leased_at.is_some_and(|at| now - at > deliveries.receiver.lease / 4) {
            let renewals: Vec<_> = held.iter().map(|(_, token)| (token.clone(), Action::Extend)).collect();
            for result in deliveries.settle(&renewals).await? {
                // After a lease has ended, all messages are received and sorted again.
                result.inspect_err(|error| held.retain(|_| error.kind() != ErrorKind::Stale))?;
            }
            *leased_at = Some(now);
        }
        Ok(held.drain(..max.min(held.len())).collect())
    }

    pub(super) async fn requeue(&self, deliveries: &Deliveries) -> Result<()> {
        let held = std::mem::take(&mut self.0.lock().await.0);
        deliveries.requeue(held.into_iter().map(|(_, token)| token)).await
    }
}
