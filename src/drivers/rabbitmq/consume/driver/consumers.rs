//! Opens and closes the channel of a source, and starts and cancels its consumers.
//!
//! `prefetch.rs` decides when, and holds the driver's `changing` lock meanwhile. The prefetch of an AMQP consumer
//! cannot change, so consumers are replaced often. Here, `subscribe` means to start one, and has nothing to do with
//! `Broker::subscribe`, whose sources have `Access::Subscribed`.
//!
//! - An *anchor* is a consumer with a prefetch of 1 and the lowest priority (`i32::MIN`), which keeps the broker from
//!   deleting an auto-delete or expiring queue. On such a queue, each consumer starts before the one that it replaces
//!   ends.
//! - *Pushed* messages have arrived, and wait for the engine. The *credit* is how many more the broker may push. Each
//!   ack adds one, so *withholding* acks stops the deliveries without a cancel.
//! - The *planner* chooses the prefetch, and must be told the limit of the consumer that remains after each change.
//! - The *profile* is the queue's type and arguments, and the broker's version.
//! - The *restorer* (`restore.rs`) declares the program's queues and bindings again after they were lost.
//! - A *fixed* consumer (the modes `Fixed` and `Keyed`) must stay active, as on a queue with a single active consumer.

use std::time::Duration;

use lapin::Consumer;
use lapin::options::{BasicCancelOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};

use super::{Access, RabbitDriver};
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::count::{SETTLING_TIME, count_until};
use crate::drivers::rabbitmq::connect::errors::classify;
use crate::drivers::rabbitmq::consume::consumer_mode::ConsumerMode;
use crate::drivers::rabbitmq::consume::subscription::{QueueRules, Slot, Subscription};
use crate::drivers::rabbitmq::inspect::profile::Kind;
use crate::drivers::rabbitmq::message::table;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::Destination;

/// The longest wait for a dead-letter queue to use the credit of its consumer, or to become empty, before a cancel.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The room that a consumer tag has before its number: the 255 bytes of AMQP, minus a dash and ten digits.
const LONGEST_START: usize = 244;

impl RabbitDriver {
    /// Opens a channel without consumers, and closes the previous one.
    pub(super) async fn open(&self, mode: ConsumerMode) -> Result<()> {
        if let Access::Subscribed(topic) = &self.access {
            Box::pin(topic.prepare(&self.client)).await.map_err(|error| self.explain(error))?;
        }
        let setup = self.setup();
        let rules = QueueRules {
            // From `SUSPICIOUS` crashes on, a requeue must be a copy, so that only a crash sets `redelivered`. See
            // `crashes.rs`.
            safe_requeues: if self.counts_crashes() {
                setup.profile.safe_requeues().min(Message::SUSPICIOUS)
            } else {
                setup.profile.safe_requeues()
            },
            dead_letter_limit: setup.profile.dead_letter_limit(),
            // A dead-letter queue is its own destination for dead letters.
            has_dead_letters: setup.dead_letters.queue == self.queue,
            may_count_deliveries: setup.profile.is_other_product,
            sees_arguments: setup.profile.declaration.is_some(),
            cancels_late_consumers: setup.profile.cancels_late_consumers(),
            keeps_log: setup.profile.keeps_log_behind_oldest(),
            checks_late_returns: mode == ConsumerMode::Keyed && setup.profile.is_new_quorum_queue(),
        };
        let channel = self.client.consuming().channel().await?;
        self.stop_watchdog();
        self.state().needs_rebind = true;
        let mut slot = self.lock();
        let planner = slot.next_planner(mode);
        *slot =
            Slot::Open(Box::new(Subscription::new(channel, self.queue.clone(), rules, planner, &self.slot)));
        Ok(())
    }

    /// Starts a consumer to which the broker pushes up to `limit` unsettled messages. It replaces an anchor.
    pub(super) async fn subscribe(&self, limit: usize) -> Result<()> {
        if limit == 0 {
            return Ok(()); // 0 would mean no limit
        }
        let tag = self.add_consumer(limit, 0).await?;
        self.cancel_except(Some(&tag), limit).await
    }

    /// Stops the deliveries, except those to an anchor. Waits for the messages that are in transit.
    pub(super) async fn unsubscribe(&self) -> Result<()> {
        match self.on_open(|open| (open.planner.mode(), open.is_anchored())) {
            Ok((ConsumerMode::Anchored, true)) | Err(_) => Ok(()),
            Ok((ConsumerMode::Anchored, false)) => {
                let anchor = self.add_consumer(1, i32::MIN).await?;
                self.cancel_except(Some(&anchor), 0).await
            }
            Ok(_) => self.cancel_except(None, 0).await,
        }?;
        self.lock().open().into_iter().for_each(Subscription::resume_acks);
        Ok(())
    }

    /// Starts a consumer beside the others, and returns its tag. After an error, the caller must close the channel.
    /// Otherwise, lapin could start the consumer later.
    pub(super) async fn add_consumer(&self, limit: usize, priority: i32) -> Result<ShortString> {
        let channel = self.on_open(Subscription::begin_consumer)?;
        let own_timeout = self.on_open(|open| open.planner.own_timeout())?;
        let arguments = consumer_arguments(priority, own_timeout);
        let operation = if self.state().is_claiming { "claim" } else { "receive" };
        let start = SystemClock.now();
        let tag = self.next_tag();
        let consumer = match self.ensure_ownership(&channel, operation).await {
            Ok(()) => channel.call(operation, self.consume(&channel, tag, limit, arguments)).await,
            Err(error) => Err(error),
        };
        let consumer = consumer.map_err(|error| {
            if error.kind() == ErrorKind::AlreadyClaimed && matches!(self.access, Access::Subscribed(_)) {
                // The name belongs to the lost connection for as long as a node of the cluster is down.
                self.state().renamed += 1;
            }
            if error.kind() == ErrorKind::Timeout {
                self.client.consuming().leave(channel.host()); // it may be cut off from its cluster
            }
            self.explain(error)
        })?;
        // The queue may have been deleted and created again, and has then lost its bindings.
        if self.state().note_consumer() {
            self.client.restorer().rebind(&self.queue);
        }
        let tag = consumer.tag();
        self.on_open(|open| open.add(consumer, priority, SystemClock.now() - start))?;
        self.rebind_delay_path().await;
        Ok(tag)
    }

    fn next_tag(&self) -> ShortString {
        let mut state = self.state();
        let number = state.count_consumer();
        consumer_tag(self.options.consumer_tag.as_deref(), state.handler_name.as_deref(), number)
    }

    /// Adds the queue to an error. After `NotFound`, notes that the queue may be replaced, and prefers the restorer's
    /// reason why it could not declare the queue.
    ///
    /// Makes the error transient, so that the engine keeps trying: the queue or the permission may come back. Only the
    /// first `claim` keeps a permanent error, because its caller waits for the result.
    pub(super) fn explain(&self, mut error: Error) -> Error {
        if error.kind() == ErrorKind::NotFound {
            self.state().note_missing_queue();
            error = self.client.restorer().refusal_of(&self.queue).unwrap_or(error);
        }
        let is_transient = error.is_transient() || !self.state().is_claiming;
        let is_named = error.has_context("queue", &self.queue);
        if is_named { error } else { error.with_context("queue", &self.queue) }.with_transient(is_transient)
    }

    async fn consume(
        &self,
        channel: &Channel,
        tag: ShortString,
        limit: usize,
        arguments: FieldTable,
    ) -> lapin::Result<Consumer> {
        channel.basic_qos(limit as u16, BasicQosOptions::default()).await?;
        // An exclusive queue still accepts other consumers of the same connection. A declared one may need an anchor.
        let exclusive = matches!(self.access, Access::Claimed | Access::Subscribed(_));
        let options = BasicConsumeOptions { exclusive, ..BasicConsumeOptions::default() };
        channel.basic_consume((&*self.queue()).into(), tag, options, arguments).await
    }

    /// Ends all consumers but one that `stays`, and waits for the messages that are in transit. `limit` is the prefetch
    /// of the one that stays, for the planner. It is 0 for an anchor, or if none stays.
    pub(super) async fn cancel_except(&self, stays: Option<&ShortString>, limit: usize) -> Result<()> {
        let has_withheld_acks = stays.is_none() && Box::pin(self.await_dead_letters_in_flight()).await?;
        let (tags, channel) = self.on_open(|open| {
            open.send_acks();
            (open.cancel(stays), open.channel.clone())
        })?;
        let cancelled = async {
            for tag in tags {
                channel.basic_cancel(tag, BasicCancelOptions::default()).await?;
            }
            self.wait_until(|open| open.consumers() <= usize::from(stays.is_some())).await;
            Ok(())
        };
        channel.call("release", cancelled).await?;
        self.on_open(|open| {
            open.planner.note_limit(limit);
            if has_withheld_acks {
                open.resume_acks();
            }
        })
    }

    /// On a dead-letter queue that may be a quorum queue, withholds acks until no letter is in transit. Returns true if
    /// it has, and the caller must resume them.
    ///
    /// Such a queue takes back a delivery that is in transit when its consumer is cancelled. From RabbitMQ 4.3 on, a
    /// letter that was dead-lettered at a delivery limit keeps its count, so a limit on this queue would then drop it.
    async fn await_dead_letters_in_flight(&self) -> Result<bool> {
        let is_quorum = self.setup().profile.kind != Kind::Classic;
        let channel = self.on_open(|open| {
            let is_needed = is_quorum && open.rules.has_dead_letters;
            open.acks.are_withheld |= is_needed;
            is_needed.then(|| open.channel.clone())
        })?;
        let Some(channel) = channel else { return Ok(false) };
        tokio::select! {
            biased;
            () = self.wait_until(|open| open.credit() == 0) => {}
            // The queue has sent all that it had before this reply.
            _ = count_until(&channel, &self.queue, ARRIVAL_TIMEOUT, |found| found.message_count() == 0) => {}
        }
        Ok(true)
    }

    /// Closes the channel, and deletes an exclusive queue. The steps must keep this order:
    ///
    /// 1. Requeues the pushed messages where closing would count against them: on a quorum queue as a failed delivery,
    ///    and on a classic one as a crash of a message that is suspected already. This step may fail or time out.
    /// 2. Empties the slot, so that later settlements are `Stale`, and sends the remaining acks.
    /// 3. Deletes an exclusive queue, which needs an open channel of its connection.
    /// 4. Closes the channel, at which the broker requeues whatever is still unsettled.
    /// 5. Logs the messages that this has taken over their delivery limit.
    pub(super) async fn end(&self) -> Result<()> {
        self.stop_watchdog();
        let exclusive = !matches!(self.access, Access::Shared);
        if exclusive && self.lock().open().is_none() && self.client.consuming().current().is_some() {
            let _ = self.create_and_consume().await; // The queue outlives its channel, but not its connection.
        }
        if self.setup().profile.kind != Kind::Classic {
            // A failure or a silent broker also shows when the channel closes.
            let _ = within(&SystemClock, SETTLING_TIME * 2, self.leave_quorum_queue()).await;
        } else if self
            .lock()
            .open()
            .is_some_and(|open| !open.has_ended() && open.failures() >= Some(open.rules.safe_requeues))
        {
            let _ = within(&SystemClock, SETTLING_TIME * 2, self.requeue_suspects()).await;
        }
        let Some(mut subscription) = self.lock().take() else { return Ok(()) };
        subscription.resume_acks();
        // If the broker has ended the subscription, it may have taken the messages back already.
        let holds_messages = !subscription.has_ended();
        if holds_messages {
            // This sends nothing. It marks the consumers, or their end with the channel would be taken for a cancel by
            // the broker, and logged as a timeout.
            subscription.cancel(None);
        }
        let channel = &subscription.channel;
        if exclusive {
            // Another queue may have the name by now, and must not be deleted. The refusal has closed the channel.
            if self.declare_exclusive(channel, "close").await.is_err() {
                return Ok(());
            }
            if matches!(self.access, Access::Claimed) {
                Box::pin(self.release_claim()).await;
            }
            let _ = channel.queue_delete((&*self.queue()).into(), Default::default()).await;
        }
        // The reply comes after the broker has processed all earlier acks.
        channel.run(channel.close(200, "".into())).await.map_err(|error| classify("close", &error))?;
        if holds_messages {
            // The broker follows the arguments of the queue, or a policy, which AMQP does not show.
            let setup = self.setup();
            let target =
                setup.profile.declaration.as_ref().and_then(|found| found.dead_letter_target(&self.queue));
            let destination = target.map_or(Destination::Unknown, Destination::from);
            subscription.log_last_deliveries(&destination);
        }
        Ok(())
    }

    /// Requeues the pushed messages of a classic queue, for which closing would count as a [crash](super::crashes).
    async fn requeue_suspects(&self) -> Result<()> {
        self.cancel_except(None, 0).await?;
        self.requeue_pushed(0).await
    }

    /// Prepares a quorum queue for the closing of the channel, which counts as a failed delivery for each unsettled
    /// message.
    ///
    /// Usually, it cancels the consumer and requeues the pushed messages. But after a cancel, the next single active
    /// consumer would overtake them, so the planner may prefer to leave them to the closing. Either way, it may then
    /// have to wait for the queue, because the broker forgets the settlements that a closing channel has not passed on
    /// yet.
    async fn leave_quorum_queue(&self) -> Result<()> {
        let (channel, mode) = self.on_open(|open| {
            open.resume_acks();
            (open.channel.clone(), open.planner.mode())
        })?;
        if !self.plan(|planner, situation| planner.leaves_by_closing(situation))? {
            self.cancel_except(None, 0).await?;
            let messages = self.on_open(|open| {
                // In a fixed mode, the requeues below would only put the messages back into `pushed`.
                open.planner.decide(ConsumerMode::Free);
                open.pushed.len()
            })?;
            if mode == ConsumerMode::Fixed && self.setup().profile.may_be_single() && messages > 0 {
                tracing::warn!(
                    target: LOG, queue = self.queue, messages,
                    "the next active consumer may receive messages out of order, because prefetched messages \
                     were requeued at shutdown; to prevent this, lower `max_prefetch`"
                );
            }
            self.requeue_pushed(0).await?;
        } else if mode == ConsumerMode::Keyed {
            self.warn_about_hidden_limit();
        }
        let limit = self.on_open(|open| open.settling_time())?;
        if let Some(limit) = limit {
            // The queue counts a cancelled consumer until all its messages are settled.
            count_until(&channel, &self.queue, limit, |found| found.consumer_count() == 0).await;
        }
        Ok(())
    }
}

fn consumer_arguments(priority: i32, own_timeout: Option<i64>) -> FieldTable {
    let priority = (priority != 0).then_some(("x-priority", AMQPValue::LongInt(priority)));
    let timeout = own_timeout.map(|millis| ("x-consumer-timeout", AMQPValue::LongLongInt(millis)));
    table(priority.into_iter().chain(timeout))
}

/// Returns a consumer tag, from which an operator can tell which program holds a message. It starts with the program's
/// `own` tag, or else with the names of the handler and the host.
///
/// The number makes it sort after the tags of earlier consumers. When a channel ends, a quorum queue of RabbitMQ 3 returns
/// the messages of its consumers in that order.
fn consumer_tag(own: Option<&str>, handler: Option<&str>, number: u32) -> ShortString {
    let start = own.map_or_else(|| with_host(handler.unwrap_or("windlass")), str::to_owned);
    format!("{}-{number:010}", &start[..start.floor_char_boundary(LONGEST_START)]).into()
}

fn with_host(name: &str) -> String {
    whoami::hostname().map_or_else(|_| name.to_owned(), |host| format!("{name}@{host}"))
}

#[test]
fn a_long_name_is_cut_between_characters() {
    let tag = consumer_tag(None, Some(&"€".repeat(100)), 7);
    assert_eq!(tag.as_str(), format!("{}-0000000007", "€".repeat(81)));
}
