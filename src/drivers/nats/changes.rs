//! Deletes waiting messages and ends their delays, without a delivery.

use futures::{StreamExt, TryStreamExt, stream};

use super::api::{Api, Stored};
use super::connection::REPLY_TIMEOUT;
use super::message::{self, Location};
use super::names::{self, Names};
use super::parts;
use super::queues::{Queue, is_private};
use super::unacked::Unacked;
use crate::broker::backend::{Change, StorageKey};
use crate::error::{ErrorKind, Result};

/// The number of messages that are changed at once.
const MAX_CONCURRENT_CHANGES: usize = 16;

/// Returns the key of a message in the stream of `queue`: its sequence, which is negative if it is known to be delivered.
pub(super) fn storage_key(queue: &Queue, names: &Names, sequence: u64, is_delivered: bool) -> StorageKey {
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
    let is_delayed = stored.subject != names::subject(stream);
    if key < 0 && change == Change::RunNow {
        return end_retry_delay(api, queue, sequence).await;
    }
    let is_taken_since = key > 0 && sequence <= queue.consumer.delivered.stream_seq;
    if !is_delayed && (change == Change::RunNow || is_taken_since) {
        return Ok(false);
    }
    let location = Location { queue: &names.queue, stream, sequence };
    let (found, parts) = parts::read(api, Stored::into_frame(stored), &location, 1).await?;
    if change == Change::RunNow {
        // If the delay ends between this copy and the deletion, the message arrives twice.
        parts::store_copy(api, stream, &message::unscheduled(found), None).await?;
    }
    let is_deleted = api.delete_message(stream, sequence).await?;
    parts::delete(api, stream, &parts).await;
    Ok(is_deleted || change == Change::RunNow)
}

/// Sends a nak without a delay, unless a consumer may have the message by now.
async fn end_retry_delay(api: Api<'_>, Queue { stream, consumer }: &Queue, sequence: u64) -> Result<bool> {
    if Unacked::of(consumer) == Unacked::Mixed {
        return Ok(false);
    }
    // The server finds the message by its sequence. The number of the delivery must only be a recent one.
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
