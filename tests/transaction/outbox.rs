//! The rows of an outbox, and its relay.

use std::time::Duration;

use windlass::clock::ControlledClock;
use windlass::dead_letters::DeadLetters;
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::outbox::{self, Destination, Outbox};
use windlass::source::DeadLetter;
use windlass::{ConsumerHandle, Error, ErrorKind, Message, Queue};

use crate::support::{Logs, log_to, receive, until};

const OUTBOX: Outbox = Outbox::new("outbox");
const MINUTE: Duration = Duration::from_secs(60);

struct Relay {
    clock: ControlledClock,
    database: MemoryBroker,
    remote: MemoryBroker,
    outbox: MemoryQueue,
    _consumer: ConsumerHandle,
}

impl Relay {
    /// Starts a relay to an imitation of this broker.
    fn to(broker: &str) -> Self {
        let clock = ControlledClock::new();
        let database = MemoryBroker::with_clock(clock.clone());
        let (remote, outbox) =
            (MemoryBroker::with_clock(clock.clone()).like(broker).unwrap(), database.queue("outbox"));
        let _consumer = outbox::relay(outbox.source(), remote.broker()).start().unwrap();
        Self { clock, database, remote, outbox, _consumer }
    }

    fn store(&self, destination: impl Into<Destination>, message: impl Into<Message>) {
        self.outbox.publish(OUTBOX.row(destination, message).unwrap().message().clone());
    }
}

fn bodies(queue: &MemoryQueue) -> Vec<String> {
    queue.messages().iter().map(|message| String::from_utf8_lossy(message.body()).into()).collect()
}

#[test]
fn the_stored_form_of_a_row_stays_the_same() {
    let paid = Destination::exchange("events", "order.paid").ordered_by(7);
    let row = OUTBOX.row(paid, Message::new("lamp").with_id("m-1").with_header("token", "secret")).unwrap();
    assert_eq!((row.queue(), row.body(), row.id()), ("outbox", &b"lamp"[..], "m-1"));
    let headers = serde_json::json!({
        "token": "secret", "windlass-to-exchange": "events", "windlass-to-key": "order.paid", "windlass-order-key": "7"
    });
    assert_eq!(serde_json::from_str::<serde_json::Value>(row.properties()).unwrap()["headers"], headers);
    assert!(!format!("{row:?}").contains("secret"));
}

#[test]
fn a_row_that_could_not_be_relayed_is_refused_before_the_transaction() {
    assert_eq!(OUTBOX.row("", "lamp").unwrap_err().kind(), ErrorKind::Invalid);
    let endless = Message::new("lamp").with_header("rate", f64::INFINITY);
    assert_eq!(OUTBOX.row("parcels", endless).unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn a_message_reaches_a_queue_an_exchange_or_a_topic_without_the_headers_of_the_outbox() {
    const PARCELS: Queue<u32> = Queue::new("parcels").with_kind("parcel");
    let relay = Relay::to("memory");
    let (parcels, billing, broker) =
        (relay.remote.queue("parcels"), relay.remote.queue("billing"), relay.remote.broker());
    broker.bind("billing", "events", "order.*").await.unwrap();
    let subscriber = broker.subscribe("prices").await.unwrap();
    let row = OUTBOX.row_for(&PARCELS, &7).unwrap();
    relay.outbox.publish(row.message().clone());
    // A message that was stored before has another destination in its headers.
    relay.store(Destination::exchange("events", "order.paid").ordered_by(7), row.message().clone());
    relay.store(Destination::topic("prices"), row.message().clone());
    relay.clock.until_idle().await;
    for message in [&parcels.messages()[0], &billing.messages()[0], &receive(&subscriber).await.message] {
        assert_eq!((message.id(), &message.body()[..]), (row.id(), &b"7"[..]));
        assert_eq!(Vec::from_iter(message.headers().names()), ["windlass-kind"]);
        assert_eq!((message.content_type(), message.attempt()), (Some("application/json"), 1));
    }
    assert_eq!(billing.messages()[0].route().unwrap().key, "order.paid");
}

#[tokio::test]
async fn a_missing_queue_is_tried_without_a_limit_and_holds_up_no_other() {
    let relay = Relay::to("kafka");
    let letters = relay.remote.queue("letters");
    relay.store("parcels", "without a key");
    relay.store(Destination::queue("parcels").ordered_by(7), "with a key");
    relay.clock.advance(30 * MINUTE).await;
    relay.store(Destination::queue("letters").ordered_by(7), "letter");
    relay.clock.advance(Duration::from_secs(1)).await;
    assert_eq!(bodies(&letters), ["letter"]);
    let parcels = relay.remote.queue("parcels");
    relay.clock.advance(2 * MINUTE).await;
    assert_eq!(
        (parcels.messages().len(), relay.outbox.acked(), relay.outbox.dead_letters().len()),
        (2, 3, 0)
    );
}

#[tokio::test]
async fn many_messages_for_a_missing_queue_do_not_slow_down_the_others() {
    for has_keys in [false, true] {
        let relay = Relay::to("memory");
        let letters = relay.remote.queue("letters");
        for number in 0..600 {
            let missing = Destination::queue("parcels");
            relay.store(if has_keys { missing.ordered_by(number) } else { missing }, "lamp");
        }
        relay.store("letters", "letter");
        relay.clock.until_idle().await;
        assert_eq!(bodies(&letters), ["letter"]);
    }
}

/// A relay holds its messages while the destination is down, and a probe may restart it for that reason.
#[tokio::test]
async fn a_message_that_was_held_during_many_crashes_is_still_published() {
    let (database, remote) = (MemoryBroker::new(), MemoryBroker::new());
    let (stored, parcels) = (database.queue("outbox"), remote.queue("parcels"));
    stored.publish(OUTBOX.row("parcels", "lamp").unwrap().message().clone());
    for crashes in 0..25 {
        let crashed = stored.source();
        let held = receive(&crashed).await;
        assert_eq!(held.message.unsettled_deliveries(), crashes);
        stored.cut_connections();
        crashed.close().await.unwrap();
    }
    let relay = outbox::relay(stored.source(), remote.broker()).start().unwrap();
    until("the message is settled", async || relay.stats().acked + relay.stats().dead_lettered == 1).await;
    assert_eq!(bodies(&parcels), ["lamp"]);
}

#[tokio::test]
async fn messages_that_cannot_be_published_cause_a_warning_every_30_s_and_then_less_often() {
    let logs = Logs::default();
    let (_guard, relay) = (log_to(logs.clone()), Relay::to("memory"));
    (0..10).for_each(|_| relay.store("parcels", "lamp"));
    relay.clock.advance(Duration::from_secs(29)).await;
    assert_eq!(logs.count("WARN message=failed to publish a message from the outbox"), 1, "{}", logs.text());
    relay.clock.advance(MINUTE).await;
    assert!((2..=3).contains(&logs.count("stays there and will be retried")), "{}", logs.text());
    relay.clock.advance(20 * MINUTE).await;
    assert_eq!(logs.count("stays there and will be retried"), 7);
    // Its retries have no limit, so the first line names no number.
    assert_eq!((logs.count("the consumer has started"), logs.count("retries=")), (1, 0), "{}", logs.text());
}

#[tokio::test]
async fn messages_with_one_key_keep_their_order_through_any_transient_error() {
    for header in ["windlass-order-key", "windlass-key", "MessageGroupId"] {
        let relay = Relay::to("memory");
        let parcels = relay.remote.queue("parcels");
        for kind in
            [ErrorKind::Disconnected, ErrorKind::Unconfirmed, ErrorKind::Refused, ErrorKind::Unauthorized]
        {
            (0..10).for_each(|_| parcels.fail_next(Operation::Publish, Error::new(kind, "publish")));
        }
        for body in ["created", "paid", "shipped"] {
            let row = OUTBOX.row("parcels", body).unwrap();
            relay.outbox.publish(row.message().clone().with_header(header, "order-7"));
        }
        relay.clock.advance(25 * MINUTE).await;
        assert_eq!(bodies(&parcels), ["created", "paid", "shipped"], "{header}");
    }
}

#[tokio::test]
async fn an_event_may_have_no_listener() {
    let relay = Relay::to("rabbitmq");
    let billing = relay.remote.queue("billing");
    relay.remote.broker().bind("billing", "events", "order.paid").await.unwrap();
    for key in ["order.viewed", "order.paid"] {
        relay.store(Destination::broadcast_to("events", key).ordered_by(7), key);
    }
    relay.clock.until_idle().await;
    assert_eq!(bodies(&billing), ["order.paid"]);
    assert!(relay.outbox.dead_letters().is_empty());
    let relayed = relay.remote.broker().browse("billing", 1).await.unwrap();
    assert_eq!(relayed[0].headers().get("windlass-broadcast"), None);
}

#[tokio::test]
async fn only_a_final_refusal_is_dead_lettered_and_can_be_redriven() {
    let relay = Relay::to("memory");
    let (billing, broker) = (relay.remote.queue("billing"), relay.remote.broker());
    broker.bind("billing", "events", "order.paid").await.unwrap();
    relay.outbox.publish("no destination");
    for key in ["order.created", "order.paid"] {
        relay.store(Destination::exchange("events", key).ordered_by(7), key);
    }
    relay.clock.until_idle().await;
    let causes = relay
        .outbox
        .dead_letters()
        .iter()
        .map(|letter| DeadLetter::of(letter).unwrap().cause.to_string())
        .collect::<Vec<_>>()
        .join("\n");
    assert!(
        causes.contains("`Outbox::row`") && causes.contains("for the routing key \"order.created\""),
        "{causes}"
    );
    assert_eq!(bodies(&billing), ["order.paid"]);

    broker.bind("billing", "events", "order.created").await.unwrap();
    let letters = DeadLetters::new(&relay.database.broker(), "outbox");
    crate::support::drive(&relay.clock, async move { letters.redrive().await.unwrap() }).await;
    relay.clock.until_idle().await;
    assert_eq!(bodies(&billing), ["order.paid", "order.created"]);
    assert!(billing.messages()[1].headers().is_empty());
}

#[tokio::test]
async fn a_message_that_the_broker_cannot_take_is_dead_lettered() {
    let relay = Relay::to("sqs");
    let parcels = relay.remote.queue("parcels");
    relay.store("parcels", vec![b'a'; 2 << 20]);
    relay.store(Destination::topic("prices"), "SQS has no topics");
    relay.store("parcels", "lamp");
    relay.clock.until_idle().await;
    assert_eq!((bodies(&parcels), relay.outbox.dead_letters().len()), (vec!["lamp".into()], 2));
}
