//! Stores a copy in several parts if it is too large for one message.
//!
//! The cause of a dead letter adds headers, so a message near `max_payload` no longer fits. Its headers and body are then
//! split into parts, on a subject that no consumer reads. An empty message, the *head*, lists their sequences in a header,
//! and is delivered instead of the copy. The head is stored last, and the parts are deleted after it is acked.

use bytes::Bytes;

use super::LOG;
use super::api::Api;
use super::errors::Refusal;
use super::message::{self, HeaderBlock, Location, PARTS};
use super::names;
use super::wire::{self, Frame};
use crate::clock::{Clock, SystemClock};
use crate::error::{Chain, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{Cause, DeadLetter};

/// More parts than any copy has.
const MAX_PARTS: usize = 64;

/// Stores a copy of a received message in a queue. `group` is the consumer of a dead letter.
pub(super) async fn store_copy(
    api: Api<'_>,
    stream: &str,
    message: &Message,
    group: Option<&str>,
) -> Result<()> {
    let (headers, body) = (HeaderBlock::for_stream(stream).end_copy(message, group)?, message.body());
    let max_payload = api.session.server.max_payload;
    if headers.len() + body.len() <= max_payload {
        match api.store(names::subject(stream).into(), &headers, body.clone()).await {
            Err(error) if Refusal::is(&error, &Refusal::TOO_LARGE) => {}
            stored => return stored.map(drop),
        }
    }
    let (whole, mut sequences) = (Bytes::from([&headers[..], body].concat()), Vec::new());
    let stored = async {
        for part in whole.chunks((whole.len().min(max_payload) / 2).max(1)) {
            let part = whole.slice_ref(part);
            sequences
                .push(store_part(api, names::parts(stream), HeaderBlock::for_stream(stream), part).await?);
        }
        let list: Vec<_> = sequences.iter().map(u64::to_string).collect();
        let head = HeaderBlock::for_stream(stream).with(PARTS, &list.join(","));
        store_part(api, names::subject(stream), head, Bytes::new()).await
    };
    let Err(error) = stored.await else { return Ok(()) };
    // Only a refusal proves that no head was stored. After any other error, the head may exist, and need its parts.
    if error.kind() == ErrorKind::Refused {
        delete(api, stream, &sequences).await;
    }
    Err(error)
}

/// Waits for a leader, because a caller that starts again would leave the earlier parts behind.
async fn store_part(api: Api<'_>, subject: String, headers: HeaderBlock, body: Bytes) -> Result<u64> {
    let (subject, headers) = (Bytes::from(subject), headers.end());
    api.retry_during_election(|| api.store(subject.clone(), &headers, body.clone())).await
}

/// Converts a stored message, and loads its parts if it has some. Returns their sequences, too.
pub(super) async fn read(
    api: Api<'_>,
    frame: Frame,
    location: &Location<'_>,
    attempt: u32,
) -> Result<(Message, Vec<u64>)> {
    let is_head = frame.body.is_empty() && frame.subject == names::subject(location.stream);
    let Some(list) = is_head.then(|| frame.header(PARTS)).flatten() else {
        return Ok((message::read(frame, location, attempt), Vec::new()));
    };
    let (mut whole, mut sequences, subject) = (Vec::new(), Vec::new(), names::parts(location.stream));
    let listed: Vec<_> = list.split(|byte| *byte == b',').map(wire::number::<u64>).collect();
    for sequence in listed.iter().flatten().take(MAX_PARTS) {
        let part = Box::pin(api.message(location.stream, *sequence, &subject)).await?;
        if let Some(part) = part.filter(|part| part.seq == *sequence) {
            whole.extend_from_slice(&part.data);
            sequences.push(part.seq);
        }
    }
    let end_of_headers = whole.windows(4).position(|bytes| bytes == b"\r\n\r\n");
    let mut body = Bytes::from(whole);
    let headers = end_of_headers.map_or_else(|| frame.headers.clone(), |end| body.split_to(end + 4));
    let message = message::read(Frame { headers, body, ..frame }, location, attempt);
    if sequences.len() == listed.len() {
        return Ok((message, sequences));
    }
    let cause = Cause::new("unreadable").with_detail(
        "this large message is incomplete, because it was stored in parts and one part was deleted from the \
         stream",
    );
    let letter =
        DeadLetter { cause, attempts: attempt, queue: location.queue.into(), at: SystemClock.wall() };
    Ok((DeadLetter::mark_pending(letter.write_to(&message)), sequences))
}

/// Deletes parts that no message needs. A failure only wastes space.
pub(super) async fn delete(api: Api<'_>, stream: &str, sequences: &[u64]) {
    for sequence in sequences {
        if let Err(error) = Box::pin(api.delete_message(stream, *sequence)).await {
            let error = Chain(&error);
            tracing::warn!(
                target: LOG, stream, sequence, error = %Escaped(&error),
                "failed to delete an unused part of a large message; this is harmless, but wastes space \
                 in the stream"
            );
        }
    }
}
