//! Opens the stream of a claimed queue for messages, finds its owner, and deletes the stream if it has none.
//!
//! A claimed queue (from `Broker::claim`) belongs to one process. It is an interest stream with two consumers, which
//! the server deletes when the owner stops renewing them: the *reader* delivers the messages, and the *lease* is the
//! lock. Their metadata names the owner. `exclusive` creates and renews both.
//! A `Duration` named `lease` is the time for which they outlive their last renewal.
//!
//! Without a consumer, an interest stream confirms messages and drops them. So it gets its subjects only after its
//! consumers exist. The server cannot delete a stream by itself, so that of a crashed owner stays until a process
//! removes it or takes it over. A removal takes the subjects away 2 s before it deletes the stream.
//!
//! The sequences of a claimed queue start above 10¹⁵. The stream's metadata names the owner in `windlass_owner`, and
//! the first sequence for that owner in `windlass_first_sequence`.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use uuid::Uuid;

use super::api::{Api, Consumer, OWNER, Stream};
use super::errors::lost_exclusive_queue;
use super::message::HeaderBlock;
use super::names::{self, CLAIM_CONSUMER};
use crate::clock::{Clock, SystemClock, after};
use crate::error::Result;

/// The sequences of a claimed queue are above this one, so a publisher recognizes such a queue by its confirmation.
pub(super) const LOWEST_SEQUENCE: u64 = 1_000_000_000_000_000;

/// The entry in the metadata of a stream with the first sequence that its owner receives.
const FIRST_SEQUENCE: &str = "windlass_first_sequence";

/// The timeout for a publisher's check that a confirmed message has reached an owner. A removal waits this long for
/// such checks.
pub(super) const OWNER_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The prefix of the owner name with which a process holds the lease while it deletes the stream, and the length of
/// that lease.
const REMOVER: &str = "remover-";
pub(super) const REMOVAL_LEASE: Duration = Duration::from_secs(5);

/// How long to wait for another owner's lease that has no reader: it either expires, or its new owner creates the
/// reader.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before a lease is tried again.
pub(super) const LEASE_RETRY_DELAY: Duration = Duration::from_millis(25);

/// Returns the first sequence of a new stream. It grows with the time, so that no ack and no confirmation of an earlier
/// stream is taken for one of this stream.
pub(super) fn first_sequence() -> u64 {
    let micros = SystemClock.wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
    u64::try_from(micros).unwrap_or(0).max(LOWEST_SEQUENCE)
}

/// Returns the settings of a consumer that the server deletes after `lease` without activity.
pub(super) fn owned_config(name: &str, filter: String, owner: &str, lease: Duration) -> Value {
    let nanoseconds = i64::try_from(lease.as_nanos()).unwrap_or(i64::MAX);
    json!({
        "durable_name": name,
        "filter_subject": filter,
        // A work queue refuses this policy, so an ordinary queue that has just taken the name is safe.
        "deliver_policy": "new",
        "ack_policy": "explicit",
        "ack_wait": nanoseconds,
        "inactive_threshold": nanoseconds,
        "max_deliver": -1,
        "max_ack_pending": -1,
        "metadata": { OWNER: owner },
    })
}

/// Creates the lease for a consumer, unless it has one. Returns its owner, or `None` if the stream has just been deleted.
///
/// The server deletes each inactive consumer after a random delay. So the lease of a crashed owner can outlast its other
/// consumer. Its queue already counts as missing then, so this waits for the lease to end.
pub(super) async fn take_lease(
    api: Api<'_>,
    stream: &str,
    consumer: &str,
    owner: &str,
    lease: Duration,
) -> Result<Option<String>> {
    let end = after(SystemClock.now(), HANDOVER_TIMEOUT);
    loop {
        let holder = create_lease(api, stream, consumer, owner, lease).await?;
        // Waits only for another owner's lease without a reader of that owner. A remover never has a reader.
        let is_other = holder.as_deref().is_some_and(|holder| holder != owner && !is_remover(holder));
        if !is_other || SystemClock.now() >= end || owner_of(api, stream, consumer).await? == holder {
            return Ok(holder);
        }
        SystemClock.sleep(LEASE_RETRY_DELAY).await;
    }
}

/// Creates the lease consumer unless it exists, and returns its owner.
///
/// Its filter also keeps delayed messages and parts in the stream, because no other consumer has an interest in them.
async fn create_lease(
    api: Api<'_>,
    stream: &str,
    consumer: &str,
    owner: &str,
    lease: Duration,
) -> Result<Option<String>> {
    let name = names::lease(consumer);
    let config = owned_config(&name, format!("{}.>", names::subject(stream)), owner, lease);
    match api.create_consumer(stream, &name, config).await {
        Err(_) if api.stream(stream).await?.is_none() => Ok(None),
        Err(error) => Err(error),
        Ok(()) => owner_of(api, stream, &name).await,
    }
}

pub(super) async fn owner_of(api: Api<'_>, stream: &str, consumer: &str) -> Result<Option<String>> {
    Ok(api.consumer(stream, consumer).await?.as_ref().and_then(Consumer::owner).map(Into::into))
}

/// Returns a consumer if its owner also has its lease.
pub(super) async fn live_reader(api: Api<'_>, stream: &str, consumer: &str) -> Result<Option<Consumer>> {
    let lease = names::lease(consumer);
    let (reader, holder) = tokio::try_join!(api.consumer(stream, consumer), owner_of(api, stream, &lease))?;
    Ok(reader.filter(|reader| holder.is_some() && reader.owner() == holder.as_deref()))
}

/// Gives a stream its subjects, and records the first sequence for `owner`, whose consumer has just been created.
pub(super) async fn open(api: Api<'_>, stream: &str, owner: &str) -> Result<()> {
    let (reader, found) = tokio::try_join!(api.consumer(stream, CLAIM_CONSUMER), api.stream(stream))?;
    let is_ours = |(reader, found): &(Consumer, Stream)| reader.owner() == Some(owner) && found.is_claim();
    let (reader, mut found) =
        reader.zip(found).filter(is_ours).ok_or_else(|| lost_exclusive_queue(api.operation, stream))?;
    // Before 2.10.28, a restart empties a stream that still has the message with its `first_seq`. So no message gets it.
    if found.content.last_seq < found.first_seq {
        let headers = HeaderBlock::for_stream(stream).end();
        api.retry_during_election(|| api.store(names::claim_subject(stream).into(), &headers, "".into()))
            .await?;
    }
    let first = first_owned_sequence(&reader, &found).to_string();
    found.metadata.extend([(OWNER.into(), owner.into()), (FIRST_SEQUENCE.into(), first)]);
    add_subjects(api, found).await
}

/// Gives the stream of a live owner its subjects again. A process that has stalled while it removed an earlier claim can
/// have taken them.
pub(super) async fn keep_open(api: Api<'_>, stream: &str) -> Result<()> {
    match api.stream(stream).await? {
        Some(found) if found.is_claim() && !found.has_main_subject() => add_subjects(api, found).await,
        _ => Ok(()),
    }
}

async fn add_subjects(api: Api<'_>, stream: Stream) -> Result<()> {
    let subjects = [&names::subjects(&stream.name)[..], &[names::claim_subject(&stream.name)]].concat();
    api.update_stream(stream, subjects).await
}

/// Returns the first sequence that the owner of `reader` receives. `stream` must not have been read before `reader`.
///
/// An owner fetches only after it has recorded that sequence. Until then, its consumer is still at its start.
pub(super) fn first_owned_sequence(reader: &Consumer, stream: &Stream) -> u64 {
    let recorded = stream.metadata.get(FIRST_SEQUENCE).and_then(|first| first.parse().ok()).unwrap_or(0);
    let has_recorded = stream.metadata.get(OWNER).map(String::as_str) == reader.owner();
    let is_at_start = !has_recorded && reader.delivered.consumer_seq == 0;
    if is_at_start { recorded.max(reader.delivered.stream_seq + 1) } else { recorded }
}

/// Returns true if `owner` holds the lease only to delete the stream.
pub(super) fn is_remover(owner: &str) -> bool {
    owner.starts_with(REMOVER)
}

/// Returns true for the stream of a claim without an owner. Such a queue counts as missing.
pub(super) async fn is_expired(api: Api<'_>, stream: &Stream) -> Result<bool> {
    Ok(stream.is_claim() && Box::pin(live_reader(api, &stream.name, CLAIM_CONSUMER)).await?.is_none())
}

/// Deletes the stream of a claim, and returns false if it has an owner. After true, the stream can still exist, because
/// another process may be the one that removes it.
///
/// The order matters: the lease keeps new owners out, removing the subjects stops publishes, and the pause lets publishers
/// finish their checks. The lease can expire meanwhile, so it is read again before the deletion.
pub(super) async fn remove_if_expired(api: Api<'_>, stream: &str) -> Result<bool> {
    let remover = format!("{REMOVER}{}", Uuid::new_v4().simple());
    match take_lease(api, stream, CLAIM_CONSUMER, &remover, REMOVAL_LEASE).await? {
        Some(holder) if holder == remover => {}
        holder => return Ok(holder.is_none_or(|holder| is_remover(&holder))),
    }
    // Publishers take a missing stream for one whose owner has closed it. So those of the last messages must still find it.
    let is_open = |found: &Stream| found.is_claim() && found.has_main_subject();
    if let Some(found) = api.stream(stream).await?.filter(is_open) {
        api.update_stream(found, vec![names::claim_subject(stream)]).await?;
        SystemClock.sleep(OWNER_CHECK_TIMEOUT).await;
    }
    match owner_of(api, stream, &names::lease(CLAIM_CONSUMER)).await? {
        Some(holder) if holder == remover => api.delete_stream(stream).await.map(|()| true),
        holder => Ok(holder.is_none_or(|holder| is_remover(&holder))),
    }
}
