//! Text that JavaScript has cut inside an emoji, which leaves half of a surrogate pair.

use serde_json::{Value, json};
use windlass::bullmq::Job;
use windlass::source::Nack;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::support::receive;
use crate::{Shop, ack_next, with_queue};

with_both_versions!(
    half_an_emoji_in_the_data_becomes_a_replacement_character,
    half_an_emoji_hides_no_option_and_no_earlier_failure,
    half_an_emoji_in_the_result_of_a_child_is_read,
);

async fn half_an_emoji_in_the_data_becomes_a_replacement_character(mut shop: Shop) {
    let add = r"await kept.queue.add('job', ['a😀'.slice(0, 2), '😀b'.slice(1), '😀'[0] + '😀', '\\ud83d']);
        await kept.queue.add('escaped', {}, { jobId: 'e' });
        await redis.hset('bull:orders:e', 'data', String.raw`['\uD83D\uD83D\uDE00\uDE00']`.replaceAll(`'`, '\x22'));";
    shop.node.run(add).await;
    let source = shop.source().await;
    for expected in
        [json!(["a\u{fffd}", "\u{fffd}b", "\u{fffd}😀", r"\ud83d"]), json!(["\u{fffd}😀\u{fffd}"])]
    {
        assert_eq!(serde_json::from_slice::<Value>(ack_next(&source).await.body()).unwrap(), expected);
    }
}

async fn half_an_emoji_hides_no_option_and_no_earlier_failure(mut shop: Shop) {
    let add = "const job = await kept.queue.add('job', {}, { jobId: 'j', attempts: 1, deduplication: { id: '😀'[0] } });
        await redis.hset('bull:orders:j', 'stacktrace', JSON.stringify(['😀'[0]]));";
    shop.node.run(add).await;
    let fail = async |_: Value, _: Context| Err::<(), _>(HandlerError::failed("declined"));
    let consumer = QueueConsumer::new(shop.source().await, fail).start().unwrap();
    let seen = "await until(async () => (await kept.queue.getJob('j')).attemptsMade);
        const job = await kept.queue.getJob('j');
        return [await job.getState(), job.stacktrace.length];";
    assert_eq!(shop.node.run(seen).await, json!(["failed", 2]));
    consumer.stop().await;
}

async fn half_an_emoji_in_the_result_of_a_child_is_read(mut shop: Shop) {
    let add = "const children = [{ name: 'child', queueName: 'steps' }];
        await new bullmq.FlowProducer({ connection }).add({ name: 'parent', queueName: 'orders', children });
        work('steps', async () => '😀'[0]);";
    shop.node.run(add).await;
    let source = shop.source().await;
    let parent = receive(&source).await.message;
    let results = parent.metadata::<Job>().unwrap().results_of_children::<String>().await.unwrap();
    assert_eq!(results.into_values().collect::<Vec<_>>(), ["\u{fffd}"]);
}

#[tokio::test]
async fn a_published_body_keeps_its_bytes() {
    let ((_server, broker), body) = (with_queue().await, r#""\ud83d""#);
    broker.publish("orders", body).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry("test")).await.unwrap();
    assert_eq!(ack_next(&source).await.body(), body);
}
