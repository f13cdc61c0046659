//! Ends the delays of messages, by moving them from their wait queues to their queue.

use futures::future::{join_all, try_join_all};
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicGetOptions};

use crate::broker::backend::StorageKey;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::message::received;
use crate::drivers::rabbitmq::rules::{ReadFrom, counted_for};
use crate::error::Result;

const OPERATION: &str = "run messages now";

/// The number of messages that move at once.
const PAGE: usize = 50;

/// Takes one message for each key, from the wait queue that it names. Returns the number of moved messages.
pub(in crate::drivers::rabbitmq) async fn run_now(
    client: &Client,
    queue: &str,
    keys: &[StorageKey],
) -> Result<u64> {
    let channel = client.consuming.channel().await?;
    let mut moved = 0;
    for page in keys.chunk_by(StorageKey::eq).flat_map(|keys| keys.chunks(PAGE)) {
        let requests = page.iter().filter_map(StorageKey::text).map(|name| {
            let name = String::from_utf8_lossy(name).into_owned();
            channel.answer(OPERATION, channel.basic_get(name.into(), BasicGetOptions::default()))
        });
        let taken = try_join_all(Vec::from_iter(requests)).await?;
        let copies = taken.into_iter().flatten().map(|got| replace(client, &channel, queue, got.delivery));
        for result in join_all(copies).await {
            result?;
            moved += 1;
        }
    }
    channel.answer(OPERATION, channel.close(200, "".into())).await?;
    Ok(moved)
}

/// Acks a message after its copy is confirmed. The copy keeps its attempt.
async fn replace(client: &Client, channel: &Channel, queue: &str, delivery: Delivery) -> Result<()> {
    let tag = delivery.delivery_tag;
    let message =
        received(delivery, ReadFrom { queue, has_dead_letters: false }).with_unsettled_deliveries(0);
    client.publish_copy(queue, &counted_for(&message, queue)).await?;
    channel.answer(OPERATION, channel.basic_ack(tag, BasicAckOptions::default())).await
}
