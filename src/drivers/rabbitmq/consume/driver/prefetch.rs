//! Adapts the number of messages that the broker may push to the engine's demand, down to none for a pause or a
//! shutdown.
//!
//! The [`Planner`](crate::drivers::rabbitmq::consume::planner::Planner) chooses each [`Step`], and this file sends its
//! commands. AMQP needs a new consumer for each new prefetch. A message that is in transit when its consumer is
//! cancelled *crosses* the cancel: a quorum queue takes it back, which can reorder it. So several steps first withhold
//! acks, until the broker has no credit left.
//!
//! Callers hold the driver's `changing` lock. Before RabbitMQ 4.3, a pushed message that has returned 5 times stays in
//! memory until its copy is published.
//!
//! A *fixed* consumer must stay active, as on a queue with a single active consumer. It changes its prefetch only by a
//! *handover*, in which a successor starts before it ends. A *probe* lets a queue that sorts by priority push a few further
//! messages, so that the engine finds urgent ones. It is unrelated to the probes of the watchdog.

use std::time::Duration;

use lapin::options::BasicGetOptions;

use super::RabbitDriver;
use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::connect::count::count;
use crate::drivers::rabbitmq::consume::consumer_mode::{ConsumerMode, successor_priority};
use crate::drivers::rabbitmq::consume::planner::{Reason, Replacement, Step};
use crate::drivers::rabbitmq::consume::requeues::Round;
use crate::drivers::rabbitmq::consume::subscription::Subscription;
use crate::drivers::rabbitmq::inspect::profile::{Kind, Profile};
use crate::drivers::rabbitmq::rules::{REQUEUED_OUT_OF_ORDER, STEP_TIMEOUT, take_requeued};
use crate::engine::{Action, Credit, Driver, SortedQueue};
use crate::error::{ErrorKind, Result};
use crate::message::Message;
use crate::source::Prefetch;

/// A queue that pushes nothing for this time, although it may, is taken to be empty.
const QUIET: Duration = Duration::from_millis(250);

impl RabbitDriver {
    /// Opens a channel if one is needed, and takes the planner's steps. After an error, the caller must close the
    /// channel.
    pub(super) async fn adapt(&self, demand: Credit) -> Result<()> {
        if demand.count > 0 && self.lock().open().is_none() {
            Box::pin(self.start(demand)).await?;
        }
        while let Some(step) = self.next_step(demand) {
            match step {
                Step::Stay => break,
                Step::Stop => return self.stop_deliveries(demand.limits).await,
                Step::Replace(replacement) => return self.replace_consumer(replacement).await,
                Step::Probe(limit) => return self.probe(limit).await,
                Step::TestClassicQueue => self.test_classic_queue(demand).await?,
                Step::HandOver(reason) => self.try_to_hand_over(reason).await?,
            }
        }
        Ok(())
    }

    /// Returns `None` unless the queue sorts, and the source may probe it and reorder its messages.
    pub(super) fn sorted_queue(&self, profile: &Profile) -> Option<SortedQueue> {
        let scale = profile.levels()?.scale().filter(|_| !profile.delays_requeues())?;
        let mut slot = self.lock();
        let open = slot.open()?;
        // The commands for dead letters rely on the order of the broker.
        let is_free = open.planner.mode() == ConsumerMode::Free && !open.rules.has_dead_letters;
        (is_free && !open.pushed.has_overflow()).then(|| SortedQueue { scale, pushed: open.pushed.len() })
    }

    /// Returns `None` if the channel is closed.
    fn next_step(&self, demand: Credit) -> Option<Step> {
        let setup = self.setup();
        self.lock().open().map(|open| {
            let (step, limits) =
                open.plan(&setup.profile, |planner, situation| planner.next(demand, situation));
            open.pushed.set_limit(limits);
            step
        })
    }

    fn first_fixed_limit(&self, demand: Credit) -> Result<usize> {
        self.plan(|planner, situation| planner.first_fixed_limit(demand, situation))
    }

    /// Opens a channel, and starts its first consumer unless a replacement does that.
    async fn start(&self, demand: Credit) -> Result<()> {
        self.client.restorer().prepare_queue(&self.queue).await.map_err(|error| self.explain(error))?;
        self.inspect_if_outdated().await?;
        let mode = match ConsumerMode::of(&self.setup().profile, demand.limits.ordered) {
            ConsumerMode::Fixed => self.fixed_mode(),
            other => other,
        };
        self.open(mode).await?;
        self.client.end_outage();
        match mode {
            ConsumerMode::Free | ConsumerMode::Anchored => {}
            ConsumerMode::Fixed | ConsumerMode::Keyed => {
                self.subscribe(self.first_fixed_limit(demand)?).await?
            }
            ConsumerMode::AnchoredOrFixed => drop(self.add_consumer(1, 0).await?),
            ConsumerMode::FreeOrFixed => self.test_quorum_queue(demand).await?,
        }
        self.start_watchdog()
    }

    /// Finds out whether a quorum queue with hidden arguments has a single active consumer. Such a queue refuses
    /// `basic.get`, so this fetches the first message with that.
    async fn test_quorum_queue(&self, demand: Credit) -> Result<()> {
        let channel = self.on_open(|open| open.channel.clone())?;
        let got = channel.basic_get(self.queue.as_str().into(), BasicGetOptions::default());
        match channel.call("receive", got).await {
            Ok(got) => {
                self.warn_about_shared_queue();
                let setup = self.setup();
                let must_return = self.on_open(|open| {
                    open.planner.decide(ConsumerMode::Free);
                    open.planner.follow(demand.limits, &setup.profile);
                    got.into_iter().for_each(|got| open.accept(got.delivery, 0));
                    // Only a consumer can turn the timeout off. But a requeue can break an order: it puts the message behind
                    // other returned ones, and a `delayed-retry-type` delays it.
                    open.planner.turns_timeout_off() && !demand.limits.ordered
                })?;
                if must_return { self.requeue_pushed(0).await } else { Ok(()) }
            }
            Err(error) if error.kind() == ErrorKind::AlreadyClaimed => {
                self.keys.note_hidden_single_consumer(demand.limits.ordered);
                self.open(self.fixed_mode()).await?;
                self.subscribe(self.first_fixed_limit(demand)?).await
            }
            Err(error) => Err(self.explain(error)),
        }
    }

    /// Finds out whether a classic queue with hidden arguments has a single active consumer.
    ///
    /// Requeues the first message, and offers it to a second consumer with a higher priority. Such a queue passes it to
    /// the first consumer again. If it does not return, the next message decides.
    async fn test_classic_queue(&self, demand: Credit) -> Result<()> {
        let first = self.on_open(|open| open.oldest_tag())?;
        self.add_consumer(1, i32::MAX - 1).await?;
        self.requeue_pushed(0).await?;
        within(&SystemClock, QUIET * 8, self.wait_until(|open| !open.pushed.is_empty())).await;
        // Has the second consumer received a message, and has none arrived at all?
        match self.on_open(|open| (open.newest_has_delivered(), open.pushed.is_empty()))? {
            (true, _) => {
                self.on_open(|open| open.planner.decide(ConsumerMode::Anchored))?;
                self.unsubscribe().await?;
                self.requeue_pushed(0).await // the first message may have been overtaken
            }
            (false, true) => self.cancel_except(first.as_ref(), 0).await,
            (false, false) => {
                self.on_open(|open| open.planner.decide(ConsumerMode::Fixed))?;
                let limit = self.first_fixed_limit(demand)?;
                if !self.setup().profile.is_other_product {
                    return self.hand_over(limit).await;
                }
                // LavinMQ would pass the queue to another process. But it applies a new prefetch to the first consumer.
                self.cancel_except(first.as_ref(), limit).await?;
                self.on_open(|open| open.round_trip("receive"))?.await
            }
        }
    }

    async fn replace_consumer(&self, replacement: Replacement) -> Result<()> {
        let setup = self.setup();
        self.use_up_credit(|open| open.planner.must_avoid_crossing(&setup.profile)).await;
        self.unsubscribe().await?;
        // Even if the surplus stays, the messages above the limit in bytes must return, because only their tags were kept.
        self.requeue_pushed(if replacement.returns_surplus { 0 } else { usize::MAX }).await?;
        let limit =
            self.on_open(|open| open.planner.next_limit(replacement, &open.acks, SystemClock.now()))?;
        self.subscribe(limit).await
    }

    /// Lets the broker push `limit` further messages. Only a new consumer can get those while older ones are unsettled.
    async fn probe(&self, limit: usize) -> Result<()> {
        // An ack would make a message cross the cancel, and the queue would put that before the urgent ones.
        self.on_open(|open| open.acks.are_withheld = true)?;
        self.unsubscribe().await?;
        self.subscribe(limit).await
    }

    /// Withholds acks, and hands over if the broker then uses up the credit.
    async fn try_to_hand_over(&self, reason: Reason) -> Result<()> {
        self.on_open(|open| open.acks.are_withheld = true)?;
        within(&SystemClock, QUIET, self.wait_until(|open| open.credit() == 0)).await;
        if let Some(limit) = self.plan(|planner, situation| planner.successor(reason, situation))? {
            self.hand_over(limit).await?;
        }
        self.on_open(Subscription::resume_acks)
    }

    /// Makes a new consumer with this prefetch the active one.
    async fn hand_over(&self, limit: usize) -> Result<()> {
        let setup = self.setup();
        let successor = self.add_consumer(limit, successor_priority(&setup.profile)).await?;
        self.cancel_except(Some(&successor), limit).await?;
        if setup.profile.kind == Kind::Classic {
            // The queue delivers nothing to the successor until the next event, such as a new consumer.
            self.add_consumer(1, i32::MIN).await?;
            self.cancel_except(Some(&successor), limit).await?;
        }
        Ok(())
    }

    /// If it `is_needed`, withholds acks until no message is in transit. They resume when the consumer has ended.
    async fn use_up_credit(&self, is_needed: impl Fn(&Subscription) -> bool) {
        let end = after(SystemClock.now(), QUIET * 8);
        while let Some(credit @ 1..) = self.withhold_acks_if(&is_needed)
            && SystemClock.now() < end
        {
            if within(&SystemClock, QUIET, self.wait_until(|open| open.credit() != credit)).await.is_none() {
                return;
            }
        }
    }

    /// Returns the credit, if it withholds the acks.
    fn withhold_acks_if(&self, is_needed: impl Fn(&Subscription) -> bool) -> Option<usize> {
        let mut slot = self.lock();
        let open = slot.open().filter(|open| is_needed(open))?;
        open.acks.are_withheld = true;
        Some(open.credit())
    }

    /// Requeues the messages that were pushed but not fetched, except the first `keep` within the limit in bytes.
    pub(super) async fn requeue_pushed(&self, keep: usize) -> Result<()> {
        let anchored = self.lock().open().and_then(|open| {
            let is_needed = open.is_anchored() && open.planner.keeps_order() && keep == 0;
            is_needed.then(|| open.channel.clone())
        });
        self.requeue_beyond(keep).await?;
        let Some(channel) = anchored else { return Ok(()) };
        // A later message can be in transit to the anchor. It has arrived after a reply of the queue and one of the channel.
        channel.call("release", count(&channel, &self.queue)).await?;
        self.on_open(|open| open.round_trip("release"))?.await?;
        self.requeue_beyond(0).await
    }

    async fn requeue_beyond(&self, keep: usize) -> Result<()> {
        let surplus = self.lock().open().map(|open| {
            open.collect();
            open.pushed.truncate(keep)
        });
        let requeued: Vec<_> = surplus.into_iter().flatten().map(|token| (token, Action::Requeue)).collect();
        self.settle(&requeued).await.map(drop)
    }

    /// Ends the consumer. `flush` requeues the pushed messages later, after the older ones.
    ///
    /// A quorum queue redelivers in the order of the requeues. So an ordered source that holds only some of the
    /// messages which an earlier one has requeued first takes the rest, or else warns.
    async fn stop_deliveries(&self, limits: Prefetch) -> Result<()> {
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
        // The source holds only some of the requeued messages. A classic queue (`Unlimited`) puts each one back in its
        // place.
        let keeps_order = match Round::of(&setup.profile) {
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
        // With no more credit than messages, none is in transit when the consumer ends.
        self.subscribe(ready.min(most)).await?;
        within(&SystemClock, STEP_TIMEOUT, self.wait_until(|open| open.credit() == 0)).await;
        self.unsubscribe().await?;
        self.on_open(|open| open.planner.may_have_returns() && ready > most)
    }

    async fn count_ready(&self) -> Result<usize> {
        let channel = self.on_open(|open| open.channel.clone())?;
        Ok(channel.call("release", count(&channel, &self.queue())).await?.message_count() as usize)
    }
}

/// Returns true if the source holds some requeued messages, and the queue may have others.
///
/// Suspects are left out, because a crash would count against each further message that the source has taken.
fn is_among_requeued(open: &Subscription) -> bool {
    open.planner.may_have_returns()
        && !open.acks.unsettled.is_empty()
        && !open.rules.has_dead_letters
        && open.failures() < Some(Message::SUSPICIOUS)
}
