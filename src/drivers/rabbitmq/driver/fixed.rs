//! Raises the prefetch of a consumer that must stay active and in order.
//!
//! It cannot requeue a message, and the broker takes back all that wait for longer than `consumer_timeout`.
//! So it starts with the messages that are needed at once, and passes its place to a successor when more are needed.

use std::time::Duration;

use super::RabbitDriver;
use super::prefetch::QUIET;
use crate::clock::{Clock, SystemClock, after, within};
use crate::error::Result;
use crate::rabbitmq::profile::Kind;
use crate::rabbitmq::subscription::Subscription;
use crate::source::Prefetch;

/// The highest prefetch, unless the first fetch needs more.
const FIXED_PREFETCH: usize = 250;

/// The time for which the prefetch must be too low before it grows. While an ack is being sent, one more message is
/// wanted for a moment.
const SHORTAGE: Duration = Duration::from_millis(50);

/// The pause after the queue had too few messages for a change.
const PAUSE: Duration = Duration::from_secs(5);

impl RabbitDriver {
    /// Returns false if the source must keep one consumer. After a crash, a quorum queue returns the messages of each consumer
    /// in order, but takes the consumers in any order.
    fn may_grow(&self, limits: Prefetch) -> bool {
        let profile = &self.setup().profile;
        profile.can_hand_over() && (profile.kind == Kind::Classic || !limits.ordered)
    }

    /// Returns the prefetch of the first consumer.
    pub(super) fn first_fixed_limit(&self, wanted: usize, limits: Prefetch) -> usize {
        if self.may_grow(limits) { wanted } else { largest(limits).max(wanted) }
    }

    pub(super) async fn raise_fixed_limit(&self, wanted: usize, limits: Prefetch) -> Result<()> {
        // Only a consumer that gets messages is known to be the active one.
        if !self.may_grow(limits) || !self.on_open(|open| open.has_received())? {
            return Ok(());
        }
        if !self.on_open(|open| std::mem::replace(&mut open.has_sought_returns, true))? {
            self.take_returns(largest(limits)).await?;
        }
        let now = SystemClock.now();
        let due = self.on_open(|open| {
            // Retries that wait in this process stay with the earlier consumer.
            let limit = wanted.saturating_sub(open.acks.held()).min(largest(limits));
            if limit + open.acks.held() <= open.total_limit() {
                open.grows_at = None;
                return None;
            }
            (*open.grows_at.get_or_insert(after(now, SHORTAGE)) <= now && open.is_busy()).then_some(limit)
        })?;
        let Some(limit) = due else { return Ok(()) };
        let is_full = self.wait_until_full().await?;
        if is_full {
            self.hand_over(limit).await?;
        }
        self.on_open(|open| {
            open.grows_at = (!is_full).then(|| after(now, PAUSE));
            open.resume_acks();
        })
    }

    /// Takes all messages that an earlier consumer has returned, up to `most`.
    ///
    /// A quorum queue delivers messages in the order of their return. If this consumer ended with only the first of them,
    /// those would come last.
    async fn take_returns(&self, most: usize) -> Result<()> {
        let setup = self.setup();
        let next_limit = |open: &mut Subscription| {
            let is_safe = open.failures().is_some_and(|failures| failures < setup.profile.spare_deliveries());
            let total = open.total_limit();
            if open.may_have_returns && is_safe { total.min(most.saturating_sub(total)) } else { 0 }
        };
        while setup.profile.kind != Kind::Classic
            && self.on_open(next_limit)? > 0
            && self.wait_until_full().await?
        {
            let limit = self.on_open(next_limit)?;
            if limit > 0 {
                self.hand_over(limit).await?;
            }
        }
        self.on_open(Subscription::resume_acks)
    }

    /// Withholds acks, and returns true if the broker then uses up the credit. Only then can no message be on its way. A
    /// quorum queue takes back those that cross a cancel, and later ones would overtake them.
    async fn wait_until_full(&self) -> Result<bool> {
        self.on_open(|open| open.acks.are_withheld = true)?;
        within(&SystemClock, QUIET, self.wait_until(|open| open.credit() == 0)).await;
        self.on_open(|open| open.credit() == 0)
    }

    /// Makes a new consumer with this prefetch the active one.
    pub(super) async fn hand_over(&self, limit: usize) -> Result<()> {
        let (setup, limit) = (self.setup(), limit.min(u16::MAX.into()));
        let successor = self.add_consumer(limit, setup.profile.successor_priority()).await?;
        self.cancel_except(Some(&successor), limit).await?;
        if setup.profile.kind == Kind::Classic {
            // The queue delivers nothing to the successor until the next event, such as a new consumer.
            self.add_consumer(1, i32::MIN).await?;
            self.cancel_except(Some(&successor), limit).await?;
        }
        Ok(())
    }
}

fn largest(limits: Prefetch) -> usize {
    limits.messages.min(FIXED_PREFETCH)
}
