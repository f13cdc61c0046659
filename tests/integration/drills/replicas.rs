//! The replica drill: three processes consume two queues, while they are scaled, deployed, killed, frozen and poisoned.

mod calls;
mod fault;
mod figures;
mod fleet;
mod journal;
mod keys;
mod partitions;
mod replica;
mod service;
mod site;
mod traffic;

use windlass::clock::{Clock, SystemClock};
use windlass::source::DeadLetter;

use self::fault::Fault;
use self::fleet::Fleet;
use self::service::QUEUES;
use self::site::{LEASE, Site};
use crate::support::{is_empty, until};

/// The number of crashes within which the healthy messages beside a poison message must be handled.
const MOST_CRASHES: usize = 25;

macro_rules! replica_drills {
    ($($broker:ident $(#[$slow:meta])?),+) => {$(
        mod $broker {
            #[tokio::test]
            $(#[$slow])?
            async fn short() {
                super::short(&super::Site::$broker().await).await;
            }

            #[tokio::test]
            #[ignore = "slow; see `tests/run drills`"]
            async fn full() {
                super::full(stringify!($broker), &super::Site::$broker().await).await;
            }
        }
    )+};
}

replica_drills!(
    postgres,
    rabbitmq_classic,
    rabbitmq_quorum,
    sqlite,
    amqp10 #[ignore = "slow; see `tests/run drills`"],
    bullmq #[ignore = "slow; see `tests/run drills`"],
    kafka #[ignore = "slow; see `tests/run drills`"],
    nats #[ignore = "slow; see `tests/run drills`"],
    redis #[ignore = "slow; see `tests/run drills`"],
    sqs #[ignore = "slow; see `tests/run drills`"]
);

async fn short(site: &Site) {
    let mut fleet = Fleet::start(site).await;
    scale_out(&mut fleet).await;
    deploy(&mut fleet).await;
    kill(&mut fleet).await;
    freeze(&mut fleet, site).await;
    hang(&mut fleet).await;
    poison_briefly(&mut fleet).await;
    scale_in(&mut fleet).await;
    finish(fleet, &[]).await;
}

async fn full(name: &str, site: &Site) {
    let mut fleet = Fleet::start(site).await;
    let of_one = figures::throughput(&mut fleet).await;
    scale_out(&mut fleet).await;
    let of_three = figures::throughput(&mut fleet).await;
    let deployed_from = SystemClock.now();
    deploy(&mut fleet).await;
    figures::print(name, of_one, of_three, &fleet.journal(), deployed_from);
    kill(&mut fleet).await;
    freeze(&mut fleet, site).await;
    hang(&mut fleet).await;
    let dead_letters: &[&str] = if site.counts_crashes {
        poison_until_dead_lettered(&mut fleet).await;
        &[fault::POISON]
    } else {
        poison_until_repaired(&mut fleet).await;
        &[]
    };
    scale_in(&mut fleet).await;
    finish(fleet, dead_letters).await;
}

async fn scale_out(fleet: &mut Fleet) {
    fleet.add();
    fleet.add();
    fleet.expect_work("scaling out").await;
}

/// Replaces the replicas one by one. An old one stops when its successor has started its consumers.
async fn deploy(fleet: &mut Fleet) {
    for old in fleet.ids() {
        let new = fleet.add();
        fleet.until("a new replica starts", |journal| journal.ready.contains(&new)).await;
        fleet.remove(old).stop().await;
    }
    fleet.expect_work("a rolling deploy").await;
}

async fn kill(fleet: &mut Fleet) {
    let (fault, victim) = Fault::hang(fleet, "killed").await;
    fleet.remove(victim).kill().await;
    fault.repair();
    fleet.add();
    fleet.until_handled("killed").await;
    fleet.expect_work("a kill").await;
}

/// Freezes a replica until another one has handled its message, which proves that its lease has ended.
async fn freeze(fleet: &mut Fleet, site: &Site) {
    let (fault, victim) = Fault::hang(fleet, "frozen").await;
    let frozen = fleet.remove(victim);
    site.outside_of_transactions(frozen.freeze()).await;
    fault.repair();
    fleet.until_handled("frozen").await;
    fleet.expect_work("a freeze").await;
    frozen.thaw();
    fleet.insert(frozen);
    fleet.expect_work("a thaw").await;
}

/// The replica with the hung handler must go on with its other worker, for longer than a lease.
async fn hang(fleet: &mut Fleet) {
    let (fault, _) = Fault::hang(fleet, "hung").await;
    fleet.expect_work_from(SystemClock.now() + LEASE, "a hang").await;
    fault.repair();
    fleet.until_handled("hung").await;
}

async fn poison_briefly(fleet: &mut Fleet) {
    let fault = Fault::poison(fleet).await;
    fleet.until_crashes(2).await;
    fault.repair();
    fleet.until_handled(fault::POISON).await;
    fleet.expect_work("two crashes").await;
}

async fn poison_until_dead_lettered(fleet: &mut Fleet) {
    let _fault = Fault::poison(fleet).await;
    let broker = fleet.broker.clone();
    let queue = format!("{}.dlq", fault::QUEUE);
    let dead_lettered = until("a dead letter", async || broker.stats(&queue).await.unwrap().ready > 0);
    tokio::select! {
        () = dead_lettered => {}
        () = fleet.until_crashes(MOST_CRASHES + 1) => panic!("no dead letter within {MOST_CRASHES} crashes"),
    }
    fleet.expect_work("a dead letter").await;
}

async fn poison_until_repaired(fleet: &mut Fleet) {
    let fault = Fault::poison(fleet).await;
    fleet.until_crashes(2).await;
    let second_crash = SystemClock.now();
    fleet.until_crashes(MOST_CRASHES).await;
    assert_eq!(fleet.journal().unhandled_before(second_crash), [""; 0], "the poison message holds up others");
    let is_named = fleet.journal().warnings.iter().any(|line| line.contains(fault::POISON));
    assert!(is_named, "no log line names the poison message");
    fault.repair();
    fleet.until_handled(fault::POISON).await;
    fleet.expect_work("a repair").await;
}

async fn scale_in(fleet: &mut Fleet) {
    for id in fleet.ids().into_iter().skip(1) {
        fleet.remove(id).stop().await;
    }
    fleet.expect_work("scaling in").await;
}

/// Checks that each healthy message was handled, and that only the `expected` ones are dead letters.
async fn finish(mut fleet: Fleet, expected: &[&str]) {
    fleet.drain().await;
    let mut dead_letters = Vec::new();
    for queue in QUEUES {
        until("the queue is empty", || is_empty(&fleet.broker, queue)).await;
        dead_letters.extend(fleet.broker.browse(&format!("{queue}.dlq"), 100).await.unwrap());
    }
    assert_eq!(Vec::from_iter(dead_letters.iter().map(|letter| letter.id())), expected);
    for letter in &dead_letters {
        assert_eq!(DeadLetter::of(letter).unwrap().cause.code(), "too_many_deliveries");
    }
    for id in fleet.ids() {
        fleet.remove(id).stop().await;
    }
    fleet.broker.close().await.unwrap();
}
