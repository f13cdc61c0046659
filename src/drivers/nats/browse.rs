//! Lists queues, and counts and reads their waiting messages without a delivery.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};

use super::api::{Api, Consumer, Stored};
use super::message::{self, Location};
use super::names::{self, CLAIM_CONSUMER, DEFAULT_GROUP, Names, redrive_queue};
use super::queues::Queue;
use super::unacked::Unacked;
use super::{changes, checks, parts};
use crate::broker::backend::{Part, Reach, Visitor};
use crate::broker::{ListedQueue, QueueStats};
use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result};

/// The limits for the requests that run at once while browsing: their number, and the expected size of their replies.
const MAX_REQUESTS: usize = 128;
const MAX_BYTES: usize = 4 << 20;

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

pub(super) async fn count(
    api: Api<'_>,
    names: &Names,
    main: &Queue,
    redriven: Option<&Queue>,
) -> Result<QueueStats> {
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

pub(super) fn age_of_earliest(times: Vec<SystemTime>) -> Option<Duration> {
    times.into_iter().min().map(|time| SystemClock.wall().duration_since(time).unwrap_or_default())
}

pub(super) async fn scan(api: Api<'_>, names: &Names, mut visitor: Visitor<'_>) -> Result<()> {
    let (main, redriven) = Queue::inspect(api, names).await?;
    let part = visitor.part();
    for queue in redriven.iter().chain([&main]) {
        let reader = Reader { api, names, main: &main, queue };
        let delivered = queue.consumer.delivered.stream_seq;
        let unacked_part = Unacked::of(&queue.consumer).part();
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

/// One stream of a queue.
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
                let (found, _) = parts::read(api, frame, &location, 1).await?;
                let found = if state == MessageState::Scheduled {
                    message::unscheduled(found)
                } else {
                    found.with_ready_at(time)
                };
                visitor.visit_at(
                    found,
                    changes::storage_key(main, names, location.sequence, state == MessageState::Delivered),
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
pub(super) async fn page(api: Api<'_>, queue: &Queue, start: u64, limit: usize) -> Result<Vec<Stored>> {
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
        width = ((found.len() - before) * 2).min(MAX_BYTES / largest).clamp(1, MAX_REQUESTS);
    }
    Ok(found)
}
