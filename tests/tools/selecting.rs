//! Filters, breakdowns and plans of dead letters.

use std::ops::ControlFlow;
use std::time::Duration;

use windlass::Message;
use windlass::clock::{Clock, ControlledClock};
use windlass::dead_letters::{CauseGroup, DeadLetters};
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::message::HeaderValue;
use windlass::source::SourceOptions;

use crate::support::{receive, short_retries};

fn letter(id: impl Into<String>, cause: &str, error: &str) -> Message {
    let record =
        [("windlass-cause", cause), ("windlass-cause-detail", error), ("windlass-origin-queue", "orders")];
    Message::new("{}").with_id(id).with_headers(record.into_iter().collect())
}

/// Returns the dead letters of `orders`, and their queue.
fn with(messages: impl IntoIterator<Item = Message>) -> (DeadLetters, MemoryQueue) {
    let memory = MemoryBroker::new();
    let (_orders, queue) = (memory.queue("orders"), memory.queue("orders.dlq"));
    messages.into_iter().for_each(|message| queue.publish(message));
    (DeadLetters::new(&memory.broker(), "orders"), queue)
}

fn ids(messages: &[Message]) -> String {
    Vec::from_iter(messages.iter().map(Message::id)).join(" ")
}

#[tokio::test]
async fn each_filter_selects_the_same_for_a_list_a_plan_a_redrive_and_a_purge() {
    let messages = [
        letter("a", "retry_exhausted:4", "panic: index 7 is out of bounds").with_header("tenant", "acme"),
        letter("b", "retry_exhausted:4", "timeout:500ms")
            .with_header("tenant", "globex")
            .with_header("shard", 3_i32),
        letter("c", "terminal", "panic: the text of a handler").with_body(&b"\xff a lamp"[..]),
        letter("d", "panic", "").with_header("tenant", "acme").with_header("shard", 4_i32),
    ];
    let header = |all: DeadLetters, (name, value): (&str, &str)| all.header(name, value);
    let cases: [(&dyn Fn(DeadLetters) -> DeadLetters, &str); 13] = [
        (&|all| all.any_of(["panic"], DeadLetters::cause), "a d"),
        (&|all| all.any_of(["pan"], DeadLetters::cause), ""),
        (&|all| all.any_of(["timeout"], DeadLetters::cause), "b"),
        (&|all| all.any_of(["panic"], DeadLetters::error_contains), "a c"),
        (&|all| all.any_of(["index # is", "500ms"], DeadLetters::error_contains), "a b"),
        (&|all| all.any_of(["shard"], DeadLetters::has_header), "b d"),
        (&|all| all.any_of([("tenant", "acm")], header), ""),
        (&|all| all.any_of([("tenant", "acme"), ("tenant", "globex")], header), "a b d"),
        (&|all| all.any_of([("tenant", "acme"), ("shard", "4")], header), "d"),
        (&|all| all.any_of(["lamp"], DeadLetters::body_contains), "c"),
        (&|all| all.any_of(["lamp"], DeadLetters::body_contains).any_of(["panic"], DeadLetters::cause), ""),
        (&|all| all.any_of(["retry_exhausted"], DeadLetters::cause).limit(1), "a"),
        (&|all| all.limit(0), ""),
    ];
    for (select, expected) in cases {
        for redrives in [false, true] {
            let (all, queue) = with(messages.clone());
            let letters = select(all.all());
            assert_eq!(ids(&letters.list().await.unwrap()), expected);
            let planned = letters.plan_redrive().await.unwrap().breakdown().summary;
            assert_eq!(
                if redrives { letters.redrive().await } else { letters.purge().await }.unwrap(),
                planned
            );
            let (mut gone, left) = (messages.to_vec(), ids(&queue.messages()));
            gone.retain(|message| !left.contains(message.id()));
            assert_eq!(ids(&gone), expected);
        }
    }
}

#[tokio::test]
async fn a_list_reaches_all_dead_letters() {
    let hay = (0..11_000).map(|number| letter(number.to_string(), "hay", ""));
    let (letters, _) = with(hay.chain((0..1_000).map(|_| letter("needle", "terminal", ""))));
    assert_eq!(letters.list().await.unwrap().len(), 12_000);
    assert_eq!(letters.cause("terminal").list().await.unwrap().len(), 1_000);
}

#[tokio::test]
async fn a_compressed_body_is_searched_in_its_plain_form() {
    use windlass::codec::{Codec, Lz4, Raw};
    let text = "lamp ".repeat(1_000);
    let (letters, _) = with([Lz4::new(Raw).encode(&bytes::Bytes::from(text.clone())).unwrap()]);
    assert_eq!(letters.body_contains(text).list().await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_panic_is_found_after_the_retries_of_a_consumer_and_of_a_handler() {
    use windlass::backoff::Backoff;
    use windlass::codec::Raw;
    use windlass::handler::WithPolicies;
    use windlass::{Context, HandlerError, QueueConsumer};
    async fn explode(_: bytes::Bytes, _: Context) -> Result<(), HandlerError> {
        panic!("boom")
    }
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let (first, second) = (memory.queue("first"), memory.queue("second"));
    let patient = WithPolicies::new(explode).retry(2, Backoff::new(Duration::from_secs(1)));
    let _plain = QueueConsumer::with_codec(first.source(), Raw, explode)
        .retry_policy(short_retries())
        .start()
        .unwrap();
    let _patient = QueueConsumer::with_codec(second.source(), Raw, patient)
        .retry_policy(short_retries())
        .start()
        .unwrap();
    for queue in [first, second] {
        queue.publish("");
        clock.advance(Duration::from_secs(60)).await;
        let groups =
            DeadLetters::new(&memory.broker(), queue.name()).cause("panic").breakdown().await.unwrap().groups;
        assert_eq!(groups[0].error.as_deref(), Some("panic: boom"));
    }
}

fn describe(group: &CauseGroup) -> (u64, Option<&str>, Option<&str>, bool) {
    (group.count, group.cause.as_deref(), group.error.as_deref(), group.is_rest)
}

#[tokio::test]
async fn a_breakdown_merges_many_similar_errors_and_separates_a_few() {
    let missing = (0..9).map(|number| letter("", "terminal", &format!("order {number} is missing")));
    let refused = [503, 404, 503].map(|status| letter("", "terminal", &format!("status {status}")));
    let (letters, _) = with(missing.chain(refused).chain([Message::new("no record")]));
    let breakdown = letters.breakdown().await.unwrap();
    let expected = [
        (9, Some("terminal"), Some("order # is missing"), false),
        (2, Some("terminal"), Some("status 503"), false),
        (1, None, None, false),
        (1, Some("terminal"), Some("status 404"), false),
    ];
    assert_eq!(Vec::from_iter(breakdown.groups.iter().map(describe)), expected);
    assert_eq!((breakdown.summary.done, breakdown.summary.ended_early), (13, false));
}

#[tokio::test]
async fn a_breakdown_of_countless_errors_and_causes_has_a_bounded_size_and_counts_all() {
    let word =
        |number: u32| String::from_iter(number.to_string().bytes().map(|digit| char::from(digit + 49)));
    let errors = (0..5_000).map(|number| letter("", "terminal", &word(number)));
    let (letters, _) = with(errors.chain((0..5_000).map(|number| letter("", &word(number), ""))));
    let groups = letters.breakdown().await.unwrap().groups;
    assert_eq!((groups.len(), groups.iter().map(|group| group.count).sum()), (2_001, 10_000));
    assert_eq!(
        [describe(&groups[0]), describe(&groups[1])],
        [(4_001, None, None, true), (4_000, Some("terminal"), None, true)]
    );
}

#[tokio::test]
async fn a_plan_leaves_dead_letters_that_arrive_or_age_after_it() {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let (queue, letters) = (memory.queue("orders.dlq"), DeadLetters::new(&memory.broker(), "orders"));
    let add = |id: &str| {
        let now = clock.wall().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
        queue.publish(
            letter(id, "terminal", "").with_header("windlass-dead-lettered-at", HeaderValue::Timestamp(now)),
        );
    };
    ["taken", "planned"].into_iter().for_each(add);
    let plan = letters.newer_than(Duration::from_secs(60)).plan_purge().await.unwrap();
    assert_eq!((plan.breakdown().summary.done, queue.messages().len()), (2, 2));

    let other = queue.source();
    other.ack(receive(&other).await.receipt).await.unwrap();
    other.close().await.unwrap();
    clock.advance(Duration::from_secs(120)).await;
    add("late");
    let run = crate::support::drive(&clock, plan.run()).await.unwrap();
    assert_eq!((run.done, &*ids(&queue.messages())), (1, "late"));
}

#[tokio::test]
async fn a_plan_for_all_dead_letters_does_not_take_those_that_have_replaced_them() {
    let (letters, queue) = with([letter("old", "terminal", "")]);
    let plan = letters.clone().all().plan_purge().await.unwrap();
    letters.redrive().await.unwrap();
    queue.publish(letter("new", "terminal", ""));
    assert_eq!((plan.run().await.unwrap().done, &*ids(&queue.messages())), (0, "new"));
}

#[tokio::test]
async fn a_scan_ends_although_its_dead_letters_keep_returning() {
    for (seconds, expected) in [(u64::from(u32::MAX), (3, false)), (1, (10_006, true))] {
        let (letters, queue) = with(["a", "b", "c"].map(|id| letter(id, "terminal", "")));
        let at = HeaderValue::Timestamp(seconds);
        let again = |message: Message| {
            queue.publish(message.with_header("windlass-dead-lettered-at", at.clone()));
            ControlFlow::Continue(())
        };
        let summary = letters.scan(again).await.unwrap();
        assert_eq!((summary.done, summary.ended_early), expected);
    }
}

#[tokio::test]
async fn a_run_counts_thousands_of_equal_dead_letters_without_an_id() {
    let twins = (0..3_000).map(|_| letter("windlass-unnamed-0", "heartbeat", ""));
    let (letters, _) = with(twins.chain([letter("a", "terminal", "")]));
    let summary = letters.cause("terminal").purge().await.unwrap();
    assert_eq!((summary.done, summary.kept, summary.ended_early), (1, 3_000, false));
}

#[tokio::test]
async fn a_scan_says_if_it_was_stopped_or_could_not_read_all() {
    let (letters, queue) = with(["a", "b", "c"].map(|id| letter(id, "terminal", "")));
    let scan = async |letters: DeadLetters| {
        let summary = letters.scan(|_| ControlFlow::Continue(())).await.unwrap();
        (summary.total, summary.done, summary.ended_early)
    };
    assert_eq!(scan(letters.clone().limit(2)).await, (3, 2, false));
    assert_eq!(scan(letters.clone().until(async {})).await, (3, 1, true));
    assert_eq!(letters.clone().until(async {}).list().await.unwrap().len(), 3);
    let other = queue.source();
    let _held = receive(&other).await;
    other.release().await.unwrap();
    assert_eq!(scan(letters).await, (3, 2, true));
}

#[tokio::test]
async fn a_run_gets_past_any_number_of_other_queues_dead_letters_unless_the_broker_has_moved_them() {
    for (cause, done, ended_early) in [("terminal", 1, false), ("expired", 0, true)] {
        let memory = MemoryBroker::new();
        let (_orders, shared) = (memory.queue("orders"), memory.queue("failures"));
        (0..11_500).for_each(|number| {
            shared
                .publish(letter(number.to_string(), cause, "").with_header("windlass-origin-queue", "mails"))
        });
        shared.publish(letter("ours", "terminal", ""));
        let options = SourceOptions::default().with_dead_letter_queue("failures");
        let summary = DeadLetters::new(&memory.broker(), "orders").options(options).redrive().await.unwrap();
        assert_eq!((summary.done, summary.ended_early), (done, ended_early));
        assert_eq!(shared.stats().ready, 11_501 - done);
    }
}

#[tokio::test]
async fn the_recorded_kind_comes_before_the_published_one_and_splits_no_group() {
    let long = "é".repeat(200);
    let (all, _queue) = with([
        letter("a", "terminal", "declined").with_kind("old").with_header("windlass-cause-kind", "paid"),
        letter("b", "terminal", "declined").with_kind("paid"),
        letter("c", "terminal", "declined").with_kind("created"),
        letter("d", "terminal", "declined").with_kind(""),
        letter("e", "panic", "").with_kind(&long),
        letter("f", "panic", "").with_header("windlass-cause-kind", &*long),
    ]);
    for (kinds, expected) in [(&["paid"][..], "a b"), (&["old", "pai"], ""), (&["created", &long], "c e f")] {
        let letters = all.clone().any_of(kinds.iter().copied(), DeadLetters::kind);
        assert_eq!(ids(&letters.list().await.unwrap()), expected);
    }
    let groups = Vec::from_iter(
        all.breakdown().await.unwrap().groups.into_iter().map(|group| (group.count, group.kinds)),
    );
    assert_eq!(
        groups,
        [(4, vec![("paid".into(), 2), ("created".into(), 1)]), (2, vec![("é".repeat(127), 2)])]
    );
}

#[tokio::test]
async fn a_breakdown_counts_a_bounded_number_of_kinds_exactly() {
    let of_cause = |cause| {
        (0..240).map(move |number| {
            letter("a", &format!("cause {cause}"), "").with_kind((number % 120).to_string())
        })
    };
    let groups = with((0..110).flat_map(of_cause)).0.breakdown().await.unwrap().groups;
    assert!(groups.len() == 110 && groups.iter().all(|group| group.count == 240));
    assert_eq!(groups.iter().map(|group| group.kinds.len()).max(), Some(100));
    let counts = Vec::from_iter(groups.iter().flat_map(|group| &group.kinds).map(|(_, count)| *count));
    assert!(counts.len() <= 10_000 && counts.iter().all(|count| *count == 2));
}
