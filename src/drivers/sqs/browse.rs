//! Lists queues, and reads their messages. SQS shows a message only by delivering it.
//!
//! So a scan receives the messages, keeps them invisible by extending their visibility timeouts, and requeues all of
//! them at the end, also after an error. Each scan counts as a receive, so the backend first refuses a queue with a
//! redrive policy.

use std::time::Duration;

use futures::future::join_all;

use super::connection::{BATCH, CALL_TIMEOUT, Connection, Effect};
use super::deliveries::{Deliveries, SHORT_WAIT, Token};
use super::fifo_dead_letters::receive_sorted;
use super::names::Name;
use crate::broker::ListedQueue;
use crate::broker::backend::Visitor;
use crate::clock::{Clock, SystemClock, within};
use crate::codec::queue::dead_letter_queue;
use crate::engine::Action;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// The shortest visibility timeout for a scan. No message may return while a receive waits.
pub(super) const SHORTEST_LEASE: Duration = Duration::from_secs(30);

/// The number of receives that a scan runs at once.
const MAX_RECEIVES: usize = 32;

/// The number of empty rounds in a row that end a scan which has fewer messages than SQS has counted.
///
/// Even a long poll can be empty by mistake. But the count is approximate, and a consumer may have taken the rest.
const MAX_EMPTY_ROUNDS: u32 = 3;

/// Lists all queues of the region. `orders-dlq` appears under the name that windlass uses for it, `orders.dlq`.
pub(super) async fn list(connection: &Connection) -> Result<Vec<ListedQueue>> {
    let (mut queues, mut page) = (Vec::new(), None);
    loop {
        let listed = connection.call("list queues", "*", Effect::Idempotent, |client| {
            client.list_queues().max_results(1_000).set_next_token(page.clone()).send()
        });
        let listed = listed.await?;
        queues.extend(listed.queue_urls().iter().map(|url| {
            let native = Name::new(url).native();
            let origin = Name::new(&native).native_origin();
            ListedQueue::new(origin.map_or(native, |origin| dead_letter_queue(&origin)))
        }));
        page = listed.next_token.filter(|token| !token.is_empty());
        if page.is_none() {
            return Ok(queues);
        }
    }
}

/// Receives each message once, and then returns all of them to the queue. `expected` is the count of SQS, if it is known.
pub(super) async fn scan(deliveries: &Deliveries, visitor: Visitor<'_>, expected: Option<u64>) -> Result<()> {
    let mut held = Vec::new();
    let received = receive_all(deliveries, visitor, expected, &mut held).await;
    received.and(deliveries.requeue(held.into_iter().map(|(token, _)| token)).await)
}

/// Visits messages in rounds of concurrent receives. Adds each to `held`, with the action that extends its lease.
async fn receive_all(
    deliveries: &Deliveries,
    mut visitor: Visitor<'_>,
    expected: Option<u64>,
    held: &mut Vec<(Token, Action)>,
) -> Result<()> {
    let (lease, mut renewed_at) = (deliveries.receiver.lease, SystemClock.now());
    let (mut width, mut empty_rounds) = (1, 0);
    while visitor.wanted() > 0 {
        if SystemClock.now() - renewed_at > lease / 3 {
            deliveries.settle_all(held).await?.into_iter().collect::<Result<()>>()?;
            check_leases(SystemClock.now() - renewed_at, lease)?;
            renewed_at = SystemClock.now();
        }
        let Round { messages, result, are_all_busy } = if deliveries.queue.name().is_fifo() {
            let (messages, result) = receive_sorted(deliveries, visitor.left()).await;
            Round { messages, result, are_all_busy: false }
        } else {
            receive_round(deliveries, visitor.wanted().min(width * BATCH)).await
        };
        empty_rounds = if messages.is_empty() { empty_rounds + 1 } else { 0 };
        for (message, token) in messages {
            held.push((token, Action::Extend));
            visitor.visit(message);
        }
        result?;
        let has_all = expected.is_some_and(|count| held.len() as u64 >= count);
        if empty_rounds >= if has_all { 1 } else { MAX_EMPTY_ROUNDS } {
            break;
        }
        // Each receive that finds nothing waits, so a short queue is read by one at a time.
        width = if are_all_busy { (held.len() / (4 * BATCH)).clamp(1, MAX_RECEIVES) } else { 1 };
    }
    Ok(())
}

/// The outcome of several receives. The messages of the others must be returned even if one has failed.
struct Round {
    messages: Vec<(Message, Token)>,
    result: Result<()>,
    /// True if each receive has returned messages, so that more concurrent ones are worthwhile.
    are_all_busy: bool,
}

async fn receive_round(deliveries: &Deliveries, wanted: usize) -> Round {
    let receives = (0..wanted).step_by(BATCH).map(|asked| receive(deliveries, wanted - asked));
    let (mut messages, mut result, mut are_all_busy) = (Vec::new(), Ok(()), true);
    for reply in join_all(receives).await {
        are_all_busy &= reply.as_ref().is_ok_and(|found| !found.is_empty());
        result = result.and(reply.map(|found| messages.extend(found)));
    }
    Round { messages, result, are_all_busy }
}

async fn receive(deliveries: &Deliveries, max: usize) -> Result<Vec<(Message, Token)>> {
    let received = within(&SystemClock, CALL_TIMEOUT, Box::pin(deliveries.receive(max, SHORT_WAIT))).await;
    received.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "browse")))
}

/// Returns an error if the held messages may have returned, because a scan would see them twice.
fn check_leases(elapsed: Duration, lease: Duration) -> Result<()> {
    if elapsed < lease {
        return Ok(());
    }
    let text = "reading the queue stalled for longer than the visibility timeout, so messages could be read \
                twice; raise `lease_ms` in the URL, and try again";
    Err(Error::new(ErrorKind::Timeout, "browse").with_message(text))
}
