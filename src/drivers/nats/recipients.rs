//! Finds out if a claimed queue has dropped a message that it has confirmed.
//!
//! The stream of a crashed owner confirms each message, and drops it. It never gets another owner, and the stream of the
//! next owner has higher sequences. So one number separates the dropped messages from the others.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use super::LOG;
use super::api::{Api, Stream};
use super::claims::{FOLLOWS_CRASH, live_owner};
use super::names::CLAIMANT;
use crate::clock::{Clock, SystemClock, after, within};
use crate::error::{Chain, Error, Escaped, Result};

/// The time for which a publisher assumes that an owner is still there, and half of the time limit for asking.
const TRUST: Duration = Duration::from_secs(1);

/// The time after which a publisher forgets a queue.
const MEMORY: Duration = Duration::from_secs(60);

/// The number of messages that an expired stream may still confirm before it is removed. Such a stream is at least a
/// second old, so the next one starts about a million sequences later.
const MARGIN: u64 = 100_000;

/// The claimed queues to which a connection has published.
#[derive(Default)]
pub(super) struct Recipients(Mutex<State>);

#[derive(Default)]
struct State {
    /// For each stream, the start of its last check, and the sequence below which it has dropped messages.
    checks: HashMap<String, (Instant, u64)>,
    has_warned: bool,
}

impl Recipients {
    /// Returns true if a stream has dropped the message that it has just confirmed. Returns false if that is unknown.
    pub(super) async fn has_dropped(&self, api: Api<'_>, stream: &str, sequence: u64) -> bool {
        let confirmed_at = SystemClock.now();
        let check = async {
            // Concurrent publishes share one check.
            let mut state = self.0.lock().await;
            let now = SystemClock.now();
            let known = match state.checks.get(stream).copied() {
                Some((at, bound)) if confirmed_at <= at => return sequence < bound,
                Some((at, bound)) if bound <= sequence && now < after(at, TRUST) => return false,
                last => last.map_or(0, |(_, bound)| bound),
            };
            state.checks.retain(|_, (at, _)| now < after(*at, MEMORY));
            // This result stays if the check fails, so that not each message waits for another one.
            state.checks.insert(stream.to_owned(), (now, known));
            let bound = find_bound(api, stream, sequence, known).await.unwrap_or_else(|error| {
                state.report(stream, &error);
                known
            });
            state.checks.insert(stream.to_owned(), (now, bound));
            sequence < bound
        };
        within(&SystemClock, TRUST * 2, check).await.unwrap_or(false)
    }
}

impl State {
    fn report(&mut self, stream: &str, error: &Error) {
        let (warns, error) = (error.is_for_missing_permission() && !self.has_warned, Chain(error));
        if warns {
            self.has_warned = true;
            tracing::warn!(
                target: LOG,
                stream,
                error = %Escaped(&error),
                "this user may not check the owner of a claimed queue, so its messages are confirmed and dropped after \
                 that owner has crashed"
            );
        } else {
            tracing::debug!(target: LOG, stream, error = %Escaped(&error), "cannot check the owner of a claimed queue");
        }
    }
}

/// Returns the sequence below which messages were dropped. `known` is the result of the last check.
async fn find_bound(api: Api<'_>, stream: &str, sequence: u64, known: u64) -> Result<u64> {
    // The owner is read first. Otherwise, a new owner could be taken for that of the old stream.
    let has_owner = live_owner(api, stream, CLAIMANT).await?.is_some();
    Ok(match api.stream(stream).await? {
        // The stream of another program needs no owner.
        Some(found) if !found.is_claim() => 0,
        Some(found) if !has_owner && found.first_seq <= sequence => {
            found.content.last_seq.saturating_add(MARGIN)
        }
        Some(Stream { first_seq, metadata, .. }) if metadata.contains_key(FOLLOWS_CRASH) => first_seq,
        // If the stream of the message is gone, its owner can have handled the message before it closed.
        Some(Stream { first_seq, .. }) => known.min(first_seq),
        None => known,
    })
}
