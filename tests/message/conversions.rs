//! The values that programs have at hand become messages, headers and lists of queues.

use std::collections::HashMap;
use std::time::Duration;

use serde_json::json;
use windlass::clock::ControlledClock;
use windlass::memory::MemoryBroker;
use windlass::message::HeaderValue;
use windlass::{ErrorKind, Message, Queue};

const ORDERS: Queue<u32> = Queue::new("orders");
const PARCELS: Queue<String> = Queue::new("parcels");

#[tokio::test]
async fn borrowed_text_and_json_values_are_messages() {
    let memory = MemoryBroker::new();
    let (broker, orders, text) = (memory.broker(), memory.queue("orders"), String::from("text"));
    broker.publish("orders", text.as_str()).await.unwrap();
    broker.publish("orders", &text).await.unwrap();
    broker.publish("orders", text.as_bytes()).await.unwrap();
    broker.publish("orders", b"text").await.unwrap();
    broker.publish("orders", json!({"item": text})).await.unwrap();
    broker.publish("orders", Message::json(&HashMap::from([("item", &text)])).unwrap()).await.unwrap();

    let messages = orders.messages();
    let (plain, json) = messages.split_at(4);
    assert!(plain.iter().all(|message| message.body() == "text" && message.content_type().is_none()));
    for message in json {
        assert_eq!(
            (&message.body()[..], message.content_type()),
            (&br#"{"item":"text"}"#[..], Some("application/json"))
        );
    }
    assert_eq!(Message::json(&HashMap::from([([1], 2)])).unwrap_err().kind(), ErrorKind::Invalid);
}

#[test]
fn a_header_takes_each_unsigned_number_and_borrowed_text() {
    let text = String::from("acme");
    assert_eq!(HeaderValue::from(&text), HeaderValue::Text(text));
    assert_eq!([HeaderValue::from(7_u64), 7_usize.into()], [HeaderValue::I64(7), HeaderValue::I64(7)]);
    assert_eq!(HeaderValue::from(u64::MAX).as_str(), Some("18446744073709551615"));
}

#[tokio::test]
async fn typed_queues_are_created_together_and_take_a_delay() {
    let clock = ControlledClock::new();
    let broker = MemoryBroker::with_clock(clock.clone()).broker();
    broker.create_queues((ORDERS, &PARCELS, "audit")).await.unwrap();
    broker.send_after(&ORDERS, &7, Duration::from_secs(60)).await.unwrap();
    let ready = async |queue| broker.stats(queue).await.unwrap().ready;
    assert_eq!([ready("orders").await, ready("parcels").await, ready("audit").await], [0; 3]);
    clock.advance(Duration::from_secs(60)).await;
    assert_eq!(ready("orders").await, 1);
}
