//! Decides if a moved or imported record can keep its timestamp.
//!
//! A topic deletes records by their timestamps. So an old one could delete a copy before any consumer has read it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use super::LOG;
use super::admin::{Admin, Settings};
use super::connection::Cluster;
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, Escaped};

/// The time for which the settings of a topic are reused.
const CACHE_TTL: Duration = Duration::from_secs(600);

/// A cache of the oldest timestamp that each topic can safely take.
#[derive(Default)]
pub(super) struct Timestamps {
    /// The highest age for each topic, and the time until which it is valid.
    limits: Mutex<HashMap<String, (Duration, Instant)>>,
    /// Fair, so that records keep their order while one of them asks.
    turn: tokio::sync::Mutex<()>,
}

impl Timestamps {
    /// Returns true if a record with this timestamp has at least half of the topic's retention left.
    pub(super) async fn can_keep(&self, cluster: &Arc<Cluster>, topic: &str, timestamp: SystemTime) -> bool {
        let _turn = self.turn.lock().await;
        let known = self.limits.lock().get(topic).copied().filter(|(_, until)| SystemClock.now() < *until);
        let limit = match known {
            Some((limit, _)) => limit,
            None => {
                // Without the settings, no timestamp is safe.
                let limit = match Box::pin(Admin::open(cluster)).await {
                    Ok(admin) => highest_age(&Box::pin(admin.settings(topic)).await),
                    Err(error) => {
                        let error = Chain(&error);
                        tracing::warn!(
                            target: LOG, topic, error = %Escaped(&error),
                            "failed to read the topic's retention settings, so moved or imported records get the \
                             current time as their timestamp, to keep Kafka from deleting them as too old; the \
                             `windlass-timestamp` header keeps the original timestamp"
                        );
                        Duration::ZERO
                    }
                };
                self.limits.lock().insert(topic.to_owned(), (limit, after(SystemClock.now(), CACHE_TTL)));
                limit
            }
        };
        SystemClock.wall().duration_since(timestamp).is_ok_and(|age| age < limit)
    }
}

/// Returns half of the age at which the topic deletes or refuses a record. Zero if that is unknown, or if the broker
/// sets all timestamps itself.
fn highest_age(settings: &Settings) -> Duration {
    let overwrites = settings.0.get("message.timestamp.type").is_some_and(|kind| kind == "LogAppendTime");
    let Some(retention) = settings.number("retention.ms").filter(|_| !overwrites) else {
        return Duration::ZERO;
    };
    let accepted = ["message.timestamp.before.max.ms", "message.timestamp.difference.max.ms"];
    let limits = accepted.into_iter().filter_map(|name| settings.number(name)).chain([retention]);
    // A negative number stands for no limit.
    Duration::from_millis(limits.filter_map(|limit| u64::try_from(limit).ok()).min().unwrap_or(u64::MAX) / 2)
}
