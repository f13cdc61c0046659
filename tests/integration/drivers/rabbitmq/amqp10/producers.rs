//! Replays the messages of other frameworks on RabbitMQ, and reads them with both drivers.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::TryStreamExt;
use lapin::BasicProperties;
use lapin::options::{BasicGetOptions, BasicRejectOptions};
use lapin::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};
use windlass::consumer::RetryPolicy;
use windlass::dead_letters::DeadLetters;
use windlass::message::Route;
use windlass::source::{DeadLetter, Nack, SourceOptions};
use windlass::transfer::Transfer;
use windlass::{Broker, Message, Router};

use crate::foreign::{Foreign, one_warning, redrive_one, reject_next, text};
use crate::shared::brokers;
use crate::support::producers::{call, cancelled, captured, created, router};
use crate::support::rabbit::QueueType;
use crate::support::rabbit::stored::take;
use crate::support::stored::nack_next;
use crate::support::{Logs, bounded, log_to, receive, until, until_some};

fn to_value(json: &Value) -> AMQPValue {
    match json {
        Value::Null => AMQPValue::Void,
        Value::Bool(value) => (*value).into(),
        Value::Number(number) => AMQPValue::LongLongInt(number.as_i64().unwrap()),
        Value::String(value) => text(value),
        Value::Array(list) => AMQPValue::FieldArray(Vec::from_iter(list.iter().map(to_value)).into()),
        Value::Object(_) => AMQPValue::FieldTable(to_table(json)),
    }
}

/// Leaves out the headers that the broker has added.
fn to_table(json: &Value) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in json.as_object().unwrap().iter().filter(|(name, _)| !name.contains("-death")) {
        table.insert(name.as_str().into(), to_value(value));
    }
    table
}

async fn replay(foreign: &Foreign, sent: &Value, exchange: &str, key: &str) {
    let mut properties = BasicProperties::default().with_headers(to_table(&sent["headers"]));
    if let Some(text) = sent["properties"]["content_type"].as_str() {
        properties = properties.with_content_type(text.into());
    }
    if let Some(text) = sent["properties"]["content_encoding"].as_str() {
        properties = properties.with_content_encoding(text.into());
    }
    let body = match sent["body"].as_str() {
        Some(body) => body.into(),
        None => STANDARD.decode(sent["body_base64"].as_str().unwrap()).unwrap(),
    };
    let channel = foreign.raw.channel().await;
    channel.confirm_select(Default::default()).await.unwrap();
    let published = channel.basic_publish(exchange.into(), key.into(), Default::default(), &body, properties);
    assert!(published.await.unwrap().await.unwrap().is_ack());
}

async fn ack_next(broker: &Broker, queue: &str) -> Message {
    let source = broker.source(queue).await.unwrap();
    let delivery = receive(&source).await;
    source.ack(delivery.receipt).await.unwrap();
    source.close().await.unwrap();
    delivery.message
}

fn by_key() -> Router<(), String> {
    Router::by_routing_key().route("order.created", created).route("order.cancelled", cancelled)
}

#[tokio::test]
async fn each_producer_reaches_its_handler_also_after_a_retry() {
    let (foreign, _) = Foreign::connect().await;
    for broker in brokers().await {
        broker.create_queue("orders").await.unwrap();
        let source = broker.source("orders").await.unwrap();
        for (producer, name) in [
            ("spring", "cancelled"),
            ("spring", "forwarded"),
            ("masstransit", "cancelled"),
            ("symfony", "cancelled"),
            ("nestjs", "cancelled"),
            ("celery", "cancelled_kwargs"),
        ] {
            replay(&foreign, &captured(producer, name), "", "orders").await;
            for nack in [Nack::retry("test"), Nack::dead_letter("test")] {
                let delivery = receive(&source).await;
                assert_eq!(call(router(producer), delivery.message).await, "cancelled 8", "{producer}");
                source.nack(delivery.receipt, nack).await.unwrap();
            }
        }
        source.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_batch_from_spring_is_named_and_never_ignored() {
    let (foreign, broker) = Foreign::connect().await;
    broker.create_queue("orders").await.unwrap();
    replay(&foreign, &captured("spring", "batch"), "", "orders").await;
    let batch = ack_next(&broker, "orders").await;
    assert_eq!(windlass::codec::SchemaId::of(&batch), None);
    for router in [router("spring"), Router::by_header("__TypeId__").route("other", created)] {
        let error = call(router, batch.clone()).await;
        assert!(error.contains("`BatchingRabbitTemplate`") && !error.contains("Registry"), "{error}");
    }
}

#[tokio::test]
async fn a_delayed_message_has_its_delivered_key_also_as_a_retry_a_dead_letter_and_a_redrive() {
    let (foreign, _) = Foreign::connect().await;
    let brokers = brokers().await;
    for sent in [captured("spring", "timer"), captured("symfony", "delayed_with_key")] {
        let field = |pointer| sent.pointer(pointer).unwrap().as_str().unwrap();
        let queue = field("/queue");
        brokers[0].create_queue(queue).await.unwrap();
        foreign.fanout(field("/exchange"), &[queue]).await;
        for broker in &brokers {
            let arguments = to_table(&sent["through"]["arguments"]);
            foreign.raw.declare(field("/through/queue"), QueueType::Classic, arguments).await;
            foreign.fanout(field("/through/exchange"), &[field("/through/queue")]).await;
            replay(&foreign, &sent, field("/through/exchange"), field("/through/routing_key")).await;
            for message in [
                nack_next(broker, queue, Nack::retry("test")).await,
                reject_next(broker, queue, &SourceOptions::default()).await,
                redrive_one(broker, queue, &SourceOptions::default()).await,
                ack_next(broker, queue).await,
            ] {
                assert_eq!(call(by_key(), message).await, "cancelled 8", "{queue}");
            }
        }
    }
}

#[tokio::test]
async fn a_message_that_returns_from_the_retry_of_another_consumer_has_its_first_key() {
    let (foreign, _) = Foreign::connect().await;
    let to_wait = json!({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "waiting"});
    let back =
        json!({"x-dead-letter-exchange": "shop", "x-dead-letter-routing-key": "again", "x-message-ttl": 1});
    foreign.raw.declare("orders", QueueType::Quorum, to_table(&to_wait)).await;
    foreign.raw.declare("waiting", QueueType::Classic, to_table(&back)).await;
    foreign.fanout("shop", &["orders"]).await;
    let channel = foreign.raw.channel().await;
    for broker in brokers().await {
        replay(&foreign, &captured("spring", "created"), "shop", "order.created").await;
        let get = async || channel.basic_get("orders".into(), BasicGetOptions::default()).await.unwrap();
        until_some("the message arrives", get).await.reject(BasicRejectOptions::default()).await.unwrap();
        assert_eq!(call(by_key(), ack_next(&broker, "orders").await).await, "created 7");
    }
}

#[tokio::test]
async fn an_answer_that_copies_the_headers_of_a_retry_starts_with_its_first_attempt() {
    let (foreign, _) = Foreign::connect().await;
    let brokers = brokers().await;
    brokers[0].create_queues(["orders", "answers"]).await.unwrap();
    for writer in &brokers {
        writer.publish("orders", "{}").await.unwrap();
        nack_next(writer, "orders", Nack::retry("test")).await;
        let retry = take(&foreign.raw, "orders").await.properties;
        for reader in &brokers {
            for (queue, attempt) in [("answers", 1), ("orders", 2)] {
                assert!(foreign.raw.publish_with(queue, b"{}", retry.clone()).await);
                assert_eq!(nack_next(reader, queue, Nack::retry("test")).await.attempt(), attempt, "{queue}");
                assert_eq!(ack_next(reader, queue).await.attempt(), attempt + 1, "{queue}");
            }
        }
    }
}

#[tokio::test]
async fn a_redrive_starts_no_timer_and_warns_of_the_ttl_of_the_queue() {
    let (foreign, _) = Foreign::connect().await;
    foreign.quorum("orders", &[("x-message-ttl", 3_600_000.into())]).await;
    foreign.classic("orders.dlq").await;
    for broker in brokers().await {
        let expiring = BasicProperties::default().with_expiration("600000".into());
        foreign.publish_to("", "orders", expiring.clone().with_message_id("ours".into())).await;
        reject_next(&broker, "orders", &SourceOptions::default()).await;
        foreign.publish_to("", "orders.dlq", expiring.with_message_id("theirs".into())).await;

        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let plan = DeadLetters::new(&broker, "orders").id("ours").id("theirs").plan_redrive().await.unwrap();
        let caveats = plan.caveats();
        assert_eq!(plan.run().await.unwrap().done, 2);
        for _ in 0..2 {
            let copy = take(&foreign.raw, "orders").await;
            assert_eq!(copy.properties.expiration(), &None);
            assert_eq!(copy.header("windlass-expiration"), Some(&text("600000")));
        }
        assert!(caveats[0].contains("has `x-message-ttl`"), "{caveats:?}");
        one_warning(&logs, "has `x-message-ttl`");
    }
}

#[tokio::test]
async fn a_dead_letter_from_spring_has_its_cause_and_is_redriven_with_its_route() {
    let (foreign, _) = Foreign::connect().await;
    for broker in brokers().await {
        broker.create_queue("billing").await.unwrap();
        replay(&foreign, &captured("spring", "republished"), "", "billing.dlq").await;
        foreign.until_ready("billing.dlq", 1).await;
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let letters = DeadLetters::new(&broker, "billing");
        let cause = DeadLetter::of(&letters.list().await.unwrap()[0]).unwrap().cause;
        assert_eq!(cause.to_string(), "exception: payment declined");
        until("the dead letter stays", async || letters.redrive().await.unwrap().left_behind == 1).await;

        foreign.until_ready("billing.dlq", 1).await;
        assert_eq!(
            letters.error_contains("declined").include_unknown_origin().redrive().await.unwrap().done,
            1
        );
        one_warning(&logs, "have no record of their original routing key");
        let message = ack_next(&broker, "billing").await;
        assert_eq!(
            (message.route(), DeadLetter::of(&message)),
            (Some(&Route::new("payments", "order.created")), None)
        );
    }
}

/// rabbitmq/rabbitmq-server#10709.
#[tokio::test]
async fn a_message_that_copies_the_history_of_a_dead_letter_has_its_own_key() {
    let (foreign, _) = Foreign::connect().await;
    let to_failed = json!({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "failed"});
    foreign.raw.declare("orders", QueueType::Quorum, to_table(&to_failed)).await;
    foreign.classic("failed").await;
    foreign.fanout("shop", &["orders"]).await;
    foreign.publish_to("shop", "order.created", BasicProperties::default()).await;
    let channel = foreign.raw.channel().await;
    let get = async || channel.basic_get("orders".into(), BasicGetOptions::default()).await.unwrap();
    until_some("the message arrives", get).await.reject(BasicRejectOptions::default()).await.unwrap();
    let copied = take(&foreign.raw, "failed").await.properties;
    for broker in brokers().await {
        foreign.publish_to("shop", "order.failed", copied.clone()).await;
        assert_eq!(ack_next(&broker, "orders").await.route(), Some(&Route::new("shop", "order.failed")));
    }
}

#[tokio::test]
async fn a_retry_that_can_expire_at_an_unknown_time_gets_one_warning() {
    let (foreign, broker) = Foreign::connect().await;
    foreign.quorum("orders", &[("x-message-ttl", 600_000.into())]).await;
    foreign.publish_to("", "orders", BasicProperties::default()).await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let source = broker.source("orders").await.unwrap();
    for _ in 0..2 {
        source.nack(receive(&source).await.receipt, Nack::retry("test")).await.unwrap();
    }
    one_warning(&logs, "TTL ends before its retry is due");
}

#[tokio::test]
async fn a_retry_that_would_expire_before_it_is_due_is_dead_lettered() {
    const MINUTE: Duration = Duration::from_secs(60);
    let (foreign, broker) = Foreign::connect().await;
    foreign.quorum("own", &[]).await;
    foreign.quorum("shared", &[("x-message-ttl", 600_000.into())]).await;
    broker.publish("own", Message::new("{}").with_expiration(10 * MINUTE)).await.unwrap();
    broker.publish("shared", "{}").await.unwrap();
    let (policy, logs) = (RetryPolicy::delays([Duration::from_millis(1), 10 * MINUTE]), Logs::default());
    let _guard = log_to(logs.clone());
    for (queue, code) in [("own", "expired"), ("shared", "would_expire")] {
        let mut deliveries = broker.source(queue).await.unwrap().deliveries();
        for _ in 0..2 {
            let delivery = bounded("a message arrives", deliveries.try_next()).await.unwrap().unwrap();
            delivery.settle(Err::<(), _>("no stock"), &policy).await.unwrap();
        }
        let letters = DeadLetters::new(&broker, queue);
        let letter =
            until_some("a dead letter is listed", async || letters.list().await.unwrap().pop()).await;
        let DeadLetter { cause, attempts, .. } = DeadLetter::of(&letter).unwrap();
        assert_eq!((cause.code(), attempts), (code, 2), "{queue}");
    }
    assert_eq!(logs.count("may drop a message whose TTL"), 0, "{}", logs.text());
}

#[tokio::test]
async fn a_move_warns_of_the_maximum_length_of_its_destination() {
    let (foreign, broker) = Foreign::connect().await;
    foreign.quorum("short", &[("x-max-length", 10.into())]).await;
    broker.create_queue("orders").await.unwrap();
    foreign.fill("orders", 1).await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    Transfer::new(&broker, "orders", &broker, "short").run().await.unwrap();
    one_warning(&logs, "has `x-max-length`");
}
