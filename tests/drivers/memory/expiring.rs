//! Messages that expire on the clock of the memory broker.

use std::time::Duration;

use windlass::Message;
use windlass::clock::{Clock, ControlledClock};
use windlass::dead_letters::DeadLetters;
use windlass::memory::MemoryBroker;
use windlass::outbox::Outbox;
use windlass::source::{DeadLetter, Nack};

use crate::support::receive;

const MINUTE: Duration = Duration::from_secs(60);

fn expiring() -> Message {
    Message::new("expiring").with_expiration(MINUTE)
}

#[tokio::test]
async fn a_message_expires_however_it_was_published() {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let broker = memory.broker();
    let quotes = memory.queue("quotes");
    broker.bind("quotes", "events", "#").await.unwrap();
    quotes.publish(expiring());
    broker.publish("quotes", expiring()).await.unwrap();
    broker.publish_to("events", "a", expiring()).await.unwrap();
    broker.broadcast_to("events", "a", expiring()).await.unwrap();
    broker.broadcast("events", expiring()).await.unwrap();
    clock.advance(MINUTE - Duration::from_millis(1)).await;
    assert_eq!(quotes.stats().ready, 5);
    clock.advance(Duration::from_millis(1)).await;
    assert_eq!(quotes.stats().ready, 0);
    assert!(quotes.dead_letters().is_empty());
}

#[tokio::test]
async fn a_queue_from_create_queue_dead_letters_an_expired_message() {
    let clock = ControlledClock::new();
    let broker = MemoryBroker::with_clock(clock.clone()).broker();
    broker.create_queue("quotes").await.unwrap();
    broker.publish("quotes", expiring()).await.unwrap();
    let letters = DeadLetters::new(&broker, "quotes");
    assert_eq!(letters.count().await.unwrap(), 0);

    clock.advance(10 * MINUTE).await;
    let record = DeadLetter::of(&letters.list().await.unwrap()[0]).unwrap();
    assert_eq!((record.cause.code(), &*record.queue), ("expired", "quotes"));
    assert_eq!(clock.wall().duration_since(record.at).unwrap().as_secs() / 60, 9);
    assert_eq!(letters.redrive().await.unwrap().expired, 1);
    assert_eq!(letters.include_expired().redrive().await.unwrap().done, 1);
    clock.advance(10 * MINUTE).await;
    assert_eq!(broker.stats("quotes").await.unwrap().ready, 1);
}

#[tokio::test]
async fn an_expired_message_behind_another_is_skipped_and_frees_its_key() {
    for is_keyed in [false, true] {
        let clock = ControlledClock::new();
        let broker = MemoryBroker::with_clock(clock.clone()).broker();
        if is_keyed {
            broker.create_keyed_queue("quotes", 1).await.unwrap();
        } else {
            broker.create_queue("quotes").await.unwrap();
        }
        for message in [Message::new("first"), expiring(), expiring(), Message::new("last")] {
            broker.publish("quotes", message.with_key("gold")).await.unwrap();
        }
        clock.advance(MINUTE).await;
        let source = broker.source("quotes").await.unwrap();
        for body in ["first", "last"] {
            let delivery = receive(&source).await;
            assert_eq!(delivery.message.body(), body);
            source.ack(delivery.receipt).await.unwrap();
        }
    }
}

#[tokio::test]
async fn the_broker_removes_a_requeued_message_but_no_retry_or_dead_letter() {
    for (nack, ready, dead_letters) in
        [(Nack::requeue_now("test"), 0, 0), (Nack::retry("test"), 1, 0), (Nack::dead_letter("test"), 0, 1)]
    {
        let clock = ControlledClock::new();
        let quotes = MemoryBroker::with_clock(clock.clone()).queue("quotes");
        quotes.publish(expiring());
        let source = quotes.source();
        let delivery = receive(&source).await;
        assert_eq!(delivery.message.expiration(), None);
        source.nack(delivery.receipt, nack).await.unwrap();
        source.close().await.unwrap();
        clock.advance(MINUTE).await;
        assert_eq!(quotes.stats().ready, ready);
        assert_eq!(quotes.dead_letters().len(), dead_letters);
    }
}

#[tokio::test]
async fn a_received_message_has_a_deadline_which_a_new_publish_does_not_inherit() {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let (broker, source) = (memory.broker(), memory.queue("quotes").source());
    broker.publish("quotes", expiring()).await.unwrap();
    let received = receive(&source).await.message;
    assert_eq!(received.expires_at(), Some(clock.wall() + MINUTE));

    broker.publish("quotes", received.clone()).await.unwrap();
    assert_eq!(receive(&source).await.message.expires_at(), None);
    broker.publish("quotes", received.clone().with_expiration(2 * MINUTE)).await.unwrap();
    assert_eq!(receive(&source).await.message.expires_at(), Some(clock.wall() + 2 * MINUTE));
    assert!(!Outbox::new("outbox").row("quotes", received).unwrap().properties().contains("expires"));
}

#[tokio::test]
async fn a_redrive_counts_expired_dead_letters_and_sends_them_only_on_request() {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let (quotes, deadline) = (memory.queue("quotes"), clock.wall() + 3 * MINUTE);
    let source = quotes.source();
    for (id, minutes, cause) in [("late", 1, "terminal"), ("fresh", 3, "terminal"), ("early", 3, "expired")] {
        quotes.publish(Message::new("").with_id(id).with_expiration(minutes * MINUTE));
        source.nack(receive(&source).await.receipt, Nack::dead_letter(cause)).await.unwrap();
    }
    clock.advance(2 * MINUTE).await;
    let letters = DeadLetters::new(&memory.broker(), "quotes");
    let planned = letters.plan_redrive().await.unwrap().breakdown().summary;
    assert_eq!((planned.done, planned.expired), (1, 2));
    let caveats = letters.clone().include_expired().plan_redrive().await.unwrap().caveats();
    assert!(caveats.iter().any(|caveat| caveat.starts_with("2 of the selected")), "{caveats:?}");
    assert_eq!(letters.clone().all().plan_purge().await.unwrap().breakdown().summary.done, 3);

    for (letters, counts, id, deadline) in [
        (letters.clone(), (1, 2, 0), "fresh", Some(deadline)),
        (letters.clone().any_of(["expired"], DeadLetters::cause), (1, 0, 1), "early", None),
        (letters.clone().include_expired(), (1, 0, 0), "late", None),
    ] {
        let summary = letters.redrive().await.unwrap();
        assert_eq!(((summary.done, summary.expired, summary.kept), summary.ended_early), (counts, false));
        let copy = receive(&source).await.message;
        assert_eq!((copy.id(), copy.expires_at()), (id, deadline));
    }
}
