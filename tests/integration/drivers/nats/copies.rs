//! Copies, with async-nats on both ends.

use async_nats::HeaderMap;
use async_nats::jetstream::consumer::PullConsumer;
use futures::StreamExt;
use serde_json::json;
use windlass::Broker;
use windlass::dead_letters::DeadLetters;
use windlass::json_lines::{self, Import};

use crate::steps::{ack_next, dead_letter_next, group};
use crate::support::copy_cases::{Peer, Seen, Way, copy_tests};
use crate::support::nats::{Nats, Plain};

copy_tests! { Client::new(); }

struct Client {
    plain: Plain,
    broker: Broker,
    _nats: Nats,
}

impl Client {
    async fn new() -> Self {
        let nats = Nats::start().await;
        Self { plain: nats.plain().await, broker: nats.broker().await, _nats: nats }
    }

    /// Returns the name and the first subject of the stream of a queue.
    async fn stream(&self, queue: &str) -> (String, String) {
        let streams = self.plain.call("STREAM.LIST", json!({})).await;
        let configs = streams["streams"].as_array().unwrap().iter().map(|stream| &stream["config"]);
        let letters = |name: &str| name.replace(|c: char| !c.is_ascii_lowercase(), "");
        let mut found = configs.filter(|config| letters(config["name"].as_str().unwrap()) == letters(queue));
        let config = found.next().expect(queue);
        (config["name"].as_str().unwrap().into(), config["subjects"][0].as_str().unwrap().into())
    }
}

impl Peer for Client {
    fn broker(&self) -> &Broker {
        &self.broker
    }

    async fn send(&self, queue: &str) -> usize {
        let (_, subject) = self.stream(queue).await;
        for number in 0..200_u8 {
            let mut headers = HeaderMap::new();
            if number % 50 == 0 {
                headers.insert("Nats-Msg-Id", format!("m-{number}"));
                for (name, value) in
                    [("via", "b"), ("via", "a"), ("Via", "ä"), ("empty", ""), ("tab", "a\tb")]
                {
                    headers.append(name, value);
                }
            }
            let sent = self.plain.jetstream.publish_with_headers(
                subject.clone(),
                headers,
                vec![0xff, number].into(),
            );
            sent.await.unwrap().await.unwrap();
        }
        200
    }

    async fn take(&self, queue: &str, way: Way, count: usize) -> Vec<Seen> {
        let queue = if way == Way::DeadLetter { format!("{queue}.dlq") } else { queue.to_owned() };
        let stream = self.plain.jetstream.get_stream(self.stream(&queue).await.0).await.unwrap();
        let name = stream.consumer_names().next().await.unwrap().unwrap();
        let consumer: PullConsumer = stream.get_consumer(&name).await.unwrap();
        let messages = consumer.messages().await.unwrap().take(count).map(|message| {
            let message = message.unwrap().message;
            let headers = message.headers.iter().flat_map(HeaderMap::iter);
            let seen = Seen::new(&message.payload).ordered_by("stream");
            headers.fold(seen, |seen, (name, values)| seen.with(name.to_string(), values))
        });
        messages.collect().await
    }

    fn impossible(&self, way: Way) -> Vec<(&'static str, &'static str)> {
        if way == Way::Retry { Vec::new() } else { vec![("Nats-Msg-Id", "`Nats-Msg-Id`")] }
    }

    fn may_add(&self, part: &str) -> bool {
        part.contains("windlass") || part == "Nats-Expected-Stream"
    }
}

#[tokio::test]
async fn an_imported_dead_letter_returns_to_its_own_consumer() {
    let Client { plain, broker, _nats } = Client::new().await;
    plain.add_stream("EVENTS", json!({ "subjects": ["events.>"] })).await;
    for name in ["billing", "mail"] {
        plain.add_consumer("EVENTS", name, json!({})).await;
    }
    broker.create_queue("failed").await.unwrap();
    plain.publish("events.paid", "lamp").await;
    let options = |name| group(name).with_dead_letter_queue("failed");
    let source = broker.source_with("EVENTS", &options("billing")).await.unwrap();
    dead_letter_next(&source).await;
    broker.source_with("EVENTS", &options("mail")).await.unwrap().close().await.unwrap();

    let letters = DeadLetters::new(&broker, "EVENTS").options(options("mail"));
    let line = json_lines::write(&letters.list().await.unwrap()[0]);
    assert_eq!(letters.clone().all().purge().await.unwrap().done, 1);
    Import::new(&broker, "failed").run(line.as_bytes()).await.unwrap();
    assert_eq!(letters.redrive().await.unwrap().done, 1);
    assert_eq!(ack_next(&source).await.body(), "lamp");
}
