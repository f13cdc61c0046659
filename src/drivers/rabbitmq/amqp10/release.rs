//! Prepares an ordered source for requeuing its messages.

use super::connection::{LOG, from_queue};
use super::link::Link;
use super::receiver::Slot;
use super::subscription::Subscription;
use crate::clock::{SystemClock, within};
use crate::drivers::rabbitmq::rules::declaration::Declaration;
use crate::drivers::rabbitmq::rules::{REQUEUED_OUT_OF_ORDER, STEP_LIMIT, take_requeued};
use crate::error::Result;
use crate::source::Prefetch;

/// Takes the messages that an earlier source has requeued, if those of this one would end up behind them.
pub(super) async fn keep_order(
    Subscription { queue, checks, .. }: &Subscription,
    slot: &Slot,
    limits: Prefetch,
) -> Result<()> {
    // A classic queue puts each message back in its place.
    let is_quorum = checks.read(Declaration::is_quorum) == Some(true);
    if !is_quorum || !slot.lock().as_mut().is_some_and(Link::take_is_among_requeued) {
        return Ok(());
    }
    // Above the limit in bytes, only their numbers are kept.
    slot.with(|link| link.set_window(0, limits.with_ordered(false)))?;
    // If the queue delays requeues, taking a further message would delay that one, too.
    let delays_requeues = checks.read(Declaration::delays_requeues) == Some(true);
    if delays_requeues || !take_requeued(|most| take_step(queue, slot, most)).await? {
        tracing::warn!(target: LOG, queue, "{REQUEUED_OUT_OF_ORDER}");
    }
    Ok(())
}

/// Takes up to `most` messages. Returns true if further requeued ones may follow.
async fn take_step(queue: &str, slot: &Slot, most: usize) -> Result<bool> {
    slot.with(|link| link.queue_credit(most))?;
    slot.flush()?;
    within(&SystemClock, STEP_LIMIT, slot.wait_until(|link| link.credit == 0)).await.transpose()?;
    slot.with(|link| link.queue_credit(0))?;
    slot.flush()?;
    from_queue("release", queue, slot.wait_until(|link| link.confirmed)).await?;
    slot.with(|link| Ok(link.take_is_among_requeued()))
}
