//! Reads and replaces the [retry marker](crate::drivers::rabbitmq::rules::retry_marker) of a queue over AMQP 0-9-1.
//!
//! The marker is a small queue with one message, which records the retries that wait inside a process, for the next
//! process. The new message is confirmed before the old ones are acked, so a crash cannot lose the record.
//!
//! Replicas share the marker without a lock. A message that one has taken is invisible to the others, so they can add a
//! second message, or delete the queue as empty. A reader therefore takes all messages, and a writer expects the queue
//! to vanish.

use bytes::Bytes;
use lapin::options::{BasicAckOptions, BasicGetOptions, QueueDeclareOptions, QueueDeleteOptions};

use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::errors::lacks_permission;
use crate::drivers::rabbitmq::message::write_table;
use crate::drivers::rabbitmq::publish::publisher::Target;
use crate::drivers::rabbitmq::rules::retry_marker::{MAX_MESSAGES, spec};
use crate::engine::EditMarker;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;

const READ: &str = "read retries";
const STORE: &str = "store retries";

impl Client {
    /// Returns the bodies of the marker's messages. They are not acked, so they return to the queue when the channel
    /// closes.
    pub(super) async fn read_retry_marker(&self, marker: &str) -> Result<Vec<Bytes>> {
        match self.on_channel(READ, async |channel: &Channel| take(channel, marker).await).await {
            Ok((texts, _)) => Ok(texts),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(explain(error, marker)),
        }
    }

    pub(super) async fn edit_retry_marker(&self, marker: &str, edit: EditMarker<'_>) -> Result<()> {
        let replace = async |channel: &Channel| Ok(self.replace_marker(channel, marker, edit).await);
        self.on_channel(STORE, replace).await.flatten().map_err(|error| explain(error, marker))
    }

    async fn replace_marker(&self, channel: &Channel, marker: &str, edit: EditMarker<'_>) -> Result<()> {
        declare(channel, marker).await?;
        let (texts, last_tag) = channel.call(STORE, take(channel, marker)).await?;
        let edited = edit(&texts).map(Message::new);
        if let Some(message) = &edited {
            match self.publisher().publish_copy(Target::Queue(marker), message).await {
                // Another process has deleted the queue as empty, while this one held its only message.
                Err(error) if error.kind() == ErrorKind::Unroutable => {
                    declare(channel, marker).await?;
                    self.publisher().publish_copy(Target::Queue(marker), message).await?;
                }
                published => published?,
            }
        }
        if let Some(tag) = last_tag {
            channel.call(STORE, channel.basic_ack(tag, BasicAckOptions { multiple: true })).await?;
        }
        // With nothing left to record, the marker is deleted, unless another process has published its record
        // meanwhile.
        let if_empty = QueueDeleteOptions { if_empty: true, ..QueueDeleteOptions::default() };
        if edited.is_none()
            && let Err(error) = channel.call(STORE, channel.queue_delete(marker.into(), if_empty)).await
        {
            tracing::debug!(target: LOG, queue = marker, error = %Escaped(Chain(&error)), "the marker stays for other sources, or expires");
        }
        Ok(())
    }
}

async fn declare(channel: &Channel, marker: &str) -> Result<()> {
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let arguments = write_table(&spec(marker).arguments)?;
    channel.call(STORE, channel.queue_declare(marker.into(), options, arguments)).await.map(drop)
}

/// Returns the bodies of the messages, and the tag of the last one.
async fn take(channel: &Channel, marker: &str) -> lapin::Result<(Vec<Bytes>, Option<u64>)> {
    let (mut texts, mut last_tag) = (Vec::new(), None);
    while texts.len() < MAX_MESSAGES
        && let Some(taken) = channel.basic_get(marker.into(), BasicGetOptions::default()).await?
    {
        last_tag = Some(taken.delivery.delivery_tag);
        texts.push(taken.delivery.data.into());
        if taken.message_count == 0 {
            break;
        }
    }
    Ok((texts, last_tag))
}

fn explain(error: Error, marker: &str) -> Error {
    if !lacks_permission(&error) {
        return error.with_context("queue", marker);
    }
    let text = format!("grant the user configure and read on {marker:?}, and write on `amq.default`");
    Error::new(ErrorKind::Refused, error.operation())
        .with_message(text)
        .for_missing_permission()
        .with_source(error)
}
