//! Copies of the messages of other programs, also of those that use up a limit of SQS.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};

use aws_sdk_sqs::Client;
use aws_sdk_sqs::primitives::Blob;
use aws_sdk_sqs::types::{
    MessageAttributeValue, MessageSystemAttributeName as System, MessageSystemAttributeNameForSends,
    MessageSystemAttributeValue,
};
use serde_json::{Value, json};
use windlass::broker::Copying;
use windlass::dead_letters::DeadLetters;
use windlass::source::{Body, DeadLetter, Nack, SourceOptions};
use windlass::{Broker, json_lines};

use crate::gateway::{Call, Gateway, Rule};
use crate::native::ENVELOPE;
use crate::plain::Plain;
use crate::support::copy_cases::{Peer, Seen, Way};
use crate::support::{Logs, log_to, receive};
use crate::{broker, config, dead_letter_next, shared_server};

/// Returns this many attributes, of all data types.
fn attributes(count: usize) -> HashMap<String, MessageAttributeValue> {
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let known = [
        ("ExtendedPayloadSize", "Number", "300000"),
        ("traceparent", "String", trace),
        ("price", "Number.float", "1.5"),
        ("thumbnail", "Binary.png", ""),
        ("tags", "String.Array", r#"["a"]"#),
        ("key", "Binary", ""),
    ];
    let attribute = |index: usize| {
        let (name, data_type, text) = known[index % known.len()];
        let value = MessageAttributeValue::builder().data_type(data_type);
        let value =
            if text.is_empty() { value.binary_value(Blob::new([0, 255])) } else { value.string_value(text) };
        (format!("{name}{}", "2".repeat(index / known.len())), value.build().unwrap())
    };
    (0..count).map(attribute).collect()
}

/// Stores `AWSTraceHeader`, which fauxqs drops.
fn keep_traces() -> impl FnMut(&Call) -> Rule {
    let traces = Arc::new(Mutex::new(HashMap::new()));
    move |call| {
        let (input, traces) = (call.input.clone(), Arc::clone(&traces));
        Rule::edit(move |reply| {
            let mut traces = traces.lock().unwrap();
            let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
            let batch = list(&reply["Successful"]).into_iter().filter_map(|stored| {
                Some((list(&input["Entries"]).into_iter().find(|entry| entry["Id"] == stored["Id"])?, stored))
            });
            for (sent, stored) in batch.chain([(input.clone(), reply.clone())]) {
                if let Some(trace) = sent["MessageSystemAttributes"]["AWSTraceHeader"].get("StringValue") {
                    traces.insert(stored["MessageId"].to_string(), trace.clone());
                }
            }
            for message in reply.get_mut("Messages").and_then(Value::as_array_mut).into_iter().flatten() {
                if let Some(trace) = traces.get(&message["MessageId"].to_string()) {
                    message["Attributes"]["AWSTraceHeader"] = trace.clone();
                }
            }
        })
    }
}

struct Sdk {
    broker: Broker,
    client: Client,
    /// The end of each name.
    suffix: &'static str,
}

impl Sdk {
    async fn new(suffix: &'static str) -> Self {
        let gateway = Gateway::start(keep_traces()).await;
        Self { broker: gateway.broker(), client: Client::new(&config(gateway.port)), suffix }
    }

    async fn url(&self, queue: &str) -> String {
        self.client.get_queue_url().queue_name(queue).send().await.unwrap().queue_url.unwrap()
    }
}

impl Peer for Sdk {
    fn broker(&self) -> &Broker {
        &self.broker
    }

    async fn create(&self, name: &str) -> String {
        let queue = format!("{name}{}", self.suffix);
        self.broker.create_queue(&queue).await.unwrap();
        queue
    }

    fn options(&self) -> SourceOptions {
        SourceOptions::default().with_body(Body::Sns)
    }

    async fn send(&self, queue: &str) -> usize {
        let mut messages = vec![
            ("bare", 0),
            ("typed", 6),
            ("nine", 9),
            ("ten", 10),
            (ENVELOPE, 2),
            ("data:;base64,aGk=", 0),
        ];
        if queue.contains("inbox") {
            // The copy of a message with 10 attributes has no room for the id.
            messages.retain(|(_, attributes)| *attributes < 10);
        }
        let (url, is_fifo) = (self.url(queue).await, queue.ends_with(".fifo"));
        // The simulator shows one message of each group.
        let groups = if ["export", "retry", "inbox"].iter().any(|name| queue.contains(name)) {
            messages.len()
        } else {
            2
        };
        for (index, (body, count)) in messages.iter().copied().enumerate() {
            let trace = MessageSystemAttributeValue::builder().data_type("String");
            let trace = trace.string_value(format!("Root=1-5759e988-bd862e3fe1be46a99427279{index}"));
            let request = self.client.send_message().queue_url(&url).message_body(body);
            let request = request
                .set_message_attributes(Some(attributes(count)))
                .message_system_attributes(
                    MessageSystemAttributeNameForSends::AwsTraceHeader,
                    trace.build().unwrap(),
                )
                .set_message_group_id(is_fifo.then(|| format!("group-{}", index % groups)))
                .set_message_deduplication_id(is_fifo.then(|| index.to_string()));
            request.send().await.unwrap();
        }
        messages.len()
    }

    async fn take(&self, queue: &str, way: Way, count: usize) -> Vec<Seen> {
        let dead = format!("{}-dlq{}", queue.trim_end_matches(self.suffix), self.suffix);
        let (url, mut all) = (self.url(if way == Way::DeadLetter { &dead } else { queue }).await, Vec::new());
        while all.len() < count {
            let request = self.client.receive_message().queue_url(&url).wait_time_seconds(1);
            let request = request.message_attribute_names("All").message_system_attribute_names(System::All);
            for message in request.send().await.unwrap().messages() {
                let system = |name| message.attributes().unwrap().get(&name);
                let mut seen = Seen::new(message.body());
                for name in [System::AwsTraceHeader, System::MessageGroupId, System::MessageDeduplicationId] {
                    seen = seen.with_some(name.as_str(), system(name.clone()));
                }
                let attributes = message.message_attributes().into_iter().flatten();
                seen = attributes.fold(seen, |seen, (name, value)| seen.with(name, value));
                all.push(Seen { order: system(System::MessageGroupId).cloned(), ..seen });
                let delete = self.client.delete_message().queue_url(&url);
                delete.receipt_handle(message.receipt_handle().unwrap()).send().await.unwrap();
            }
        }
        all
    }

    fn impossible(&self, way: Way) -> Vec<(&'static str, &'static str)> {
        let is_new = !self.suffix.is_empty() && way != Way::Retry;
        Vec::from_iter(is_new.then_some(("MessageDeduplicationId", "new deduplication id")))
    }
}

mod standard {
    crate::support::copy_cases::copy_tests! { super::Sdk::new(""); }
}

mod fifo {
    crate::support::copy_cases::copy_tests! { super::Sdk::new(".fifo"); }
}

#[tokio::test]
async fn a_dead_letter_of_1_mib_is_redriven_and_its_cause_is_logged() {
    let (queue, _dead, logs) =
        (Plain::new("mebibyte").await, Plain::new("mebibyte-dlq").await, Logs::default());
    let (broker, _guard) = (broker(shared_server().await), log_to(logs.clone()));
    let body = "a".repeat((1 << 20) - "ExtendedPayloadSizeNumber300000".len());
    queue.message(&body).set_message_attributes(Some(attributes(1))).send().await.unwrap();
    dead_letter_next(broker.source(&queue.name).await).await;
    assert_eq!(logs.count(r#"cause="test""#), 1, "{}", logs.text());
    assert_eq!(DeadLetters::new(&broker, &queue.name).redrive().await.unwrap().done, 1);
    let redriven = queue.peek().await;
    assert!(redriven.body == Some(body));
    assert_eq!(redriven.message_attributes, Some(attributes(1)));
}

#[tokio::test]
async fn a_shared_dead_letter_queue_keeps_the_origin_and_the_id_beside_many_attributes() {
    let (broker, dead) = (broker(shared_server().await), Plain::new("crowded-letters").await);
    let options = SourceOptions::default().with_dead_letter_queue(&dead.name);
    for count in [9, 10] {
        let queue = Plain::new(&format!("crowded-{count}")).await;
        queue.message("{}").set_message_attributes(Some(attributes(count))).send().await.unwrap();
        let handled = dead_letter_next(broker.source_with(&queue.name, &options).await).await;
        assert_eq!(dead.peek().await.message_attributes.unwrap().len(), 10);
        let letters = DeadLetters::new(&broker, &queue.name).options(options.clone()).limit(1);
        let letter = letters.list().await.unwrap().remove(0);
        assert_eq!((letter.id(), DeadLetter::of(&letter).unwrap().cause.code()), (handled.id(), "test"));
        assert_eq!(letters.redrive().await.unwrap().done, 1);
        let mut found = queue.peek().await.message_attributes.unwrap();
        found.remove("windlass-id");
        assert_eq!(found, attributes(count));
    }
}

#[tokio::test]
async fn an_edit_of_an_export_is_not_undone_by_its_envelope() {
    let (queue, next) = (Plain::new("edited").await, Plain::new("edited-next").await);
    let (broker, options) = (broker(shared_server().await), SourceOptions::default().with_body(Body::Sns));
    queue.send(ENVELOPE).await;
    let message = broker.browse_with(&queue.name, &options, 1).await.unwrap().remove(0);
    let mut line: Value = serde_json::from_str(&json_lines::write(&message)).unwrap();
    line["body"] = json!("corrected");
    json_lines::Import::new(&broker, &next.name).run(line.to_string().as_bytes()).await.unwrap();
    let envelope: Value = serde_json::from_str(next.peek().await.body().unwrap()).unwrap();
    assert_eq!(envelope["Message"], "corrected");
}

#[tokio::test]
async fn a_message_without_room_for_its_origin_is_reported_and_redriven_by_its_id() {
    let (queue, dead) = (Plain::new("nameless").await, Plain::new("nameless-letters").await);
    let broker = broker(shared_server().await);
    let options = SourceOptions::default().with_dead_letter_queue(&dead.name);
    queue.send(&"a".repeat(1 << 20)).await;
    dead_letter_next(broker.source_with(&queue.name, &options).await).await;
    let letters = DeadLetters::new(&broker, &queue.name).options(options);
    let summary = letters.redrive().await.unwrap();
    assert_eq!((summary.done, summary.left_behind), (0, 1));
    let id = dead.peek().await.message_id.unwrap();
    assert_eq!(letters.id(&id).redrive().await.unwrap().done, 1);
    assert_eq!((queue.count().await, dead.count().await), (1, 0));
}

#[tokio::test]
async fn a_listing_that_cannot_see_a_whole_group_says_so() {
    let (queue, _dead) = (Plain::new("deep.fifo").await, Plain::new("deep-dlq.fifo").await);
    let broker = broker(shared_server().await);
    let source = broker.source(&queue.name).await.unwrap();
    for number in (0..12).map(|number| number.to_string()) {
        queue.message(&number).message_group_id("a").message_deduplication_id(&number).send().await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    }
    source.close().await.unwrap();
    let letters = DeadLetters::new(&broker, &queue.name);
    assert!(letters.scan(|_| ControlFlow::Continue(())).await.unwrap().ended_early);
    for command in [Copying::Export, Copying::Redrive] {
        assert!(broker.caveats(command, &queue.name).concat().contains("only the first 10"));
    }
    assert_eq!(letters.redrive().await.unwrap().done, 12);
}

#[test]
fn an_export_with_malformed_native_parts_is_refused() {
    for native in [json!("text"), json!({ "group": 1 }), json!({ "types": { "a": 1 } }), json!({ "b": "" })] {
        let line = json!({ "windlass_message": 1, "headers": { "windlass-native-sqs": native } });
        let error = json_lines::read(line.to_string().as_bytes()).unwrap_err();
        assert!(error.to_string().contains("windlass-native-sqs"), "{error}");
    }
}
