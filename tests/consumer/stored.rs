//! The parts of [both formats](crate::support::stored) that need no server.

use bytes::Bytes;
use windlass::clock::ControlledClock;
use windlass::codec::Raw;
use windlass::handler::Forward;
use windlass::memory::MemoryBroker;
use windlass::message::HeaderValue;
use windlass::{Context, HandlerError, Message, QueueConsumer};

use crate::support::stored::{AT, assert_dead_letter, order};

/// Handles a message of the queue `orders`, and forwards three.
async fn forward(message: Message) -> MemoryBroker {
    async fn pack(_: Bytes, _: Context) -> Result<Forward, HandlerError> {
        Ok(Forward::new().publish("parcels", "a").publish("letters", "b").publish("parcels", "c"))
    }
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let [orders, ..] = ["orders", "parcels", "letters"].map(|queue| memory.queue(queue));
    orders.publish(message);
    let pack = Forward::with(memory.broker(), pack);
    let consumer = QueueConsumer::with_codec(orders.source(), Raw, pack).start().unwrap();
    clock.until_idle().await;
    consumer.stop().await;
    memory
}

fn ids(memory: &MemoryBroker, queue: &str) -> Vec<String> {
    memory.queue(queue).messages().iter().map(|message| message.id().into()).collect()
}

/// Formats 2 to 7 derived other ids, from the position. A retry that changes its release so repeats a message, and skips none.
#[tokio::test]
async fn forwarded_messages_have_the_ids_of_format_8() {
    let memory = forward(order()).await;
    assert_eq!(
        ids(&memory, "parcels"),
        ["972325b2-f21a-5578-9bae-8ed3ce44a25f", "918a08af-b50e-57ee-b17f-d4a708b4c286"]
    );
    assert_eq!(ids(&memory, "letters"), ["f15d40ea-1e31-5a44-a401-3638b4dd9e5f"]);
}

/// Format 1 derived its ids from the name of a worker. `Forward` has no such name, so it can only read these ids.
#[tokio::test]
async fn a_message_that_format_1_has_forwarded_is_forwarded_again() {
    let memory = forward(order().with_id("bd910eef-5eed-519f-8cf4-9649aa8fdcaf")).await;
    assert_eq!(ids(&memory, "letters"), ["58c0becb-6bc6-5c69-b2b2-2450cecf1c92"]);
}

#[tokio::test]
async fn a_pending_dead_letter_of_format_2_is_moved_without_being_handled() {
    let pending = order()
        .with_header("windlass-cause", "terminal")
        .with_header("windlass-cause-detail", "declined")
        .with_header("windlass-attempts", 3_u32)
        .with_header("windlass-origin-queue", "orders")
        .with_header("windlass-dead-lettered-at", HeaderValue::Timestamp(AT))
        .with_header("windlass-dead-letter-pending", true);
    let memory = forward(pending).await;
    assert_dead_letter(&memory.queue("orders").dead_letters()[0], "orders");
    assert!(ids(&memory, "letters").is_empty());
}

#[test]
fn each_type_of_header_has_the_json_of_format_2() {
    use windlass::engine::json;

    for (value, literal) in [
        (HeaderValue::Null, "null"),
        (HeaderValue::Bool(true), "true"),
        (HeaderValue::I64(-3), "-3"),
        (HeaderValue::F64(2.0), "2.0"),
        (HeaderValue::Text("ä\n".into()), r#""ä\n""#),
        (HeaderValue::Timestamp(AT), r#"{"$timestamp":1700000000}"#),
        (HeaderValue::Bytes(vec![0xfb, 0xff].into()), r#"{"$bytes":"+/8="}"#),
        (vec![true.into(), "a".into()].into(), r#"[true,"a"]"#),
        (HeaderValue::Table([("b", "c")].into_iter().collect()), r#"{"b":"c"}"#),
    ] {
        let literal = format!(r#"{{"headers":{{"a":{literal}}}}}"#);
        let message = Message::new("").with_header("a", value);
        assert_eq!(json::read(Message::new(""), &literal).unwrap().headers(), message.headers());
        assert_eq!(json::write(&message).unwrap(), Some(literal));
    }
}
