//! Waiting messages, their repairs, and edits of dead letters.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use windlass::clock::{Clock, ControlledClock};
use windlass::dead_letters::{DeadLetters, Edit};
use windlass::live::{Plan, WaitingMessages};
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::{Cause, DeadLetter, Health, Nack, SourceOptions};
use windlass::{Broker, ErrorKind, Message};

use crate::support::receive;

const HOUR: Duration = Duration::from_secs(3_600);

fn shop() -> (Broker, MemoryQueue, ControlledClock) {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    (memory.broker(), memory.queue("orders"), clock)
}

fn ids(messages: &[Message]) -> Vec<&str> {
    messages.iter().map(Message::id).collect()
}

async fn settle(orders: &MemoryQueue, message: Message, nack: Nack) {
    orders.publish(message);
    let source = orders.source();
    source.nack(receive(&source).await.receipt, nack).await.unwrap();
    source.close().await.unwrap();
}

#[tokio::test]
async fn a_retry_shows_its_due_time_and_its_error_and_keeps_its_attempt_when_it_runs_now() {
    let (broker, orders, clock) = shop();
    let cause = Cause::new("handler_error").with_detail("x".repeat(1_000));
    settle(&orders, Message::new("").with_id("retry"), Nack::retry_after(HOUR, cause)).await;
    broker.publish_after("orders", Message::new("").with_id("later"), 2 * HOUR).await.unwrap();
    orders.publish(Message::new("").with_id("ready"));

    let all = WaitingMessages::new(&broker, "orders");
    let found = all.list().await.unwrap();
    let describe = |waiting: &windlass::live::WaitingMessage| {
        let left =
            waiting.due_at.unwrap().duration_since(clock.wall()).unwrap_or_default().as_secs_f64().round();
        (
            waiting.message.id().to_owned(),
            waiting.is_delayed,
            left,
            waiting.last_error.as_ref().map(|error| error.chars().count()),
        )
    };
    let expected =
        [("ready", false, 0.0, None), ("retry", true, 3_600.0, Some(251)), ("later", true, 7_200.0, None)];
    assert_eq!(
        Vec::from_iter(found.iter().map(describe)),
        expected.map(|(id, a, b, c)| (id.to_owned(), a, b, c))
    );

    assert_eq!(all.error_contains("handler_error: x").plan_run_now().await.unwrap().run().await.unwrap(), 1);
    let ready = orders.messages();
    assert_eq!(
        (ids(&ready), ready[1].attempt(), ready[1].headers().is_empty()),
        (vec!["ready", "retry"], 2, true)
    );
}

#[tokio::test]
async fn a_deletion_takes_neither_later_messages_nor_those_in_flight() {
    let (broker, orders, _) = shop();
    ["taken", "waiting"]
        .into_iter()
        .for_each(|id| orders.publish(Message::new("").with_id(id).with_kind("spam")));
    orders.publish(Message::new("").with_id("other"));
    let repair = WaitingMessages::new(&broker, "orders").kind("spam").plan_delete().await.unwrap();
    assert_eq!((repair.count(), orders.messages().len()), (2, 3));

    let source = orders.source();
    let held = receive(&source).await;
    source.release().await.unwrap();
    orders.publish(Message::new("").with_id("late").with_kind("spam"));
    assert_eq!(repair.run().await.unwrap(), 1);
    assert_eq!(ids(&orders.messages()), ["other", "late"]);
    source.ack(held.receipt).await.unwrap();
}

#[tokio::test]
async fn emptying_ends_at_its_count_or_at_a_stop() {
    let (broker, orders, _) = shop();
    (0..25_000).for_each(|_| orders.publish(""));
    broker.publish_after("orders", "", HOUR).await.unwrap();
    let plan = async || Plan::empty_queue(&broker, "orders", &SourceOptions::default()).await.unwrap();

    let stop = CancellationToken::new();
    let repair = plan().await.until(stop.clone().cancelled_owned());
    let stops = move |done| {
        if done > 1 {
            stop.cancel();
        }
    };
    assert_eq!(repair.on_progress(stops).run().await.unwrap(), 1_000);

    let repair = plan().await;
    orders.publish(Message::new("").with_id("late"));
    assert_eq!((repair.count(), repair.run().await.unwrap()), (24_001, 24_001));
    assert_eq!(ids(&orders.messages()), ["late"]);
}

#[tokio::test]
async fn an_imitation_refuses_the_repairs_that_its_broker_refuses() {
    for (like, expected) in
        [("postgres", [true; 3]), ("kafka", [true, false, false]), ("sqs", [false, false, true])]
    {
        let broker = windlass::open(&format!("memory:?like={like}")).await.unwrap();
        broker.create_queue("orders").await.unwrap();
        let all = WaitingMessages::new(&broker, "orders").all();
        let emptied = Plan::empty_queue(&broker, "orders", &SourceOptions::default()).await;
        let errors = [all.list().await.err(), all.plan_delete().await.err(), emptied.err()];
        assert!(errors.iter().flatten().all(|error| error.kind() == ErrorKind::Unsupported), "{errors:?}");
        assert_eq!(errors.map(|error| error.is_none()), expected, "{like}");
    }
}

#[tokio::test]
async fn an_edited_dead_letter_keeps_its_id_and_loses_its_record() {
    let (broker, orders, _) = shop();
    let message = Message::new("{}").with_id("a").with_header("coupon", "x").with_header("tenant", "acme");
    settle(&orders, message, Nack::dead_letter("validation")).await;
    let edit = Edit::default().with_body("[]").without_header("coupon").with_header("fixed", true);
    assert_eq!(DeadLetters::new(&broker, "orders").id("a").edit(edit).redrive().await.unwrap().done, 1);
    let [copy] = &orders.messages()[..] else { panic!("one message") };
    assert_eq!((copy.id(), &copy.body()[..], DeadLetter::of(copy)), ("a", &b"[]"[..], None));
    assert_eq!(Vec::from_iter(copy.headers().names()), ["fixed", "tenant"]);
}

#[cfg(feature = "gzip")]
#[tokio::test]
async fn an_edit_of_compressed_json_must_be_json_and_loses_the_label() {
    let (broker, orders, _) = shop();
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut encoder, b"{}").unwrap();
    settle(
        &orders,
        Message::new(encoder.finish().unwrap()).with_content_encoding("gzip"),
        Nack::dead_letter("terminal"),
    )
    .await;
    let with_body = |body| DeadLetters::new(&broker, "orders").all().edit(Edit::default().with_body(body));

    assert_eq!(with_body("{,}").plan_redrive().await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(with_body("{,}").redrive().await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!((orders.messages().len(), orders.dead_letters().len()), (0, 1));

    let plan = with_body("[]").plan_redrive().await.unwrap();
    assert_eq!(
        plan.caveats(),
        ["the edited message will be redriven uncompressed, although the original was compressed"]
    );
    plan.run().await.unwrap();
    assert_eq!(orders.messages()[0].content_encoding(), None);
}

#[cfg(feature = "lz4")]
#[tokio::test]
async fn an_edited_body_loses_a_compression_header_in_any_case() {
    for name in ["content-encoding", "Content-Encoding"] {
        let (broker, orders, _) = shop();
        let message = Message::new(lz4_flex::block::compress_prepend_size(b"[1]")).with_header(name, "lz4");
        settle(&orders, message, Nack::dead_letter("terminal")).await;
        DeadLetters::new(&broker, "orders")
            .all()
            .edit(Edit::default().with_body("[2]"))
            .redrive()
            .await
            .unwrap();
        assert_eq!(orders.messages()[0].payload::<Vec<u8>>().unwrap(), [2], "{name}");
    }
}

#[tokio::test]
async fn a_limit_can_select_the_newest_dead_letters() {
    let (broker, orders, clock) = shop();
    for id in ["a", "b", "c", "d"] {
        settle(&orders, Message::new("").with_id(id), Nack::dead_letter("terminal")).await;
        clock.advance(if id == "b" { HOUR } else { Duration::ZERO }).await;
    }
    let newest = DeadLetters::new(&broker, "orders").newest_first();
    assert_eq!(ids(&newest.clone().limit(3).list().await.unwrap()), ["d", "c", "b"]);
    assert_eq!(newest.limit(2).redrive().await.unwrap().done, 2);
    assert_eq!((ids(&orders.messages()), ids(&orders.dead_letters())), (vec!["c", "d"], vec!["a", "b"]));
}

#[tokio::test]
async fn errors_that_differ_in_a_column_form_one_group_that_keeps_its_types() {
    let (broker, orders, _) = shop();
    let positions = (10..13).map(|column| format!("missing field `item` at line 1 column {column}"));
    let values = (1..7).map(|value| format!("invalid value: -{value}, expected u64 in v2"));
    for error in positions.chain(values).chain(["invalid value: -1, expected u32 in v2".into()]) {
        settle(&orders, Message::new(""), Nack::dead_letter(Cause::new("validation").with_detail(error)))
            .await;
    }
    let letters = DeadLetters::new(&broker, "orders");
    let groups = letters.breakdown().await.unwrap().groups;
    let expected = [
        (6, "invalid value: #, expected u64 in v2"),
        (3, "missing field `item` at line 1 column #"),
        (1, "invalid value: -1, expected u32 in v2"),
    ];
    assert_eq!(
        Vec::from_iter(groups.iter().map(|group| (group.count, group.error.as_deref().unwrap()))),
        expected
    );
    // The last text is from a summary of the last release.
    for (count, error) in expected.into_iter().chain([(7, "invalid value: #, expected # in #")]) {
        assert_eq!(
            letters.clone().error_contains(error).list().await.unwrap().len() as u64,
            count,
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_closed_broker_is_not_healthy() {
    let (broker, ..) = shop();
    broker.close().await.unwrap();
    assert_eq!(broker.health().await, Health::Closed);
}
