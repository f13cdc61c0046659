//! Stores shared rate limits, each in the key `windlass:limit:<name>` and up to three others of the same slot.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use redis::cmd;

use super::names::Stream;
use super::{LOG, scripts};
use crate::broker::{Grant, Pause, Reservation};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::redis_client::connection::Connection;
use crate::drivers::redis_client::errors::Reply;
use crate::error::{Error, Escaped, Result};
use crate::warnings::WarningLimit;

/// The time after which the further keys of a restricted limit are tried again.
const RECHECK: Duration = Duration::from_secs(60);

pub(super) struct Limits {
    /// A slot is valid only briefly, so its request must not wait behind a publish.
    pub(super) connection: Arc<Connection>,
    in_cluster: bool,
    /// The limits of which this user may use only the first key, as version 0.1.3 does. Each has the time of its next check.
    restricted: Mutex<HashMap<String, Instant>>,
    restrictions: WarningLimit,
}

impl Limits {
    pub(super) fn new(connection: Arc<Connection>, in_cluster: bool) -> Self {
        Self { connection, in_cluster, restricted: Mutex::default(), restrictions: WarningLimit::default() }
    }

    /// Returns the keys of the last slot, the pause, the last interval and the burst.
    fn keys(&self, name: &str) -> [String; 4] {
        let Stream { key, prefix, .. } = Stream::at(&format!("windlass:limit:{name}"), self.in_cluster);
        [key, format!("{prefix}.pause"), format!("{prefix}.interval"), format!("{prefix}.burst")]
    }

    fn restricted(&self) -> MutexGuard<'_, HashMap<String, Instant>> {
        self.restricted.lock()
    }

    pub(super) async fn reserve(&self, name: &str, request: Reservation) -> Result<Grant> {
        let keys = self.keys(name);
        if request.extra > 0 {
            return self.reserve_with(&keys, request).await;
        }
        if self.restricted().get(name).is_some_and(|next_check| SystemClock.now() < *next_check) {
            return self.reserve_with(&keys[..1], request).await;
        }
        match self.reserve_with(&keys[..3], request).await {
            Err(error) if refuses_keys(&error) => {
                let grant = self.reserve_with(&keys[..1], request).await?;
                self.note_restriction(name, &keys[1]);
                Ok(grant)
            }
            granted => granted,
        }
    }

    async fn reserve_with(&self, keys: &[String], request: Reservation) -> Result<Grant> {
        let mut script = cmd("EVAL");
        script.arg(&*scripts::LIMIT_RESERVE).arg(keys.len()).arg(keys);
        script.arg(request.calls).arg(request.interval).arg(request.extra);
        script.arg(request.refund.length).arg(request.refund.end).arg(Reservation::HORIZON);
        let reply = self.connection.run(Reservation::OPERATION, &keys[0], &script).await;
        let (now, first, spaced, at_once, paused_until, last_interval) =
            reply.map_err(|error| error.with_context("key", keys.join(" ")))?;
        Ok(Grant { now, first, spaced, at_once, paused_until, last_interval })
    }

    fn note_restriction(&self, name: &str, pause_key: &str) {
        let now = SystemClock.now();
        let mut restricted = self.restricted();
        let is_new = restricted.insert(name.to_owned(), after(now, RECHECK)).is_none();
        // A program can open any number of limits.
        restricted.retain(|_, next_check| now < after(*next_check, RECHECK));
        drop(restricted);
        if is_new && let Some(omitted) = self.restrictions.admit(now) {
            tracing::warn!(
                target: LOG, omitted = (omitted > 0).then_some(omitted), limit = %Escaped(name), key = %Escaped(pause_key),
                "this process will ignore requests to pause the shared rate limit, because the Redis user cannot \
                 read the limit's `.pause` key; add that key to the user's ACL rules"
            );
        }
    }

    pub(super) async fn pause(&self, name: &str, request: Pause) -> Result<i64> {
        // Consumers can read the pause only if both keys have one slot.
        let [slot_key, key, ..] = self.keys(name);
        let mut script = cmd("EVAL");
        script.arg(&*scripts::LIMIT_PAUSE).arg(2).arg(&key).arg(slot_key);
        match request {
            Pause::Read => script.arg("read"),
            Pause::Extend(length) => script.arg("extend").arg(length),
            Pause::End => script.arg("end"),
        };
        let left = self.connection.run(Reservation::OPERATION, &key, &script).await;
        left.map_err(|error| error.with_context("key", &key))
    }
}

/// In a cluster, a name with a stray brace has no other key in its slot.
fn refuses_keys(error: &Error) -> bool {
    Reply::of(error).is_some_and(|reply| reply.is_denial() || reply.has(&["CROSSSLOT"]))
}
