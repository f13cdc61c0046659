//! Adds a [`DeadLetter`] record to messages of a dead-letter queue that lack one, so that a redrive knows their queue.
//!
//! A message lacks it if a redrive policy has moved it, or if SQS had no room for it. The origin then comes from the
//! attribute `DeadLetterQueueSourceArn`, from the name of the dead-letter queue, or from the only queue whose redrive
//! policy names it.

use std::time::SystemTime;

use aws_sdk_sqs::types::{Message as SqsMessage, MessageSystemAttributeName as System};
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::sync::OnceCell;

use super::connection::{CALL_TIMEOUT, Effect};
use super::message::{MAX_ATTRIBUTES, sent_at, size, system};
use super::names::Name;
use super::queue::{Policy, Queue};
use crate::clock::{SystemClock, within};
use crate::codec::queue::origin_of;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{Cause, DeadLetter};

/// An upper estimate for the size of a record without its detail.
const RECORD_BYTES: usize = 1_024;

/// Returns true if a message may lack its record because of the limits of SQS.
pub(super) fn had_no_room(received: &SqsMessage, max_bytes: usize) -> bool {
    let attributes = received.message_attributes().into_iter().flatten();
    attributes.clone().count() >= MAX_ATTRIBUTES
        || size(received.body().unwrap_or_default(), attributes) + RECORD_BYTES > max_bytes
}

/// The origins of the messages in one dead-letter queue.
#[derive(Default)]
pub(super) struct Origins {
    /// The queue whose redrive policy names this one, if there is exactly one.
    only_source: OnceCell<Option<String>>,
}

impl Origins {
    /// Adds a record if the origin is known. Names the origin in the same form as `queue`.
    pub(super) async fn record(
        &self,
        queue: &Queue,
        received: &SqsMessage,
        message: Message,
        had_no_room: bool,
    ) -> Message {
        let moved_from =
            system(received, System::DeadLetterQueueSourceArn).map(|arn| queue.name().sibling(arn));
        if let Some(letter) = DeadLetter::of(&message) {
            let origin = queue.sibling(&letter.queue).unwrap_or_else(|| letter.queue.clone());
            // If a redrive policy has moved the message from another queue than its record names, the record is outdated,
            // and is replaced below. Otherwise it stays, with its queue in the form of this one's name.
            match &moved_from {
                Some(source) if *source != origin => {}
                _ if origin == letter.queue => return message,
                _ => return DeadLetter { queue: origin, ..letter }.write_to(&message),
            }
        }
        let (origin, cause) = match (moved_from, origin_of(&queue.text)) {
            (Some(origin), _) => (Some(origin), "max_receive_count"),
            (None, Some(origin)) => (had_no_room.then(|| origin.to_owned()), "unknown"),
            (None, None) => (self.only_source.get_or_init(|| only_source(queue)).await.clone(), "unknown"),
        };
        let Some(queue) = origin else { return message };
        // SQS does not record the time of the move.
        let (attempts, at) = (message.attempt() - 1, sent_at(received).unwrap_or(SystemTime::UNIX_EPOCH));
        DeadLetter { cause: Cause::new(cause), attempts, queue, at }.write_to(&message)
    }
}

async fn only_source(queue: &Queue) -> Option<String> {
    let found = within(&SystemClock, CALL_TIMEOUT * 2 / 3, Box::pin(sources(queue))).await;
    match found.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, queue.operation))).as_deref() {
        Ok([source]) => Some(queue.name().sibling(source)),
        Ok(_) => None,
        Err(error) => {
            let (queue, error) = (&queue.text, Chain(error));
            tracing::warn!(
                target: "windlass::sqs", queue, error = %Escaped(&error),
                "a redrive will skip some dead letters, because windlass failed to look up which queue they \
                 came from; check that the user has `sqs:ListDeadLetterSourceQueues`"
            );
            None
        }
    }
}

/// Returns the URLs of the queues whose redrive policy names this one.
async fn sources(queue: &Queue) -> Result<Vec<String>> {
    let Queue { connection, operation, text, url } = queue;
    let listed = connection.call(operation, text, Effect::Idempotent, |client| {
        client.list_dead_letter_source_queues().queue_url(url).send()
    });
    match listed.await {
        // Some compatible servers lack this action.
        Err(error) if error.kind() == ErrorKind::Unsupported => {}
        listed => return Ok(listed?.queue_urls),
    }
    let all =
        connection.call(operation, text, Effect::Idempotent, |client| client.list_queues().send()).await?;
    let check = |url: String| async move {
        match Queue::find(connection, operation, &url).await?.policy().await {
            Ok(Policy::Moves { target, .. }) if Name::new(&target).native() == queue.name().native() => {
                Ok(Some(url))
            }
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(None),
        }
    };
    let checked = stream::iter(all.queue_urls.unwrap_or_default()).map(check).buffered(16);
    Ok(checked.try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
}
