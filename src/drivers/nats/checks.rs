//! Refuses consumers and streams whose settings would lose messages, and warns of those that hold them up.

use std::time::Duration;

use super::LOG;
use super::api::{Consumer, ConsumerConfig, Stream};
use super::options::SHORTEST_LEASE;
use crate::error::{Error, ErrorKind, Result};

/// Below this `max_ack_pending`, a run of failing messages can stop a consumer.
const LOW_ACK_LIMIT: i64 = 10_000;

/// Returns an error if a source cannot use this consumer. `lease` is the setting of the user.
pub(super) fn consumer(consumer: &Consumer, lease: Option<Duration>) -> Result<()> {
    let Consumer { name, stream_name: stream, config, .. } = consumer;
    if let Some(fault) = fault_of_consumer(config) {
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

fn fault_of_consumer(config: &ConsumerConfig) -> Option<&'static str> {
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
    } else if makes_room(stream) {
        "deletes old messages when it is full; set `discard: new`, or remove its limits".into()
    } else if stream.max_msgs_per_subject > 0 && !stream.discard_new_per_subject {
        "deletes old messages when it is full; remove its `max_msgs_per_subject`".into()
    } else if size(stream) < size(origin) {
        format!(
            "takes smaller messages than \"{}\"; raise its `max_msg_size` to {}",
            origin.name,
            size(origin)
        )
    } else {
        if stream.max_age > 0 {
            tracing::warn!(target: LOG, queue, "the server deletes the old messages of this queue; remove its `max_age`");
        }
        return Ok(());
    };
    Err(unsupported(format!("stream \"{name}\" of queue \"{queue}\" {fault}")))
}

/// Logs a warning if a stream that keeps only unacked messages deletes them when it is full.
pub(super) fn warn_of_limits(stream: &Stream) {
    if stream.retention != "limits" && makes_room(stream) {
        tracing::warn!(
            target: LOG, stream = stream.name,
            "the server deletes unhandled messages when this stream is full; set `discard: new`, or remove its limits"
        );
    }
}

/// Returns true if a full stream deletes old messages for new ones.
fn makes_room(stream: &Stream) -> bool {
    (stream.max_msgs > 0 || stream.max_bytes > 0) && stream.discard != "new"
}

fn unsupported(text: String) -> Error {
    Error::new(ErrorKind::Unsupported, "open").with_message(text)
}
