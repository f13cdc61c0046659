//! Stops the deliveries of a source that is about to requeue its messages.

use super::RabbitDriver;
use crate::clock::{SystemClock, within};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::count;
use crate::drivers::rabbitmq::consume::requeues::Round;
use crate::drivers::rabbitmq::consume::subscription::Subscription;
use crate::drivers::rabbitmq::rules::{REQUEUED_OUT_OF_ORDER, STEP_LIMIT, take_requeued};
use crate::error::Result;
use crate::message::Message;
use crate::source::Prefetch;

impl RabbitDriver {
    /// Ends the consumer. `flush` requeues the pushed messages later, after the older ones.
    pub(super) async fn stop_deliveries(&self, limits: Prefetch) -> Result<()> {
        let was_consuming = self.lock().open().is_some_and(|open| open.planner.is_consuming());
        self.use_up_credit(|open| limits.ordered && !open.acks.unsettled.is_empty()).await;
        self.unsubscribe().await?;
        if !(limits.ordered
            && was_consuming
            && self.lock().open().is_some_and(|open| is_among_requeued(open)))
        {
            return Ok(());
        }
        let setup = self.setup();
        let keeps_order = match setup.profile.requeue_round() {
            Round::Unlimited => true,
            Round::PerConsumer if !setup.profile.delays_requeues() => {
                // Above the limit in bytes, only their tags are kept.
                self.on_open(|open| open.pushed.set_limit(limits.with_ordered(false)))?;
                take_requeued(|most| self.take_step(most)).await?
            }
            // Each further requeue would delay its message, or count towards the delivery limit.
            _ => self.on_open(|open| open.has_own_returns_back)? || self.count_ready().await? == 0,
        };
        if !keeps_order {
            tracing::warn!(target: LOG, queue = self.queue, "{REQUEUED_OUT_OF_ORDER}");
        }
        Ok(())
    }

    /// Takes up to `most` messages. Returns true if further requeued ones may follow.
    async fn take_step(&self, most: usize) -> Result<bool> {
        let ready = self.count_ready().await?;
        // With no more credit than messages, none is on its way when the consumer ends.
        self.subscribe(ready.min(most)).await?;
        within(&SystemClock, STEP_LIMIT, self.wait_until(|open| open.credit() == 0)).await;
        self.unsubscribe().await?;
        self.on_open(|open| open.planner.may_have_returns() && ready > most)
    }

    async fn count_ready(&self) -> Result<usize> {
        let channel = self.on_open(|open| open.channel.clone())?;
        Ok(channel.answer("release", count(&channel, &self.queue())).await?.message_count() as usize)
    }
}

/// Returns true if the source holds some requeued messages, and the queue may have others.
///
/// Suspects are left out, because a crash would count against each further message that the source has taken.
fn is_among_requeued(open: &Subscription) -> bool {
    open.planner.may_have_returns()
        && !open.acks.unsettled.is_empty()
        && !open.reading.has_dead_letters
        && open.failures() < Some(Message::SUSPICIOUS)
}
