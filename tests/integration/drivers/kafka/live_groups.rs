//! Joining and leaving a group of other consumers, while records arrive.
//!
//! These consumers have their default settings, except that a new group starts at the first record.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::mpsc;
use std::time::Duration;

use rdkafka::Message as _;
use rdkafka::consumer::{BaseConsumer, Consumer};
use windlass::clock::{Clock, SystemClock};
use windlass::consumer::ConsumerHandle;
use windlass::kafka::KEY;
use windlass::{Broker, Context, HandlerError, Message, QueueConsumer};

use crate::java;
use crate::support::bounded;
use crate::support::kafka::Kafka;

const PARTITIONS: usize = 4;

/// A client, with its group protocol.
#[derive(Clone, Copy)]
enum Client {
    Java(&'static str),
    Librdkafka(&'static str),
}

enum Other {
    Absent,
    Java,
    Librdkafka(BaseConsumer),
}

/// A group with the name of its topic. The records are numbers.
struct Group {
    name: &'static str,
    broker: Broker,
    other: Other,
    ours: (mpsc::Sender<u64>, mpsc::Receiver<u64>),
    published: u64,
    unhandled: BTreeSet<u64>,
}

impl Group {
    async fn new(name: &'static str, parameter: &str) -> Self {
        let kafka = Kafka::shared().await;
        kafka.queue(name, PARTITIONS as i32).await;
        let broker = kafka.open(&format!("{name}&{parameter}")).await;
        Self {
            name,
            broker,
            other: Other::Absent,
            ours: mpsc::channel(),
            published: 0,
            unhandled: BTreeSet::new(),
        }
    }

    async fn start_windlass(&mut self) -> ConsumerHandle {
        let (broker, name, sender) = (self.broker.clone(), self.name, self.ours.0.clone());
        let opening = tokio::spawn(async move { broker.source(name).await.unwrap() });
        self.run_until("windlass joins", |_, _| opening.is_finished()).await;
        let note = move |number: u64, _: Context| ready(sender.send(number).map_err(HandlerError::failed));
        QueueConsumer::new(opening.await.unwrap(), note).start().unwrap()
    }

    async fn start_other(&mut self, client: Client) {
        self.other = match client {
            Client::Java(protocol) => {
                java::run(&format!("join {} {protocol}", self.name), &[]).await;
                Other::Java
            }
            Client::Librdkafka(protocol) => {
                let mut config = Kafka::shared().await.config();
                config.set("group.id", self.name).set("group.protocol", protocol);
                let consumer: BaseConsumer = config.set("auto.offset.reset", "earliest").create().unwrap();
                consumer.subscribe(&[self.name]).unwrap();
                Other::Librdkafka(consumer)
            }
        };
    }

    async fn stop_other(&mut self) {
        if let Other::Java = self.other {
            java::run(&format!("leave {}", self.name), &[]).await;
        }
        self.collect().await;
        self.other = Other::Absent;
    }

    /// Notes the handled records. Returns the number of partitions of the other consumer, or panics with its error.
    async fn collect(&mut self) -> usize {
        let (partitions, values) = match &self.other {
            Other::Absent => (0, Vec::new()),
            Other::Java => {
                let mut report = java::run(&format!("report {}", self.name), &[]).await;
                (report.remove(0).parse().unwrap(), report)
            }
            Other::Librdkafka(consumer) => {
                let records = std::iter::from_fn(|| consumer.poll(Duration::from_millis(5)));
                let values =
                    records.map(|record| record.unwrap().payload_view::<str>().unwrap().unwrap().into());
                (consumer.assignment().unwrap().count(), values.collect())
            }
        };
        for number in values.iter().map(|value| value.parse().unwrap()).chain(self.ours.1.try_iter()) {
            self.unhandled.remove(&number);
        }
        partitions
    }

    /// Publishes records until `is_done`, which gets the result of `collect` and the first unhandled number.
    async fn run_until(&mut self, what: &str, is_done: impl Fn(usize, u64) -> bool) {
        bounded(what, async {
            while !is_done(self.collect().await, *self.unhandled.first().unwrap_or(&self.published)) {
                let text = self.published.to_string();
                self.broker
                    .publish(self.name, Message::new(text.clone()).with_header(KEY, text))
                    .await
                    .unwrap();
                self.unhandled.insert(self.published);
                self.published += 1;
                SystemClock.sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
    }

    /// Waits until the other consumer has its share, and then until all earlier records and some new ones are handled.
    async fn expect_share(&mut self, share: usize) {
        self.run_until("the partitions move", |partitions, _| partitions == share).await;
        let goal = self.published + 15;
        self.run_until("no record is lost", |partitions, handled| partitions == share && handled >= goal)
            .await;
    }
}

/// The oldest member leads a classic group. That is first the other consumer, and after its restart windlass.
async fn join_and_leave(name: &'static str, client: Client, our_protocol: &str) {
    let mut group = Group::new(name, &format!("group.protocol={our_protocol}")).await;
    group.start_other(client).await;
    group.expect_share(PARTITIONS).await;
    let ours = group.start_windlass().await;
    group.expect_share(PARTITIONS / 2).await;
    group.stop_other().await;
    group.expect_share(0).await;
    group.start_other(client).await;
    group.expect_share(PARTITIONS / 2).await;
    ours.stop().await;
    group.expect_share(PARTITIONS).await;
    group.stop_other().await;
    assert_eq!((ours.stats().receive_errors, ours.stats().not_settled), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn windlass_joins_leads_and_leaves_a_group_of_java() {
    join_and_leave("live-java", Client::Java("classic"), "classic").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn windlass_joins_leads_and_leaves_a_group_of_librdkafka() {
    join_and_leave("live-c", Client::Librdkafka("classic"), "classic").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn windlass_joins_and_leaves_groups_with_the_new_protocol() {
    tokio::join!(
        join_and_leave("live-new-java", Client::Java("consumer"), "consumer"),
        join_and_leave("live-new-c", Client::Librdkafka("consumer"), "consumer"),
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_group_can_have_members_of_both_protocols() {
    tokio::join!(
        // Kafka cannot convert a group to the new protocol while librdkafka leads it with `cooperative-sticky`.
        join_and_leave(
            "live-newer-java",
            Client::Java("consumer"),
            "classic&partition.assignment.strategy=range"
        ),
        join_and_leave("live-older-java", Client::Java("classic"), "consumer"),
        join_and_leave("live-older-c", Client::Librdkafka("classic"), "consumer"),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn librdkafka_joins_a_group_that_windlass_has_started_with_range() {
    let mut group = Group::new("live-first", "partition.assignment.strategy=range").await;
    let ours = group.start_windlass().await;
    group.start_other(Client::Librdkafka("classic")).await;
    group.expect_share(PARTITIONS / 2).await;
    ours.stop().await;
    assert_eq!(ours.stats().receive_errors, 0);
}
