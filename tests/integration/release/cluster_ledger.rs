//! A ledger of routed messages on three RabbitMQ nodes, while the replicas are deployed from the last release and killed,
//! and a node is lost.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};
use windlass::clock::{Clock, SystemClock};
use windlass::rabbitmq::Properties;
use windlass::source::DeadLetter;
use windlass::{Broker, ErrorKind, Message};

use crate::peer::{Peer, QUEUE, Request, fails_always, ledger_topology};
use crate::support::rabbit::{Cluster, Options};
use crate::support::{until, until_at_most};
use crate::{Process, Version};

const COUNT: u32 = 6_000;

/// The broker passes on a due message only after 3 minutes if its first attempt has met the lost node.
const LIMIT: Duration = Duration::from_secs(420);

/// The routing key and the priority of a message.
type Envelope = (String, u8);

fn envelope(number: u32) -> Envelope {
    (
        format!("order.{}", ["paid", "sent", "lost"][number as usize % 3]),
        [0, 2, 4, 5, 9, 0, 7][number as usize % 7],
    )
}

/// Dropping it kills the process.
enum Replica {
    Released { _process: Process },
    New { _process: Child },
}

impl Replica {
    async fn start(version: Version, url: &str, journal: &Path) -> Self {
        if let Version::Released = version {
            let process = Process::start(version, url).await;
            process.ask(Request::StartJournal(journal.to_owned())).await;
            return Self::Released { _process: process };
        }
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--ignored", "--exact", "cluster_ledger::replica"])
            .env("URL", url)
            .env("JOURNAL", journal);
        Self::New { _process: command.stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap() }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the ledger"]
async fn replica() {
    let (url, journal) = (std::env::var("URL").unwrap(), std::env::var("JOURNAL").unwrap());
    let mut peer = Peer::connect(&url).await.unwrap();
    peer.run(Request::StartJournal(journal.into())).await.unwrap();
    std::future::pending().await
}

/// Returns the number of repeated publishes.
async fn publish(broker: Broker) -> usize {
    let mut repeated = 0;
    for number in 0..COUNT {
        let (key, priority) = envelope(number);
        let message = Message::new(number.to_string()).with_id(number.to_string());
        let message = message.with_metadata(Properties::default().with_priority(priority));
        while let Err(error) = broker.publish_to("shop", &key, message.clone()).await {
            assert!(error.is_transient() || error.kind() == ErrorKind::Unconfirmed, "{error}");
            repeated += 1;
            SystemClock.sleep(Duration::from_millis(100)).await;
        }
    }
    repeated
}

fn read(journal: &Path) -> Vec<(u32, Envelope)> {
    let text = std::fs::read_to_string(journal).unwrap_or_default();
    let whole_lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    whole_lines.map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Takes the dead letters that have arrived.
async fn take_dead_letters(broker: &Broker, letters: &mut Vec<(u32, Envelope)>) {
    let count = broker.stats("parked").await.unwrap().ready;
    let source = broker.source("parked").await.unwrap();
    for _ in 0..count {
        let delivery = source.receive().await.unwrap();
        let message = &delivery.message;
        assert!(DeadLetter::of(message).unwrap().cause.code().starts_with("retry_exhausted"));
        let priority = message.metadata::<Properties>().unwrap().priority.unwrap();
        letters.push((message.id().parse().unwrap(), (message.route().unwrap().key.clone(), priority)));
        source.ack(delivery.receipt).await.unwrap();
    }
    source.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[allow(clippy::print_stdout)]
async fn each_message_is_handled_or_dead_lettered_with_its_key_and_its_priority() {
    let cluster = Cluster::start(Options::new()).await;
    let journal = cluster.nodes[0].folder().join("journal");
    let url = |first: usize| {
        let hosts =
            [0, 1, 2].map(|next| format!("127.0.0.1:{}", cluster.nodes[(first + next) % 3].amqp_port()));
        format!("amqp://guest:guest@{}", hosts.join(","))
    };
    // As in a deploy, the release has created the queues. It would refuse the safer arguments of new ones.
    let mut replicas = Vec::new();
    for index in 0..3 {
        replicas.push(Replica::start(Version::Released, &url(index), &journal).await);
    }
    let broker = windlass::open(&url(0)).await.unwrap();
    broker.declare(&ledger_topology()).await.unwrap();

    let publishing = tokio::spawn(publish(broker.clone()));
    let lost = cluster.leader("/", QUEUE).await;
    // Three replicas are deployed, and then five are killed.
    for step in 0..8 {
        until("the replicas make progress", async || read(&journal).len() > (step + 1) * COUNT as usize / 11)
            .await;
        replicas[step % 3] = Replica::start(Version::New, &url(step), &journal).await;
        if step == 5 {
            lost.kill().await;
        }
    }
    let repeated = publishing.await.unwrap();

    let letters = tokio::sync::Mutex::new(Vec::new());
    let found = async || {
        let mut letters = letters.lock().await;
        take_dead_letters(&broker, &mut letters).await;
        BTreeSet::from_iter(read(&journal).iter().chain(&*letters).map(|(number, _)| *number))
    };
    let is_complete =
        until_at_most(LIMIT, async || (found().await.len() == COUNT as usize).then_some(())).await;
    assert!(is_complete.is_some(), "missing: {:?}", &BTreeSet::from_iter(0..COUNT) - &found().await);

    let (handled, letters) = (read(&journal), letters.into_inner());
    for (outcomes, fails) in [(&handled, false), (&letters, true)] {
        for (number, found) in outcomes {
            assert_eq!((found, fails_always(*number)), (&envelope(*number), fails), "{number}");
        }
    }
    let audited = broker.stats("audit").await.unwrap().ready as usize;
    assert!(audited <= COUNT as usize + repeated, "a retry has reached another queue: {audited}");
    println!("{COUNT} messages: {} handled, {} dead letters", handled.len(), letters.len());
}
