//! Finds out if a claimed queue has an owner, and removes one that has none.
//!
//! The server cannot delete a stream by itself. So the stream of a crashed owner stays until a process removes it.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use uuid::Uuid;

use super::api::{Api, Consumer, OWNER, Stream};
use super::names::{self, CLAIMANT};
use crate::clock::{Clock, SystemClock};
use crate::error::Result;

/// The sequences of a claimed queue are above this one, so a publisher recognizes such a queue by its confirmation.
pub(super) const LOWEST_SEQUENCE: u64 = 1_000_000_000_000_000;

/// The entry in the metadata of a stream that has replaced the stream of a crashed owner.
pub(super) const FOLLOWS_CRASH: &str = "windlass_follows_crash";

/// The start of the name under which a process holds a claim while it deletes the stream, and the lease for that.
const REMOVER: &str = "remover-";
pub(super) const REMOVAL_LEASE: Duration = Duration::from_secs(5);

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
/// The filter also keeps delayed messages and parts in the stream, because no other consumer has an interest in them.
pub(super) async fn take_lease(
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

/// Returns the owner that has both a consumer and its lease.
pub(super) async fn live_owner(api: Api<'_>, stream: &str, consumer: &str) -> Result<Option<String>> {
    let lease = names::lease(consumer);
    let (reader, holder) = tokio::try_join!(owner_of(api, stream, consumer), owner_of(api, stream, &lease))?;
    Ok(reader.filter(|reader| Some(reader) == holder.as_ref()))
}

pub(super) fn is_remover(owner: &str) -> bool {
    owner.starts_with(REMOVER)
}

/// Returns true for the stream of a claim without an owner. Such a queue counts as missing.
pub(super) async fn is_expired(api: Api<'_>, stream: &Stream) -> Result<bool> {
    Ok(stream.is_claim() && Box::pin(live_owner(api, &stream.name, CLAIMANT)).await?.is_none())
}

/// Deletes the stream of a claim, and returns false if it has an owner. Takes the lease first, to keep new owners out.
pub(super) async fn remove_if_expired(api: Api<'_>, stream: &str) -> Result<bool> {
    let remover = format!("{REMOVER}{}", Uuid::new_v4().simple());
    match take_lease(api, stream, CLAIMANT, &remover, REMOVAL_LEASE).await? {
        Some(holder) if holder == remover => api.delete_stream(stream).await.map(|()| true),
        holder => Ok(holder.is_none_or(|holder| is_remover(&holder))),
    }
}
