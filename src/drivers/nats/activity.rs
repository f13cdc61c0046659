//! Finds the consumers of a queue, and their progress.

use std::time::{Duration, SystemTime};

use super::api::{Api, Consumer, Stored};
use super::browse::{age_of_earliest, count, page};
use super::names::{self, Names};
use super::queues::{Queue, check_deletion};
use super::unacked::Unacked;
use crate::broker::backend::{Presence, Remark, Retries, Survey, Totals};
use crate::clock::{Clock, SystemClock};
use crate::error::{ErrorKind, Result};

/// The time within which a process replaces a pull that has expired.
const PULL_GAP: Duration = Duration::from_millis(200);

/// After this time without a delivery or a renewal, a long lease leaves open if any message runs.
const LONG_SILENCE: Duration = Duration::from_secs(45);

pub(super) async fn survey(api: Api<'_>, names: &Names) -> Result<Survey> {
    let (mut main, mut redriven) = Queue::inspect(api, names).await?;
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

/// Moves unacked messages to the number to which they belong.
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
    // The two replies are a moment apart, so only those of a resting queue can be compared.
    let is_resting =
        consumer.num_pending + consumer.num_ack_pending == 0 && Unacked::of(consumer) != Unacked::Mixed;
    let count = stream.content.messages.unsigned_abs();
    (may_strand && is_resting && !stream.allow_msg_schedules && count > 0).then(|| {
        Remark::Other(format!(
            "{count} undeliverable messages remain in the stream, because they reached `max_deliver` or do \
             not match any consumer's filter; read them with `nats stream view`"
        ))
    })
}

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
