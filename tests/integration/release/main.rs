//! A process of the last release and one of the working tree share a queue, on each broker and in both roles.
//!
//! `RELEASED_PEER` has the program that `tests/integration/release/build` prints. The test process is the new one.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod cluster_ledger;
mod kafka_groups;
mod keyed;
mod peer;
mod priorities;
mod rabbitmq;
mod shared_limit;

use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::Mutex;
use windlass::clock::{Clock, SystemClock};
use windlass_integration as support;

use self::peer::{Outcome, Peer, QUEUE, Request, describe, sample};
use crate::support::rabbit::Node;
use crate::support::sqlite::File;
use crate::support::{Server, bounded, until, until_some};

const DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy)]
enum Version {
    Released,
    New,
}

enum Process {
    Released(Box<Mutex<(Child, Lines<BufReader<ChildStdout>>)>>),
    New(Mutex<Peer>),
}

impl Process {
    async fn start(version: Version, url: &str) -> Self {
        if let Version::New = version {
            return Self::New(Mutex::new(Peer::connect(url).await.unwrap()));
        }
        let program = std::env::var("RELEASED_PEER");
        let mut command =
            Command::new(program.expect("run `export RELEASED_PEER=$(tests/integration/release/build)`"));
        command.arg(url).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        let replies = BufReader::new(child.stdout.take().unwrap()).lines();
        Self::Released(Box::new(Mutex::new((child, replies))))
    }

    async fn ask(&self, request: Request) -> Value {
        match self {
            Self::New(peer) => {
                let what = format!("{request:?} in the new process");
                bounded(&what, peer.lock().await.run(request)).await.expect(&what)
            }
            Self::Released(process) => {
                let (what, line) =
                    (format!("{request:?} in the released process"), format!("{}\n", json!(request)));
                let (child, replies) = &mut *process.lock().await;
                child.stdin.as_mut().unwrap().write_all(line.as_bytes()).await.expect(&what);
                let reply = bounded(&what, replies.next_line()).await.unwrap();
                serde_json::from_str(&reply.expect(&what)).unwrap()
            }
        }
    }

    /// Receives and settles a message. Checks that it is this attempt of the unchanged sample.
    async fn receive(&self, attempt: u32, outcome: Outcome) {
        assert_eq!(self.ask(Request::Receive(outcome)).await, describe(&sample().with_attempt(attempt)));
    }

    async fn handled(&self) -> Vec<u32> {
        serde_json::from_value(self.ask(Request::Handled).await).unwrap()
    }
}

/// Runs all steps on a broker that windlass has not used before.
async fn share(url: &str, [creator, guest]: [Version; 2]) {
    let creator = Process::start(creator, url).await;
    creator.ask(Request::CreateQueue).await;
    let guest = Process::start(guest, url).await;
    for (one, other) in [(&creator, &guest), (&guest, &creator)] {
        exchange_retries(one, other).await;
        exchange_a_dead_letter(one, other).await;
        // AMQP 1.0 and Kafka have no `publish_after`.
        if !url.starts_with("amqp10:") && !url.starts_with("kafka:") {
            exchange_a_delayed_message(one, other).await;
        }
        // A service creates its queues at each start.
        one.ask(Request::Publish).await;
        other.ask(Request::CreateQueue).await;
        other.receive(1, Outcome::Ack).await;
    }
    consume_together(&creator, &guest).await;
    expect_empty(url).await;
}

async fn exchange_retries(one: &Process, other: &Process) {
    other.ask(Request::Publish).await;
    let start = SystemClock.now();
    one.receive(1, Outcome::RetryAfter(DELAY)).await;
    other.receive(2, Outcome::RetryAfter(Duration::ZERO)).await;
    expect_delay_since(start);
    one.receive(3, Outcome::Ack).await;
}

async fn exchange_a_delayed_message(one: &Process, other: &Process) {
    let start = SystemClock.now();
    one.ask(Request::PublishAfter(DELAY)).await;
    other.receive(1, Outcome::Ack).await;
    expect_delay_since(start);
}

/// Allows for brokers that round a delay.
fn expect_delay_since(start: Instant) {
    let waited = SystemClock.now() - start;
    assert!(waited >= DELAY * 3 / 4, "the message arrived after {waited:?}");
}

async fn exchange_a_dead_letter(one: &Process, other: &Process) {
    one.ask(Request::Publish).await;
    other.receive(1, Outcome::RetryAfter(Duration::ZERO)).await;
    one.receive(2, Outcome::DeadLetter).await;
    let list = async || Some(other.ask(Request::ListDeadLetters).await).filter(|list| *list != json!([]));
    let letters = until_some("the dead letter is listed", list).await;
    assert_eq!(letters.as_array().unwrap().len(), 1, "{letters}");
    assert_eq!(letters[0]["content"], describe(&sample())["content"]);
    assert_eq!(letters[0]["record"], json!(["declined: no funds", 2, QUEUE]));
    // RabbitMQ requeues a listed message in the background.
    until("the dead letter is redriven", async || other.ask(Request::Redrive).await == 1).await;
    one.receive(1, Outcome::Ack).await;
}

async fn consume_together(one: &Process, other: &Process) {
    let both = async |first, second| tokio::join!(one.ask(first), other.ask(second));
    let handled = async || [one.handled().await, other.handled().await];
    both(Request::StartConsumer(QUEUE.into()), Request::StartConsumer(QUEUE.into())).await;
    both(Request::PublishNumbers(0..100), Request::PublishNumbers(100..200)).await;
    until("handlers run in both processes", async || !handled().await.iter().any(Vec::is_empty)).await;
    both(Request::Proceed, Request::Proceed).await;
    both(Request::PublishNumbers(200..300), Request::PublishNumbers(300..400)).await;
    until("all messages are handled", async || handled().await.concat().len() >= 400).await;
    both(Request::StopConsumers, Request::StopConsumers).await;
    let mut numbers = handled().await.concat();
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..400));
}

async fn expect_empty(url: &str) {
    let broker = Peer::connect(url).await.unwrap().broker;
    for queue in [QUEUE, &format!("{QUEUE}.dlq")] {
        until(&format!("{queue} is empty"), async || {
            let stats = broker.stats(queue).await.unwrap();
            stats.ready + stats.delayed.unwrap_or(0) + stats.in_flight.unwrap_or(0) == 0
        })
        .await;
    }
}

async fn amqp(versions: [Version; 2]) {
    share(&virtual_host("amqp", versions[0]).await, versions).await;
}

async fn amqp10(versions: [Version; 2]) {
    share(&virtual_host("amqp10", versions[0]).await, versions).await;
}

/// Creates a virtual host, and returns its URL.
async fn virtual_host(scheme: &str, creator: Version) -> String {
    let (node, name) = (Node::shared().await, format!("{scheme}-{creator:?}"));
    node.add_vhost(&name).await;
    format!("{scheme}://guest:guest@127.0.0.1:{}/{name}", node.amqp_port())
}

async fn bullmq(versions: [Version; 2]) {
    let server = Server::start("REDIS_SERVER", &[]).await;
    share(&format!("bullmq://127.0.0.1:{}", server.port()), versions).await;
}

async fn kafka(versions: [Version; 2]) {
    use crate::support::{Ports, kafka::Kafka};
    // Each process needs a partition.
    let kafka = Kafka::start(Ports::claim().unwrap(), &["num.partitions=2"]).await;
    share(&kafka.url("billing"), versions).await;
}

async fn nats(versions: [Version; 2]) {
    let server = Server::start("NATS_SERVER", &[]).await;
    share(&format!("nats://127.0.0.1:{}", server.port()), versions).await;
}

async fn postgres(versions: [Version; 2]) {
    let server = Server::start("POSTGRES_SERVER", &["-c", "fsync=off"]).await;
    share(&format!("postgres://postgres@127.0.0.1:{}/postgres", server.port()), versions).await;
}

async fn redis(versions: [Version; 2]) {
    let server = Server::start("REDIS_SERVER", &[]).await;
    share(&format!("redis://127.0.0.1:{}", server.port()), versions).await;
}

async fn sqlite(versions: [Version; 2]) {
    let file = File::new();
    share(&file.url(), versions).await;
}

async fn sqs(versions: [Version; 2]) {
    let server = Server::start("SQS_SERVER", &[]).await;
    share(&format!("http://127.0.0.1:{}", server.port()), versions).await;
}

macro_rules! on_brokers {
    ($($broker:ident),+) => {$(
        mod $broker {
            use super::Version::{New, Released};

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn both_share_a_queue_that_the_release_created() {
                super::$broker([Released, New]).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn both_share_a_queue_that_the_new_version_created() {
                super::$broker([New, Released]).await;
            }
        }
    )+};
}

on_brokers!(amqp, amqp10, bullmq, kafka, nats, postgres, redis, sqlite, sqs);
