//! The router: kinds, state, and messages without a route.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use windlass::clock::ControlledClock;
use windlass::codec::Raw;
use windlass::consumer::{Journal, Outcome, Status};
use windlass::handler::{CircuitBreaker, CircuitState, Forward, Handler, WithPolicies, WithState};
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::message::Route;
use windlass::router::Undecoded;
use windlass::source::DeadLetter;
use windlass::{
    BatchConsumer, BatchContext, Context, ErrorKind, HandlerError, Message, Queue, QueueConsumer, Router,
};

use crate::support::{Logs, log_to};

pub(crate) type Calls = Arc<Mutex<Vec<String>>>;

pub(crate) async fn number(calls: Calls, number: u32, context: Context) -> io::Result<()> {
    calls.lock().unwrap().push(format!("number {number}, attempt {}", context.attempt()));
    Ok(())
}

pub(crate) async fn any(calls: Calls, value: Value, _: Context) -> io::Result<()> {
    calls.lock().unwrap().push(value.to_string());
    Ok(())
}

async fn bytes(calls: Calls, body: Bytes, _: Context) -> io::Result<()> {
    calls.lock().unwrap().push(body.escape_ascii().to_string());
    Ok(())
}

async fn decline(_: u32, _: Context) -> anyhow::Result<()> {
    Err(HandlerError::terminal("declined").into())
}

pub(crate) struct Shop {
    clock: ControlledClock,
    pub(crate) memory: MemoryBroker,
    pub(crate) queue: MemoryQueue,
    pub(crate) calls: Calls,
}

impl Shop {
    pub(crate) fn new() -> Self {
        let clock = ControlledClock::new();
        let memory = MemoryBroker::with_clock(clock.clone());
        Self { clock, queue: memory.queue("orders"), memory, calls: Calls::default() }
    }

    pub(crate) fn routes(&self, router: Router) -> Router<Calls> {
        router.with_state(Arc::clone(&self.calls)).route("number", number).route("any", any)
    }

    pub(crate) fn publish(&self, kind: &str, body: &str) {
        self.queue.publish(Message::from(body).with_kind(kind));
    }

    /// Lets time pass. Returns the calls since the last time.
    pub(crate) async fn after(&self, seconds: u64) -> Vec<String> {
        self.clock.advance(Duration::from_secs(seconds)).await;
        std::mem::take(&mut self.calls.lock().unwrap())
    }

    /// Returns the kind and the cause of each dead letter.
    pub(crate) fn dead(&self) -> Vec<String> {
        let causes =
            self.queue.dead_letters().into_iter().map(|letter| DeadLetter::of(&letter).unwrap().cause);
        causes.map(|cause| format!("{}: {cause}", cause.kind().unwrap_or("-"))).collect()
    }
}

/// Returns the calls and the dead letters for these messages.
pub(crate) async fn routed(
    router: Router,
    messages: impl IntoIterator<Item = Message>,
) -> (Vec<String>, Vec<String>) {
    let shop = Shop::new();
    messages.into_iter().for_each(|message| shop.queue.publish(message));
    let router = shop.routes(router).route_with_codec("bytes", Raw, bytes);
    let _consumer = QueueConsumer::new(shop.queue.source(), router).start().unwrap();
    (shop.after(1).await, shop.dead())
}

#[tokio::test]
async fn each_kind_has_its_own_payload_type_and_shows_in_events_and_dead_letters() {
    const NUMBERS: Queue<u32> = Queue::new("orders").with_kind("number");
    let (shop, journal) = (Shop::new(), Journal::new());
    let router = shop.routes(Router::new()).route("decline", decline).route_with_codec("bytes", Raw, bytes);
    let _consumer =
        QueueConsumer::new(shop.queue.source(), router).on_event(journal.recorder()).start().unwrap();
    shop.memory.broker().send(&NUMBERS, &7).await.unwrap();
    for (kind, body) in [("any", "[1]"), ("bytes", "no JSON"), ("number", "[1]"), ("decline", "1")] {
        shop.publish(kind, body);
    }

    assert_eq!(shop.after(1).await, ["number 7, attempt 1", "[1]", "no JSON"]);
    let dead = shop.dead();
    assert!(dead[0].starts_with("number: validation:input: invalid JSON"), "{dead:?}");
    assert_eq!(dead[1..], ["decline: terminal: declined"]);
    let events = journal.events();
    let names = events
        .iter()
        .map(|event| (event.kind.as_deref().unwrap(), event.call.as_ref().map(|call| &*call.handler)));
    let expected = [("number", true), ("any", true), ("bytes", true), ("number", false), ("decline", true)];
    assert_eq!(Vec::from_iter(names), expected.map(|(kind, is_called)| (kind, is_called.then_some(kind))));
    assert!(events[0].to_string().ends_with(r#"done -> ack kind="number""#), "{}", events[0]);
}

#[tokio::test]
async fn the_kind_comes_from_the_chosen_place_and_the_published_one_fills_in() {
    let seven = || Message::new("7");
    let keyed = |key| seven().with_route(Route::new("events", key));
    let cases = [
        (Router::new(), keyed("number")),
        (Router::new(), keyed("any").with_header("windlass-job-name", "number")),
        (Router::new(), seven().with_header("detail-type", "number")),
        (Router::by_routing_key(), keyed("number").with_header("windlass-job-name", "any")),
        (Router::by_header("event"), keyed("any").with_header("event", "number")),
        (Router::by_header("event"), seven().with_header("event", Bytes::from("number"))),
        (Router::by_header("event"), seven().with_header("event", "number").with_kind("any")),
        (Router::by_header("event"), seven().with_header("Event", "number")),
        (Router::by_field("type"), seven().with_kind("number")),
        (Router::by_cloud_events(), seven().with_kind("number")),
        (
            Router::by(|message| message.id().strip_suffix("-1").map(str::to_owned)),
            seven().with_id("number-1"),
        ),
    ];
    for (place, (router, message)) in cases.into_iter().enumerate() {
        assert_eq!(
            routed(router, [message]).await,
            (vec!["number 7, attempt 1".into()], vec![]),
            "case {place}"
        );
    }
    let body = json!({"meta": {"type": "any"}, "n": 1});
    assert_eq!(routed(Router::by_field("meta.type"), [(&body).into()]).await.0, [body.to_string()]);
}

#[tokio::test]
async fn the_payload_of_a_cloud_event_is_its_data_in_each_mode() {
    let binary = ["ce_type", "ce-type", "Ce-Type", "cloudEvents_type", "cloudEvents:type"]
        .map(|header| Message::new("1").with_header(header, "any"));
    assert_eq!(routed(Router::by_cloud_events(), binary).await.0, ["1"; 5]);

    let structured = [
        json!({"specversion": "1.0", "type": "any", "data": {"n": 1}}),
        json!({"data": "text", "specversion": "1.0", "type": "any"}),
        json!({"specversion": "1.0", "type": "any"}),
        json!({"specversion": "1.0", "type": "bytes", "datacontenttype": "text/plain", "data": "text"}),
        json!({"specversion": "1.0", "type": "bytes", "data_base64": "AP8="}),
        json!({"specversion": "1.0", "type": "bytes", "data_base64": "?"}),
        json!({"type": "any", "data": 1}),
    ];
    let (calls, dead) = routed(Router::by_cloud_events(), structured.map(Message::from)).await;
    assert_eq!(calls, [r#"{"n":1}"#, r#""text""#, "null", "text", r"\x00\xff"]);
    assert!(dead[0].starts_with("bytes: validation:input: invalid `data_base64`"), "{dead:?}");
    assert!(dead[1].ends_with("its body lacks `specversion` or `type`"), "{dead:?}");
}

#[tokio::test]
async fn a_message_without_a_kind_is_dead_lettered_at_once_even_if_unknown_kinds_are_ignored() {
    for (router, expected) in [
        (Router::new(), "set one with `with_kind`"),
        (Router::by_routing_key(), "no routing key"),
        (Router::by_header("event"), "no header `event`"),
        (Router::by_field("type"), "no field `type`"),
        (Router::by(|_| None::<String>), "returned no kind"),
    ] {
        let (calls, dead) = routed(router.ignore_unknown(), [Message::new("{}")]).await;
        assert!(
            calls.is_empty() && dead[0].starts_with("-: validation:input") && dead[0].contains(expected),
            "{dead:?}"
        );
    }
}

#[tokio::test]
async fn an_unknown_kind_waits_ten_minutes_from_its_first_message_and_is_no_outage() {
    let (shop, logs) = (Shop::new(), Logs::default());
    let _guard = log_to(logs.clone());
    let consumer = QueueConsumer::new(shop.queue.source(), shop.routes(Router::new())).start().unwrap();
    (0..100).for_each(|_| shop.publish("refund", "1"));
    shop.publish("number", "1");
    assert_eq!(shop.after(0).await, ["number 1, attempt 1"]);

    shop.after(599).await;
    shop.publish("exchange", "1");
    assert_eq!((shop.dead().len(), consumer.stats().retried, consumer.status()), (0, 0, Status::Running));
    shop.after(61).await;
    assert_eq!(shop.dead(), [r#"refund: unknown_kind: no route for the kind "refund""#; 100]);
    assert_eq!(DeadLetter::of(&shop.queue.dead_letters()[0]).unwrap().attempts, 1);
    shop.publish("refund", "1");
    shop.after(0).await;
    assert_eq!(shop.dead().len(), 101);
    assert_eq!(logs.count("no route for this message kind"), 2, "{}", logs.text());

    // A stray message must not take the protection from a later deploy.
    shop.after(3_600).await;
    shop.publish("refund", "1");
    shop.after(599).await;
    assert_eq!((shop.dead().len(), shop.queue.stats().delayed), (102, Some(1)));
}

#[tokio::test]
async fn a_newer_process_takes_an_unknown_kind_as_its_first_attempt() {
    let shop = Shop::new();
    let old = QueueConsumer::new(shop.queue.source(), shop.routes(Router::new())).start().unwrap();
    shop.publish("refund", "3");
    shop.after(300).await;
    old.stop().await;
    let router = shop.routes(Router::new()).route("refund", number);
    let _new = QueueConsumer::new(shop.queue.source(), router).start().unwrap();
    assert_eq!(shop.after(60).await, ["number 3, attempt 1"]);
}

#[tokio::test]
async fn an_unknown_kind_returns_only_three_times_if_the_broker_counts_deliveries() {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).like("sqs").unwrap().queue("work");
    queue.publish(Message::new("1").with_kind("refund"));
    let consumer =
        QueueConsumer::new(queue.source(), Router::new().route("decline", decline)).start().unwrap();
    clock.advance(Duration::from_secs(601)).await;
    assert_eq!((consumer.stats().requeued, consumer.stats().dead_lettered), (3, 1));
}

#[tokio::test]
async fn ignored_kinds_are_acked_and_count_neither_for_the_rate_limit_nor_for_the_breaker() {
    let (shop, journal, breaker) = (Shop::new(), Journal::new(), CircuitBreaker::after_failures(2));
    let fail = |_: u32, _: Context| async { Err::<(), _>("down") };
    let router = shop.routes(Router::new()).route("fail", fail).ignore_unknown();
    for _ in 0..2 {
        (0..500).for_each(|_| shop.publish("noise", "not even JSON"));
        shop.publish("fail", "1");
    }
    let consumer = QueueConsumer::new(shop.queue.source(), router).rate_limit(10, Duration::from_secs(1));
    let _consumer = consumer.circuit_breaker(breaker.clone()).on_event(journal.recorder()).start().unwrap();
    shop.clock.advance(Duration::from_millis(500)).await;
    assert_eq!((shop.queue.acked(), breaker.state()), (1_000, CircuitState::Open));
    let first = &journal.events()[0];
    assert!(
        matches!(first.outcome, Outcome::NotCalled) && first.kind.as_deref() == Some("noise"),
        "{first:?}"
    );
}

#[tokio::test]
async fn the_fallback_gets_the_message_if_its_kind_is_unknown_or_missing() {
    async fn other(calls: Calls, message: Message, _: Context) -> io::Result<()> {
        calls.lock().unwrap().push(message.id().to_owned());
        Ok(())
    }
    let shop = Shop::new();
    shop.queue.publish(Message::new("?").with_id("unknown").with_kind("refund"));
    shop.queue.publish(Message::new("?").with_id("missing"));
    shop.publish("any", "1");
    let _consumer =
        QueueConsumer::new(shop.queue.source(), shop.routes(Router::new()).fallback(other)).start().unwrap();
    assert_eq!(shop.after(0).await, ["unknown", "missing", "1"]);
}

#[tokio::test]
async fn a_router_works_inside_of_another_one_and_without_a_consumer() {
    let shop = Shop::new();
    let inner =
        || Router::by_header("event").with_state(Arc::clone(&shop.calls)).route("a", any).route("b", number);
    let message = Message::new("7").with_header("version", 2).with_header("event", "b");
    shop.queue.publish(message.clone());
    let outer = WithPolicies::new(Router::by_header("version").route("2", inner()));
    let _consumer = QueueConsumer::new(shop.queue.source(), Arc::new(outer)).start().unwrap();
    inner().handle(Undecoded, Context::new(message, CancellationToken::new())).await.unwrap();
    assert_eq!(shop.after(0).await, ["number 7, attempt 1"; 2]);
}

#[tokio::test]
async fn a_consumer_knows_the_routes_behind_the_wrappers_of_windlass_and_works_behind_others() {
    let (shop, journal) = (Shop::new(), Journal::new());
    let later = shop.memory.queue("later");
    let remind = async |_: u32, _: Context| {
        io::Result::Ok(Forward::new().publish_after("later", "1", Duration::from_secs(5)))
    };
    let wrapped = Forward::with(shop.memory.broker(), Router::new().route("remind", remind));
    let consumer = QueueConsumer::new(shop.queue.source(), Arc::new(WithPolicies::new(wrapped)));
    let consumer = consumer.on_event(journal.recorder()).start().unwrap();
    shop.publish("remind", "1");
    shop.after(4).await;
    assert_eq!((journal.events()[0].kind.as_deref(), later.stats().delayed), (Some("remind"), Some(1)));
    consumer.stop().await;

    async fn own(
        router: Arc<Router<Calls>>,
        payload: Undecoded,
        context: Context,
    ) -> Result<(), HandlerError> {
        router.handle(payload, context).await
    }
    let router = Arc::new(shop.routes(Router::new()).route_with_codec("bytes", Raw, bytes));
    let _consumer = QueueConsumer::new(shop.queue.source(), WithState::new(router, own)).start().unwrap();
    shop.publish("bytes", "no JSON");
    assert_eq!(shop.after(0).await, ["no JSON"]);
}

#[tokio::test]
async fn a_panic_in_the_function_for_kinds_affects_only_its_message() {
    let router = Router::by(|message| Some(message.id().strip_prefix("to-").unwrap().to_owned()));
    let (calls, dead) = routed(router, ["?", "to-any"].map(|id| Message::new("1").with_id(id))).await;
    assert_eq!((calls, dead), (vec!["1".to_owned()], vec![]));
}

#[tokio::test]
async fn a_consumer_refuses_a_router_without_routes_or_with_a_wrong_one() {
    let shop = Shop::new();
    let twice = shop.routes(Router::new()).route("any", number);
    let empty = Router::new().with_state(Calls::default()).ignore_unknown();
    let pattern = shop.routes(Router::new()).route("order.*", number).ignore_unknown();
    for (router, expected) in
        [(pattern, "contains a wildcard"), (twice, r#"two routes for the kind "any""#), (empty, "no routes")]
    {
        let error = QueueConsumer::new(shop.queue.source(), router).start().unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_function_gets_its_state_also_in_batches() {
    async fn sum(calls: Calls, numbers: Vec<u32>, _: BatchContext) -> io::Result<()> {
        calls.lock().unwrap().push(numbers.iter().sum::<u32>().to_string());
        Ok(())
    }
    let shop = Shop::new();
    let handler = WithState::new(Arc::clone(&shop.calls), number);
    assert_eq!(handler.handler_name(), "number");
    shop.queue.publish("1");
    let single = QueueConsumer::new(shop.queue.source(), handler).start().unwrap();
    assert_eq!(shop.after(0).await, ["number 1, attempt 1"]);
    single.stop().await;

    ["2", "3"].into_iter().for_each(|body| shop.queue.publish(body));
    let _batches = BatchConsumer::new(shop.queue.source(), WithState::new(Arc::clone(&shop.calls), sum))
        .start()
        .unwrap();
    assert_eq!(shop.after(1).await, ["5"]);
}
