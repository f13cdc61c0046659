//! Lists queues, and counts, reads and changes their waiting messages without delivering them.
//!
//! Messages are read from the stream by sequence, so no consumer moves and no attempt is counted. The server does not
//! list unacked messages, so [`Unacked`] infers their state. A queue on a shared stream also has a redrive queue (see
//! [`redrive_queue`]), whose messages are counted and listed with it.
//!
//! Changes act on the stream itself: they delete messages, or end their delays. So only a stream without other readers
//! allows them (see `storage_key`). A *schedule* is a delayed message, which waits on a subject of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};

use super::api::{Api, Consumer, Stored};
use super::connection::REPLY_TIMEOUT;
use super::message::{self, Location};
use super::names::{self, CLAIM_CONSUMER, DEFAULT_GROUP, Names, redrive_queue};
use super::queues::{Queue, check_deletion, is_private};
use super::{checks, multipart};
use crate::broker::backend::{
    Change, Part, Presence, Reach, Remark, Retries, StorageKey, Survey, Totals, Visitor,
};
use crate::broker::{ListedQueue, QueueStats};
use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result};

/// The limits for the requests that run at once while browsing: their number, and the expected size of their replies.
const MAX_REQUESTS: usize = 128;
const MAX_BYTES: usize = 4 << 20;

/// The time within which a process replaces a pull that has expired.
const PULL_GAP: Duration = Duration::from_millis(200);

/// The time without a delivery or a renewal after which it is unknown whether any message with a long lease still runs.
const LONG_SILENCE: Duration = Duration::from_secs(45);

/// The time that the server gets to redeliver a message after its lease has expired.
const MARGIN: Duration = Duration::from_secs(1);

/// The number of messages that are changed at once.
const MAX_CONCURRENT_CHANGES: usize = 16;

/// Returns an entry for each durable pull consumer.
pub(super) async fn list(api: Api<'_>) -> Result<Vec<ListedQueue>> {
    let entries = |stream: String| async move {
        let topic = names::topic_of(&stream);
        let Some(queue) = names::queue_of(&stream).or(topic.clone()) else { return Ok(Vec::new()) };
        let consumers = api.consumers(&stream).await?;
        let by_name: BTreeMap<_, _> =
            consumers.iter().map(|consumer| (&consumer.name, consumer.owner())).collect();
        let has_lease =
            |consumer: &Consumer| by_name.get(&names::lease(&consumer.name)) == Some(&consumer.owner());
        // Leaves out the leases of exclusive queues, and such queues without one.
        let listed = consumers.iter().filter(|consumer| consumer.owner().is_none() || has_lease(consumer));
        if let Some(topic) = topic {
            let subscribers = listed.filter_map(|consumer| names::subscriber(&topic, &consumer.name));
            return Ok(subscribers.map(ListedQueue::new).collect());
        }
        let configs = listed.map(|consumer| &consumer.config);
        let durable =
            configs.filter(|config| !config.durable_name.is_empty() && config.deliver_subject.is_empty());
        let is_group = |name: &String| name != DEFAULT_GROUP && name != CLAIM_CONSUMER;
        let groups = durable.map(|config| Some(config.durable_name.clone()).filter(is_group));
        Ok::<_, Error>(groups.map(|group| ListedQueue { group, ..ListedQueue::new(&queue) }).collect())
    };
    let mut queues: Vec<_> =
        stream::iter(api.stream_names().await?).map(entries).buffered(16).try_concat().await?;
    // These messages are counted with their queue.
    let redriven =
        |queue: &ListedQueue| redrive_queue(&queue.name, queue.group.as_deref().unwrap_or(DEFAULT_GROUP));
    let redriven: BTreeSet<_> = queues.iter().map(redriven).collect();
    queues.retain(|queue| !redriven.contains(&queue.name));
    Ok(queues)
}

pub(super) async fn stats(api: Api<'_>, names: &Names) -> Result<QueueStats> {
    let (main, redriven) = Queue::inspect(api, names).await?;
    count(api, names, &main, redriven.as_ref()).await
}

async fn count(api: Api<'_>, names: &Names, main: &Queue, redriven: Option<&Queue>) -> Result<QueueStats> {
    let (mut ready, mut unacked) = (0, 0);
    for queue in redriven.into_iter().chain([main]) {
        ready += count_undelivered(api, queue).await?;
        unacked += queue.consumer.num_ack_pending;
    }
    // The server counts a requeued message as unacked, and each filtered redrive requeues the other dead letters.
    if names.is_dead_letter_queue() {
        return Ok(QueueStats { ready: ready + unacked, delayed: None, in_flight: None });
    }
    let stream = &main.stream.name;
    let delayed = match has_schedules(main) {
        true => Some(api.count_subjects(stream, &names::delayed(stream, "*")).await?),
        false => None,
    };
    Ok(QueueStats { ready, delayed, in_flight: Some(unacked) })
}

/// Counts the messages that were never delivered.
///
/// The server confirms a message before it tells the consumers, so the count of a consumer can lack the newest ones. The
/// stream has them, but cannot say how many match the filters of another program's consumer.
async fn count_undelivered(api: Api<'_>, Queue { stream, consumer }: &Queue) -> Result<u64> {
    let content = &stream.content;
    let passed = consumer.delivered.stream_seq.max(content.first_seq.saturating_sub(1));
    let at_most = content.last_seq.saturating_sub(passed);
    if consumer.num_pending >= at_most {
        return Ok(consumer.num_pending);
    }
    // A second count, from the stream. In one of windlass, the subject has only the unacked and the undelivered messages.
    // A consumer without filters gets every later message. For any other, its own count has to do.
    let stored = match checks::filters(&consumer.config)[..] {
        [subject] if stream.is_own() && subject == names::subject(&stream.name) => {
            api.count_messages(&stream.name, subject).await?.saturating_sub(consumer.num_ack_pending)
        }
        [] if consumer.config.deliver_policy != "last_per_subject" => {
            at_most.saturating_sub(content.num_deleted)
        }
        _ => 0,
    };
    Ok(stored.clamp(consumer.num_pending, at_most))
}

fn has_schedules(Queue { stream, .. }: &Queue) -> bool {
    stream.is_own() && stream.allow_msg_schedules
}

pub(super) async fn age_of_oldest(api: Api<'_>, names: &Names) -> Result<Option<Duration>> {
    let ((main, redriven), mut times) = (Queue::inspect(api, names).await?, Vec::new());
    for queue in redriven.iter().chain([&main]) {
        let next = page(api, queue, queue.consumer.delivered.stream_seq + 1, 1).await?;
        times.extend(next.first().and_then(Stored::arrived_at));
    }
    Ok(age_of_earliest(times))
}

fn age_of_earliest(times: Vec<SystemTime>) -> Option<Duration> {
    times.into_iter().min().map(|time| SystemClock.wall().duration_since(time).unwrap_or_default())
}

/// Passes the messages that `visitor` asks for to it, starting with those of the redrive queue.
pub(super) async fn scan(api: Api<'_>, names: &Names, mut visitor: Visitor<'_>) -> Result<()> {
    let (main, redriven) = Queue::inspect(api, names).await?;
    let part = visitor.part();
    for queue in redriven.iter().chain([&main]) {
        let reader = Reader { api, names, main: &main, queue };
        let delivered = queue.consumer.delivered.stream_seq;
        let unacked_part = Unacked::of(&queue.consumer).part();
        // True if the scan includes the unacked messages. They all count as one part, because the server does not tell them
        // apart. A search for ids includes them unless they are known to be delayed.
        let has_unacked = match visitor.reach() {
            Reach::Browsed => true,
            Reach::Named => unacked_part != Part::Delayed,
            Reach::Exact => part == unacked_part && queue.consumer.num_ack_pending > 0,
        };
        // Other streams keep acked messages, and the server does not name those that are still unacked.
        if has_unacked && queue.stream.is_work_queue() {
            reader.visit(1..=delivered, MessageState::Delivered, &mut visitor).await?;
        } else if part == Part::InFlight && has_unacked {
            let text = "NATS can list in-flight messages only in a work-queue stream; use `windlass status` \
                        to count them";
            return Err(api.error(ErrorKind::Unsupported, text));
        }
        match part {
            Part::Delayed if has_schedules(queue) => {
                reader.visit(1..=u64::MAX, MessageState::Scheduled, &mut visitor).await?
            }
            Part::Delayed | Part::InFlight => {}
            Part::Ready => reader.visit(delivered + 1..=u64::MAX, MessageState::New, &mut visitor).await?,
        }
    }
    Ok(())
}

/// The state of a stored message.
#[derive(Clone, Copy, PartialEq)]
enum MessageState {
    New,
    Delivered,
    Scheduled,
}

/// Reads one stream of a queue: `queue` is either `main` or its redrive queue.
struct Reader<'a> {
    api: Api<'a>,
    names: &'a Names,
    main: &'a Queue,
    queue: &'a Queue,
}

impl Reader<'_> {
    async fn visit(
        &self,
        sequences: RangeInclusive<u64>,
        state: MessageState,
        visitor: &mut Visitor<'_>,
    ) -> Result<()> {
        let Self { api, names, main, queue } = *self;
        let stream = &queue.stream.name;
        let (mut start, end) = sequences.into_inner();
        while let wanted @ 1.. = visitor.wanted()
            && start <= end
        {
            let mut page = match state {
                MessageState::Scheduled => read(api, stream, &names::delayed(stream, "*"), start, wanted)
                    .await?
                    .into_values()
                    .collect(),
                _ => page(api, queue, start, wanted).await?,
            };
            page.retain(|stored| stored.seq <= end);
            let is_last = page.len() < wanted;
            for stored in page {
                let location = Location { queue: &names.queue, stream, sequence: stored.seq };
                // The server does not show when a retry is due.
                let time = stored.arrived_at().filter(|_| visitor.part() != Part::Delayed);
                start = stored.seq + 1;
                let frame = stored.into_frame();
                if message::is_marker(&frame) {
                    continue;
                }
                let (found, _) = multipart::read(api, frame, &location, 1).await?;
                let found = if state == MessageState::Scheduled {
                    message::unscheduled(found)
                } else {
                    found.with_ready_at(time)
                };
                visitor.visit_at(
                    found,
                    storage_key(main, names, location.sequence, state == MessageState::Delivered),
                );
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }
}

/// Returns the first messages from the sequence `start` on that the filters of the consumer select.
async fn page(api: Api<'_>, queue: &Queue, start: u64, limit: usize) -> Result<Vec<Stored>> {
    let Queue { stream, consumer } = queue;
    let mut filters = checks::filters(&consumer.config);
    if filters.is_empty() {
        filters.push(">");
    }
    let mut all = BTreeMap::new();
    for filter in filters {
        all.append(&mut read(api, &stream.name, filter, start, limit).await?);
    }
    Ok(all.into_values().take(limit).collect())
}

/// Reads the messages of one filter. Asks for several sequences at once, as long as they yield different messages.
async fn read(
    api: Api<'_>,
    stream: &str,
    filter: &str,
    mut next: u64,
    limit: usize,
) -> Result<BTreeMap<u64, Stored>> {
    let (mut found, mut width) = (BTreeMap::new(), 1);
    while found.len() < limit {
        let sequences = (next..).take(width.min(limit - found.len()));
        let replies = try_join_all(sequences.map(|sequence| api.message(stream, sequence, filter))).await?;
        let (is_last, before, mut largest) = (replies.iter().any(Option::is_none), found.len(), 1);
        for stored in replies.into_iter().flatten() {
            (next, largest) = (next.max(stored.seq + 1), largest.max(stored.data.len()));
            found.insert(stored.seq, stored);
        }
        if is_last {
            break;
        }
        // A request returns the next match from its sequence on, so sparse matches come back several times. The width
        // therefore follows the number of new messages, within the limits for bytes and requests.
        width = ((found.len() - before) * 2).min(MAX_BYTES / largest).clamp(1, MAX_REQUESTS);
    }
    Ok(found)
}

/// Returns the counts of a queue, whether it has consumers, and their progress.
pub(super) async fn survey(api: Api<'_>, names: &Names) -> Result<Survey> {
    let (mut main, mut redriven) = Queue::inspect(api, names).await?;
    // A live process has no open pull between two of them, so a second look confirms that it is gone.
    if main.consumer.num_ack_pending > 0 && Unacked::of(&main.consumer) == Unacked::Abandoned {
        SystemClock.sleep(PULL_GAP).await;
        (main, redriven) = Queue::inspect(api, names).await?;
    }
    let queues = Vec::from_iter(redriven.iter().chain([&main]));
    let mut survey = Survey::from(count(api, names, &main, redriven.as_ref()).await?);
    let mut times = Vec::new();
    for queue in queues.iter().filter(|queue| queue.consumer.num_ack_pending > 0) {
        let unacked = Unacked::of(&queue.consumer);
        classify(&mut survey, unacked, queue.consumer.num_ack_pending);
        if unacked != Unacked::Delayed {
            times.extend(oldest_unacked(api, queue).await?);
        }
    }
    Ok(Survey {
        presence: presence(&queues),
        oldest_other: age_of_earliest(times),
        totals: totals(&queues),
        remark: exhausted(&main),
        // The queue of a subscriber is only a consumer, in the stream of its topic.
        no_deletion: check_deletion(&main.stream)
            .err()
            .filter(|_| main.stream.name == names::stream(&names.queue)),
        ..survey
    })
}

/// Moves `count` unacked messages out of `in_flight` if they are really delayed or ready, and marks the estimates.
fn classify(survey: &mut Survey, unacked: Unacked, count: u64) {
    let Survey { stats, estimates, hides_retries, .. } = survey;
    // Dead letters all count as ready.
    let Some(in_flight) = &mut stats.in_flight else { return };
    match unacked {
        Unacked::Mixed => {
            estimates.in_flight = true;
            estimates.delayed = true;
        }
        Unacked::Delayed => {
            *in_flight -= count;
            *stats.delayed.get_or_insert(0) += count;
        }
        Unacked::Abandoned => {
            *in_flight -= count;
            stats.ready += count;
            estimates.ready = true;
            estimates.delayed = true;
        }
    }
    // Only a running consumer shows when a retry is due.
    *hides_retries |= unacked != Unacked::Abandoned;
}

/// Finds the messages of a work queue that its only consumer no longer counts.
fn exhausted(Queue { stream, consumer }: &Queue) -> Option<Remark> {
    let may_strand =
        stream.is_work_queue() && stream.content.consumer_count == 1 && consumer.config.max_deliver > 0;
    // The two replies are a moment apart, so only those of an idle queue can be compared.
    let is_idle =
        consumer.num_pending + consumer.num_ack_pending == 0 && Unacked::of(consumer) != Unacked::Mixed;
    let count = stream.content.messages.unsigned_abs();
    (may_strand && is_idle && !stream.allow_msg_schedules && count > 0).then(|| {
        Remark::Other(format!(
            "{count} undeliverable messages remain in the stream, because they reached `max_deliver` or do \
             not match any consumer's filter; read them with `nats stream view`"
        ))
    })
}

/// Returns whether a process consumes any of these queues.
fn presence(queues: &[&Queue]) -> Presence {
    if queues.iter().any(|queue| queue.consumer.num_waiting > 0) {
        return Presence::Present;
    }
    // A busy consumer has no open pull, and one that was just killed looks the same.
    if queues.iter().any(|queue| queue.consumer.paused || may_hold_messages(&queue.consumer)) {
        return Presence::Unknown;
    }
    if queues.iter().any(|queue| queue.consumer.num_ack_pending > 0) {
        Presence::Absent
    } else {
        Presence::Silent
    }
}

fn may_hold_messages(consumer: &Consumer) -> bool {
    consumer.num_ack_pending > 0 && Unacked::of(consumer) == Unacked::Mixed
}

/// Returns `None` if a lack of acks may only mean that retries wait.
fn totals(queues: &[&Queue]) -> Option<Totals> {
    let mut totals = Totals::new(0, Retries::Uncounted);
    for Queue { stream, consumer } in queues {
        let is_silent = consumer.since(consumer.delivered.last_active).is_none_or(|time| time > LONG_SILENCE);
        if may_hold_messages(consumer) && is_silent && consumer.num_pending == 0 {
            return None;
        }
        totals.settled += consumer.delivered.consumer_seq.saturating_sub(consumer.num_ack_pending);
        *totals.published.get_or_insert(0) += stream.content.last_seq;
        totals.quiet_for =
            totals.quiet_for.into_iter().chain(consumer.since(consumer.ack_floor.last_active)).min();
    }
    Some(totals)
}

async fn oldest_unacked(
    api: Api<'_>,
    queue @ Queue { stream, consumer }: &Queue,
) -> Result<Option<SystemTime>> {
    // Before its first ack, a consumer does not show its start.
    if consumer.ack_floor.consumer_seq == 0
        && !stream.is_work_queue()
        && consumer.config.deliver_policy != "all"
    {
        return Ok(None);
    }
    match page(api, queue, consumer.ack_floor.stream_seq + 1, 1).await {
        Err(error) if error.kind() == ErrorKind::Refused => Ok(None),
        first => Ok(first?.first().and_then(Stored::arrived_at)),
    }
}

/// The likely state of a consumer's unacked messages.
///
/// The server counts running messages, waiting retries and those of a killed process as one number. But a process that
/// holds a message renews it within its lease, and the server shows the time of the last delivery or renewal.
#[derive(Clone, Copy, PartialEq)]
enum Unacked {
    /// Some may be in flight.
    Mixed,
    /// No process holds one, and an open pull gets none. So all wait for a retry.
    Delayed,
    /// No process holds one or asks for one. The next pull gets those that are due.
    Abandoned,
}

impl Unacked {
    fn of(consumer: &Consumer) -> Self {
        let backoff = consumer.config.backoff.iter().map(|nanos| Duration::from_nanos(nanos.unsigned_abs()));
        let lease = backoff.fold(consumer.config.lease(), Duration::max);
        match consumer.since(consumer.delivered.last_active) {
            Some(silence) if silence > lease + MARGIN && !consumer.paused => {
                if consumer.num_waiting > 0 {
                    Self::Delayed
                } else {
                    Self::Abandoned
                }
            }
            _ => Self::Mixed,
        }
    }

    /// Returns the list to which the messages belong.
    fn part(self) -> Part {
        match self {
            Self::Mixed => Part::InFlight,
            Self::Delayed => Part::Delayed,
            Self::Abandoned => Part::Ready,
        }
    }
}

/// Returns the key of a message in the stream of `queue`: its sequence, which is negative if it is known to be delivered.
fn storage_key(queue: &Queue, names: &Names, sequence: u64, is_delivered: bool) -> StorageKey {
    match i64::try_from(sequence) {
        Ok(sequence) if is_private(&queue.stream, &names.group) => {
            StorageKey::Number(if is_delivered { -sequence } else { sequence })
        }
        _ => StorageKey::Fixed(
            "windlass does not modify a stream that another application or consumer may use; use the `nats \
             stream` commands instead",
        ),
    }
}

/// Deletes waiting messages or ends their delays, and returns how many have changed. `keys` are from [`storage_key`].
pub(super) async fn change_messages(
    api: Api<'_>,
    names: &Names,
    change: Change,
    keys: &[StorageKey],
) -> Result<u64> {
    let queue = &Queue::get(api, &names.queue, &names.group).await?;
    let keys = keys.iter().filter_map(StorageKey::number);
    let changes = Vec::from_iter(keys.map(|key| Box::pin(change_message(api, names, queue, change, key))));
    stream::iter(changes)
        .buffered(MAX_CONCURRENT_CHANGES)
        .try_fold(0, async |sum, is_changed| Ok(sum + u64::from(is_changed)))
        .await
}

/// Returns false if the message is gone, or has been delivered since the scan, or the change does not apply to it.
async fn change_message(
    api: Api<'_>,
    names: &Names,
    queue: &Queue,
    change: Change,
    key: i64,
) -> Result<bool> {
    let sequence = key.unsigned_abs();
    let stream = &*queue.stream.name;
    let found = api.message(stream, sequence, ">").await?.filter(|stored| stored.seq == sequence);
    let Some(stored) = found else { return Ok(false) };
    // A negative key is that of a message that was delivered before the scan. A schedule has another subject.
    let is_delayed = stored.subject != names::subject(stream);
    if key < 0 && change == Change::RunNow {
        return end_retry_delay(api, queue, sequence).await;
    }
    // Consumers never get a schedule itself, so their position says nothing about one.
    let is_taken_since = key > 0 && sequence <= queue.consumer.delivered.stream_seq;
    if !is_delayed && (change == Change::RunNow || is_taken_since) {
        return Ok(false);
    }
    let location = Location { queue: &names.queue, stream, sequence };
    let (found, parts) = multipart::read(api, Stored::into_frame(stored), &location, 1).await?;
    if change == Change::RunNow {
        // If the delay ends between this copy and the deletion, the message arrives twice.
        multipart::store_copy(api, stream, &message::unscheduled(found), None).await?;
    }
    let is_deleted = api.delete_message(stream, sequence).await?;
    multipart::delete(api, stream, &parts).await;
    Ok(is_deleted || change == Change::RunNow)
}

/// Sends a nak without a delay, unless a consumer may have the message by now.
async fn end_retry_delay(api: Api<'_>, Queue { stream, consumer }: &Queue, sequence: u64) -> Result<bool> {
    if Unacked::of(consumer) == Unacked::Mixed {
        return Ok(false);
    }
    // Builds an ack subject (see `AckMetadata`). The server finds the message by its sequence. The number of the delivery
    // must only be a recent one.
    let subject = format!(
        "$JS.ACK.{}.{}.1.{sequence}.{}.0.0",
        stream.name, consumer.name, consumer.delivered.consumer_seq
    );
    let reply = api.session.send(api.operation, subject.into(), b"", "-NAK").get();
    let reply = api.session.await_reply(REPLY_TIMEOUT, reply).await;
    reply
        .ok_or_else(|| {
            api.error(
                ErrorKind::Timeout,
                "the JetStream consumer has no leader, or did not respond; try again",
            )
        })?
        .map(|_| true)
}
