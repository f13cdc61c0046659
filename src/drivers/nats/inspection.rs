//! Counts and reads the waiting messages of a queue, without a delivery.

use std::collections::BTreeMap;

use futures::future::try_join_all;

use super::api::{Api, Stored};
use super::message::Place;
use super::names::{self, Names};
use super::parts;
use super::queues::Queue;
use crate::broker::QueueStats;
use crate::error::Result;
use crate::message::Message;

/// The limits for the requests that run at once while browsing: their number, and the expected size of their replies.
const MAX_REQUESTS: usize = 128;
const MAX_BYTES: usize = 4 << 20;

pub(super) async fn stats(api: Api<'_>, names: &Names) -> Result<QueueStats> {
    let (main, redriven) = Queue::inspect(api, names).await?;
    let consumers = || redriven.iter().chain([&main]).map(|queue| &queue.consumer);
    let ready: u64 = consumers().map(|consumer| consumer.num_pending).sum();
    let unacked = consumers().map(|consumer| consumer.num_ack_pending).sum();
    // The server counts a requeued message as unacked, and each filtered redrive requeues the other dead letters.
    if names.is_dead_letter_queue() {
        return Ok(QueueStats { ready: ready + unacked, delayed: None, in_flight: None });
    }
    let stream = &main.stream.name;
    let delayed = match main.stream.is_own() && main.stream.allow_msg_schedules {
        true => Some(api.count_subjects(stream, &names::delayed(stream, "*")).await?),
        false => None,
    };
    Ok(QueueStats { ready, delayed, in_flight: Some(unacked) })
}

pub(super) async fn browse(api: Api<'_>, names: &Names, limit: usize) -> Result<Vec<Message>> {
    let (main, redriven) = Queue::inspect(api, names).await?;
    let mut messages = Vec::new();
    for queue in redriven.iter().chain([&main]) {
        for stored in waiting(api, queue, limit - messages.len()).await? {
            let place = Place { queue: &names.queue, stream: &queue.stream.name, sequence: stored.seq };
            messages.push(parts::read(api, stored.into_frame(), &place, 1).await?.0);
        }
    }
    Ok(messages)
}

/// Returns the first messages that the filters of the consumer select.
async fn waiting(api: Api<'_>, queue: &Queue, limit: usize) -> Result<Vec<Stored>> {
    let Queue { stream, consumer } = queue;
    // Other streams keep acked messages, and the server does not name those that are still unacked.
    let start = if stream.is_work_queue() { 1 } else { consumer.delivered.stream_seq + 1 };
    let filters = consumer.config.filter_subjects.iter().chain([&consumer.config.filter_subject]);
    let mut filters: Vec<_> = filters.map(String::as_str).filter(|filter| !filter.is_empty()).collect();
    if filters.is_empty() {
        filters.push(">");
    }
    let mut all = BTreeMap::new();
    for filter in filters {
        all.append(&mut scan(api, &stream.name, filter, start, limit).await?);
    }
    Ok(all.into_values().take(limit).collect())
}

/// Reads the messages of one filter. Asks for several sequences at once, as long as they yield different messages.
async fn scan(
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
