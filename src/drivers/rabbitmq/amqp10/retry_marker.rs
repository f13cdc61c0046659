//! Reads, replaces and deletes the [retry marker](crate::drivers::rabbitmq::rules::retry_marker) of a queue.
//!
//! An ordered consumer keeps a failed message unsettled, and retries it inside the process. The marker is a small classic
//! queue with one message, which records the attempts and due times of such retries for the next process. It has several
//! messages after a crash or concurrent writes, and the next edit merges them.
//!
//! The retried messages stay in their own queue, and no settlement depends on the marker. So a lost record never costs a
//! message: the next process only retries it at once, and counts its attempts from the start.
//!
//! AMQP cannot peek, so each call takes the messages on its own connection. Those that it does not ack return to the
//! queue when its link ends, also after an error or a cancellation.

use std::future::poll_fn;

use bytes::Bytes;

use super::connection::{Server, with_timeout};
use super::errors::is_forbidden;
use super::link::{Link, LinkOptions, Token};
use super::management::Management;
use super::publisher::Publisher;
use crate::drivers::rabbitmq::rules::retry_marker::{MAX_MESSAGES, name, spec};
use crate::engine::EditMarker;
use crate::error::{ErrorKind, Result};
use crate::message::Message;

const STORE: &str = "store retries";

/// Returns the bodies of the marker's messages, and leaves them in the queue. Misses any that another process holds just
/// now.
pub(super) async fn read(server: &Server, marker: &str) -> Result<Vec<Bytes>> {
    let Some(Taken { link, texts, .. }) = take("read retries", server, marker).await? else {
        return Ok(Vec::new());
    };
    link.close().await?;
    Ok(texts)
}

/// Replaces the marker's messages with the result of `edit`, or deletes the marker if that is `None`.
///
/// Keep the order: take the old messages, publish the new one and wait for its confirmation, and only then ack the old
/// ones. A crash in between leaves both, which the next edit merges. With the ack first, it would lose the record.
pub(super) async fn edit(
    server: &Server,
    publisher: &Publisher,
    marker: &str,
    edit: EditMarker<'_>,
) -> Result<()> {
    let taken = take(STORE, server, marker).await?;
    let edited = edit(taken.as_ref().map_or(&[], |taken| &taken.texts)).map(Message::new);
    if let Some(message) = &edited {
        if taken.is_none() {
            Management::new(server, STORE).put_queue(&spec(marker)).await?;
        }
        publisher.publish_copy(marker, message).await?;
    }
    let Some(Taken { mut link, tokens, .. }) = taken else { return Ok(()) };
    tokens.iter().try_for_each(|token| link.ack(token))?;
    // `ack` only buffers. Closing sends the acks, and waits until the broker has processed them.
    let session = link.close().await?;
    // If this call took no message, another process may hold it, and needs the queue to publish the successor.
    //
    // Unlike AMQP 0-9-1, the management node has no `if-empty`. So this also deletes a record that another process has
    // published since `take`. That process writes a retry again only when its message fails again.
    if edited.is_none() && !tokens.is_empty() {
        Management::on(server, STORE, session)?.delete(marker).await?;
    }
    Ok(())
}

/// Deletes the marker of a queue, if it has one and the user may. Otherwise, the marker expires.
pub(super) async fn delete(node: &mut Management<'_>, queue: &str) -> Result<()> {
    let Some(marker) = name(queue) else { return Ok(()) };
    match node.delete(&marker).await {
        Err(error) if is_forbidden(&error) || error.kind() == ErrorKind::NotFound => Ok(()),
        deleted => deleted,
    }
}

/// The messages of a marker, and the link that holds them.
struct Taken {
    link: Link,
    texts: Vec<Bytes>,
    tokens: Vec<Token>,
}

/// Takes up to `MAX_MESSAGES` messages, without waiting for further ones. Returns `None` if there is no marker.
async fn take(operation: &'static str, server: &Server, marker: &str) -> Result<Option<Taken>> {
    let (session, _) = server.open().await?;
    let mut link = match with_timeout(operation, Link::attach(session, marker, LinkOptions::default())).await
    {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        attached => attached?,
    };
    // Grants credit, and then withdraws it. Each round waits for the broker's echo, and reads the messages that precede it.
    // The link must end without credit, or it would get the message that a writer publishes next.
    for credit in [MAX_MESSAGES, 0] {
        link.queue_credit(credit)?;
        link.queue_echo()?;
        with_timeout(operation, poll_fn(|context| link.poll_flush(context))).await?;
        with_timeout(operation, poll_fn(|context| link.poll_until(context, |link| link.confirmed))).await?;
    }
    let taken = link.fetch(MAX_MESSAGES, usize::MAX).into_iter();
    let (texts, tokens) =
        taken.map(|(message, token)| (Bytes::copy_from_slice(message.body()), token)).unzip();
    Ok(Some(Taken { link, texts, tokens }))
}
