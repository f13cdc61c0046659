//! Finds out if a claimed queue has dropped a message that it has confirmed.
//!
//! The stream of a crashed owner confirms each message, and drops it. The evidence outlasts each check: a new owner
//! records where its messages begin, and a sweep keeps the stream for the [`OWNER_CHECK_TIMEOUT`] after its last confirmation.

use std::collections::HashMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::LOG;
use super::api::Api;
use super::claims::{OWNER_CHECK_TIMEOUT, first_owned_sequence, live_reader};
use super::names::CLAIM_CONSUMER;
use crate::clock::{Clock, SystemClock, after, within};
use crate::error::{Chain, Error, Escaped, Result};

/// The time for which a publisher assumes that an owner is still there.
const OWNER_CHECK_TTL: Duration = Duration::from_secs(1);

/// The time after which a publisher forgets a queue.
const ENTRY_TTL: Duration = Duration::from_secs(60);

/// The claimed queues to which a connection has published.
#[derive(Default)]
pub(super) struct DropDetector(tokio::sync::Mutex<OwnerChecks>);

#[derive(Default)]
struct OwnerChecks {
    /// For each stream, the start of its last check, and the sequences that it has dropped.
    checks: HashMap<String, (Instant, Range<u64>)>,
    has_warned: bool,
}

impl DropDetector {
    /// Returns true if a stream has dropped the message that it has just confirmed. Returns false if that is unknown.
    pub(super) async fn has_dropped(&self, api: Api<'_>, stream: &str, sequence: u64) -> bool {
        let confirmed_at = SystemClock.now();
        let check = async {
            // Concurrent publishes share one check.
            let mut state = self.0.lock().await;
            let now = SystemClock.now();
            match state.checks.get(stream) {
                Some((at, dropped)) if confirmed_at <= *at => return dropped.contains(&sequence),
                Some((at, dropped)) if now < after(*at, OWNER_CHECK_TTL) && !dropped.contains(&sequence) => {
                    return false;
                }
                _ => state.checks.retain(|_, (at, _)| now < after(*at, ENTRY_TTL)),
            }
            // This result stays if the check fails, so that not each message waits for another one.
            state.checks.insert(stream.to_owned(), (now, 0..0));
            let found = find_dropped(api, stream).await;
            let Ok(dropped) = found.inspect_err(|error| state.report(stream, error)) else { return false };
            state.checks.insert(stream.to_owned(), (now, dropped.clone()));
            dropped.contains(&sequence)
        };
        within(&SystemClock, OWNER_CHECK_TIMEOUT, check).await.unwrap_or(false)
    }
}

impl OwnerChecks {
    fn report(&mut self, stream: &str, error: &Error) {
        let (warns, error) = (error.is_for_missing_permission() && !self.has_warned, Chain(error));
        if warns {
            self.has_warned = true;
            tracing::warn!(
                target: LOG,
                stream,
                error = %Escaped(&error),
                "messages published to this exclusive queue may be lost if its consumer crashes, because the \
                 publisher lacks the permission to check on that consumer; grant the permission that the error \
                 names"
            );
        } else {
            tracing::debug!(target: LOG, stream, error = %Escaped(&error), "cannot check the owner of a claimed queue");
        }
    }
}

/// Returns the sequences that reach no owner. Those of a deleted stream are not among them, because its owner can have
/// handled the messages before it closed.
async fn find_dropped(api: Api<'_>, stream: &str) -> Result<Range<u64>> {
    // `first_kept` needs these two in this order.
    let reader = live_reader(api, stream, CLAIM_CONSUMER).await?;
    Ok(match api.stream(stream).await? {
        Some(found) if found.is_claim() => {
            found.first_seq..reader.map_or(u64::MAX, |reader| first_owned_sequence(&reader, &found))
        }
        // The stream of another program needs no owner.
        _ => 0..0,
    })
}
