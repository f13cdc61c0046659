//! The replica drill for `examples/partitions.rs`: replicas share an ordered queue, through kills and failing keys.

#[path = "../../../../examples/partitions.rs"]
#[allow(dead_code)]
mod example;

use std::collections::VecDeque;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use tokio::sync::Semaphore;
use windlass::clock::{Clock, SystemClock};
use windlass::{Broker, Context, HandlerError};

use self::example::{ENTRIES, Entry, PARTITIONS};
use super::calls::{Calls, append};
use super::site::Site;
use crate::support::child::{self, Child};
use crate::support::processes::signal;
use crate::support::{is_empty, until};

const CHILD: &str = "replicas::partitions::child_that_consumes";
const ACCOUNTS: u32 = 240;
const DEPTH: u64 = 70;

/// The calls that a replica can run at once, and their time. They limit its throughput, and not the CPU.
const WORKERS: usize = 4;
const HANDLER_TIME: Duration = Duration::from_millis(50);

struct Fleet {
    calls: Calls,
    arguments: [String; 3],
    replicas: VecDeque<Child>,
}

impl Fleet {
    fn add(&mut self) {
        self.replicas.push_back(Child::start(CHILD, &self.arguments.each_ref().map(String::as_str)));
    }

    fn kill_oldest(&mut self) {
        let victim = self.replicas.pop_front().unwrap();
        self.calls.announce_kill(victim.id());
        signal(victim.id(), "KILL");
    }

    /// Waits until this number of further messages has succeeded, and returns their throughput.
    async fn handle(&mut self, count: u64) -> f64 {
        let start = self.progress();
        let calls = std::cell::RefCell::new(&mut self.calls);
        until("the replicas go on", async || calls.borrow_mut().finished() >= start.0 + count).await;
        self.throughput_since(start)
    }

    fn progress(&mut self) -> (u64, Instant) {
        (self.calls.finished(), SystemClock.now())
    }

    fn throughput_since(&mut self, (finished, at): (u64, Instant)) -> f64 {
        (self.calls.finished() - finished) as f64 / (SystemClock.now() - at).as_secs_f64()
    }
}

async fn publish(broker: &Broker) {
    for sequence in 0..DEPTH {
        let entries = Vec::from_iter((0..ACCOUNTS).map(|account| Entry { account, sequence }));
        try_join_all(entries.iter().map(|entry| example::publish(broker, entry))).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "slow; see `tests/run drills`"]
async fn three_replicas_share_the_partitions_and_no_message_is_overtaken() {
    let site = Site::rabbitmq_quorum().await;
    let broker = windlass::open(&site.url).await.unwrap();
    example::create_partitions(&broker).await.unwrap();
    publish(&broker).await;
    let calls = Calls::new();
    let fault = calls.path.with_extension("fault");
    File::create(&fault).unwrap();
    let arguments = [site.url.clone(), calls.path.display().to_string(), fault.display().to_string()];
    let mut fleet = Fleet { calls, arguments, replicas: VecDeque::new() };

    fleet.add();
    fleet.handle(200).await;
    let of_one = fleet.handle(600).await;
    fleet.add();
    fleet.add();
    fleet.handle(1_500).await;
    let of_three = fleet.handle(2_000).await;

    let start = fleet.progress();
    for kills in [1, 2] {
        for _ in 0..kills {
            fleet.kill_oldest();
            fleet.add();
        }
        fleet.handle(2_500).await;
    }
    for _ in 0..3 {
        fleet.add();
        assert!(fleet.replicas.pop_front().unwrap().stop().await.success());
        fleet.handle(1_500).await;
    }
    let with_faults = fleet.throughput_since(start);
    println!(
        "one replica: {of_one:.0}/s; three: {:.2} times that, and {:.2} through kills and a deploy",
        of_three / of_one,
        with_faults / of_one
    );

    std::fs::remove_file(fault).unwrap();
    let left = u64::from(ACCOUNTS) * DEPTH - fleet.calls.finished();
    fleet.handle(left).await;
    for number in 0..PARTITIONS {
        assert!(is_empty(&broker, &format!("{}.dlq", ENTRIES.numbered(number).name())).await);
    }
}

#[tokio::test]
#[ignore = "started by the replica drill"]
async fn child_that_consumes() {
    let [url, path, fault] = child::arguments().try_into().unwrap();
    let broker = windlass::open(&url).await.unwrap();
    let file = File::options().append(true).open(path).unwrap();
    let service = Arc::new(Service { file, fault: fault.into(), workers: Semaphore::new(WORKERS) });
    let handler = move |entry: Entry, context: Context| book(Arc::clone(&service), entry, context);
    example::serve(&broker, handler, child::stop_signal()).await.unwrap();
    broker.close().await.unwrap();
}

struct Service {
    file: File,
    /// While this file exists, one account in each partition keeps failing.
    fault: PathBuf,
    workers: Semaphore,
}

async fn book(
    service: Arc<Service>,
    Entry { account, sequence }: Entry,
    context: Context,
) -> Result<(), HandlerError> {
    let _worker = service.workers.acquire().await.unwrap();
    let key = account.to_string();
    append(&service.file, "begins", std::process::id(), &key, sequence);
    SystemClock.sleep(HANDLER_TIME).await;
    let is_blocked = account < PARTITIONS && sequence == 1 && service.fault.exists();
    let fails = is_blocked || (u64::from(account) + sequence).is_multiple_of(50) && context.attempt() == 1;
    append(&service.file, if fails { "fails" } else { "succeeds" }, std::process::id(), &key, sequence);
    if fails { Err(HandlerError::failed("the account is locked")) } else { Ok(()) }
}
