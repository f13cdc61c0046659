//! Reads the messages of a queue, and returns them before a delivery limit can delete them.

use futures::future::join_all;
use lapin::Channel;
use lapin::options::{BasicAckOptions, BasicGetOptions, BasicNackOptions};

use super::LOG;
use super::acks::SETTLING_TIME;
use super::client::{Client, count, count_until, lacks_permission};
use super::inspect::inspect;
use super::message::received;
use super::profile::{Kind, is_requeued_as_copy};
use crate::error::{Chain, Error, ErrorKind, Result};
use crate::message::Message;

/// The number of copies that are published at once.
const COPIES: usize = 100;

pub(super) async fn browse(
    client: &Client,
    queue: &str,
    has_dead_letters: bool,
    limit: usize,
) -> Result<Vec<Message>> {
    let profile = inspect(client, "browse", queue).await?;
    if profile.counts_requeues && !profile.is_unlimited() {
        check_copying(client).await.map_err(|error| error.with_context("queue", queue))?;
    }
    let channel = client.consuming.channel().await?;
    let consumers = client.consuming.answer("browse", count(&channel, queue)).await?.consumer_count();
    let mut found = Vec::new();
    while found.len() < limit {
        let got = client
            .consuming
            .answer("browse", channel.basic_get(queue.into(), BasicGetOptions::default()))
            .await;
        let Some(got) = got.map_err(|error| explain(error).with_context("queue", queue))? else { break };
        found.push((got.delivery.delivery_tag, received(got.delivery, has_dead_letters)));
    }

    // A limit that cannot be seen may be as low as 1.
    let is_hidden = profile.counts_requeues && profile.delivery_limit().is_none();
    let safe_requeues = if is_hidden { 1 } else { profile.safe_requeues() };
    let worn: Vec<_> =
        found.iter().filter(|(_, message)| is_requeued_as_copy(message, safe_requeues)).collect();
    if let Err(error) = replace(client, &channel, queue, &worn).await {
        tracing::warn!(target: LOG, queue, error = %Chain(&error), "a copy failed, so browsing counts towards the delivery limit");
    }
    // Tag 0 stands for all that are left.
    let requeue = BasicNackOptions { multiple: true, requeue: true };
    client.consuming.answer("browse", channel.basic_nack(0, requeue)).await?;
    if profile.kind != Kind::Classic && !found.is_empty() {
        // A quorum queue counts each fetched message as a consumer until it is settled.
        count_until(&channel, queue, SETTLING_TIME * 5, |found| found.consumer_count() <= consumers).await;
    }
    let _ = client.consuming.answer("browse", channel.close(200, "".into())).await;
    Ok(found.into_iter().map(|(_, message)| message).collect())
}

/// Returns an error if the user may not publish copies. No queue has the empty name, so this stores nothing.
async fn check_copying(client: &Client) -> Result<()> {
    match client.publish("", &Message::new("")).await {
        Err(error) if error.kind() == ErrorKind::Unroutable => Ok(()),
        Err(error) if lacks_permission(&error) => {
            let text = "before RabbitMQ 4.3, browsing counts towards the delivery limit, and can delete messages; \
                        allow the user to write to `amq.default`, so that copies can replace them";
            Err(Error::new(ErrorKind::Refused, "browse").with_message(text).with_transient(false))
        }
        published => published,
    }
}

/// Replaces deliveries with copies at the end of their queue. Stops after a failure.
async fn replace(
    client: &Client,
    channel: &Channel,
    queue: &str,
    deliveries: &[&(u64, Message)],
) -> Result<()> {
    let replace = async |(tag, message): &(u64, Message)| {
        client.publish(queue, message).await?;
        client.consuming.answer("browse", channel.basic_ack(*tag, BasicAckOptions::default())).await
    };
    for part in deliveries.chunks(COPIES) {
        join_all(part.iter().copied().map(replace)).await.into_iter().collect::<Result<()>>()?;
    }
    Ok(())
}

fn explain(error: Error) -> Error {
    if error.kind() != ErrorKind::AlreadyClaimed {
        return error;
    }
    let text =
        "a quorum queue with a single active consumer shows its messages only to that consumer; use `stats`";
    Error::new(ErrorKind::Unsupported, "browse").with_message(text)
}
