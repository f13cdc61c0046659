//! A live owner keeps its claims and its messages if their leases end through no fault of its own.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::Semaphore;
use windlass::{Broker, ConsumerHandle, Context, ErrorKind, HandlerError, MessageSource, QueueConsumer};

use crate::support::child::Child;
use crate::support::sqlite::File;
use crate::support::{Logs, is_empty, log_to, receive, until, until_some};
use crate::{set_up, set_up_with};

const RUNNING: usize = 8;

/// A consumer with running handlers, and with free workers that could start their messages again.
struct Busy {
    queue: String,
    consumer: ConsumerHandle,
    calls: Arc<AtomicUsize>,
    /// Each permit lets one handler end.
    gate: Arc<Semaphore>,
}

impl Busy {
    async fn start(broker: &Broker, source: Arc<dyn MessageSource>) -> Self {
        let queue = source.queue_name().to_owned();
        let calls = Arc::new(AtomicUsize::new(0));
        let gate = Arc::new(Semaphore::new(0));
        let counted = Arc::clone(&calls);
        let awaited = Arc::clone(&gate);
        let consumer = QueueConsumer::new(source, move |_: u8, _: Context| {
            counted.fetch_add(1, Relaxed);
            let permit = Arc::clone(&awaited).acquire_owned();
            async move {
                permit.await.unwrap().forget();
                Ok::<_, HandlerError>(())
            }
        });
        let consumer = consumer.max_concurrent(3 * RUNNING).start().unwrap();
        for _ in 0..RUNNING {
            broker.publish(&queue, "1").await.unwrap();
        }
        until("the handlers run", async || calls.load(Relaxed) == RUNNING).await;
        Self { queue, consumer, calls, gate }
    }

    /// Checks that a further message arrives, and that each one is handled once.
    async fn finish(self, broker: &Broker) {
        broker.publish(&self.queue, "2").await.unwrap();
        until("the source fetches", async || self.calls.load(Relaxed) > RUNNING).await;
        self.gate.add_permits(3 * RUNNING);
        until("the queue is empty", || is_empty(broker, &self.queue)).await;
        let acked = self.consumer.stop().await.stats.acked;
        assert_eq!(self.calls.load(Relaxed), RUNNING + 1, "{}", self.queue);
        assert!(acked as usize > RUNNING / 2, "{}: {acked} acks", self.queue);
    }
}

#[tokio::test]
async fn a_write_lock_beyond_the_lease_repeats_no_message_and_deletes_no_claim() {
    const ALL_ENDED: &str = "SELECT max(ends_at) + 1000 < unixepoch() * 1000 FROM windlass_leases";
    let (file, broker) = set_up_with("lease_ms=4000").await;
    let shared = Busy::start(&broker, broker.source("orders").await.unwrap()).await;
    let claimed = Busy::start(&broker, broker.claim("shard").await.unwrap()).await;
    let application = file.connect();
    application.execute_batch("BEGIN IMMEDIATE").unwrap();
    // These acks wait for the lock, too.
    shared.gate.add_permits(RUNNING / 2);
    until("the leases end", async || file.select(ALL_ENDED)).await;
    application.execute_batch("COMMIT").unwrap();
    shared.finish(&broker).await;
    claimed.finish(&broker).await;
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs LD_PRELOAD")]
async fn a_jump_of_the_wall_clock_repeats_no_message_and_deletes_no_claim() {
    let file = File::new();
    let library = file.folder().join("clock_jump.so");
    let mut compiler = std::process::Command::new("cc");
    compiler.args(["-std=c23", "-shared", "-fPIC", "tests/servers/clock.c", "-o"]).arg(&library);
    assert!(compiler.status().expect("this test needs the C compiler `cc`").success());
    let mut child = Child::start_with("owners::child_that_oversleeps", &[], |command| {
        command.env("LD_PRELOAD", &library).env("CLOCK_JUMP", file.folder().join("jumped"));
    });
    assert!(child.stop().await.success());
}

#[tokio::test]
#[ignore = "started by the test of a clock jump"]
async fn child_that_oversleeps() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (_file, broker) = set_up().await;
    let shared = Busy::start(&broker, broker.source("orders").await.unwrap()).await;
    let claimed = Busy::start(&broker, broker.claim("shard").await.unwrap()).await;
    std::fs::write(std::env::var("CLOCK_JUMP").unwrap(), "").unwrap();
    shared.finish(&broker).await;
    claimed.finish(&broker).await;
    assert_eq!(logs.count("may have missed messages"), 1, "{}", logs.text());
}

#[tokio::test]
async fn an_expired_claim_is_kept_only_until_another_process_takes_it() {
    const EXPIRE: &str = "UPDATE windlass_queues SET expires_at = expires_at - 60000";
    let (file, broker) = set_up().await;
    let owner = broker.claim("shard").await.unwrap();
    broker.publish("shard", "a").await.unwrap();
    file.execute(EXPIRE);
    broker.publish("shard", "b").await.unwrap();
    assert_eq!(receive(&owner).await.message.body(), "a");
    owner.release().await.unwrap();

    let other = file.open("").await;
    // A heartbeat can come between these two steps.
    let _rival = until_some("the name is free", async || {
        file.execute(EXPIRE);
        other.claim("shard").await.ok()
    })
    .await;
    other.publish("shard", "c").await.unwrap();
    assert_eq!(owner.receive().await.unwrap_err().kind(), ErrorKind::AlreadyClaimed);
}
