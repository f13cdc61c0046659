//! The limit for the size of a body, which typed queues, routes and plain consumers have in common.

use windlass::memory::MemoryBroker;
use windlass::source::DeadLetter;
use windlass::{ConsumerHandle, Context, ErrorKind, Message, Queue, QueueConsumer, Router};

const MIB: usize = 1024 * 1024;
const TEXTS: Queue<String> = Queue::new("texts").with_kind("text");

async fn read(_: String, _: Context) -> anyhow::Result<()> {
    Ok(())
}

/// Each way to decode the payloads of `TEXTS`.
const WAYS: [fn(&MemoryBroker) -> windlass::Result<ConsumerHandle>; 4] = [
    |memory| QueueConsumer::new(memory.queue("texts").source(), read).start(),
    |memory| QueueConsumer::with_codec(memory.queue("texts").source(), TEXTS, read).start(),
    |memory| QueueConsumer::new(memory.queue("texts").source(), Router::new().route("text", read)).start(),
    |memory| {
        QueueConsumer::new(memory.queue("texts").source(), Router::new().route_for(&TEXTS, read)).start()
    },
];

fn text_of(bytes: usize) -> Message {
    Message::new(["\"", &"x".repeat(bytes - 2), "\""].concat()).with_kind("text")
}

/// Returns the error with which a consumer dead-letters the message, or `None` if it handles it.
async fn refusal(
    start: fn(&MemoryBroker) -> windlass::Result<ConsumerHandle>,
    message: &Message,
) -> Option<String> {
    let memory = MemoryBroker::new();
    let (texts, _consumer) = (memory.queue("texts"), start(&memory).unwrap());
    texts.publish(message.clone());
    texts.until(|texts| texts.acked() == 1 || !texts.dead_letters().is_empty()).await.unwrap();
    Some(DeadLetter::of(texts.dead_letters().first()?).unwrap().cause.to_string())
}

#[tokio::test]
async fn a_body_of_17_mib_is_handled_in_each_way() {
    let message = text_of(17 * MIB);
    for start in WAYS {
        assert_eq!(refusal(start, &message).await, None);
    }
}

#[tokio::test]
async fn a_body_of_over_64_mib_is_refused_in_each_way_with_the_limit_and_the_fix() {
    let message = text_of(64 * MIB + 1);
    for start in WAYS {
        let error = refusal(start, &message).await.unwrap();
        assert!(error.contains("limit of 67108864 bytes") && error.contains("`max_body_bytes`"), "{error}");
    }
}

#[tokio::test]
async fn a_route_can_have_a_higher_limit_than_the_consumer_of_its_router() {
    let start = |memory: &MemoryBroker| {
        let large =
            Queue::with_codec("texts", windlass::codec::Text).with_kind("text").max_body_bytes(65 * MIB);
        QueueConsumer::new(memory.queue("texts").source(), Router::new().route_for(&large, read)).start()
    };
    assert_eq!(refusal(start, &text_of(65 * MIB)).await, None);
}

#[tokio::test]
async fn send_names_the_limit() {
    const TEXTS: Queue<String, windlass::codec::Text> = Queue::with_codec("texts", windlass::codec::Text);
    let memory = MemoryBroker::new();
    let texts = memory.queue("texts");
    memory.broker().send(&TEXTS, &"x".repeat(17 * MIB)).await.unwrap();
    let error = memory.broker().send(&TEXTS, &"x".repeat(64 * MIB + 1)).await.unwrap_err();
    assert_eq!((error.kind(), texts.stats().ready), (ErrorKind::Invalid, 1));
    assert_eq!(
        error.to_string(),
        "encode: the body has 67108865 bytes, which exceeds the limit of 67108864 bytes; send a smaller body, or use \
         a typed `Queue` with a higher `max_body_bytes` (queue texts)"
    );
}
