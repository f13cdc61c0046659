//! Chooses the size limit and the retention of a new retry or dead-letter topic. Does no I/O.
//!
//! A cluster's policy can cap both. No request reveals the caps, so the only way to find them is to try.

use super::admin::{MAX_BYTES, Settings};
use super::copies::LONGEST_DELAY;
use super::names::Role;

/// The preferred size limit, unless the main topic needs more.
const ROOM: i64 = 8 << 20;

const WEEK_MS: i64 = LONGEST_DELAY.as_millis() as i64;
const MONTH_MS: i64 = 30 * 86_400_000;
const UNLIMITED: i64 = -1;

const RETENTION_MS: &str = "retention.ms";
const RETENTION_BYTES: &str = "retention.bytes";

const NO_ROOM: &str = "records near the size limit cannot be dead-lettered or stored for a retry, because \
     windlass's headers would take them over the cluster's size limit; lower the main topic's \
     `max.message.bytes` by 20%";
const SHORT_RETENTION: &str = "Kafka may delete pending retries, because the cluster does not allow a \
     `retention.ms` of 30 days for the retry topic; keep retry delays and consumer downtime well below the \
     topic's actual retention";
const LIMITED_BYTES: &str = "Kafka will delete pending retries if the retry topic fills up, because the \
    cluster does not allow an unlimited `retention.bytes`; add a circuit breaker to limit retries during an \
    outage";

/// The limits of one attempt to create a topic. `None` stands for the default of the cluster.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Capacity {
    max_bytes: Option<i64>,
    retention_ms: Option<i64>,
    retention_bytes: Option<i64>,
}

impl Capacity {
    /// Returns the limits to try, from the safest down to those of the topic with the settings `main`.
    ///
    /// The retention is given up last, because only a short retention can lose a message.
    pub(super) fn candidates(role: Role, main: &Settings) -> Vec<Self> {
        let retentions = match role {
            Role::Main => return vec![Self { max_bytes: None, retention_ms: None, retention_bytes: None }],
            Role::Retries => retentions(main),
            // Compaction keeps dead letters, whatever the retention says.
            Role::DeadLetters => vec![(None, None)],
        };
        let mut candidates = Vec::new();
        for (retention_ms, retention_bytes) in retentions {
            for max_bytes in sizes(main) {
                let candidate = Self { max_bytes, retention_ms, retention_bytes };
                if !candidates.contains(&candidate) {
                    candidates.push(candidate);
                }
            }
        }
        candidates
    }

    pub(super) fn settings(self) -> Vec<(&'static str, String)> {
        let all = [
            (MAX_BYTES, self.max_bytes),
            (RETENTION_MS, self.retention_ms),
            (RETENTION_BYTES, self.retention_bytes),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?.to_string()))).collect()
    }

    /// Returns a warning for each limit that puts messages at risk.
    pub(super) fn costs(self, role: Role, main: &Settings) -> impl Iterator<Item = &'static str> + use<> {
        let costs = [
            (role != Role::Main && self.max_bytes == main.number(MAX_BYTES), NO_ROOM),
            (role == Role::Retries && self.retention_ms != Some(MONTH_MS), SHORT_RETENTION),
            (role == Role::Retries && self.retention_bytes != Some(UNLIMITED), LIMITED_BYTES),
        ];
        costs.into_iter().filter_map(|(applies, cost)| applies.then_some(cost))
    }
}

/// Returns the values of `max.message.bytes`, from the highest. A copy has more headers than its record.
fn sizes(main: &Settings) -> Vec<Option<i64>> {
    let Some(own) = main.number(MAX_BYTES) else { return vec![Some(ROOM), None] };
    let raised = (own + own / 4).min(i32::MAX.into());
    let sizes = [raised.max(ROOM), raised.min(ROOM), own];
    sizes.into_iter().filter(|size| *size >= own).map(Some).collect()
}

/// Returns the values of `retention.ms` and `retention.bytes`, from the safest.
fn retentions(main: &Settings) -> Vec<(Option<i64>, Option<i64>)> {
    // A cap of a week is common, and the main topic may use much less of it. One that exceeds the cap predates it.
    let own = main.number(RETENTION_MS).filter(|own| (0..MONTH_MS).contains(own));
    let ages = [Some(MONTH_MS), own.max(Some(WEEK_MS)), Some(WEEK_MS), own];
    let sizes = [Some(UNLIMITED), main.number(RETENTION_BYTES)];
    ages.into_iter().flat_map(|age| sizes.map(|size| (age, size))).collect()
}
