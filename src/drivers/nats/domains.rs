//! Detects a name collision: a stream and a consumer with the same names in another JetStream domain.
//!
//! The ack subject names only the stream and the consumer, and leaf nodes pass it on. So each ack would also reach the
//! other consumer, which deletes its own message with that sequence. To find such a consumer, this module sends an
//! in-progress ack for a message that does not exist, and counts the replies.

use std::time::Duration;

use bytes::Bytes;

use super::LOG;
use super::api::Api;
use super::names::{CLAIM_CONSUMER, DEFAULT_GROUP};
use crate::clock::{Clock, SystemClock};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The time for which a probe waits for the reply from another domain.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// A sequence that no stream reaches.
const NO_SEQUENCE: u64 = 1 << 60;

/// Returns an error if an existing consumer has a namesake in another domain, so that a probe gets two replies.
pub(super) async fn check_existing(api: Api<'_>, stream: &str, consumer: &str) -> Result<()> {
    // While a leader changes, both the old and the new one can reply.
    for _ in 0..2 {
        if !has_responders(api, stream, consumer, 2).await {
            return Ok(());
        }
    }
    Err(collision_error(api, stream, consumer))
}

/// Returns an error if another domain has a queue or a claim with the name of a stream that is about to be created.
pub(super) async fn check_new(api: Api<'_>, stream: &str) -> Result<()> {
    tokio::try_join!(check_absent(api, stream, DEFAULT_GROUP), check_absent(api, stream, CLAIM_CONSUMER))
        .map(drop)
}

async fn check_absent(api: Api<'_>, stream: &str, consumer: &str) -> Result<()> {
    for _ in 0..2 {
        if !has_responders(api, stream, consumer, 1).await {
            return Ok(());
        }
        // The reply can be from this domain: from a consumer that is being deleted, or that another process creates.
        SystemClock.sleep(PROBE_TIMEOUT).await;
        if api.consumer(stream, consumer).await?.is_some() {
            return Ok(());
        }
    }
    Err(collision_error(api, stream, consumer))
}

/// Returns the ack subject of a message that does not exist.
pub(super) fn probe(stream: &str, consumer: &str) -> Bytes {
    format!("$JS.ACK.{stream}.{consumer}.1.{NO_SEQUENCE}.{NO_SEQUENCE}.1.0").into()
}

/// Renews the lease of a message that does not exist, and returns true if `count` consumers confirm that.
async fn has_responders(api: Api<'_>, stream: &str, consumer: &str, count: usize) -> bool {
    let mut replies = api.session.send_for_many(api.operation, probe(stream, consumer), "+WPI", count);
    for _ in 0..count {
        match replies.next(PROBE_TIMEOUT).await {
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Timeout) => return false,
            // A user who only creates queues may not send acks. Each source checks again.
            Err(error) => {
                let error = Chain(&error);
                tracing::debug!(target: LOG, stream, error = %Escaped(&error), "cannot check other domains");
                return false;
            }
        }
    }
    true
}

fn collision_error(api: Api<'_>, stream: &str, consumer: &str) -> Error {
    let text = format!(
        "another JetStream domain also has stream \"{stream}\" with consumer \"{consumer}\", so acks would delete \
         messages in both streams; choose another queue name, or set `domain` in the URL to use the other \
         domain's stream"
    );
    api.error(ErrorKind::Unsupported, text)
}
