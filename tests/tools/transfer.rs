//! Moving messages between queues.

use std::time::Duration;

use windlass::clock::ControlledClock;
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::transfer::{Progress, Transfer};
use windlass::{Error, ErrorKind, Message, Result};

use crate::support::{Logs, drive, log_to, receive};

struct Fixture {
    clock: ControlledClock,
    memory: MemoryBroker,
    from: MemoryQueue,
    to: MemoryQueue,
    transfer: Transfer,
}

impl Fixture {
    /// The messages have the ids from 0 on.
    fn new(count: usize) -> Self {
        let clock = ControlledClock::new();
        let [memory, other] = [(); 2].map(|()| MemoryBroker::with_clock(clock.clone()));
        let (from, to) = (memory.queue("old"), other.queue("new"));
        (0..count).for_each(|number| from.publish(Message::new("").with_id(number.to_string())));
        let transfer = Transfer::new(&memory.broker(), "old", &other.broker(), "new");
        Self { clock, memory, from, to, transfer }
    }

    async fn run(&self, change: impl FnOnce(Transfer) -> Transfer) -> Result<Progress> {
        let transfer = change(self.transfer.clone());
        drive(&self.clock, async move { transfer.run().await }).await
    }
}

fn numbers(queue: &MemoryQueue) -> Vec<usize> {
    queue.messages().iter().map(|message| message.id().parse().unwrap()).collect()
}

fn result(progress: Result<Progress>) -> (u64, u64, bool) {
    progress.map(|progress| (progress.moved, progress.left, progress.ended_early)).unwrap()
}

#[tokio::test]
async fn messages_move_in_their_order_and_up_to_the_limit() {
    let fixture = Fixture::new(3_000);
    assert_eq!(result(fixture.run(|transfer| transfer.limit(10)).await), (10, 2_990, false));
    assert_eq!(result(fixture.run(|transfer| transfer).await), (2_990, 0, false));
    assert_eq!(numbers(&fixture.to), Vec::from_iter(0..3_000));
}

#[tokio::test]
async fn a_message_stays_unless_its_copy_is_confirmed() {
    let fixture = Fixture::new(1);
    fixture.to.fail_next(Operation::Publish, Error::new(ErrorKind::Unconfirmed, "publish"));
    assert_eq!(fixture.run(|transfer| transfer).await.unwrap_err().kind(), ErrorKind::Unconfirmed);
    assert_eq!((numbers(&fixture.from), fixture.from.acked()), (vec![0], 0));
}

#[tokio::test]
async fn a_refused_message_is_named_and_kept_and_holds_up_no_other() {
    let fixture = Fixture::new(100);
    fixture.from.set_lease(Duration::from_secs(9));
    fixture
        .to
        .fail_next(Operation::Publish, Error::new(ErrorKind::Invalid, "publish").with_message("too large"));
    let progress = fixture.run(|transfer| transfer.rate(2)).await.unwrap();
    assert_eq!(
        Vec::from_iter(progress.refused.iter().map(Error::to_string)),
        ["publish: too large (message 0)"]
    );
    assert_eq!((result(Ok(progress)), numbers(&fixture.from)), ((99, 1, true), vec![0]));
}

#[tokio::test]
async fn the_messages_of_a_killed_run_are_awaited_and_delayed_ones_are_reported() {
    let fixture = Fixture::new(2);
    fixture.from.set_lease(Duration::from_secs(30));
    let killed = fixture.from.source();
    let _held = receive(&killed).await;
    fixture.memory.broker().publish_after("old", "", Duration::from_secs(3_000)).await.unwrap();
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    assert_eq!(result(fixture.run(|transfer| transfer).await), (2, 1, true));
    assert_eq!(logs.count("messages that another consumer is holding"), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_transfer_into_its_own_queue_ends() {
    let fixture = Fixture::new(5);
    let broker = fixture.memory.broker();
    assert_eq!(result(fixture.run(|_| Transfer::new(&broker, "old", &broker, "old")).await), (5, 5, true));
}

#[tokio::test]
async fn the_rate_is_kept_until_the_stop() {
    use windlass::clock::Clock;
    let fixture = Fixture::new(100);
    let stop = fixture.clock.sleep(Duration::from_millis(2_050));
    assert_eq!(result(fixture.run(|transfer| transfer.rate(10).until(stop)).await), (21, 79, true));
    assert_eq!((numbers(&fixture.to), numbers(&fixture.from)), ((0..21).collect(), (21..100).collect()));
}
