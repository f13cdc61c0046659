//! Copies in memory, where `Broker` is the only client.

use windlass::dead_letters::DeadLetters;
use windlass::message::HeaderValue;
use windlass::source::{Nack, SourceOptions};
use windlass::{Broker, Message};

use crate::support::copy_cases::{Peer, Seen, Way, copy_tests};
use crate::support::{receive, sized};

copy_tests! { async { Memory(windlass::open("memory:").await.unwrap()) }; }

struct Memory(Broker);

impl Peer for Memory {
    fn broker(&self) -> &Broker {
        &self.0
    }

    async fn send(&self, queue: &str) -> usize {
        let count = sized(300, 600);
        for number in 0..count {
            let message = Message::new(number.to_string()).with_id("same").with_correlation_id("request-7");
            let list = vec![HeaderValue::U8(1), HeaderValue::Timestamp(7)];
            self.0.publish(queue, message.with_header("list", list)).await.unwrap();
        }
        count
    }

    async fn take(&self, queue: &str, way: Way, count: usize) -> Vec<Seen> {
        let queue = if way == Way::DeadLetter { format!("{queue}.dlq") } else { queue.to_owned() };
        let (source, mut all) = (self.0.source(&queue).await.unwrap(), Vec::new());
        while all.len() < count {
            let delivery = receive(&source).await;
            source.ack(delivery.receipt).await.unwrap();
            let message = delivery.message;
            let seen = Seen::new(message.body()).with("ids", (message.id(), message.correlation_id()));
            all.push(
                message
                    .headers()
                    .iter()
                    .fold(seen.ordered_by("queue"), |seen, (name, value)| seen.with(name, value)),
            );
        }
        all
    }
}

#[tokio::test]
async fn a_message_that_names_no_queue_is_left_behind_until_its_id_is_selected() {
    let broker = windlass::open("memory:").await.unwrap();
    broker.create_queues(["orders", "parcels", "failed"]).await.unwrap();
    let options = SourceOptions::default().with_dead_letter_queue("failed");
    broker.publish("parcels", "of a neighbour").await.unwrap();
    let source = broker.source_with("parcels", &options).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    broker.publish("failed", Message::new("").with_id("m-1")).await.unwrap();

    let letters = DeadLetters::new(&broker, "orders").options(options);
    for (letters, expected) in [
        (letters.clone(), (0, 2, 1)),
        (letters.clone().any_of(["panic"], DeadLetters::cause), (0, 2, 0)),
        (letters.ids(["m-1"]), (1, 1, 0)),
    ] {
        let planned = letters.plan_redrive().await.unwrap().breakdown().summary;
        for summary in [planned, letters.redrive().await.unwrap()] {
            assert_eq!((summary.done, summary.foreign, summary.left_behind), expected);
        }
    }
    assert_eq!(broker.browse("orders", 2).await.unwrap()[0].id(), "m-1");
}
