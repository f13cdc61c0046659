//! Lists the messages of a queue without consuming them, over AMQP 0-9-1.
//!
//! AMQP cannot peek, so a *scan* takes the messages in *pages*, and requeues them all at its end. That can lose
//! messages, because a quorum queue drops one that returns more often than its *delivery limit* allows. A message in
//! such danger is replaced with a *copy*: it is published again, to the end of the queue, and the original is acked.
//! The copy has the scan's [`Mark`], a random id in a header, so that it is not listed twice.
//!
//! The queue's *profile* (its type and arguments, and the broker's version) decides which messages need that:
//!
//! | queue | `counts_requeues` | needs a copy | if the user may not publish |
//! |---|---|---|---|
//! | classic | false | nothing | |
//! | quorum before RabbitMQ 4.3, or LavinMQ | true | a message near the limit | refused, unless there is no limit |
//! | quorum from 4.3 on | false | an *over-limit* dead letter | stops at the first such letter |
//!
//! An over-limit letter was dead-lettered at the delivery limit of its first queue, and keeps that count. If a policy
//! gives the dead-letter queue a limit, too, any return drops the letter.

use std::time::Duration;

use futures::StreamExt;
use futures::future::{join_all, try_join_all};
use lapin::Consumer;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicGetOptions, BasicNackOptions};

use super::LOG;
use super::client::Client;
use super::connect::channel::Channel;
use super::connect::count::{SETTLING_TIME, count, count_until};
use super::connect::errors::{classify, lacks_permission};
use super::inspect::checks::inspect;
use super::inspect::profile::{Kind, is_requeued_as_copy};
use super::message::received;
use super::rules::declaration::{browsing_refused, over_limit_letter_not_copied};
use super::rules::{ReadFrom, ScanRange, counted_for};
use crate::broker::backend::Visitor;
use crate::clock::{SystemClock, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::message::amqp::Mark;

/// The number of copies that are published at once.
const COPIES: usize = 100;

/// A page ends if no message arrives for this time, because another consumer may have taken the rest.
const QUIET: Duration = Duration::from_secs(1);

/// The time after which a test of copying counts as failed. During an alarm, the broker does not answer it.
const COPY_TEST_TIME: Duration = Duration::from_secs(2);

/// The time that a queue gets to requeue one message.
const REQUEUE_TIME: Duration = Duration::from_micros(200);

/// Visits the messages that the queue has at the start. They stay unsettled until the end, so that none arrives twice.
/// `has_dead_letters` is true for a dead-letter queue.
///
/// An early return closes the channel. That requeues the messages as well, but counts as a failed delivery for each,
/// and does not wait until they are back.
pub(super) async fn scan(
    client: &Client,
    queue: &str,
    has_dead_letters: bool,
    mut visitor: Visitor<'_>,
) -> Result<()> {
    let profile = inspect(client, "browse", queue).await?;
    // With `x-delayed-retry-type`, the listing would delay each message that it has read.
    if profile.delays_requeues() {
        return Err(browsing_refused(queue));
    }
    if profile.counts_requeues && !profile.is_unlimited() {
        check_copying(client).await.map_err(|error| error.with_context("queue", queue))?;
    }
    // Each over-limit letter that is taken and not copied can be lost. If copies fail, pages of one message limit the
    // loss to one letter, because the scan ends at the first.
    let may_be_over_limit = has_dead_letters && !profile.counts_requeues && profile.kind != Kind::Classic;
    let largest_page = if may_be_over_limit && !can_copy(client).await { 1 } else { usize::MAX };
    // A limit that cannot be seen may be as low as 1.
    let is_hidden = profile.counts_requeues && profile.delivery_limit().is_none();
    let safe_requeues = if is_hidden { 1 } else { profile.safe_requeues() };
    let total = usize::try_from(client.count("browse", queue).await?.messages).unwrap_or(usize::MAX);
    let reader = Reader { client, channel: client.consuming().channel().await?, queue, mark: Mark::random() };
    // The number of other consumers, before this scan adds to it. `are_back` waits for it to return.
    let consumers = reader.call(count(&reader.channel, queue)).await?.consumer_count();
    let from = ReadFrom { queue, has_dead_letters };
    // Decides how far to read, since messages with a priority can arrive meanwhile, and overtake the counted ones. It
    // takes at least one, so that an empty queue with a single active consumer refuses the scan, as a full one does.
    let mut extent = ScanRange::new(total.max(1));
    // This scan's own copies: how many are still in the queue, and the ones it has read that a requeue would drop.
    let (mut unread_copies, mut over_limit_copies) = (0_usize, Vec::new());
    let mut outcome = Ok(());
    while let wanted @ 1.. = visitor.wanted().min(extent.left()).min(largest_page) {
        let page =
            reader.take(wanted, profile.kind).await.map_err(|error| error.with_context("queue", queue))?;
        if page.is_empty() {
            break;
        }
        // The scan can meet its own copies: one with a priority overtakes the unread messages. They are not listed.
        let read = |delivery: Delivery| (delivery.delivery_tag, received(delivery, from));
        let (copies, page): (Vec<_>, Vec<_>) =
            page.into_iter().map(read).partition(|(_, message)| reader.mark.is_on(message));
        let needs_copy = |(_, message): &&(u64, Message)| is_requeued_as_copy(message, safe_requeues);
        let to_copy = Vec::from_iter(page.iter().filter(needs_copy).cloned());
        // After a failed copy, a message near the limit may still survive this requeue, so the scan goes on. An
        // over-limit letter may not, so the scan takes no further ones.
        match reader.replace(&to_copy).await {
            Ok(()) => {}
            Err(error) if profile.counts_requeues => warn_of_failed_copy(queue, &error),
            Err(error) => {
                outcome = Err(over_limit_letter_not_copied(queue).with_source(error));
                break;
            }
        }
        unread_copies = (unread_copies + to_copy.len()).saturating_sub(copies.len());
        // With a limit of 0, even the first requeue drops a copy. So those that the scan has taken are copied once
        // more, after the loop, where it cannot meet them again.
        if profile.delivery_limit() == Some(0) && profile.counts_requeues {
            over_limit_copies.extend(copies);
        }
        for (_, message) in page {
            if extent.admit(&message) {
                visitor.visit(message);
            }
        }
        // The count is used up. Whatever is still in the queue, except this scan's copies, may have been overtaken.
        if extent.left() == 0 && visitor.wanted() > 0 {
            let ready = reader.call(count(&reader.channel, queue)).await?.message_count() as usize;
            extent.extend(ready.saturating_sub(unread_copies));
            if extent.is_cut_short() {
                visitor.give_up();
            }
        }
    }

    let (seen, total) = (extent.read(), total.max(extent.read()));
    if let Err(error) = reader.replace(&over_limit_copies).await {
        warn_of_failed_copy(queue, &error);
    }
    // Tag 0 stands for all that are left.
    reader.call(reader.channel.basic_nack(0, BasicNackOptions { multiple: true, requeue: true })).await?;
    // A nack has no reply, and a redrive that follows at once must find the messages. So the scan waits for a sign that
    // they are back. A quorum queue counts each `basic.get` and each page as a consumer until its messages are settled.
    // A classic queue answers before it has requeued them, so its length must tell, unless a consumer takes them.
    let are_back = |found: &lapin::Queue| match profile.kind {
        Kind::Classic => found.message_count() as usize >= total || found.consumer_count() > 0,
        _ => found.consumer_count() <= consumers,
    };
    if seen > 0 {
        let limit = SETTLING_TIME * 5 + REQUEUE_TIME * u32::try_from(seen).unwrap_or(u32::MAX);
        // The messages are settled, but neither ready nor with a consumer. So a policy, which AMQP does not show,
        // delays them. Only quorum queues from RabbitMQ 4.3 on can do that, and these do not count requeues.
        let are_delayed = |found: &lapin::Queue| {
            !profile.counts_requeues
                && found.consumer_count() == 0
                && found.message_count() as usize + seen <= total
        };
        match reader.wait_for_requeues(total, limit, are_back).await {
            Some(found) if are_delayed(&found) => tracing::warn!(
                target: LOG, queue,
                "the browsed messages are back in the queue but delayed, probably by a `delayed-retry-type` \
                 policy; no action is needed, because they become ready after that delay"
            ),
            Some(_) => {}
            None => tracing::warn!(
                target: LOG, queue,
                "the broker may still be requeuing the browsed messages, so a redrive or purge could miss \
                 them; check for remaining messages after you redrive or purge"
            ),
        }
    }
    let _ = reader.call(reader.channel.close(200, "".into())).await;
    outcome
}

fn warn_of_failed_copy(queue: &str, error: &Error) {
    let error = Chain(error);
    tracing::warn!(
        target: LOG, queue, error = %Escaped(&error),
        "failed to reset the delivery count of the browsed messages, so the broker drops those that reach the \
         delivery limit when they return, now or at a later listing; fix the error, or raise that limit"
    );
}

/// The channel that holds the messages of one scan.
struct Reader<'a> {
    client: &'a Client,
    channel: Channel,
    queue: &'a str,
    mark: Mark,
}

impl Reader<'_> {
    async fn call<T>(&self, command: impl Future<Output = lapin::Result<T>>) -> Result<T> {
        self.channel.call("browse", command).await
    }

    /// Waits until `are_back`. The `limit` starts again whenever the queue grows towards `total`, because a classic queue
    /// requeues each message separately, and a busy one is slow at that.
    async fn wait_for_requeues(
        &self,
        total: usize,
        limit: Duration,
        are_back: impl Fn(&lapin::Queue) -> bool,
    ) -> Option<lapin::Queue> {
        let mut length = 0;
        loop {
            let has_grown = |found: &lapin::Queue| total.min(found.message_count() as usize) > length;
            let found =
                count_until(&self.channel, self.queue, limit, |found| are_back(found) || has_grown(found))
                    .await?;
            if are_back(&found) {
                return Some(found);
            }
            length = found.message_count() as usize;
        }
    }

    /// Takes up to `count` messages. Returns none only if the queue is empty.
    async fn take(&self, count: usize, kind: Kind) -> Result<Vec<Delivery>> {
        let Some(first) = self.get().await? else { return Ok(Vec::new()) };
        // A consumer is faster on a quorum queue, which writes each `basic.get` to its disk. Any other queue may be
        // auto-delete, so that the end of a consumer would delete it. The first message always comes from `basic.get`,
        // which a quorum queue with a single active consumer refuses.
        let others = match kind {
            Kind::Quorum if count > 1 => self.consume(count - 1).await?,
            _ => try_join_all((1..count).map(|_| self.get())).await?.into_iter().flatten().collect(),
        };
        Ok([first].into_iter().chain(others).collect())
    }

    async fn get(&self) -> Result<Option<Delivery>> {
        let got = self.call(self.channel.basic_get(self.queue.into(), BasicGetOptions::default())).await;
        Ok(got.map_err(explain)?.map(|got| got.delivery))
    }

    /// Takes up to `count` messages with a new consumer, because a quorum queue limits the prefetch of each one.
    async fn consume(&self, count: usize) -> Result<Vec<Delivery>> {
        let Self { channel, queue, .. } = self;
        self.call(channel.basic_qos(count.try_into().unwrap_or(u16::MAX), Default::default())).await?;
        let consume =
            channel.basic_consume((*queue).into(), "".into(), Default::default(), Default::default());
        let (mut consumer, mut page) = (self.call(consume).await?, Vec::new());
        fill(&mut page, count, &mut consumer).await?;
        self.call(channel.basic_cancel(consumer.tag(), Default::default())).await?;
        // Messages can arrive during the cancel.
        fill(&mut page, count, &mut consumer).await?;
        Ok(page)
    }

    /// Replaces deliveries with copies at the end of their queue. Stops after a failure.
    async fn replace(&self, deliveries: &[(u64, Message)]) -> Result<()> {
        let replace = async |(tag, message): &(u64, Message)| {
            self.client.publish_copy(self.queue, &self.mark.put_on(counted_for(message, self.queue))).await?;
            self.call(self.channel.basic_ack(*tag, BasicAckOptions::default())).await
        };
        for part in deliveries.chunks(COPIES) {
            join_all(part.iter().map(replace)).await.into_iter().collect::<Result<()>>()?;
        }
        Ok(())
    }
}

async fn fill(page: &mut Vec<Delivery>, count: usize, consumer: &mut Consumer) -> Result<()> {
    while page.len() < count
        && let Some(Some(delivery)) = within(&SystemClock, QUIET, consumer.next()).await
    {
        page.push(delivery.map_err(|error| classify("browse", &error))?);
    }
    Ok(())
}

/// Returns an error if the user may not publish copies. No queue has the empty name, so this stores nothing.
async fn check_copying(client: &Client) -> Result<()> {
    match client.publish_copy("", &Message::new("")).await {
        Err(error) if error.kind() == ErrorKind::Unroutable => Ok(()),
        Err(error) if lacks_permission(&error) => {
            let text = "the user lacks the write permission that browsing needs on this RabbitMQ version, where \
                 windlass republishes browsed messages to keep them below the delivery limit; grant `write` on \
                 `amq.default`";
            Err(Error::new(ErrorKind::Refused, "browse").with_message(text).with_transient(false))
        }
        published => published,
    }
}

async fn can_copy(client: &Client) -> bool {
    matches!(within(&SystemClock, COPY_TEST_TIME, check_copying(client)).await, Some(Ok(())))
}

/// Explains the refusal of `basic.get`. The broker reports it as a locked resource, which maps to `AlreadyClaimed`.
fn explain(error: Error) -> Error {
    if error.kind() != ErrorKind::AlreadyClaimed {
        return error;
    }
    let text =
        "a quorum queue with a single active consumer cannot be browsed; use `stats` to count its messages";
    Error::new(ErrorKind::Unsupported, "browse").with_message(text)
}
