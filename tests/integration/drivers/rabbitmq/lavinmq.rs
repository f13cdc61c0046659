//! LavinMQ 2.9, imitated by its greeting and its refusals in front of RabbitMQ.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lapin::options::QueueDeclareOptions;
use lapin::protocol::{AMQPClass, basic, channel, connection};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use tokio::sync::{mpsc, watch};
use windlass::consumer::RetryPolicy;
use windlass::topology::{QueueSpec, Topology};
use windlass::{Broker, ConsumerHandle, Context, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::gateway::{Gateway, Rules};
use crate::support::rabbit::{Node, Raw};
use crate::support::{Logs, bounded, crashes, is_empty, log_to, receive, until};

#[derive(Clone, Default)]
struct LavinMq {
    /// Each prefetch that was set while a consumer ran. LavinMQ applies it to that consumer, too.
    late_prefetches: Arc<Mutex<Vec<u16>>>,
    /// The tags of the consumers that run, from the oldest. LavinMQ always makes the first one the single active consumer.
    consumers: Arc<Mutex<Vec<ShortString>>>,
}

impl Rules for LavinMq {
    fn pass(&mut self, _: u16, method: &mut AMQPClass) -> bool {
        match method {
            AMQPClass::Connection(connection::AMQPMethod::Start(start)) => {
                for (name, value) in [("product", "LavinMQ"), ("version", "2.9.1")] {
                    start.server_properties.insert(name.into(), AMQPValue::LongString(value.into()));
                }
            }
            AMQPClass::Channel(channel::AMQPMethod::Close(close)) => {
                if let Some(text) = reword(close.reply_text.as_str()) {
                    close.reply_text = text.into();
                }
            }
            AMQPClass::Basic(basic::AMQPMethod::Qos(qos)) if !self.consumers.lock().unwrap().is_empty() => {
                self.late_prefetches.lock().unwrap().push(qos.prefetch_count);
            }
            AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(started)) => {
                self.consumers.lock().unwrap().push(started.consumer_tag.clone());
            }
            AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel)) => {
                self.consumers.lock().unwrap().retain(|tag| *tag != cancel.consumer_tag);
            }
            _ => {}
        }
        true
    }
}

fn reword(refusal: &str) -> Option<String> {
    let quoted_after = |word| refusal.split_once(word)?.1.split('\'').next();
    if refusal.contains("inequivalent arg") {
        let queue = quoted_after("for queue '")?;
        Some(format!("PRECONDITION_FAILED - Existing queue '{queue}' declared with other arguments"))
    } else if refusal.contains("invalid arg 'x-stream-offset'") {
        Some("PRECONDITION_FAILED - x-priority not supported on streams".into())
    } else if refusal.contains("invalid arg") {
        Some("PRECONDITION_FAILED - x-priority must be an integer".into())
    } else {
        let user = quoted_after("for user '")?;
        let queue = quoted_after("queue '")?;
        Some(format!("ACCESS_REFUSED - User '{user}' doesn't have permissions to queue '{queue}'"))
    }
}

async fn lavinmq() -> Gateway {
    Gateway::start(Node::shared().await, LavinMq::default()).await
}

/// Declares a queue as another program would.
async fn declare(queue: &str, arguments: &[(&str, AMQPValue)]) {
    let mut table = FieldTable::default();
    for (name, value) in arguments {
        table.insert((*name).into(), value.clone());
    }
    let raw = Raw::connect(&Node::shared().await.uri()).await;
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    raw.channel().await.queue_declare(queue.into(), durable, table).await.unwrap();
    raw.close().await;
}

/// An argument that keeps windlass from guessing the declaration.
const UNUSUAL: (&str, AMQPValue) = ("x-max-length", AMQPValue::LongInt(100_000));

async fn publish(broker: &Broker, queue: &str, count: u32) {
    for number in 0..count {
        broker.publish(queue, number.to_string()).await.unwrap();
    }
}

/// Starts a consumer whose calls report their number, and then wait until `gate` is true.
async fn start_gated(
    broker: &Broker,
    queue: &str,
    workers: usize,
    gate: &watch::Sender<bool>,
) -> (ConsumerHandle, mpsc::UnboundedReceiver<u32>) {
    let (started, calls) = mpsc::unbounded_channel();
    let gate = gate.subscribe();
    let handler = move |number: u32, _: Context| {
        started.send(number).unwrap();
        let mut gate = gate.clone();
        async move { gate.wait_for(|is_open| *is_open).await.map(drop).map_err(HandlerError::failed) }
    };
    let source = broker.source(queue).await.unwrap();
    (QueueConsumer::new(source, handler).max_concurrent(workers).start().unwrap(), calls)
}

#[tokio::test]
async fn three_replicas_share_a_backlog() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let gateway = lavinmq().await;
    let owner = windlass::open(&gateway.url).await.unwrap();
    declare("plain", &[]).await;
    declare("unusual", &[UNUSUAL]).await;
    for (queue, replicas_create) in
        [("own", true), ("plain", true), ("unusual", true), ("of-another-process", false)]
    {
        owner.create_queue(queue).await.unwrap();
        publish(&owner, queue, 22).await;
        let gate = watch::Sender::new(false);
        let mut replicas = Vec::new();
        for _ in 0..3 {
            let broker = windlass::open(&gateway.url).await.unwrap();
            if replicas_create {
                broker.create_queue(queue).await.unwrap();
            }
            let (consumer, mut calls) = start_gated(&broker, queue, 1, &gate).await;
            bounded(&format!("each replica of {queue} gets a message"), calls.recv()).await.unwrap();
            replicas.push((consumer, calls));
        }
        gate.send_replace(true);
        let calls = || 3 + replicas.iter().map(|(_, calls)| calls.len()).sum::<usize>();
        until("all messages are handled", async || calls() == 22).await;
        for (consumer, _calls) in replicas {
            assert!(consumer.stop().await.error.is_none());
        }
        assert!(is_empty(&owner, queue).await);
    }
    assert_eq!(logs.count("WARN"), 0, "{}", logs.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_poison_message_in_an_existing_queue_is_dead_lettered() {
    let gateway = lavinmq().await;
    let broker = windlass::open(&gateway.url).await.unwrap();
    for (queue, arguments) in [("plain", &[][..]), ("unusual", &[UNUSUAL])] {
        declare(queue, arguments).await;
        broker.create_queue(queue).await.unwrap();
        let ids = crashes::publish(&broker, queue, &[0]).await;
        let crashes = crashes::check_published(&broker, &gateway.url, queue, &ids, None).await;
        assert!(crashes <= 25, "{queue}: {crashes}");
    }
}

#[tokio::test]
async fn a_hidden_single_active_consumer_keeps_its_place_and_the_order() {
    let rules = LavinMq::default();
    let gateway = Gateway::start(Node::shared().await, rules.clone()).await;
    declare("single", &[("x-single-active-consumer", AMQPValue::Boolean(true))]).await;
    let gate = watch::Sender::new(true);
    let consumers = || rules.consumers.lock().unwrap().clone();
    let broker = windlass::open(&gateway.url).await.unwrap();
    let (_active, mut calls) = start_gated(&broker, "single", 1, &gate).await;
    until("the first replica consumes", async || consumers().len() == 1).await;
    let (_standby, calls_of_standby) = start_gated(&broker, "single", 1, &gate).await;
    until("the second replica consumes", async || consumers().len() == 2).await;
    let before = consumers();
    publish(&broker, "single", 22).await;
    for number in 0..22 {
        assert_eq!(bounded("the next call", calls.recv()).await, Some(number));
    }
    assert!(calls_of_standby.is_empty());
    assert_eq!(consumers(), before);
}

#[tokio::test]
async fn starts_and_stops_warn_about_a_hidden_delivery_limit_and_do_not_use_it_up() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let gateway = lavinmq().await;
    let quorum = ("x-queue-type", AMQPValue::LongString("quorum".into()));
    declare("limited", &[quorum, ("x-delivery-limit", AMQPValue::LongInt(2))]).await;
    let broker = windlass::open(&gateway.url).await.unwrap();
    publish(&broker, "limited", 6).await;
    let mut handled = Vec::new();
    for _ in 0..6 {
        let source = broker.source("limited").await.unwrap();
        let delivery = receive(&source).await;
        handled.push(delivery.message.body().clone());
        source.ack(delivery.receipt).await.unwrap();
        source.close().await.unwrap();
    }
    handled.sort();
    assert_eq!(handled, ["0", "1", "2", "3", "4", "5"]);
    assert!(logs.count("cannot read the queue's delivery limit") > 0, "{}", logs.text());
}

/// The source must hold a message whose copy is refused.
#[tokio::test]
async fn a_user_who_may_not_publish_does_not_use_up_a_hidden_delivery_limit() {
    let node = Node::shared().await;
    let gateway = lavinmq().await;
    let quorum = ("x-queue-type", AMQPValue::LongString("quorum".into()));
    declare("limited", &[quorum, ("x-delivery-limit", AMQPValue::LongInt(1))]).await;
    publish(&windlass::open(&gateway.url).await.unwrap(), "limited", 1).await;
    node.uri_of("lavin-consumer", [".*", "", ".*"]).await;
    let reader = windlass::open(&gateway.url.replace("guest:guest", "lavin-consumer:secret")).await.unwrap();
    let source = reader.source("limited").await.unwrap();
    assert_eq!(receive(&source).await.message.body(), "0");
}

#[tokio::test]
async fn a_stream_is_refused() {
    let gateway = lavinmq().await;
    declare("stream", &[("x-queue-type", AMQPValue::LongString("stream".into()))]).await;
    let error = windlass::open(&gateway.url).await.unwrap().source("stream").await.err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error:?}");
}

#[tokio::test]
async fn a_keyed_queue_of_this_program_is_recognized() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let gateway = lavinmq().await;
    let broker = windlass::open(&gateway.url).await.unwrap();
    broker.create_keyed_queue("keyed", 1).await.unwrap();
    broker.publish("keyed", Message::new("1").with_key("account")).await.unwrap();
    let handler = async |_: u32, _: Context| Ok::<_, HandlerError>(());
    let consumer = QueueConsumer::new(broker.source("keyed").await.unwrap(), handler)
        .retry_policy(RetryPolicy::for_up_to(Duration::from_secs(600)))
        .start()
        .unwrap();
    crate::until_ready(&broker, "keyed", 0).await;
    assert!(consumer.stop().await.error.is_none());
    assert_eq!(logs.count("WARN"), 0, "{}", logs.text());
}

/// The source replaces each of them with a copy, and then needs a reply of the broker.
#[tokio::test]
async fn redelivered_suspects_do_not_lower_the_prefetch() {
    let node = Node::shared().await;
    let rules = LavinMq::default();
    let gateway = Gateway::start(node, rules.clone()).await;
    let broker = windlass::open(&gateway.url).await.unwrap();
    let topology = Topology::new().queue(QueueSpec::classic("suspects"));
    broker.declare(&topology).await.unwrap();
    let raw = Raw::connect(&node.uri()).await;
    let mut headers = FieldTable::default();
    headers.insert("windlass-unsettled-deliveries".into(), AMQPValue::LongInt(1));
    assert!(
        raw.publish_with("suspects", b"0", lapin::BasicProperties::default().with_headers(headers)).await
    );
    let channel = raw.channel().await;
    channel.basic_get("suspects".into(), Default::default()).await.unwrap().unwrap();

    let gate = watch::Sender::new(false);
    let (_consumer, mut calls) = start_gated(&broker, "suspects", 8, &gate).await;
    // A consumer starts with a prefetch of 1.
    publish(&broker, "suspects", 2).await;
    for _ in 0..2 {
        bounded("the prefetch grows", calls.recv()).await.unwrap();
    }
    raw.close().await;
    bounded("the copy arrives", calls.recv()).await.unwrap();
    let prefetches = rules.late_prefetches.lock().unwrap().clone();
    assert!(prefetches.first().is_some_and(|count| *count > 1), "{prefetches:?}");
}

#[tokio::test]
async fn errors_name_a_conflict_and_hide_the_user() {
    let node = Node::shared().await;
    let gateway = lavinmq().await;
    declare("existing", &[]).await;
    let broker = windlass::open(&gateway.url).await.unwrap();
    let limited = QueueSpec::classic("existing").argument("x-max-length", 5);
    let error = broker.declare(&Topology::new().queue(limited)).await.unwrap_err();
    assert!(
        error.to_string().contains("exists with different settings") && !error.is_transient(),
        "{error:?}"
    );

    node.uri_of("lavin-reader", ["", "", ".*"]).await;
    let reader = windlass::open(&gateway.url.replace("guest:guest", "lavin-reader:secret")).await.unwrap();
    let error = reader.create_queue("missing").await.unwrap_err();
    let text = format!("{error:?}");
    assert_eq!(error.kind(), ErrorKind::Refused, "{text}");
    assert!(
        text.contains("doesn't have permissions to queue 'missing.dlq'") && !text.contains("lavin-reader"),
        "{text}"
    );
}

#[tokio::test]
async fn an_existing_quorum_queue_may_lack_the_defaults_of_a_topology() {
    let gateway = lavinmq().await;
    declare("bare", &[("x-queue-type", AMQPValue::LongString("quorum".into()))]).await;
    declare("unusual", &[("x-queue-type", AMQPValue::LongString("quorum".into())), UNUSUAL]).await;
    let broker = windlass::open(&gateway.url).await.unwrap();
    for (queue, is_accepted) in [("new", true), ("new", true), ("bare", true), ("unusual", false)] {
        let declared = broker.declare(&Topology::new().queue(QueueSpec::quorum(queue))).await;
        assert_eq!(declared.is_ok(), is_accepted, "{queue}: {declared:?}");
    }
}
