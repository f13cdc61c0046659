//! Refuses consumers and streams whose settings would lose messages, and warns of those that hold them up.

use std::time::Duration;

use super::LOG;
use super::api::{Consumer, ConsumerConfig, Stream};
use super::names;
use super::options::SHORTEST_LEASE;
use crate::error::{Error, ErrorKind, Escaped, Result};

/// Below this `max_ack_pending`, a run of failing messages can stop a consumer.
const LOW_ACK_LIMIT: i64 = 10_000;

/// Returns an error if a source cannot use this consumer. `lease` is the setting of the user.
pub(super) fn consumer(consumer: &Consumer, of: &Stream, lease: Option<Duration>) -> Result<()> {
    let Consumer { name, stream_name: stream, config, .. } = consumer;
    if let Some(fault) = fault_of_consumer(config, of) {
        return Err(unsupported(format!("consumer \"{name}\" of stream \"{stream}\" {fault}")));
    }
    if (1..LOW_ACK_LIMIT).contains(&config.max_ack_pending) {
        tracing::warn!(
            target: LOG, stream, consumer = name, max_ack_pending = config.max_ack_pending,
            "the server delivers no new messages while this many are in flight or wait for a retry; raise \
             `max_ack_pending`"
        );
    }
    if lease.is_some_and(|lease| lease != config.lease()) {
        tracing::warn!(
            target: LOG, stream, consumer = name, ack_wait = ?config.lease(),
            "ignoring `lease_ms`, because the consumer exists; change its `ack_wait` instead"
        );
    }
    Ok(())
}

fn fault_of_consumer(config: &ConsumerConfig, stream: &Stream) -> Option<&'static str> {
    let faults = [
        (!config.deliver_subject.is_empty(), "pushes its messages; create a pull consumer"),
        (
            config.ack_policy != "explicit",
            "does not wait for the ack of each message; create a consumer with `ack_policy: explicit`",
        ),
        (
            config.durable_name.is_empty(),
            "is deleted with its position while no program reads it; create a consumer with a `durable_name`",
        ),
        (
            config.inactive_threshold > 0,
            "is deleted with its position while no program reads it; remove its `inactive_threshold`",
        ),
        (
            !config.backoff.is_empty(),
            "replaces leases and delays with its `backoff`; remove it, and set a `RetryPolicy` instead",
        ),
        (
            config.max_deliver > 0,
            "drops a message after some deliveries; set `max_deliver` to -1, and a `RetryPolicy` instead",
        ),
        (
            config.mem_storage && stream.storage != "memory",
            "is deleted with its position when the server stops; create a consumer without `mem_storage`",
        ),
        (config.headers_only, "delivers no bodies; turn off `headers_only`"),
        (!config.priority_groups.is_empty(), "has `priority_groups`; create a consumer without them"),
        (config.lease() < SHORTEST_LEASE, "has too short a lease; set `ack_wait` to at least 1 s"),
    ];
    faults.into_iter().find_map(|(applies, text)| applies.then_some(text))
}

/// Returns an error if the stream of `queue` could lose or refuse copies of the messages in `origin`.
pub(super) fn target(queue: &str, stream: &Stream, origin: &Stream, max_payload: usize) -> Result<()> {
    let size = |stream: &Stream| match usize::try_from(stream.max_msg_size) {
        Ok(size @ 1..) => size.min(max_payload),
        _ => max_payload,
    };
    let name = &stream.name;
    let fault = if !stream.is_own() {
        "is not from `create_queue`; choose a queue that is".into()
    } else if stream.storage == "memory" && origin.storage != "memory" {
        "loses its messages when the server stops; delete it, and call `create_queue`".into()
    } else if let Some(fault) = fault_of_limits(stream) {
        fault.into()
    } else if size(stream) < size(origin) {
        format!(
            "takes smaller messages than \"{}\"; raise its `max_msg_size` to {}",
            origin.name,
            size(origin)
        )
    } else {
        warn_of_age(stream);
        if stream.num_replicas < origin.num_replicas {
            tracing::warn!(
                target: LOG, queue, needed = origin.num_replicas,
                "this queue has fewer replicas than the stream whose messages it gets; raise its `num_replicas`"
            );
        }
        return Ok(());
    };
    Err(unsupported(format!("stream \"{name}\" of queue \"{queue}\" {fault}")))
}

/// Returns an error if a queue of `create_queue` was changed so that it loses messages.
pub(super) fn own_queue(stream: &Stream, consumer: &Consumer) -> Result<()> {
    let (name, subject, config) = (&stream.name, names::subject(&stream.name), &consumer.config);
    if let Some(fault) = fault_of_limits(stream) {
        return Err(unsupported(format!("stream \"{name}\" {fault}")));
    }
    if config.filter_subject != subject && config.filter_subjects != [subject.as_str()] {
        return Err(unsupported(format!(
            "consumer \"{}\" of stream \"{name}\" would take delayed messages early; set its `filter_subject` to \
             `{subject}`",
            consumer.name
        )));
    }
    Ok(())
}

/// Returns an error if redriven messages would expire. Their dead letters are gone.
pub(super) fn redrive_queue(stream: &Stream) -> Result<()> {
    match stream.max_age > 0 {
        true => Err(unsupported(format!(
            "stream \"{}\" deletes redriven messages; remove its `max_age`",
            stream.name
        ))),
        false => Ok(()),
    }
}

/// Logs a warning if a stream that keeps only unacked messages deletes some of them.
pub(super) fn warn_of_limits(stream: &Stream) {
    if stream.retention == "limits" {
        return;
    }
    warn_of_age(stream);
    if let Some(fault) = fault_of_limits(stream) {
        tracing::warn!(target: LOG, stream = stream.name, "this stream {}", Escaped(&fault));
    }
}

fn warn_of_age(stream: &Stream) {
    if stream.max_age > 0 {
        tracing::warn!(target: LOG, stream = stream.name, "this stream deletes old messages; remove its `max_age`");
    }
}

fn fault_of_limits(stream: &Stream) -> Option<&'static str> {
    let makes_room = (stream.max_msgs > 0 || stream.max_bytes > 0) && stream.discard != "new";
    if makes_room && stream.allow_msg_schedules {
        // The server refuses `discard: new` for such a stream.
        Some("deletes old messages when it is full; remove its limits")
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
