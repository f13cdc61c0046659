//! Keyed queues, whose single active consumer keeps the order.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt;
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use serde_json::json;
use windlass::backoff::Backoff;
use windlass::consumer::{Progress, RetryPolicy, StallReason};
use windlass::dead_letters::DeadLetters;
use windlass::handler::{Handler, WithState};
use windlass::rabbitmq::Properties;
use windlass::source::Nack;
use windlass::transfer::Transfer;
use windlass::{Broker, ConsumerHandle, Context, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::foreign::{ALL, Foreign, NO_CONFIGURE};
use crate::support::keyed_cases::{Reader, check_order_through_retries};
use crate::support::rabbit::{Node, Options, Raw, Series};
use crate::support::{Logs, Proxy, crashes, log_to, receive, until, until_some};

const KEYS: usize = 10;

/// The calls of all replicas. Message 0 fails until the test repairs it.
#[derive(Default)]
struct Ledger {
    /// The messages of each key, in the order of their first success.
    booked: Mutex<BTreeMap<usize, Vec<usize>>>,
    /// The further successes. A lost channel repeats the messages whose acks were on their way.
    repeats: AtomicUsize,
    /// The highest number of unsettled deliveries that message 0 has shown, once it has failed.
    returns_of_first: Mutex<Option<u32>>,
    is_repaired: AtomicBool,
}

async fn book(ledger: Arc<Ledger>, number: usize, context: Context) -> Result<(), HandlerError> {
    if number == 0 && !ledger.is_repaired.load(Relaxed) {
        *ledger.returns_of_first.lock().unwrap() = Some(context.message().unsettled_deliveries());
        return Err(HandlerError::failed("the account is locked"));
    }
    let mut booked = ledger.booked.lock().unwrap();
    let of_key = booked.entry(number % KEYS).or_default();
    if of_key.contains(&number) {
        ledger.repeats.fetch_add(1, Relaxed);
    } else {
        of_key.push(number);
    }
    Ok(())
}

impl Ledger {
    fn count(&self) -> usize {
        self.booked.lock().unwrap().values().map(Vec::len).sum()
    }

    async fn until_first_has_returned(&self, times: u32) {
        until("the first message fails again", async || {
            *self.returns_of_first.lock().unwrap() >= Some(times)
        })
        .await;
    }

    /// Repairs the first message, and checks that all `count` are then booked in order.
    async fn finish(&self, count: usize) {
        assert_eq!(self.booked.lock().unwrap().get(&0), None, "the blocked message is overtaken");
        self.is_repaired.store(true, Relaxed);
        until("all messages are booked", async || self.count() >= count).await;
        for (key, booked) in &*self.booked.lock().unwrap() {
            assert_eq!(*booked, Vec::from_iter((*key..count).step_by(KEYS)));
        }
    }
}

/// In a larger burst, messages could wait for longer than the publish timeout on a busy machine, and lose their order.
async fn publish(broker: &Broker, queue: &str, count: usize) {
    for part in Vec::from_iter(0..count).chunks(200) {
        let messages = part.iter().map(|number| Message::new(number.to_string()).with_key(number % KEYS));
        broker.publish_all(queue, messages).try_collect::<()>().await.unwrap();
    }
}

async fn consumer(
    broker: &Broker,
    queue: &str,
    ledger: &Arc<Ledger>,
) -> QueueConsumer<impl Handler<usize>, usize> {
    let retries = Backoff::new(Duration::from_millis(50)).with_max(Duration::from_millis(200));
    QueueConsumer::new(broker.source(queue).await.unwrap(), WithState::new(Arc::clone(ledger), book))
        .max_concurrent(16)
        .retry_policy(RetryPolicy::backoff(retries, u32::MAX))
}

/// Starts the ordered service on its own connection.
async fn replica(url: &str, queue: &str, ledger: &Arc<Ledger>) -> ConsumerHandle {
    let broker = keyed(url, queue).await;
    consumer(&broker, queue, ledger).await.start().unwrap()
}

async fn keyed(url: &str, queue: &str) -> Broker {
    let broker = windlass::open(url).await.unwrap();
    broker.create_keyed_queue(queue, 1).await.unwrap();
    broker
}

#[tokio::test]
async fn a_replica_that_only_opens_the_source_keeps_the_order() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = Node::shared().await;
    // The second user cannot see the arguments, and finds the marker.
    let urls = [node.uri(), node.uri_of("unasked", NO_CONFIGURE).await];
    for (index, url) in urls.iter().enumerate() {
        for reader in [Reader::Consumer, Reader::Stream] {
            let queue = &format!("unasked-{index}-{reader:?}");
            let (owner, replica) = (keyed(&node.uri(), queue).await, windlass::open(url).await.unwrap());
            check_order_through_retries(&owner, &replica, queue, reader).await;
        }
    }
    assert_eq!(logs.count("WARN"), 0, "{}", logs.text());
}

/// windlass 0.1.4 has created such queues.
#[tokio::test]
async fn the_arguments_suffice_without_a_marker_and_a_user_who_cannot_see_them_is_warned() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let arguments =
        json!({"x-queue-type": "quorum", "x-single-active-consumer": true, "x-delivery-limit": 1_000_000});
    let queue = Foreign::new("unmarked", arguments).await;
    let broker = queue.connect(ALL).await;
    check_order_through_retries(&broker, &broker, "unmarked", Reader::Consumer).await;

    publish(&broker, "unmarked", 2).await;
    let blind =
        consumer(&queue.connect(NO_CONFIGURE).await, "unmarked", &Arc::default()).await.start().unwrap();
    until("the second message is handled", async || blind.stats().acked > 0).await;
    assert_eq!(logs.count("cannot see whether the queue is keyed"), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_blocked_key_lets_the_others_pass_and_keeps_its_order_through_deploys() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = Node::shared().await;
    let broker = keyed(&node.uri(), "deployed").await;
    publish(&broker, "deployed", 4_000).await;
    let ledger = Arc::<Ledger>::default();
    let mut active = replica(&node.uri(), "deployed", &ledger).await;
    until("the other keys are booked", async || ledger.count() >= 3_600).await;

    // More than the 20 deliveries after which a consumer of another queue dead-letters a message.
    let restricted = node.uri_of("deployer", NO_CONFIGURE).await;
    for deploys in 1..=22 {
        let url = if deploys == 3 { &restricted } else { &node.uri() };
        let standby = replica(url, "deployed", &ledger).await;
        assert!(active.stop().await.error.is_none());
        active = standby;
        until("the first message fails again", async || active.stats().retried > 0).await;
    }
    ledger.finish(4_000).await;
    assert_eq!((broker.stats("deployed.dlq").await.unwrap().ready, ledger.repeats.load(Relaxed)), (0, 0));
    for text in ["next active consumer", "delivery limit", "per-key ordering"] {
        assert_eq!(logs.count(text), 0, "{}", logs.text());
    }
}

#[tokio::test]
async fn a_key_that_is_blocked_beyond_the_consumer_timeout_keeps_its_order() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = Node::start(Options::new().config("consumer_timeout = 3000")).await;
    node.check_timeouts_often().await;
    let broker = keyed(&node.uri(), "patient").await;
    publish(&broker, "patient", 4_000).await;
    let ledger = Arc::default();
    let _replicas =
        [replica(&node.uri(), "patient", &ledger).await, replica(&node.uri(), "patient", &ledger).await];
    until("the other keys are booked", async || ledger.count() >= 3_600).await;

    // The timeouts of another queue show that enough time has passed.
    broker.create_queue("impatient").await.unwrap();
    broker.publish("impatient", "").await.unwrap();
    let other = broker.source("impatient").await.unwrap();
    for _ in 0..3 {
        let _held = until_some("the message returns", async || other.receive().await.ok()).await;
    }
    let has_returned = *ledger.returns_of_first.lock().unwrap() > Some(0);
    assert_eq!(has_returned, node.series() < Series(3, 12), "{}", logs.text());
    ledger.finish(4_000).await;
}

/// The policy delays the messages of a closed channel, and those that AMQP 1.0 releases.
#[tokio::test]
#[ignore = "waits for a policy and for its delay"]
async fn a_policy_that_delays_returned_messages_stops_the_next_replica() {
    let node = Node::shared().await;
    if node.series() < Series(4, 3) {
        return crate::support::skip("the server has no delayed retries");
    }
    let cases = [("amqp", "failed"), ("amqp", "all"), ("amqp10", "returned")];
    futures::future::join_all(cases.map(async |(scheme, kind)| {
        let name = &format!("delayed-{scheme}-{kind}");
        let broker = keyed(&node.uri(), name).await;
        let queue = Foreign { node, raw: Raw::connect(&node.uri()).await, name: name.clone() };
        queue.set_policy(json!({"delayed-retry-type": kind, "delayed-retry-min": 3_000})).await;
        publish(&broker, name, 2_000).await;
        let ledger = Arc::<Ledger>::default();
        let start = async || {
            let broker = windlass::open(&node.uri().replacen("amqp", scheme, 1)).await.unwrap();
            consumer(&broker, name, &ledger).await.start().unwrap()
        };
        let old = start().await;
        until("the other keys are booked", async || ledger.count() >= 1_800).await;
        let new = start().await;
        // A timestamp has whole seconds, and the next messages need a later one.
        windlass::clock::Clock::sleep(&windlass::clock::SystemClock, Duration::from_secs(1)).await;
        assert!(old.stop().await.error.is_none());
        publish(&broker, name, 500).await;

        until("the new replica stops", async || new.progress() == Progress::Stopped).await;
        let error = new.stop().await.error.unwrap().to_string();
        assert!(
            error.contains("`delayed-retry-type`") && error.contains("rabbitmqctl list_queues"),
            "{error}"
        );
    }))
    .await;
}

#[tokio::test]
#[ignore = "sends 400 MB"]
async fn a_blocked_key_that_fills_the_disk_of_an_old_broker_gets_one_warning() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = Node::shared().await;
    let broker = keyed(&node.uri(), "growing").await;
    publish(&broker, "growing", 1).await;
    let replica = replica(&node.uri(), "growing", &Arc::default()).await;
    let padded = Message::new(format!("1{}", " ".repeat(1_000_000))).with_key(1);
    for (total, warnings) in [(200, 0), (400, usize::from(node.series() < Series(4, 3)))] {
        for _ in 0..200 {
            broker.publish("growing", padded.clone()).await.unwrap();
        }
        until("the other key has passed", async || replica.stats().acked == total).await;
        assert_eq!(logs.count("upgrade to RabbitMQ 4.3"), warnings, "{}", logs.text());
    }
}

#[tokio::test]
async fn a_blocked_key_keeps_its_order_through_lost_connections() {
    let node = Node::shared().await;
    let proxy = Proxy::start(node.amqp_port());
    publish(&keyed(&node.uri(), "cut").await, "cut", 1_000).await;
    let ledger = Arc::<Ledger>::default();
    let _replica = replica(&node.uri_at(proxy.port()), "cut", &ledger).await;
    until("the other keys are booked", async || ledger.count() >= 900).await;
    for cuts in 1..=3 {
        proxy.cut().await;
        ledger.until_first_has_returned(cuts).await;
    }
    ledger.finish(1_000).await;
}

/// The first queue has a single active consumer, but is not from `create_keyed_queue`.
#[tokio::test]
async fn a_key_that_fills_the_prefetch_is_reported() {
    let arguments = json!({"x-queue-type": "quorum", "x-single-active-consumer": true});
    let foreign = Foreign::new("filled-foreign", arguments).await;
    let broker = keyed(&foreign.node.uri(), "filled").await;
    let cases = [("filled-foreign", 2_000, 250), ("filled", 100, 100)];
    futures::future::join_all(cases.map(async |(queue, max_prefetch, prefetch)| {
        publish(&broker, queue, 4_000).await;
        let ledger = Arc::default();
        let consumer = consumer(&broker, queue, &ledger).await.ordered_by_key();
        let consumer = consumer.max_prefetch(max_prefetch).start().unwrap();
        let stall = until_some("a stall", async || match consumer.progress() {
            Progress::Stalled(stall) => Some(stall),
            _ => None,
        });
        let stall = stall.await;
        assert!(
            stall.reason == StallReason::KeysBusy && stall.detail.contains(r#"the key "0""#),
            "{stall:?}"
        );
        assert_eq!(
            (consumer.in_flight(), ledger.count()),
            (prefetch, (prefetch - 1) * (KEYS - 1)),
            "{queue}"
        );
        ledger.finish(4_000).await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_poison_message_is_named_and_stays_until_an_operator_removes_it() {
    let node = Node::shared().await;
    let broker = keyed(&node.uri(), "keyed-killer").await;
    crashes::publish(&broker, "keyed-killer", &[0]).await;
    // On another queue, crash 20 would dead-letter it.
    for crashes in 0..=21 {
        let named = crate::poison::crash_once(&node.uri(), "keyed-killer").await;
        assert_eq!(named.as_deref(), (crashes >= 10).then_some("killer-00"), "after {crashes} crashes");
    }
    assert_eq!(broker.stats("keyed-killer.dlq").await.unwrap().ready, 0);
    crashes::check_removed(&broker, &node.uri(), "keyed-killer", Some("key")).await;
}

#[tokio::test]
async fn an_existing_queue_is_accepted_only_if_it_can_keep_the_order() {
    for (index, (kind, is_single, limit, cause)) in [
        ("classic", true, None, Some("not a quorum queue")),
        ("quorum", false, Some(1_000_000), Some("no single active consumer")),
        ("quorum", true, None, Some("`x-delivery-limit`")),
        ("quorum", true, Some(1_000), Some("`x-delivery-limit`")),
        ("quorum", true, Some(2_000_000), None),
    ]
    .into_iter()
    .enumerate()
    {
        let mut arguments = json!({"x-queue-type": kind, "x-single-active-consumer": is_single});
        limit.into_iter().for_each(|limit| arguments["x-delivery-limit"] = limit.into());
        let queue = Foreign::new(&format!("existing-{index}"), arguments).await;
        let created = queue.connect(ALL).await.create_keyed_queue(&queue.name, 1).await;
        assert_eq!(queue.raw.count(&format!("{}.dlq", queue.name)).await.is_some(), cause.is_none());
        let Some(cause) = cause else {
            created.unwrap();
            continue;
        };
        let error = created.unwrap_err();
        let text = error.to_string();
        assert!(
            error.kind() == ErrorKind::Invalid && text.contains(cause) && text.contains("`windlass move`"),
            "{text}"
        );
    }
}

#[tokio::test]
async fn a_user_who_cannot_see_the_arguments_is_warned_if_the_queue_keeps_no_order() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = Node::shared().await;
    let owner = windlass::open(&node.uri()).await.unwrap();
    owner.create_queue("plain").await.unwrap();
    publish(&owner, "plain", 1).await;
    let broker = keyed(&node.uri_of("blind", NO_CONFIGURE).await, "plain").await;
    let _held = receive(&broker.source("plain").await.unwrap()).await;
    assert_eq!(logs.count("per-key ordering is not guaranteed"), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_consumer_warns_if_its_prefetch_is_too_low() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let broker = keyed(&Node::shared().await.uri(), "narrow").await;
    let _consumer = consumer(&broker, "narrow", &Arc::default()).await.max_prefetch(8).start().unwrap();
    assert_eq!(logs.count("some workers will stay idle"), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_move_out_of_a_keyed_queue_keeps_the_order_without_a_warning() {
    let node = Node::shared().await;
    publish(&keyed(&node.uri(), "moved-from").await, "moved-from", 20).await;
    let owner = keyed(&node.uri(), "moved-to").await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let tool = windlass::open(&node.uri()).await.unwrap();
    assert_eq!(Transfer::new(&tool, "moved-from", &tool, "moved-to").run().await.unwrap().moved, 20);
    assert_eq!(logs.count("`create_keyed_queue`"), 0, "{}", logs.text());
    let source = owner.source("moved-to").await.unwrap();
    for number in 0..20 {
        assert_eq!(receive(&source).await.message.body(), number.to_string().as_bytes());
    }
}

#[tokio::test]
async fn a_lost_queue_comes_back_as_a_keyed_one() {
    let node = Node::shared().await;
    let proxy = Proxy::start(node.amqp_port());
    let owner = keyed(&node.uri(), "lost").await;
    let ledger = Arc::<Ledger>::default();
    let _replica = replica(&node.uri_at(proxy.port()), "lost", &ledger).await;
    publish(&owner, "lost", 1).await;
    ledger.until_first_has_returned(0).await;
    proxy.refuse(true).await;
    proxy.cut().await;
    owner.delete_queue("lost").await.unwrap();
    proxy.refuse(false).await;
    let path = node.api_path("queues", "lost");
    let found = until_some("the queue is back", async || node.management().try_get(&path).await).await;
    assert_eq!(found["arguments"]["x-single-active-consumer"], true);
}

#[tokio::test]
async fn a_priority_is_refused_and_those_of_other_publishers_get_a_warning() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = Node::shared().await;
    let broker = keyed(&node.uri(), "urgent").await;
    let urgent = Message::new("").with_key("a").with_metadata(Properties::default().with_priority(9));
    let error = broker.publish("urgent", urgent.clone()).await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Invalid && error.to_string().contains("remove the priority"),
        "{error}"
    );
    // The dead-letter queue has no keys, so only a broker without priorities refuses the message there.
    let refusal = broker.publish("urgent.dlq", urgent).await.err().map(|error| error.kind());
    assert_eq!(refusal, (node.series() < Series(4, 0)).then_some(ErrorKind::Unsupported));

    let raw = Raw::connect(&node.uri()).await;
    let source = broker.source("urgent").await.unwrap();
    let mut headers = FieldTable::default();
    headers.insert("windlass-key".into(), AMQPValue::LongString("a".into()));
    for (priority, warnings) in [(0, 0), (0, 0), (9, 1), (5, 1)] {
        let properties = BasicProperties::default().with_headers(headers.clone()).with_priority(priority);
        assert!(raw.publish_with("urgent", b"", properties).await);
        source.ack(receive(&source).await.receipt).await.unwrap();
        assert_eq!(logs.count("different priorities"), warnings);
    }
}

#[tokio::test]
async fn delayed_and_redriven_messages_join_the_end_of_their_key() {
    let node = Node::shared().await;
    let broker = keyed(&node.uri(), "joined").await;
    for number in 0..300 {
        let message = Message::new("").with_id(number.to_string()).with_key("a");
        broker.publish_after("joined", message, Duration::from_millis(200)).await.unwrap();
    }
    let source = broker.source("joined").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    for number in 1..300 {
        assert_eq!(receive(&source).await.message.id(), number.to_string());
    }

    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let tool = windlass::open(&node.uri()).await.unwrap();
    assert_eq!(DeadLetters::new(&tool, "joined").redrive().await.unwrap().done, 1);
    assert_eq!(logs.count("joins the end"), 1, "{}", logs.text());
    assert_eq!(receive(&source).await.message.key().as_deref(), Some("a"));
}
