use std::time::Duration;

use windlass::clock::{Clock, ControlledClock};
use windlass::dead_letters::DeadLetters;
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::source::{DeadLetter, Nack};
use windlass::{Error, ErrorKind, Message};

use crate::support::receive;

const SECOND: Duration = Duration::from_secs(1);

struct Fixture {
    clock: ControlledClock,
    memory: MemoryBroker,
    orders: MemoryQueue,
}

impl Fixture {
    fn new() -> Self {
        let clock = ControlledClock::new();
        let memory = MemoryBroker::with_clock(clock.clone());
        Self { clock, orders: memory.queue("orders"), memory }
    }

    /// Creates a fixture with one dead letter per id. The cause of `a1` is `a:a1`.
    async fn with(ids: &[&str]) -> Self {
        let fixture = Self::new();
        for id in ids {
            fixture.dead_letter(id).await;
        }
        fixture
    }

    async fn dead_letter(&self, id: &str) {
        self.orders.publish(Message::new("{}").with_id(id).with_header("shard", 3_i32).with_attempt(4));
        let source = self.orders.source();
        let receipt = receive(&source).await.receipt;
        source.nack(receipt, Nack::dead_letter(format!("{}:{id}", &id[..1]))).await.unwrap();
        source.close().await.unwrap();
    }

    fn letters(&self) -> DeadLetters {
        DeadLetters::new(&self.memory.broker(), "orders")
    }

    /// Returns the ids in the queue, and in its dead-letter queue.
    fn ids(&self) -> (Vec<String>, Vec<String>) {
        (ids(&self.orders.messages()), ids(&self.orders.dead_letters()))
    }
}

fn ids(messages: &[Message]) -> Vec<String> {
    messages.iter().map(|message| message.id().to_owned()).collect()
}

#[tokio::test]
async fn a_redriven_message_starts_again_without_dead_letter_headers() {
    let fixture = Fixture::with(&["a"]).await;
    let summary = fixture.letters().redrive().await.unwrap();
    assert_eq!((summary.total, summary.done), (1, 1));
    let message = &fixture.orders.messages()[0];
    assert_eq!((message.id(), message.attempt(), DeadLetter::of(message)), ("a", 1, None));
    assert_eq!(message.headers().names().collect::<Vec<_>>(), ["shard"]);
    assert!(fixture.orders.dead_letters().is_empty());
}

#[tokio::test]
async fn each_filter_selects_its_dead_letters() {
    let fixture = Fixture::with(&["a1", "b1"]).await;
    fixture.clock.advance(60 * SECOND).await;
    fixture.dead_letter("a2").await;
    let letters = || fixture.letters();
    for (letters, expected) in [
        (letters(), vec!["a1", "b1", "a2"]),
        (letters().limit(2), vec!["a1", "b1"]),
        (letters().any_of(["a"], DeadLetters::cause), vec!["a1", "a2"]),
        (letters().any_of(["a:a1", "a:a", "b"], DeadLetters::cause), vec!["a1", "b1"]),
        (letters().any_of(["a"], DeadLetters::cause).ids(["b1"]), vec![]),
        (letters().ids(["b1"]).ids(["a2"]), vec!["b1", "a2"]),
        (letters().older_than(60 * SECOND), vec!["a1", "b1"]),
        (letters().newer_than(60 * SECOND), vec!["a2"]),
    ] {
        assert_eq!(ids(&letters.list().await.unwrap()), expected, "{letters:?}");
    }
}

#[tokio::test]
async fn dead_letters_that_do_not_match_keep_their_place() {
    let fixture = Fixture::with(&["a1", "b1", "a2", "b2", "a3"]).await;
    let summary = fixture.letters().cause("b").redrive().await.unwrap();
    assert_eq!((summary.total, summary.done, summary.kept, summary.ended_early), (5, 2, 3, false));
    assert_eq!(fixture.ids(), (vec!["b1".into(), "b2".into()], vec!["a1".into(), "a2".into(), "a3".into()]));
}

#[tokio::test]
async fn a_dead_letter_behind_thousands_of_others_is_found_in_bounded_memory() {
    let fixture = Fixture::with(&["a"]).await;
    let letter = fixture.orders.dead_letters().remove(0);
    let queue = fixture.memory.queue("orders.dlq");
    for number in 0..5_000 {
        queue.publish(letter.clone().with_id(format!("{number}")));
    }
    queue.publish(letter.with_id("last"));
    let (in_flight, most_in_flight) = tokio::sync::watch::channel(0);
    let letters = fixture.letters().id("last").on_progress(move |_| {
        let now = queue.stats().in_flight.unwrap();
        in_flight.send_modify(|most| *most = now.max(*most));
    });
    let summary = letters.redrive().await.unwrap();
    assert!((1..=2_100).contains(&*most_in_flight.borrow()), "{most_in_flight:?}");
    assert_eq!((summary.done, summary.kept), (1, 5_001));
    let (redriven, mut kept) = fixture.ids();
    kept.sort_unstable();
    kept.dedup();
    assert_eq!((redriven, kept.len()), (vec!["last".into()], 5_001));
}

#[tokio::test]
async fn a_redrive_that_outlives_its_leases_sees_each_dead_letter_once() {
    let fixture = Fixture::with(&["keep"]).await;
    for _ in 0..40 {
        fixture.dead_letter("go").await;
    }
    fixture.memory.queue("orders.dlq").set_lease(30 * SECOND);
    let letters = fixture.letters().cause("g").rate(1);
    let redrive = tokio::spawn(async move { letters.redrive().await });
    fixture.clock.advance(60 * SECOND).await;
    let summary = redrive.await.unwrap().unwrap();
    assert_eq!((summary.done, summary.kept), (40, 1));
    assert_eq!(fixture.ids().1, ["keep"]);
}

#[tokio::test]
async fn a_redrive_tells_dead_letters_with_the_same_id_apart() {
    let fixture = Fixture::with(&["keep"]).await;
    for _ in 0..40 {
        fixture.dead_letter("go").await;
    }
    let letter = fixture.orders.dead_letters().remove(1);
    let queue = fixture.memory.queue("orders.dlq");
    queue.publish(letter.with_id("keep"));
    queue.set_lease(30 * SECOND);
    let letters = fixture.letters().cause("g").rate(1);
    let redrive = tokio::spawn(async move { letters.redrive().await });
    fixture.clock.advance(60 * SECOND).await;
    let summary = redrive.await.unwrap().unwrap();
    assert_eq!((summary.done, summary.kept), (41, 1));
}

#[tokio::test]
async fn a_message_that_fails_again_is_not_redriven_twice() {
    let fixture = Fixture::with(&["a", "b"]).await;
    let source = fixture.orders.source();
    let consumer = tokio::spawn(async move {
        while let Ok(delivery) = source.receive().await {
            source.nack(delivery.receipt, Nack::dead_letter("again")).await.unwrap();
        }
    });
    let summary = fixture.letters().redrive().await.unwrap();
    assert_eq!((summary.total, summary.done), (2, 2));
    fixture.orders.until(|orders| orders.dead_letters().len() == 2).await.unwrap();
    consumer.abort();
}

#[tokio::test]
async fn a_redrive_keeps_and_counts_foreign_messages_and_a_purge_deletes_them() {
    let fixture = Fixture::with(&["a"]).await;
    let letter = fixture.orders.dead_letters().remove(0).with_header("windlass-origin-queue", "invoices");
    let queue = fixture.memory.queue("orders.dlq");
    queue.publish(letter.with_id("other"));
    queue.publish(Message::new("{}").with_id("plain"));
    let summary = fixture.letters().redrive().await.unwrap();
    assert_eq!((summary.done, summary.foreign), (1, 2));
    assert_eq!(fixture.ids(), (vec!["a".into()], vec!["other".into(), "plain".into()]));
    assert_eq!(fixture.letters().all().purge().await.unwrap().done, 2);
    assert_eq!(fixture.ids(), (vec!["a".into()], vec![]));
}

#[tokio::test]
async fn the_rate_is_kept_and_progress_is_reported() {
    let fixture = Fixture::with(&["a", "b", "c"]).await;
    let (progress, seen) = tokio::sync::watch::channel(0);
    let letters = fixture
        .letters()
        .rate(2)
        .on_progress(move |summary| progress.send_modify(|done| *done = summary.done));
    let redrive = tokio::spawn(async move { letters.redrive().await });
    for done in 1..=3 {
        fixture.clock.until_idle().await;
        assert_eq!((fixture.orders.messages().len(), *seen.borrow()), (done, done as u64));
        fixture.clock.advance(SECOND / 2).await;
    }
    assert_eq!(redrive.await.unwrap().unwrap().done, 3);
}

#[tokio::test]
async fn a_redrive_that_ends_early_loses_nothing() {
    let fixture = Fixture::with(&["a", "b", "c"]).await;
    // The queue refuses a message.
    fixture.orders.fail_next(Operation::Publish, Error::new(ErrorKind::Refused, "publish"));
    assert_eq!(fixture.letters().limit(1).redrive().await.unwrap_err().kind(), ErrorKind::Refused);
    assert_eq!(fixture.ids(), (vec![], vec!["a".into(), "b".into(), "c".into()]));

    // The future is dropped after the first message.
    let letters = fixture.letters().rate(1);
    let redrive = tokio::spawn(async move { letters.redrive().await });
    fixture.clock.until_idle().await;
    redrive.abort();
    fixture.orders.until(|orders| orders.dead_letters().len() == 2).await.unwrap();

    // The user stops it after the next one.
    let letters = fixture.letters().rate(1).until(fixture.clock.sleep(SECOND / 2));
    let redrive = tokio::spawn(async move { letters.redrive().await });
    fixture.clock.advance(SECOND / 2).await;
    let summary = redrive.await.unwrap().unwrap();
    assert_eq!((summary.total, summary.done, summary.ended_early), (2, 1, true));
    assert_eq!(fixture.ids(), (vec!["a".into(), "b".into()], vec!["c".into()]));
}

#[tokio::test]
async fn a_redrive_fails_if_its_connection_is_lost() {
    let fixture = Fixture::with(&["a", "b1", "b2", "b3"]).await;
    let letters = fixture.letters().cause("b").rate(1);
    let redrive = tokio::spawn(async move { letters.redrive().await });
    fixture.clock.until_idle().await;
    fixture.memory.queue("orders.dlq").cut_connections();
    fixture.clock.advance(3 * SECOND).await;
    assert_eq!(redrive.await.unwrap().unwrap_err().kind(), ErrorKind::Stale);
    fixture.letters().cause("b").redrive().await.unwrap();
    assert_eq!(fixture.ids(), (vec!["b1".into(), "b2".into(), "b3".into()], vec!["a".into()]));
}

#[tokio::test]
async fn a_redrive_ends_if_another_consumer_takes_the_rest() {
    let fixture = Fixture::with(&["a", "b"]).await;
    let letters = fixture.letters().rate(1);
    let redrive = tokio::spawn(async move { letters.redrive().await });
    fixture.clock.until_idle().await;
    let other = fixture.memory.queue("orders.dlq").source();
    other.ack(receive(&other).await.receipt).await.unwrap();
    fixture.clock.advance(11 * SECOND).await;
    let summary = redrive.await.unwrap().unwrap();
    assert_eq!((summary.total, summary.done, summary.ended_early), (2, 1, true));
}

#[tokio::test]
async fn a_missing_dead_letter_queue_is_an_error() {
    let error = DeadLetters::new(&MemoryBroker::new().broker(), "orders").redrive().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert!(error.to_string().contains("orders.dlq"), "{error}");
}

#[tokio::test]
async fn the_dead_letters_of_a_topic_stay_in_their_queue() {
    let broker = MemoryBroker::new().broker();
    let source = broker.subscribe("prices").await.unwrap();
    broker.broadcast("prices", "12.50").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("bad")).await.unwrap();
    let letters = DeadLetters::new(&broker, "prices");
    let error = letters.redrive().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unroutable);
    assert!(error.to_string().contains("cannot be redriven"), "{error}");
    assert_eq!(letters.all().purge().await.unwrap().done, 1);
}

#[tokio::test]
async fn a_redrive_does_not_overlook_the_dead_letters_of_a_killed_run() {
    let fixture = Fixture::with(&["a"]).await;
    let killed = fixture.memory.queue("orders.dlq").source();
    let _held = receive(&killed).await;
    let letters = fixture.letters();
    let redrive = tokio::spawn(async move { letters.redrive().await });
    fixture.clock.advance(11 * SECOND).await;
    let summary = redrive.await.unwrap().unwrap();
    assert_eq!((summary.total, summary.done, summary.ended_early), (1, 0, true));
}

#[tokio::test]
async fn a_redrive_returns_the_letters_it_keeps_before_their_leases_end() {
    let fixture = Fixture::with(&["go", "keep"]).await;
    let queue = fixture.memory.queue("orders.dlq");
    queue.set_lease(8 * SECOND);
    let killed = queue.source();
    let _held = receive(&killed).await;
    let letters = fixture.letters().cause("g");
    let redrive = tokio::spawn(async move { letters.redrive().await });
    fixture.clock.advance(20 * SECOND).await;
    let summary = redrive.await.unwrap().unwrap();
    assert_eq!((summary.total, summary.kept), (2, 1));
    let history = queue.history().to_string();
    let of_kept = Vec::from_iter(history.lines().filter(|line| line.starts_with("keep ")));
    assert!(matches!(of_kept[..], [line] if line.ends_with("requeue (kept)")), "{history}");
}
