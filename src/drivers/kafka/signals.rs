//! Finds events ("signals") in the debug logs of a consumer, because librdkafka reports them nowhere else.
//!
//! A client's log callback passes each line to [`Signals::note`]. Group members then read the state of their join and
//! their heartbeats. A fetcher takes the truncations before it passes on the records that it has polled, because it
//! could otherwise skip records. The texts are no stable API, so tests on real brokers show that each line still has
//! its form.
//!
//! A member is the client that joins a consumer group, and a fetcher is the one that reads the records (see `consumers`).

use std::mem::take;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::clock::{Clock, SystemClock};

/// The values of the setting `debug` that turn on these lines, for a member of each protocol and for a fetcher.
pub(super) const MEMBER_CONTEXTS: &str = "consumer";
pub(super) const NEW_MEMBER_CONTEXTS: &str = "consumer,cgrp";
pub(super) const FETCHER_CONTEXTS: &str = "consumer,metadata,topic";

/// The versions of librdkafka with which those tests have run. The build of a user can choose another one.
const TESTED_VERSIONS: [&str; 1] = ["2.16.0"];

/// A change after which the offsets of a topic mean other records.
#[derive(Debug, PartialEq)]
pub(super) enum Rewrite {
    /// The topic was deleted and created again. librdkafka keeps its offsets.
    Recreated,
    /// A partition has lost the offsets from `end` on.
    ///
    /// The client goes on there, and drops the records that it had fetched, also those before that offset.
    Truncated { partition: i32, end: i64 },
}

/// A record batch that the client cannot decode.
#[derive(Clone, PartialEq)]
pub(super) struct BadBatch {
    pub(super) offset: i64,
    pub(super) reason: String,
}

/// The events of one client. The methods that read the fields explain them.
#[derive(Default)]
pub(super) struct Signals {
    waits_to_leave: AtomicBool,
    last_join: Mutex<Option<Instant>>,
    is_joining: AtomicBool,
    last_heartbeat: Mutex<Option<Instant>>,
    heartbeats: AtomicU64,
    lacks_session: AtomicBool,
    rewrites: Mutex<Vec<(String, Rewrite)>>,
    resets: Mutex<Vec<String>>,
    bad_batch: Mutex<Option<BadBatch>>,
}

impl Signals {
    /// Reads one log line. `facility` is librdkafka's tag for its subject.
    pub(super) fn note(&self, facility: &str, text: &str) {
        match facility {
            "METADATA" => self.rewrites.lock().extend(read_new_id(text)),
            "SUBSCRIBE" if text.contains("postponing") => self.waits_to_leave.store(true, Ordering::Relaxed),
            "SESSTMOUT" => self.lacks_session.store(true, Ordering::Relaxed),
            "HEARTBEAT" if text.contains("ConsumerGroupHeartbeat response received") => {
                *self.last_heartbeat.lock() = Some(SystemClock.now());
                self.heartbeats.fetch_add(1, Ordering::Relaxed);
            }
            "REJOIN" => self.is_joining.store(true, Ordering::Relaxed),
            "JOIN" if text.contains("Joining group") => {
                self.is_joining.store(true, Ordering::Relaxed);
                *self.last_join.lock() = Some(SystemClock.now());
                self.lacks_session.store(false, Ordering::Relaxed);
            }
            "LEAVE" => self.waits_to_leave.store(false, Ordering::Relaxed),
            // The driver never seeks, so this is the client's response to a truncation.
            "CONSUMER" => self.rewrites.lock().extend(read_seek(text)),
            _ => {}
        }
    }

    pub(super) fn note_reset(&self, text: &str) {
        self.resets.lock().push(text.into());
    }

    /// Returns the lines about offsets that were out of range. After a bad batch, the client asks for random offsets.
    pub(super) fn take_resets(&self) -> Vec<String> {
        let resets = take(&mut *self.resets.lock());
        if self.bad_batch.lock().is_some() { Vec::new() } else { resets }
    }

    /// Keeps the text of an error, because the poll returns only its code.
    pub(super) fn note_error(&self, code: Code, reason: &str) {
        let is_undecodable = matches!(code, Code::BadMessage | Code::BadCompression | Code::NotImplemented);
        *self.bad_batch.lock() = read_bad_batch(reason).filter(|_| is_undecodable);
    }

    /// Returns the batch that has caused the error of the last poll.
    pub(super) fn take_bad_batch(&self) -> Option<BadBatch> {
        self.bad_batch.lock().take()
    }

    /// Returns true while the consumer has unsubscribed, and must finish a rebalance before it can leave its group.
    pub(super) fn waits_to_leave(&self) -> bool {
        self.waits_to_leave.load(Ordering::Relaxed)
    }

    /// Returns the time since the consumer has sent a join of the classic protocol.
    pub(super) fn time_since_join(&self) -> Duration {
        self.last_join.lock().map_or(Duration::MAX, |at| SystemClock.now() - at)
    }

    /// Returns true from the decision to join with the classic protocol until [the assignment](Self::note_assignment).
    pub(super) fn is_joining(&self) -> bool {
        self.is_joining.load(Ordering::Relaxed)
    }

    pub(super) fn note_assignment(&self) {
        self.is_joining.store(false, Ordering::Relaxed);
    }

    /// Returns the number of heartbeats of the new protocol that the coordinator has accepted.
    pub(super) fn heartbeats(&self) -> u64 {
        self.heartbeats.load(Ordering::Relaxed)
    }

    pub(super) fn time_since_heartbeat(&self) -> Option<Duration> {
        self.last_heartbeat.lock().map(|at| SystemClock.now() - at)
    }

    /// Returns true from the end of a session until the next join. The consumer has no member id in that time.
    pub(super) fn lacks_session(&self) -> bool {
        self.lacks_session.load(Ordering::Relaxed)
    }

    /// Returns the rewrites since the last call, each with its topic.
    pub(super) fn take_rewrites(&self) -> Vec<(String, Rewrite)> {
        take(&mut self.rewrites.lock())
    }
}

/// Returns a warning if the lines of this version of librdkafka may have another form.
pub(super) fn warning_for(version: &str) -> Option<String> {
    (!TESTED_VERSIONS.contains(&version)).then(|| {
        format!(
            "windlass has not been tested with librdkafka {version}, and may skip records if a partition is \
             truncated; update windlass, or pin `rdkafka-sys` to a release that bundles librdkafka {}",
            TESTED_VERSIONS.join(" or ")
        )
    })
}

/// Reads a line such as `Topic orders changed id from 8aB… to Qr4…`. A change from the zero id, which is 22 `A`s in
/// Base64, only means that the client has learned the first id.
fn read_new_id(text: &str) -> Option<(String, Rewrite)> {
    let (topic, ids) = text.split_once("Topic ")?.1.split_once(" changed id from ")?;
    (!ids.contains(&"A".repeat(22))).then(|| (topic.into(), Rewrite::Recreated))
}

/// Reads `MessageSet at offset 10 (159 bytes) failed CRC32C check`, or `Decompression (codec 0x4) of message at 10 of`.
fn read_bad_batch(reason: &str) -> Option<BadBatch> {
    let offset = reason.split_once(" at ")?.1.split(' ').find_map(|word| word.parse().ok())?;
    Some(BadBatch { offset, reason: reason.into() })
}

/// Reads a line such as `Seek orders [0] to offset 4990 (leader epoch 1)`.
fn read_seek(text: &str) -> Option<(String, Rewrite)> {
    let (topic, rest) = text.split_once("Seek ")?.1.split_once(" [")?;
    let (partition, rest) = rest.split_once("] to offset ")?;
    let (partition, end) = (partition.parse().ok()?, rest.split(' ').next()?.parse().ok()?);
    Some((topic.into(), Rewrite::Truncated { partition, end }))
}

/// After an update of the lock file, run the tests of the driver, and then add the version.
#[test]
fn only_an_untested_version_of_the_client_gets_a_warning() {
    assert_eq!(warning_for(&rdkafka::util::get_rdkafka_version().1), None);
    assert!(warning_for("2.17.0").is_some_and(|text| text.contains("2.17.0") && text.contains("2.16.0")));
}
