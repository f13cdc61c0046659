//! The rules for stream and consumer settings. Does no I/O.
//!
//! Some rules return an error, for settings with which a source would lose messages. The `add_*` functions only warn.
//! `queues` applies the rules when a source opens, and `driver::checker` repeats them while it runs, because an operator
//! can edit the settings at any time.
//!
//! A *target* is a queue that gets copies of a source's messages: its dead-letter queue, or its redrive queue (see
//! `queues`). `origin` is the stream that these messages come from.

use std::time::{Duration, SystemTime};

use super::api::{Consumer, ConsumerConfig, Stream};
use super::names;
use super::options::SHORTEST_LEASE;
use crate::engine::Findings;
use crate::error::{Error, ErrorKind, Result};

/// The job of a queue that gets copies of the messages of a source.
#[derive(Clone, Copy)]
pub(super) enum Role {
    DeadLetters,
    Redrives,
}

impl Role {
    /// Returns the subject under which [`Findings`] reports this queue.
    pub(super) fn subject(self) -> &'static str {
        match self {
            Self::DeadLetters => "dead-letter queue",
            Self::Redrives => "redrive queue",
        }
    }

    /// Returns what a fault in such a queue leads to, for a warning.
    pub(super) fn consequence(self) -> &'static str {
        match self {
            Self::DeadLetters => "dead-lettering will fail",
            Self::Redrives => "a redrive may fail or lose messages",
        }
    }
}

/// Returns an error if a source cannot start with this consumer. `is_own` is true for a queue of `create_queue`.
pub(super) fn consumer(consumer: &Consumer, stream: &Stream, is_own: bool) -> Result<()> {
    let is_volatile = (consumer.config.mem_storage && stream.storage != "memory").then_some(
        "is stored in memory, so it will lose its position when the server stops; create a consumer without \
         `mem_storage`",
    );
    if let Some(fault) = consumer_risk(&consumer.config).or(is_volatile) {
        return Err(unsupported(describe(consumer, fault)));
    }
    match limit_fault(stream).filter(|_| is_own) {
        Some(fault) => Err(unsupported(format!("stream \"{}\" {fault}", stream.name))),
        None => may_fetch(consumer, is_own),
    }
}

/// Returns an error if each fetch from this consumer can lose messages, so that an open source must stop.
pub(super) fn may_fetch(consumer: &Consumer, is_own: bool) -> Result<()> {
    let (config, subject) = (&consumer.config, names::subject(&consumer.stream_name));
    let faults = [
        (!config.deliver_subject.is_empty(), "is a push consumer; create a pull consumer instead"),
        (
            config.ack_policy != "explicit",
            "does not use explicit acks, which windlass requires; create a consumer with `ack_policy: explicit`",
        ),
        (
            config.max_deliver > 0,
            "drops messages after `max_deliver` deliveries; set `max_deliver` to -1, and limit attempts with \
             a `RetryPolicy` instead",
        ),
        (config.headers_only, "delivers messages without their bodies; turn off `headers_only`"),
        (
            !config.priority_groups.is_empty(),
            "has `priority_groups`, which windlass does not support; create a consumer without them",
        ),
        (
            config.lease() < SHORTEST_LEASE,
            "has an `ack_wait` that is too short; set `ack_wait` to at least 1 s",
        ),
        (
            is_own && filters(config) != [subject.as_str()],
            &format!(
                "has the wrong filter, so it would miss messages or deliver delayed ones early; set its \
                 `filter_subject` to `{subject}`"
            ),
        ),
    ];
    first(faults).map_or(Ok(()), |fault| Err(unsupported(describe(consumer, fault))))
}

/// Returns a fault that prevents opening, but is only a warning for an open source, because stopping would make it
/// worse.
fn consumer_risk(config: &ConsumerConfig) -> Option<&'static str> {
    first([
        (
            config.durable_name.is_empty(),
            "is ephemeral, so the server will delete it and its position when no client is reading; create a \
             consumer with a `durable_name`",
        ),
        (
            config.inactive_threshold > 0,
            "will be deleted when no client is reading, and lose its position in the stream; remove its \
             `inactive_threshold`",
        ),
        (
            !config.backoff.is_empty(),
            "has a `backoff`, which overrides leases and retry delays; remove it, and set a \
             `RetryPolicy` instead",
        ),
    ])
}

/// Returns the text of the first fault that applies.
fn first<const N: usize>(faults: [(bool, &str); N]) -> Option<&str> {
    faults.into_iter().find_map(|(applies, text)| applies.then_some(text))
}

fn describe(Consumer { name, stream_name, .. }: &Consumer, fault: &str) -> String {
    format!("consumer \"{name}\" of stream \"{stream_name}\" {fault}")
}

/// Returns the filters of a consumer. Without any, it gets all subjects.
pub(super) fn filters(config: &ConsumerConfig) -> Vec<&str> {
    let filters = config.filter_subjects.iter().chain([&config.filter_subject]);
    filters.map(String::as_str).filter(|filter| !filter.is_empty()).collect()
}

/// Adds the warnings for a consumer. `before` is its state when the source opened, and `lease` is the user's
/// `lease_ms`.
pub(super) fn add_consumer_warnings(
    consumer: &Consumer,
    before: &Consumer,
    lease: Option<Duration>,
    findings: &mut Findings,
) {
    let config = &consumer.config;
    if let Some(risk) = consumer_risk(config).filter(|_| consumer.owner().is_none()) {
        findings.warn("consumer", describe(consumer, risk));
    }
    if lease.is_some_and(|lease| lease != config.lease()) {
        let fault = format!(
            "already exists with an `ack_wait` of {:?}; change its `ack_wait` instead",
            config.lease()
        );
        findings.warn("lease", format!("ignoring `lease_ms`, because {}", describe(consumer, &fault)));
    }
    let (old, new) = (filters(&before.config), filters(config));
    if old != new {
        let change =
            format!("had its filters changed from {old:?} to {new:?}; restore them if that was a mistake");
        findings.warn("filters", describe(consumer, &change));
    }
    if consumer.paused {
        let text = describe(consumer, "is paused; resume it with `nats consumer resume`");
        findings.is_provisional = true;
        match consumer.num_pending + consumer.num_ack_pending {
            0 => findings.warn("pause", text),
            _ => findings.block("pause", text),
        }
    }
}

/// Returns true if `max_ack_pending` is reached, and new messages wait because of it.
pub(super) fn is_full(consumer: &Consumer) -> bool {
    let limit = u64::try_from(consumer.config.max_ack_pending).unwrap_or(0);
    // A limit of 0 means none.
    (1..=consumer.num_ack_pending).contains(&limit) && consumer.num_pending > 0
}

/// Reports that a consumer is blocked by its `max_ack_pending`.
pub(super) fn report_ack_limit(consumer: &Consumer, findings: &mut Findings) {
    let fault = format!(
        "stops delivering new messages while {} are in flight or waiting for a retry; raise its \
         `max_ack_pending`",
        consumer.config.max_ack_pending
    );
    findings.block("max_ack_pending", describe(consumer, &fault));
}

/// Returns an error if the stream of `queue` could lose or refuse copies of the messages in `origin`.
pub(super) fn target(queue: &str, stream: &Stream, origin: &Stream, max_payload: usize) -> Result<()> {
    let size = |stream: &Stream| match usize::try_from(stream.max_msg_size) {
        Ok(size @ 1..) => size.min(max_payload),
        _ => max_payload,
    };
    let name = &stream.name;
    let fault = if !stream.is_own() || stream.is_claim() {
        "was not created by `create_queue`; choose another queue, and create it with `create_queue`".into()
    } else if stream.storage == "memory" && origin.storage != "memory" {
        format!(
            "is stored in memory, and loses its messages when the server stops; once it is empty, delete queue \
             \"{queue}\" and create it again with `create_queue`"
        )
    } else if stream.confirms_early() && !origin.confirms_early() && origin.storage != "memory" {
        format!(
            "has `persist_mode: async`, and loses confirmed messages when the server crashes; once it is \
             empty, delete queue \"{queue}\" and create it again with `create_queue`"
        )
    } else if let Some(fault) = limit_fault(stream) {
        fault.into()
    } else if size(stream) < size(origin) {
        format!("would reject large messages; raise its `max_msg_size` to {}", size(origin))
    } else {
        return Ok(());
    };
    Err(unsupported(format!(
        "stream \"{name}\" is not a safe destination for the messages of \"{}\", because it {fault}",
        origin.name
    )))
}

/// Returns an error if redriven messages would expire. Their dead letters are gone.
pub(super) fn redrive_queue(stream: &Stream) -> Result<()> {
    match stream.max_age > 0 {
        true => Err(unsupported(format!(
            "stream \"{}\" would delete redriven messages when they expire; remove its `max_age`",
            stream.name
        ))),
        false => Ok(()),
    }
}

/// Adds the warnings for the stream that a source reads.
pub(super) fn add_stream_warnings(
    stream: &Stream,
    consumer: &Consumer,
    is_own: bool,
    now: SystemTime,
    findings: &mut Findings,
) {
    let mut warn =
        |subject, fault: &str| findings.warn(subject, format!("stream \"{}\" {fault}", stream.name));
    if stream.sealed && is_own {
        warn(
            "seal",
            "is sealed, so it does not accept new messages; once it is empty, recreate the queue with \
             `windlass delete` and `windlass create`",
        );
    }
    if stream.confirms_early() {
        warn(
            "persistence",
            "has `persist_mode: async`, so a server crash can lose messages that were already confirmed; \
             recreate the stream without that setting, which cannot be edited",
        );
    }
    if stream.retention == "limits" {
        if is_at_limit(stream, now) && needs_oldest(consumer, stream) {
            let fault = format!(
                "is at or near its limits, so it will delete messages that consumer \"{}\" has not handled \
                 yet; raise the stream's limits, or add workers",
                consumer.name
            );
            warn("overrun", &fault);
        }
        return;
    }
    // From here on, the stream has only unacked messages.
    if stream.max_age > 0 {
        warn("age", "deletes old messages even if they have not been handled; remove its `max_age`");
    }
    if let Some(fault) = limit_fault(stream) {
        warn("limits", fault);
    }
}

/// Adds the warning for a queue of `create_queue` that only one server of its cluster keeps.
pub(super) fn add_replica_warning(stream: &Stream, findings: &mut Findings) {
    if stream.is_work_queue() && stream.is_in_cluster && stream.num_replicas == 1 {
        let text = format!(
            "stream \"{0}\" has only one replica, so losing one server can lose its messages; run `nats stream \
             edit {0} --replicas 3`, or set `replicas=1` in the URL to accept that",
            stream.name
        );
        findings.warn("replicas", text);
    }
}

/// Returns true if a stream has used up nine tenths of a limit at which it deletes its oldest message.
fn is_at_limit(stream: &Stream, now: SystemTime) -> bool {
    let is_near = |used: i64, limit: i64| limit > 0 && used >= limit - limit / 10;
    let (content, oldest) = (&stream.content, humantime::parse_rfc3339(&stream.content.first_ts).ok());
    let age = oldest.and_then(|oldest| now.duration_since(oldest).ok()).unwrap_or_default();
    let is_full = is_near(content.messages, stream.max_msgs) || is_near(content.bytes, stream.max_bytes);
    is_full && stream.discard != "new"
        || is_near(age.as_nanos().try_into().unwrap_or(i64::MAX), stream.max_age)
}

/// Returns true if a consumer has not finished with the oldest message of its stream.
fn needs_oldest(consumer: &Consumer, stream: &Stream) -> bool {
    // The ack floor of a consumer with filters also stays behind the messages of other subjects.
    let (position, open) = match filters(&consumer.config).is_empty() {
        true => (consumer.ack_floor, consumer.num_pending + consumer.num_ack_pending),
        false => (consumer.delivered, consumer.num_pending),
    };
    open > 0 && position.stream_seq < stream.content.first_seq
}

/// Adds the warnings for a stream that gets copies of the messages in `origin`.
pub(super) fn add_target_warnings(role: Role, stream: &Stream, origin: &Stream, findings: &mut Findings) {
    let replicas = format!(
        "has fewer replicas than stream \"{}\", so a server failure is more likely to lose its messages; \
         raise its `num_replicas` to {}",
        origin.name, origin.num_replicas
    );
    let faults = [
        (
            stream.sealed,
            "is sealed, so it does not accept new messages; once it is empty, recreate the queue with \
             `windlass delete` and `windlass create`",
        ),
        (stream.max_age > 0, "deletes old messages even if they have not been handled; remove its `max_age`"),
        (stream.num_replicas < origin.num_replicas, &replicas),
    ];
    let subjects = match role {
        Role::DeadLetters => ["dead-letter seal", "dead-letter age", "dead-letter replicas"],
        Role::Redrives => ["redrive seal", "redrive age", "redrive replicas"],
    };
    for (subject, (_, fault)) in subjects.into_iter().zip(faults).filter(|(_, (applies, _))| *applies) {
        findings.warn(subject, format!("stream \"{}\" {fault}", stream.name));
    }
}

/// Returns the fault of a stream that discards old messages, instead of refusing new ones, when it is full.
fn limit_fault(stream: &Stream) -> Option<&'static str> {
    let makes_room = (stream.max_msgs > 0 || stream.max_bytes > 0) && stream.discard != "new";
    if makes_room && stream.allow_msg_schedules {
        // The server refuses `discard: new` for such a stream.
        Some("deletes old messages when it is full; remove its limits (`max_msgs` and `max_bytes`)")
    } else if makes_room {
        Some("deletes old messages when it is full; set `discard: new`, or remove its limits")
    } else if stream.max_msgs_per_subject > 0 && !stream.discard_new_per_subject {
        Some("deletes old messages when it is full; remove its `max_msgs_per_subject`")
    } else {
        None
    }
}

fn unsupported(text: String) -> Error {
    Error::new(ErrorKind::Unsupported, "open").with_message(text)
}
