//! The topic of a record, and the topic for which its id was set.

use std::sync::mpsc;

use windlass::dead_letters::DeadLetters;
use windlass::kafka::Record;
use windlass::source::{DeadLetter, Nack};
use windlass::transfer::Transfer;
use windlass::{Context, HandlerError, Message, QueueConsumer, Router};

use crate::java::{self, Raw};
use crate::steps::{ack_all, nack_all};
use crate::support::kafka::Kafka;
use crate::support::until;

const ID_TOPIC: &str = "windlass-for-topic";

fn ids(messages: &[Message]) -> Vec<&str> {
    let mut ids = Vec::from_iter(messages.iter().map(Message::id));
    ids.sort_unstable();
    ids
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_inherit_our_headers_get_ids_of_their_own_and_keep_them() {
    let kafka = Kafka::shared().await;
    let broker = kafka.queue("heirs", 1).await;
    for topic in ["heirs-in", "heirs-out"] {
        kafka.create_topic(topic, 1, &[]).await;
    }
    broker.publish("heirs-in", Message::new("order").with_id("order-7")).await.unwrap();
    assert_eq!(ids(&broker.browse("heirs-in", 9).await.unwrap()), ["order-7"]);
    let headers = java::read("heirs-in").await.remove(0).headers;
    java::send("heirs", &["a", "b", "c"].map(|item| Raw { headers: headers.clone(), ..Raw::new(item) }))
        .await;

    let (source, expected) = (broker.source("heirs").await.unwrap(), ["heirs-0-0", "heirs-0-1", "heirs-0-2"]);
    let first = nack_all(&source, 3, Nack::retry("test")).await;
    assert_eq!(ids(&first), expected);
    assert!(first.iter().all(|message| message.headers().is_empty()));
    assert_eq!(ids(&nack_all(&source, 3, Nack::dead_letter("test")).await), expected);
    DeadLetters::new(&broker, "heirs").redrive().await.unwrap();
    assert_eq!(ids(&nack_all(&source, 3, Nack::dead_letter("test")).await), expected);
    Transfer::new(&broker, "heirs.dlq", &broker, "heirs-out").run().await.unwrap();
    assert_eq!(ids(&broker.browse("heirs-out", 9).await.unwrap()), expected);
}

/// For a released process, the header is an ordinary one, which it writes before the id.
#[tokio::test(flavor = "multi_thread")]
async fn the_copies_of_a_released_process_keep_their_ids() {
    let broker = Kafka::shared().await.queue("elder", 1).await;
    let copied = |id| Raw::new("").header(ID_TOPIC, "elsewhere").header("windlass-id", id);
    let copy = |id, owner| {
        copied(id).key("windlass:7d444840-9dc0-41d1-b245-5ffdce74fad2").header("windlass-owner", owner)
    };
    java::send("elder", &[copied("moved"), Raw::new("").header("windlass-id", "published")]).await;
    java::send("elder.elder.retry", &[copy("retried", "elder@elder")]).await;
    let dead =
        copy("dead", "elder").header("windlass-cause", "terminal").header("windlass-origin-queue", "elder");
    java::send("elder.elder.dlq", &[dead]).await;
    assert_eq!(DeadLetters::new(&broker, "elder").redrive().await.unwrap().done, 1);
    broker.publish("elder", Message::new("").with_id("exported").with_header(ID_TOPIC, "old")).await.unwrap();

    let found = ack_all(&broker.source("elder").await.unwrap(), 5).await;
    assert_eq!(ids(&found), ["dead", "exported", "moved", "published", "retried"]);
    assert!(found.iter().all(|message| message.headers().get(ID_TOPIC).is_none()));
    let expected = Raw::new("").header("windlass-id", "exported").header(ID_TOPIC, "elder");
    assert_eq!(java::read("elder").await[2], expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_have_the_topic_of_the_first_record() {
    let kafka = Kafka::shared().await;
    kafka.create_topic("first.v1", 1, &[]).await;
    let broker = kafka.open("team%40home").await;
    broker.create_queue("first.v1").await.unwrap();
    java::send("first.v1", &[Raw::new("").header("windlass-origin-queue", "elsewhere")]).await;
    let source = broker.source("first.v1").await.unwrap();
    let mut seen = nack_all(&source, 1, Nack::retry("test")).await;
    seen.extend(nack_all(&source, 1, Nack::dead_letter("test")).await);
    seen.extend(broker.browse("first.v1.dlq", 9).await.unwrap());
    DeadLetters::new(&broker, "first.v1").redrive().await.unwrap();
    seen.extend(ack_all(&source, 1).await);
    let topic = |message: &Message| message.metadata::<Record>().unwrap().topic.to_string();
    assert_eq!(Vec::from_iter(seen.iter().map(topic)), ["first.v1"; 4]);

    // The dead letter of another program is a first record itself.
    let broker = kafka.queue("alien", 1).await;
    java::send("alien.alien.dlq", &[Raw::new("").key("a")]).await;
    assert_eq!(topic(&broker.browse("alien.dlq", 9).await.unwrap()[0]), "alien.alien.dlq");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_router_by_routing_key_takes_the_topic_as_the_kind() {
    let broker = Kafka::shared().await.queue("routed", 1).await;
    let (sender, seen) = mpsc::channel();
    for (router, settled) in [(Router::by_routing_key(), (1, 0)), (Router::new(), (0, 1))] {
        java::send("routed", &[Raw::new("7")]).await;
        let sender = sender.clone();
        let router = router.route("routed", move |_: u32, context: Context| {
            let attempt = context.message().attempt();
            sender.send((attempt, context.message().route().cloned())).unwrap();
            std::future::ready(if attempt == 1 { Err(HandlerError::failed("not yet")) } else { Ok(()) })
        });
        let consumer = QueueConsumer::new(broker.source("routed").await.unwrap(), router).start().unwrap();
        let counts = || (consumer.stats().acked, consumer.stats().dead_lettered);
        until("the record is settled", async || counts() != (0, 0)).await;
        assert_eq!(counts(), settled);
        consumer.stop().await;
    }
    assert_eq!(Vec::from_iter(seen.try_iter()), [(1, None), (2, None)]);
    let letters = broker.browse("routed.dlq", 9).await.unwrap();
    assert!(DeadLetter::of(&letters[0]).unwrap().cause.to_string().contains("has no kind"));
}
