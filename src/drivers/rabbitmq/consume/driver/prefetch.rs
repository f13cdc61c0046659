//! Adapts the number of messages that the broker may push to the engine's demand, down to none for a pause or a
//! shutdown.
//!
//! The prefetch of an AMQP consumer cannot change, so each new one needs a new consumer. The
//! [`Planner`](crate::drivers::rabbitmq::consume::planner::Planner) chooses each [`Step`], and this file sends its
//! commands. Callers hold the driver's `changing` lock. After an error of `adapt`, its caller closes the channel, so a
//! step may return early with acks withheld, or with two consumers.
//!
//! The order of the commands follows from three facts about RabbitMQ:
//!
//! 1. A quorum queue takes back a message that *crosses* a cancel, that is, one in transit when its consumer ends.
//!    Later messages can then overtake it. Each ack lets the broker push one more message (*credit*), so several steps
//!    first withhold acks until no credit is left. They must resume afterwards, or the source stalls. `unsubscribe`
//!    does that.
//! 2. A quorum queue delivers requeued messages first, in the order of their requeues. A classic queue puts each one
//!    back in its place.
//! 3. A cancel can delete an auto-delete queue, or make another process the single active consumer.
//!
//! The `ConsumerMode` says how the source copes with the third:
//!
//! | mode | a new prefetch | no demand |
//! |---|---|---|
//! | `Free` | cancel, then start a consumer | cancel |
//! | `Anchored` | the same, with an *anchor* in between: a prefetch of 1, and the lowest priority | the anchor stays |
//! | `Fixed` | a *handover*: a successor starts before the old consumer ends | the consumer stays |
//! | `Keyed` | never | the consumer stays |
//! | `FreeOrFixed`, `AnchoredOrFixed` | the queue's arguments are hidden, so a test first decides the mode | no change |
//!
//! *Pushed* messages have arrived, and wait for the engine to fetch them. Their requeue is not always a nack (see
//! `settle.rs`): before RabbitMQ 4.3, one that has returned 5 times stays in memory until a copy of it is published.
//!
//! A *probe* lets a queue that sorts by priority push a few further messages, so that the engine finds urgent ones. It
//! is unrelated to the probes of the watchdog.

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
        // A test or a handover changes what the planner knows, so it is asked again. The other steps meet the demand.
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

    /// Returns `None` unless the queue sorts by priority, and the source may probe it and reorder its messages. A probe
    /// cancels the consumer, which needs the mode `Free`, and leads to requeues, which must not be delayed.
    pub(super) fn sorted_queue(&self, profile: &Profile) -> Option<SortedQueue> {
        let scale = profile.levels()?.scale().filter(|_| !profile.delays_requeues())?;
        let mut slot = self.lock();
        let open = slot.open()?;
        // `has_dead_letters` marks a dead-letter queue. A redrive or a purge relies on the order in which the broker
        // delivers it.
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

    /// Opens a channel, and starts its first consumer. In the modes `Free` and `Anchored`, the planner's next step does
    /// that.
    ///
    /// The order matters: the restorer (`restore.rs`) first brings back a queue that was lost, the inspection then
    /// reads its current type and arguments, and these decide the mode.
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
            // A prefetch of 1 and the default priority. The first message of this consumer starts `test_classic_queue`.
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
                    // The broker's `consumer_timeout` applies to a message from `basic.get`, because only a consumer
                    // can turn it off. So the message goes back, to arrive again through one. An ordered source keeps
                    // it instead: a requeue puts it behind other returned messages, and a `delayed-retry-type` delays
                    // it.
                    open.planner.turns_timeout_off() && !demand.limits.ordered
                })?;
                if must_return { self.requeue_pushed(0).await } else { Ok(()) }
            }
            // The refusal has closed the channel, so the fixed consumer needs a new one.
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
    /// Requeues the first message, and offers it to a second consumer with a higher priority. An ordinary queue follows
    /// the priority, whereas one with a single active consumer ignores it.
    ///
    /// | the message arrives at | conclusion |
    /// |---|---|
    /// | the second consumer | an ordinary queue. It may still be auto-delete, so the mode is `Anchored` |
    /// | neither | another process has taken it, so the next message repeats the test |
    /// | the first consumer | a single active consumer, so the mode is `Fixed` |
    async fn test_classic_queue(&self, demand: Credit) -> Result<()> {
        let first = self.on_open(|open| open.oldest_tag())?;
        // Just below `successor_priority`, so that the successor of the handover below passes this consumer.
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
                // In a handover, LavinMQ would pass the queue to another process. But it applies `basic.qos` to running
                // consumers, and the round trip sends that with the new limit.
                self.cancel_except(first.as_ref(), limit).await?;
                self.on_open(|open| open.round_trip("receive"))?.await
            }
        }
    }

    /// Cancels the consumer, and starts one with a new prefetch. The requeues come in between, or the old consumer
    /// would get the messages again. The limit is computed last, because it depends on the messages that are still
    /// unsettled.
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
            // A classic queue delivers nothing to the successor until its next event, such as a new consumer. So one
            // starts and ends at once. Its lowest priority tells the planner that its prefetch does not count.
            self.add_consumer(1, i32::MIN).await?;
            self.cancel_except(Some(&successor), limit).await?;
        }
        Ok(())
    }

    /// While it `is_needed`, withholds acks until the broker has no credit, so that no message can cross the next
    /// cancel. The caller must `unsubscribe`, which resumes the acks.
    ///
    /// Also returns if nothing arrives for `QUIET`, because an empty queue never uses its credit, and after 2 s at
    /// most.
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
    ///
    /// An anchor still receives one message, which can be later than the requeued ones, and would overtake them when
    /// the source resumes. So an ordered source that requeues everything waits for that message, and requeues it, too.
    pub(super) async fn requeue_pushed(&self, keep: usize) -> Result<()> {
        let anchored = self.lock().open().and_then(|open| {
            let is_needed = open.is_anchored() && open.planner.keeps_order() && keep == 0;
            is_needed.then(|| open.channel.clone())
        });
        self.requeue_beyond(keep).await?;
        let Some(channel) = anchored else { return Ok(()) };
        // Only the replies matter: a message in transit to the anchor has arrived after one from the queue and one from
        // the channel.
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

    /// Ends the consumer, for a pause or a shutdown. `flush` or `end` requeues the pushed messages later, after the
    /// engine has requeued the older ones that it holds.
    ///
    /// An ordered source has more to do if an earlier one has requeued messages 1 to 8, and this one has received only
    /// 1 to 3. After its own requeues, a quorum queue would deliver 4 to 8 first.
    ///
    /// | queue | `Round` | remedy |
    /// |---|---|---|
    /// | classic | `Unlimited` | none is needed, because each message returns to its place |
    /// | quorum, from RabbitMQ 4.3 on | `PerConsumer` | takes the rest, too, so that all are requeued in order |
    /// | older, or delays requeues | any other case | none, so it warns unless no requeued message is left in the queue |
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
        // True if the order survives this stop.
        let keeps_order = match Round::of(&setup.profile) {
            Round::Unlimited => true,
            Round::PerConsumer if !setup.profile.delays_requeues() => {
                // An ordered source has no limit in bytes. These messages are only taken to be requeued, so the limit
                // can apply: above it, only their tags are kept.
                self.on_open(|open| open.pushed.set_limit(limits.with_ordered(false)))?;
                take_requeued(|most| self.take_step(most)).await?
            }
            // Taking the rest would delay each of them, or count towards its delivery limit. None is left if the last
            // delivery was the last of this source's own requeues, or the queue is empty.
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
/// Returns false for a dead-letter queue, and once the messages have been through so many crashes that one of them is a
/// suspected poison message. Another crash would count against each further message that the source has taken.
fn is_among_requeued(open: &Subscription) -> bool {
    open.planner.may_have_returns()
        && !open.acks.unsettled.is_empty()
        && !open.rules.has_dead_letters
        && open.failures() < Some(Message::SUSPICIOUS)
}
