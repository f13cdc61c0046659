//! Tests of `declare` that hold both in memory and on RabbitMQ.
//!
//! The parent module supplies `connect_twice` and `has_rules_of_4_3`. This file is not a part of `support`, which benchmarks
//! also compile against releases without topologies. The cases share a server, so each has its own prefix for names.

use std::sync::Arc;
use std::time::Duration;

use windlass::dead_letters::DeadLetters;
use windlass::message::{HeaderValue, Route};
use windlass::source::{DeadLetter, Nack, SourceOptions};
use windlass::topology::{BindingSpec, ExchangeSpec, QueueSpec, Topology};
use windlass::{Broker, ErrorKind, Message, MessageSource, Result};

use super::{connect_twice, has_rules_of_4_3};
use crate::support::broker_cases::logged_destination;
use crate::support::{receive, until};

async fn declared(topology: &Topology) -> Broker {
    let (broker, _) = connect_twice().await;
    broker.declare(topology).await.unwrap();
    broker
}

/// Adds a queue and its binding.
fn with_queue(topology: Topology, queue: &str, exchange: &str, key: &str) -> Topology {
    topology.queue(QueueSpec::classic(queue)).binding(BindingSpec::queue(queue, exchange, key))
}

/// Describes a quorum queue to which windlass adds no argument.
fn exact_quorum(name: &str) -> QueueSpec {
    QueueSpec::new(name).argument("x-queue-type", "quorum")
}

fn message(id: &str) -> Message {
    Message::new("{}").with_id(id)
}

/// Returns the ids in a queue, with spaces between them.
async fn ids(broker: &Broker, queue: &str) -> String {
    let messages = broker.browse(queue, 100).await.unwrap();
    Vec::from_iter(messages.iter().map(Message::id)).join(" ")
}

#[track_caller]
pub(crate) fn assert_fails<T>(result: Result<T>, kind: ErrorKind, part: &str) {
    let Err(error) = result else { panic!("no {kind:?} with {part:?}") };
    assert!(
        error.kind() == kind && error.to_string().contains(part),
        "not {kind:?} with {part:?}: {error:?}"
    );
}

/// RabbitMQ's own reason is the source of the error.
#[track_caller]
fn assert_refused(result: Result<()>, reason: &str) {
    let error = result.expect_err(reason);
    let mut causes = std::iter::successors(Some(&error as &dyn std::error::Error), |cause| cause.source());
    assert!(
        error.kind() == ErrorKind::Refused && causes.any(|cause| cause.to_string().contains(reason)),
        "{error:?}"
    );
}

async fn dead_letter_next(source: &Arc<dyn MessageSource>) {
    source.nack(receive(source).await.receipt, Nack::dead_letter("test")).await.unwrap();
}

async fn until_deleted(broker: &Broker, queue: &str) {
    until("the queue is deleted", async || {
        broker.stats(queue).await.is_err_and(|error| error.kind() == ErrorKind::NotFound)
    })
    .await;
}

fn native() -> SourceOptions {
    SourceOptions::default().with_native_dead_letters(true)
}

#[tokio::test]
async fn the_type_of_an_exchange_decides_what_a_key_means() {
    for (kind, expected) in
        [("direct", "a.*"), ("topic", "a.* a.b"), ("fanout", "a.* a.b c"), ("headers", "a.* a.b c")]
    {
        let name = format!("tc-type-{kind}");
        let topology =
            with_queue(Topology::new().exchange(ExchangeSpec::new(&name, kind)), &name, &name, "a.*");
        let broker = declared(&topology).await;
        for key in ["a.*", "a.b", "c"] {
            let error = broker.publish_to(&name, key, message(key)).await.err();
            assert_eq!(
                error.map(|error| error.kind()),
                (!expected.contains(key)).then_some(ErrorKind::Unroutable)
            );
            broker.declare(&topology).await.unwrap();
        }
        assert_eq!(ids(&broker, &name).await, expected, "{kind}");
    }
}

#[tokio::test]
async fn x_match_decides_which_headers_count() {
    let modes = [
        (None, "ab abx"),
        (Some("all"), "ab abx"),
        (Some("any"), "a ab abx"),
        (Some("all-with-x"), "abx"),
        (Some("any-with-x"), "a ab abx x"),
    ];
    for (mode, expected) in modes {
        let name = format!("tc-match-{}", mode.unwrap_or("default"));
        let mut binding =
            BindingSpec::queue(&name, &name, "").argument("a", 1).argument("b", 1).argument("x-c", 1);
        if let Some(mode) = mode {
            binding = binding.argument("x-match", mode);
        }
        let topology =
            Topology::new().exchange(ExchangeSpec::headers(&name)).queue(QueueSpec::classic(&name));
        let broker = declared(&topology.binding(binding)).await;
        let messages: [(_, &[_]); 5] =
            [("none", &[]), ("a", &["a"]), ("ab", &["a", "b"]), ("abx", &["a", "b", "x-c"]), ("x", &["x-c"])];
        for (id, headers) in messages {
            let headers = headers.iter().map(|name| (*name, 1)).collect();
            broker.broadcast(&name, message(id).with_headers(headers)).await.unwrap();
        }
        assert_eq!(ids(&broker, &name).await, expected, "{mode:?}");
    }
}

#[tokio::test]
async fn header_values_match_across_widths_but_not_across_types() {
    use HeaderValue::{Bool, Bytes, F32, F64, I8, I64, Null, U32};

    let name = "tc-values";
    let broker =
        declared(&Topology::new().exchange(ExchangeSpec::headers(name)).queue(QueueSpec::classic(name)))
            .await;
    let pairs = [
        (I64(5), I8(5), true),
        (I8(5), U32(5), true),
        (I64(5), I64(6), false),
        (I64(5), "5".into(), false),
        (I64(1), Bool(true), false),
        (F64(0.5), F32(0.5), true),
        ("pdf".into(), Bytes("pdf".into()), true),
        ("pdf".into(), "PDF".into(), false),
        (Null, I64(5), true),
        (I64(5), Null, false),
    ];
    for (number, (wanted, sent, is_routed)) in pairs.into_iter().enumerate() {
        let header = format!("h{number}");
        let binding = BindingSpec::queue(name, name, "").argument(&header, wanted.clone());
        broker.declare(&Topology::new().binding(binding)).await.unwrap();
        let published = broker.publish_to(name, "", message("m").with_header(header, sent.clone())).await;
        assert_eq!(published.is_ok(), is_routed, "{wanted:?} and {sent:?}: {published:?}");
    }
}

#[tokio::test]
async fn any_of_no_headers_never_matches_and_an_unknown_mode_is_refused() {
    let name = "tc-modes";
    let binding = BindingSpec::queue(name, name, "");
    let topology = Topology::new().exchange(ExchangeSpec::headers(name)).queue(QueueSpec::classic(name));
    let broker = declared(&topology.binding(binding.clone().argument("x-match", "any"))).await;
    assert_fails(broker.publish_to(name, "", "").await, ErrorKind::Unroutable, name);
    let unknown = Topology::new().binding(binding.argument("x-match", "most"));
    assert_fails(broker.declare(&unknown).await, ErrorKind::Refused, name);
}

#[tokio::test]
async fn a_cycle_of_exchanges_gives_each_queue_one_copy() {
    let topology = Topology::new()
        .exchange(ExchangeSpec::fanout("tc-cycle-a"))
        .exchange(ExchangeSpec::topic("tc-cycle-b"))
        .binding(BindingSpec::exchange("tc-cycle-a", "tc-cycle-a", ""))
        .binding(BindingSpec::exchange("tc-cycle-b", "tc-cycle-a", ""))
        .binding(BindingSpec::exchange("tc-cycle-a", "tc-cycle-b", "#"));
    let topology = with_queue(topology, "tc-cycle-all", "tc-cycle-a", "");
    let topology = with_queue(topology, "tc-cycle-all", "tc-cycle-b", "#");
    let broker = declared(&with_queue(topology, "tc-cycle-paid", "tc-cycle-b", "paid")).await;
    for key in ["new", "paid"] {
        broker.publish_to("tc-cycle-a", key, message(key)).await.unwrap();
    }
    assert_eq!(ids(&broker, "tc-cycle-all").await, "new paid");
    let paid = broker.browse("tc-cycle-paid", 9).await.unwrap();
    assert_eq!(Vec::from_iter(paid.iter().map(Message::route)), [Some(&Route::new("tc-cycle-a", "paid"))]);
}

#[tokio::test]
async fn an_alternate_exchange_gets_what_no_binding_matches() {
    let topology = Topology::new()
        .exchange(ExchangeSpec::direct("tc-alt").argument("alternate-exchange", "tc-alt-rest"))
        .exchange(ExchangeSpec::topic("tc-alt-rest").argument("alternate-exchange", "tc-alt"))
        .exchange(ExchangeSpec::fanout("tc-alt-empty").argument("alternate-exchange", "tc-alt-missing"))
        .binding(BindingSpec::exchange("tc-alt-empty", "tc-alt", "nowhere"));
    let topology = with_queue(topology, "tc-alt", "tc-alt", "known");
    let broker = declared(&with_queue(topology, "tc-alt-rest", "tc-alt-rest", "*")).await;
    for key in ["known", "other"] {
        broker.publish_to("tc-alt", key, message(key)).await.unwrap();
    }
    for key in ["nowhere", "two.words"] {
        assert_fails(broker.publish_to("tc-alt", key, "").await, ErrorKind::Unroutable, key);
    }
    assert_eq!(ids(&broker, "tc-alt").await, "known");
    assert_eq!(ids(&broker, "tc-alt-rest").await, "other");
}

#[tokio::test]
async fn an_internal_exchange_takes_messages_only_from_other_exchanges() {
    let topology = Topology::new()
        .exchange(ExchangeSpec::fanout("tc-outer"))
        .exchange(ExchangeSpec::fanout("tc-inner").internal(true))
        .binding(BindingSpec::exchange("tc-inner", "tc-outer", ""));
    let broker = declared(&with_queue(topology, "tc-inner", "tc-inner", "")).await;
    assert_fails(broker.publish_to("tc-inner", "", "").await, ErrorKind::Refused, "");
    assert_fails(broker.broadcast("tc-inner", "").await, ErrorKind::Refused, "");
    broker.publish_to("tc-outer", "", message("a")).await.unwrap();
    assert_eq!(ids(&broker, "tc-inner").await, "a");
}

#[tokio::test]
async fn the_standard_exchanges_exist_and_their_prefix_is_reserved() {
    let broker = declared(&with_queue(Topology::new(), "tc-amq", "amq.topic", "tc-amq.*")).await;
    broker.publish_to("amq.topic", "tc-amq.a", message("a")).await.unwrap();
    assert_eq!(ids(&broker, "tc-amq").await, "a");
    for kind in ["direct", "fanout", "topic", "headers"] {
        broker
            .declare(&Topology::new().exchange(ExchangeSpec::new(format!("amq.{kind}"), kind)))
            .await
            .unwrap();
    }
    for name in ["amq.match", "amq.new"] {
        assert_fails(
            broker.declare(&Topology::new().exchange(ExchangeSpec::topic(name))).await,
            ErrorKind::Refused,
            name,
        );
    }
}

#[tokio::test]
async fn a_conflict_with_an_exchange_names_both_values() {
    let existing = ExchangeSpec::direct("tc-conflict");
    let broker = declared(&Topology::new().exchange(existing.clone())).await;
    for (spec, part) in [
        (ExchangeSpec::topic("tc-conflict"), r#"`type` is "direct" on the broker, but "topic""#),
        (existing.clone().durable(false), "`durable` is true on the broker, but false"),
        (existing.clone().auto_delete(true), "`auto_delete` is false on the broker, but true"),
        (existing.clone().internal(true), "`internal` is false on the broker, but true"),
        (
            existing.clone().argument("alternate-exchange", "b"),
            r#"`alternate-exchange` is not set on the broker, but "b""#,
        ),
    ] {
        let text = format!("{spec} already exists with different settings: {part}");
        assert_fails(broker.declare(&Topology::new().exchange(spec)).await, ErrorKind::Refused, &text);
    }
    broker.declare(&Topology::new().exchange(existing.argument("team", "shop"))).await.unwrap();
}

#[tokio::test]
async fn a_conflict_with_a_queue_names_both_values() {
    let existing = QueueSpec::classic("tc-conflict").argument("x-max-length", 5);
    let broker = declared(&Topology::new().queue(existing.clone())).await;
    for (spec, part) in [
        (QueueSpec::classic("tc-conflict"), "`x-max-length` is 5 on the broker, but not set"),
        (existing.clone().argument("x-max-length", 6), "`x-max-length` is 5 on the broker, but 6"),
        (existing.clone().argument("x-max-priority", 3), "`x-max-priority` is not set on the broker, but 3"),
        (
            existing.clone().argument("x-queue-type", "quorum"),
            r#"`x-queue-type` is "classic" on the broker, but "quorum""#,
        ),
        (existing.auto_delete(true), "`auto_delete` is false on the broker, but true"),
    ] {
        let text = format!("{spec} already exists with different settings: {part}");
        assert_fails(broker.declare(&Topology::new().queue(spec)).await, ErrorKind::Refused, &text);
    }
    let equivalent =
        QueueSpec::classic("tc-conflict").argument("x-max-length", 5_i64).argument("team", "shop");
    broker.declare(&Topology::new().queue(equivalent)).await.unwrap();
}

#[tokio::test]
async fn a_topic_binding_has_at_most_two_hash_wildcards() {
    let exchanges =
        Topology::new().exchange(ExchangeSpec::topic("tc-hash")).exchange(ExchangeSpec::direct("tc-plain"));
    let broker = declared(&with_queue(exchanges, "tc-hash", "tc-plain", "#.#.#")).await;
    for key in ["#.#", "#.a.#", "#.#.##", "#.#.a#"] {
        broker.bind("tc-hash", "tc-hash", key).await.unwrap();
    }
    if !has_rules_of_4_3().await {
        return;
    }
    for key in ["#.#.#", "#.a.#.*.#"] {
        assert_refused(broker.bind("tc-hash", "tc-hash", key).await, "at most 2");
        for binding in [
            BindingSpec::queue("tc-hash", "amq.topic", key),
            BindingSpec::exchange("tc-plain", "tc-hash", key),
        ] {
            assert_refused(broker.declare(&Topology::new().binding(binding)).await, "at most 2");
        }
    }
}

#[tokio::test]
async fn an_argument_that_its_queue_cannot_have_is_refused() {
    let ten_years = Duration::from_hours(10 * 365 * 24);
    let limited = QueueSpec::classic("tc-values")
        .dead_letter_exchange("")
        .dead_letter_routing_key("tc-values.dlq")
        .max_priority(255)
        .message_ttl(ten_years)
        .max_length(usize::MAX)
        .max_length_bytes(0)
        .expires(ten_years);
    let broker = declared(&Topology::new().queue(limited)).await;
    if !has_rules_of_4_3().await {
        return;
    }
    let classic = || QueueSpec::classic("tc-values-refused");
    for (queue, name) in [
        (QueueSpec::quorum("tc-values-refused").max_priority(5), "x-max-priority"),
        (classic().argument("x-delivery-limit", 5), "x-delivery-limit"),
        (classic().dead_letter_routing_key("dead"), "x-dead-letter-routing-key"),
        (classic().expires(Duration::ZERO), "x-expires"),
        (classic().message_ttl(ten_years + Duration::from_millis(1)), "x-message-ttl"),
        (classic().argument("x-message-ttl", "60000"), "x-message-ttl"),
        (classic().argument("x-message-ttl", 60_000.0), "x-message-ttl"),
        (classic().argument("x-max-length", -1), "x-max-length"),
        (classic().argument("x-max-priority", 256), "x-max-priority"),
        (classic().argument("x-overflow", "reject"), "x-overflow"),
        (classic().argument("x-single-active-consumer", "true"), "x-single-active-consumer"),
        (classic().argument("x-dead-letter-exchange", 1), "x-dead-letter-exchange"),
    ] {
        assert_refused(broker.declare(&Topology::new().queue(queue)).await, name);
    }
}

#[tokio::test]
async fn the_objects_of_other_calls_have_settings_too() {
    let (broker, _) = connect_twice().await;
    broker.create_queue("tc-own").await.unwrap();
    broker.bind("tc-own", "tc-own-bound", "#").await.unwrap();
    let _subscriber = broker.subscribe("tc-own-topic").await.unwrap();
    let other = Topology::new().queue(exact_quorum("tc-own.dlq").argument("x-overflow", "reject-publish"));
    assert_fails(broker.declare(&other).await, ErrorKind::Refused, "`x-delivery-limit` is 1000000");
    let [queue, dead_letters] = ["tc-own", "tc-own.dlq"]
        .map(|name| exact_quorum(name).delivery_limit(1_000_000).argument("x-overflow", "reject-publish"));
    let other = Topology::new().queue(queue.clone());
    assert_fails(broker.declare(&other).await, ErrorKind::Refused, "`x-dead-letter-exchange`");
    let queue = queue
        .argument("x-dead-letter-exchange", "")
        .argument("x-dead-letter-routing-key", "tc-own.dlq")
        .argument("x-dead-letter-strategy", "at-least-once");
    broker.declare(&Topology::new().queue(queue).queue(dead_letters)).await.unwrap();
    for (name, kind) in [("tc-own-bound", "topic"), ("tc-own-topic", "fanout")] {
        let other = Topology::new().exchange(ExchangeSpec::direct(name));
        assert_fails(broker.declare(&other).await, ErrorKind::Refused, &format!("`type` is {kind:?}"));
        broker.declare(&Topology::new().exchange(ExchangeSpec::new(name, kind))).await.unwrap();
    }
}

#[tokio::test]
async fn the_service_and_the_topology_of_the_readme_share_a_queue_in_either_order() {
    let (service, announcer) = connect_twice().await;
    for (queue, is_service_first) in [("tc-readme-a", true), ("tc-readme-b", false)] {
        let topology = Topology::new()
            .exchange(ExchangeSpec::topic(queue))
            .queue(QueueSpec::quorum(queue))
            .bind(queue, queue, "order.*");
        for is_service in [is_service_first, !is_service_first, is_service_first] {
            if is_service {
                service.create_queue(queue).await.unwrap();
            } else {
                announcer.declare(&topology).await.unwrap();
            }
        }
        announcer.publish_to(queue, "order.paid", message("paid")).await.unwrap();
        assert_eq!(receive(&service.source(queue).await.unwrap()).await.message.id(), "paid");
    }
}

#[tokio::test]
async fn a_message_that_expires_in_a_declared_quorum_queue_becomes_a_dead_letter() {
    let broker = declared(&Topology::new().queue(QueueSpec::quorum("tc-expiring"))).await;
    broker.publish("tc-expiring", message("late").with_expiration(Duration::from_millis(1))).await.unwrap();
    until("the message is a dead letter", async || ids(&broker, "tc-expiring.dlq").await == "late").await;
}

#[tokio::test]
async fn an_existing_quorum_queue_may_lack_the_defaults_but_no_chosen_setting() {
    let declare = async |broker: &Broker, queue| broker.declare(&Topology::new().queue(queue)).await;
    let (broker, other) = connect_twice().await;
    for existing in [exact_quorum("tc-lacks-all"), exact_quorum("tc-lacks-some").delivery_limit(1_000_000)] {
        declare(&other, existing.clone()).await.unwrap();
        let queue = QueueSpec::quorum(existing.name());
        declare(&broker, queue.clone()).await.unwrap();
        assert_fails(broker.stats(&format!("{}.dlq", queue.name())).await, ErrorKind::NotFound, "");
        let refused = declare(&broker, queue.delivery_limit(5)).await;
        assert_fails(refused, ErrorKind::Refused, "but 5 in the topology");
        declare(&other, existing).await.unwrap();
    }
    declare(&other, QueueSpec::quorum("tc-lacks-none")).await.unwrap();
    let single = QueueSpec::quorum("tc-lacks-none").argument("x-single-active-consumer", true);
    assert_fails(declare(&broker, single).await, ErrorKind::Refused, "`x-single-active-consumer` is not set");
}

#[tokio::test]
async fn a_topology_can_describe_the_dead_letter_queue_of_a_quorum_queue() {
    declared(&Topology::new().queue(QueueSpec::quorum("tc-both")).queue(QueueSpec::classic("tc-both.dlq")))
        .await;
}

#[tokio::test]
async fn create_queue_and_bind_leave_declared_settings_alone() {
    let topology =
        Topology::new().exchange(ExchangeSpec::direct("tc-kept")).queue(QueueSpec::classic("tc-kept"));
    let broker = declared(&topology).await;
    broker.create_queue("tc-kept").await.unwrap();
    broker.bind("tc-kept", "tc-kept", "*").await.unwrap();
    broker.declare(&topology).await.unwrap();
    assert_eq!(broker.stats("tc-kept.dlq").await.unwrap().ready, 0);
}

#[tokio::test]
async fn a_binding_names_its_missing_end() {
    let broker = declared(
        &Topology::new().exchange(ExchangeSpec::direct("tc-end")).queue(QueueSpec::classic("tc-end")),
    )
    .await;
    for (binding, part) in [
        (BindingSpec::queue("tc-absent", "tc-end", ""), r#"queue "tc-absent""#),
        (BindingSpec::queue("tc-end", "tc-absent", ""), r#"exchange "tc-absent""#),
        (BindingSpec::exchange("tc-absent", "tc-end", ""), r#"exchange "tc-absent""#),
    ] {
        assert_fails(broker.declare(&Topology::new().binding(binding)).await, ErrorKind::NotFound, part);
    }
}

#[tokio::test]
async fn unbind_removes_the_bindings_with_its_key_whatever_their_arguments_are() {
    let name = "tc-unbind";
    let topology = Topology::new()
        .exchange(ExchangeSpec::headers(name))
        .queue(QueueSpec::classic(name))
        .binding(BindingSpec::queue(name, name, "").argument("format", "pdf"))
        .binding(BindingSpec::queue(name, name, "").argument("format", "zip"))
        .binding(BindingSpec::queue(name, name, "other").argument("format", "csv"));
    let broker = declared(&topology).await;
    for _ in 0..2 {
        for format in ["pdf", "zip", "csv"] {
            broker.broadcast(name, message(format).with_header("format", format)).await.unwrap();
        }
        broker.unbind(name, name, "").await.unwrap();
    }
    assert_eq!(ids(&broker, name).await, "pdf zip csv csv");
}

#[tokio::test]
async fn a_subscriber_gets_every_message_or_is_refused() {
    for kind in ["fanout", "topic", "headers"] {
        let name = format!("tc-subscribed-{kind}");
        let broker = declared(&Topology::new().exchange(ExchangeSpec::new(&name, kind).durable(false))).await;
        let source = broker.subscribe(&name).await.unwrap();
        broker.publish_to(&name, "any.key", message("a").with_header("h", 1)).await.unwrap();
        broker.broadcast(&name, message("b")).await.unwrap();
        for id in ["a", "b"] {
            let delivery = receive(&source).await;
            assert_eq!(delivery.message.id(), id);
            source.ack(delivery.receipt).await.unwrap();
        }
    }
    let broker = declared(&Topology::new().exchange(ExchangeSpec::direct("tc-subscribed"))).await;
    assert_fails(broker.subscribe("tc-subscribed").await, ErrorKind::Unsupported, "`claim`");
}

#[tokio::test]
async fn an_exclusive_queue_has_one_source_and_ends_with_it() {
    let name = "tc-exclusive";
    let topology = Topology::new()
        .exchange(ExchangeSpec::fanout(name))
        .queue(QueueSpec::exclusive(name))
        .binding(BindingSpec::queue(name, name, ""));
    let (broker, other) = connect_twice().await;
    broker.declare(&topology).await.unwrap();
    other.publish_to(name, "", message("early")).await.unwrap();
    assert_fails(other.declare(&topology).await, ErrorKind::AlreadyClaimed, name);
    assert_fails(other.source(name).await, ErrorKind::AlreadyClaimed, name);
    assert_fails(broker.claim(name).await, ErrorKind::AlreadyClaimed, name);

    let source = broker.source(name).await.unwrap();
    broker.declare(&topology).await.unwrap();
    assert_fails(broker.source(name).await, ErrorKind::AlreadyClaimed, name);
    assert_eq!(receive(&source).await.message.id(), "early");

    source.close().await.unwrap();
    until_deleted(&other, name).await;
    assert_fails(other.publish_to(name, "", "").await, ErrorKind::Unroutable, name);
    assert_fails(broker.source(name).await, ErrorKind::NotFound, name);
    other.declare(&topology).await.unwrap();
}

#[tokio::test]
async fn an_exclusive_queue_without_a_source_ends_with_its_connection() {
    let (broker, other) = connect_twice().await;
    broker.declare(&Topology::new().queue(QueueSpec::exclusive("tc-unopened"))).await.unwrap();
    broker.close().await.unwrap();
    until_deleted(&other, "tc-unopened").await;
}

#[tokio::test]
async fn a_shared_queue_cannot_become_exclusive() {
    let broker = declared(&Topology::new().queue(QueueSpec::classic("tc-shared"))).await;
    let exclusive = Topology::new().queue(QueueSpec::exclusive("tc-shared"));
    assert_fails(broker.declare(&exclusive).await, ErrorKind::AlreadyClaimed, "tc-shared");
    broker.source("tc-shared").await.unwrap().close().await.unwrap();
    broker.stats("tc-shared").await.unwrap();
}

#[tokio::test]
async fn the_dead_letter_queue_appears_with_the_first_dead_letter() {
    for (spec, dead_letters) in
        [(QueueSpec::classic("tc-late"), "tc-late.dlq"), (QueueSpec::temporary("tc-stem"), "tc-stem.dlq")]
    {
        let broker = declared(&Topology::new().queue(spec.clone())).await;
        let source = broker.source(spec.name()).await.unwrap();
        broker.publish(spec.name(), message("a")).await.unwrap();
        assert_fails(broker.stats(dead_letters).await, ErrorKind::NotFound, dead_letters);
        dead_letter_next(&source).await;
        source.close().await.unwrap();
        assert_eq!(ids(&broker, dead_letters).await, "a");
    }
}

#[tokio::test]
async fn a_native_dead_letter_keeps_its_key_and_is_not_lost_without_a_binding() {
    let topology = Topology::new()
        .exchange(ExchangeSpec::fanout("tc-native"))
        .exchange(ExchangeSpec::direct("tc-native-dlx"))
        .queue(QueueSpec::classic("tc-native").argument("x-dead-letter-exchange", "tc-native-dlx"))
        .binding(BindingSpec::queue("tc-native", "tc-native", ""));
    let topology = with_queue(topology, "tc-native-dead", "tc-native-dlx", "bound");
    let broker = declared(&with_queue(topology, "tc-native-dead", "tc-native-dlx", "tc-native")).await;
    let source = broker.source_with("tc-native", &native()).await.unwrap();
    for key in ["bound", "unbound"] {
        broker.publish_to("tc-native", key, message(key)).await.unwrap();
        dead_letter_next(&source).await;
    }
    broker.publish("tc-native", message("plain")).await.unwrap();
    dead_letter_next(&source).await;
    source.close().await.unwrap();
    assert_eq!(ids(&broker, "tc-native.dlq").await, "unbound");
    let letters = broker.browse("tc-native-dead", 9).await.unwrap();
    assert_eq!(Vec::from_iter(letters.iter().map(Message::id)), ["bound", "plain"]);
    assert_eq!(DeadLetter::of(&letters[0]).unwrap().cause.code(), "test");

    let options = native().with_dead_letter_queue("tc-native-dead");
    DeadLetters::new(&broker, "tc-native").options(options).redrive().await.unwrap();
    let redriven = broker.browse("tc-native", 9).await.unwrap();
    let bound = redriven.iter().find(|message| message.id() == "bound").unwrap();
    assert_eq!(bound.route(), Some(&Route::new("tc-native", "bound")));
}

#[tokio::test]
async fn the_log_names_the_exchange_of_a_native_dead_letter_or_the_queue_that_has_replaced_it() {
    let topology = Topology::new()
        .exchange(ExchangeSpec::fanout("tc-logged"))
        .exchange(ExchangeSpec::direct("tc-logged-dlx"))
        .queue(QueueSpec::classic("tc-logged").argument("x-dead-letter-exchange", "tc-logged-dlx"))
        .binding(BindingSpec::queue("tc-logged", "tc-logged", ""));
    let broker = declared(&with_queue(topology, "tc-logged-dead", "tc-logged-dlx", "bound")).await;
    let source = broker.source_with("tc-logged", &native()).await.unwrap();
    for (key, expected) in [
        ("unbound", r#"dead_letter_queue="tc-logged.dlq""#),
        ("bound", r#"dead_letter_exchange="tc-logged-dlx""#),
    ] {
        broker.publish_to("tc-logged", key, message(key)).await.unwrap();
        assert_eq!(logged_destination(&source).await, expected);
    }
}

#[tokio::test]
async fn a_dead_letter_follows_the_arguments_of_its_queue_unless_a_queue_is_chosen() {
    for (name, exchange, options, suffix) in [
        ("tc-rule-key", "amq.direct", native(), "-dead"),
        ("tc-rule-default", "", native(), "-dead"),
        ("tc-rule-missing", "tc-absent", native(), ".dlq"),
        ("tc-rule-chosen", "tc-absent", native().with_dead_letter_queue("tc-rule-chosen-dead"), "-dead"),
        ("tc-rule-usual", "amq.direct", SourceOptions::default(), "-dead"),
        ("tc-rule-usual-default", "", SourceOptions::default(), "-dead"),
        ("tc-rule-usual-missing", "tc-absent", SourceOptions::default(), ".dlq"),
        (
            "tc-rule-off",
            "amq.direct",
            SourceOptions::default().with_dead_letter_queue("tc-rule-off-own"),
            "-own",
        ),
    ] {
        let dead = format!("{name}-dead");
        let queue = QueueSpec::classic(name)
            .argument("x-dead-letter-exchange", exchange)
            .argument("x-dead-letter-routing-key", &dead);
        let topology = Topology::new().queue(queue).queue(QueueSpec::classic(format!("{name}-own")));
        let broker = declared(&with_queue(topology, &dead, "amq.direct", &dead)).await;
        let source = broker.source_with(name, &options).await.unwrap();
        broker.publish(name, message("a")).await.unwrap();
        dead_letter_next(&source).await;
        source.close().await.unwrap();
        assert_eq!(ids(&broker, &format!("{name}{suffix}")).await, "a", "{name}");
    }
}

/// Returns a queue that gets the keys `build.*` of the exchange with its name, and dead-letters to `<name>-failed`.
fn with_dead_letter_exchange(name: &str, kind: &str) -> Topology {
    let failed = format!("{name}-failed");
    Topology::new()
        .exchange(ExchangeSpec::topic(name))
        .exchange(ExchangeSpec::new(&failed, kind))
        .queue(QueueSpec::classic(name).argument("x-dead-letter-exchange", failed))
        .binding(BindingSpec::queue(name, name, "build.*"))
}

#[tokio::test]
async fn a_dead_letter_is_parked_where_the_topology_says_and_the_tools_find_it() {
    let topology = with_dead_letter_exchange("tc-builds", "direct");
    let topology = with_queue(topology, "tc-builds-parked", "tc-builds-failed", "build.linux");
    let broker =
        declared(&with_queue(topology, "tc-builds-foreign", "tc-builds-failed", "deploy.linux")).await;
    let source = broker.source("tc-builds").await.unwrap();
    for key in ["build.linux", "build.unbound"] {
        broker.publish_to("tc-builds", key, message(key)).await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::retry("test")).await.unwrap();
        dead_letter_next(&source).await;
    }
    source.close().await.unwrap();
    assert_eq!(ids(&broker, "tc-builds-parked").await, "build.linux");
    assert_eq!(ids(&broker, "tc-builds.dlq").await, "build.unbound");

    let letters = DeadLetters::new(&broker, "tc-builds");
    let [letter] = &letters.list().await.unwrap()[..] else { panic!("not one dead letter") };
    assert_eq!(DeadLetter::of(letter).unwrap().cause.code(), "test");
    assert_eq!(letter.route(), Some(&Route::new("tc-builds", "build.linux")));
    assert_eq!(letters.redrive().await.unwrap().done, 1);
    assert_eq!(ids(&broker, "tc-builds").await, "build.linux");
}

#[tokio::test]
async fn a_dead_letter_avoids_an_exchange_that_leads_back_to_its_queue() {
    let delay_queue = |name: &str, exchange: &str| {
        QueueSpec::classic(format!("{name}-next")).argument("x-dead-letter-exchange", exchange)
    };
    let by_name = delay_queue("tc-loop-name", "").argument("x-dead-letter-routing-key", "tc-loop-name");
    for (name, next, options) in [
        ("tc-loop-direct", None, SourceOptions::default()),
        ("tc-loop-key", Some(delay_queue("tc-loop-key", "tc-loop-key")), SourceOptions::default()),
        ("tc-loop-name", Some(by_name), SourceOptions::default()),
        ("tc-loop-native", Some(delay_queue("tc-loop-native", "tc-loop-native")), native()),
    ] {
        let failed = format!("{name}-failed");
        let topology =
            with_queue(with_dead_letter_exchange(name, "fanout"), &format!("{name}-audit"), &failed, "");
        let topology = match next {
            Some(next) => topology
                .binding(BindingSpec::queue(next.name(), &failed, ""))
                .queue(next.argument("x-message-ttl", 5_000)),
            None => topology.binding(BindingSpec::queue(name, &failed, "")),
        };
        let broker = declared(&topology).await;
        let source = broker.source_with(name, &options).await.unwrap();
        broker.publish_to(name, "build.linux", message("a")).await.unwrap();
        assert_eq!(logged_destination(&source).await, format!(r#"dead_letter_queue="{name}.dlq""#));
        assert_eq!(DeadLetters::new(&broker, name).options(options).list().await.unwrap().len(), 1, "{name}");
    }
}

#[tokio::test]
async fn a_dead_letter_and_the_tools_avoid_a_delay_queue_that_would_drop_it() {
    // The first delay queue returns only the keys `build.*`, and the second one none.
    for (name, exchange) in [("tc-delay-loop", "tc-delay-loop"), ("tc-delay-end", "tc-delay-nowhere")] {
        let delay = format!("{name}-delay");
        let spec = QueueSpec::classic(&delay)
            .argument("x-dead-letter-exchange", exchange)
            .argument("x-message-ttl", 600_000);
        let topology = with_dead_letter_exchange(name, "fanout")
            .exchange(ExchangeSpec::topic("tc-delay-nowhere"))
            .queue(spec)
            .binding(BindingSpec::queue(&delay, format!("{name}-failed"), ""));
        let broker = declared(&topology).await;
        broker.publish(&delay, message("retry")).await.unwrap();
        let source = broker.source(name).await.unwrap();
        broker.publish(name, message("letter")).await.unwrap();
        dead_letter_next(&source).await;
        source.close().await.unwrap();

        assert_eq!(ids(&broker, &format!("{name}.dlq")).await, "letter");
        let listed = DeadLetters::new(&broker, name).list().await.unwrap();
        assert_eq!(Vec::from_iter(listed.iter().map(Message::id)), ["letter"], "{name}");
        assert_eq!(ids(&broker, &delay).await, "retry");
    }
}

#[tokio::test]
async fn a_redrive_finds_the_queue_that_the_arguments_name() {
    let queue = QueueSpec::classic("tc-redrive")
        .argument("x-dead-letter-exchange", "")
        .argument("x-dead-letter-routing-key", "tc-redrive-dead");
    let broker = declared(&Topology::new().queue(queue).queue(QueueSpec::classic("tc-redrive-dead"))).await;
    let source = broker.source_with("tc-redrive", &native()).await.unwrap();
    broker.publish("tc-redrive", message("a")).await.unwrap();
    dead_letter_next(&source).await;
    source.close().await.unwrap();
    DeadLetters::new(&broker, "tc-redrive").options(native()).redrive().await.unwrap();
    assert_eq!(ids(&broker, "tc-redrive").await, "a");
}

#[tokio::test]
async fn a_source_refuses_a_queue_whose_dead_letters_have_no_destination() {
    let stream = QueueSpec::new("tc-stream").argument("x-queue-type", "stream");
    let broker = declared(&Topology::new().queue(QueueSpec::classic("tc-no-rule")).queue(stream)).await;
    assert_fails(
        broker.source_with("tc-no-rule", &native()).await,
        ErrorKind::Invalid,
        "`dead_letter_queue`",
    );
    assert_fails(broker.source("tc-stream").await, ErrorKind::Unsupported, "is a stream");
}

#[cfg(feature = "rabbitmq")]
#[tokio::test]
async fn a_request_keeps_its_properties_as_a_retry_and_a_dead_letter() {
    use windlass::rabbitmq::Properties;

    let broker = declared(&with_queue(Topology::new(), "rpc", "amq.direct", "rpc.call")).await;
    let request = message("a").with_metadata(Properties::default().with_reply_to("answers"));
    broker.publish_to("amq.direct", "rpc.call", request).await.unwrap();
    let source = broker.source("rpc").await.unwrap();
    for nack in [Nack::retry_after(std::time::Duration::ZERO, "test"), Nack::dead_letter("test")] {
        let delivery = receive(&source).await;
        let properties = delivery.message.metadata::<Properties>().unwrap();
        assert_eq!((properties.reply_to.as_deref(), &*properties.routing_key), (Some("answers"), "rpc.call"));
        source.nack(delivery.receipt, nack).await.unwrap();
    }
    let letters = broker.browse("rpc.dlq", 1).await.unwrap();
    assert_eq!(letters[0].metadata::<Properties>().unwrap().reply_to.as_deref(), Some("answers"));
}

#[tokio::test]
async fn a_subscriber_of_a_standard_exchange_keeps_its_dead_letters() {
    let (broker, _) = connect_twice().await;
    let source = broker.subscribe("amq.topic").await.unwrap();
    broker.publish_to("amq.topic", "sensor.7", message("a")).await.unwrap();
    dead_letter_next(&source).await;
    assert_eq!(ids(&broker, "amq-topic.dlq").await, "a");
}

#[tokio::test]
async fn an_event_needs_no_listener_on_an_auto_delete_exchange() {
    let exchange = Topology::new().exchange(ExchangeSpec::fanout("tc-left").auto_delete(true));
    let broker = declared(&with_queue(exchange, "tc-left", "tc-left", "")).await;
    broker.delete_queue("tc-left").await.unwrap();
    broker.broadcast_to("tc-left", "key", "{}").await.unwrap();
    assert_fails(broker.publish_to("tc-left", "key", "{}").await, ErrorKind::Unroutable, "no queue");
}
