//! The driver of `docs/reference/writing_a_driver.md`, which uses only the public API, with the features of a built-in one.

use bytes::Bytes;
use windlass::codec::Raw;
use windlass::live::WaitingMessages;
use windlass::source::{Health, Nack, SourceOptions};
use windlass::{Context, HandlerError, QueueConsumer};

include!("outside/jobs.rs");

const SECOND: Duration = Duration::from_secs(1);

/// Returns the connections of two processes to one server.
fn replicas() -> [Broker; 2] {
    let OnJobs { server, broker } = OnJobs::new();
    [broker, Broker::new(JobBackend(server))]
}

#[test]
fn the_manual_shows_this_driver() {
    assert!(
        include_str!("../../docs/reference/writing_a_driver.md").contains(include_str!("outside/jobs.rs"))
    );
}

#[tokio::test(start_paused = true)]
async fn two_replicas_keep_the_order_of_each_key_across_retries() {
    let brokers = replicas();
    brokers[0].create_keyed_queue("bookings", 1).await.unwrap();
    for number in 0..30 {
        let message = Message::new(vec![number]).with_key(number % 3);
        brokers[0].publish("bookings", message).await.unwrap();
    }
    let (sender, mut booked) = tokio::sync::mpsc::unbounded_channel();
    let mut consumers = Vec::new();
    for broker in &brokers {
        let sender = sender.clone();
        let book = move |body: Bytes, context: Context| {
            let sender = sender.clone();
            async move {
                // Without the keys, later messages would finish first.
                context.clock().sleep(SECOND / u32::from(body[0] + 1)).await;
                if body[0].is_multiple_of(4) && context.attempt() == 1 {
                    return Err(HandlerError::from(std::io::Error::other("busy")));
                }
                sender.send(body[0]).unwrap();
                Ok(())
            }
        };
        let source = broker.source("bookings").await.unwrap();
        consumers.push(QueueConsumer::with_codec(source, Raw, book).max_concurrent(8).start().unwrap());
    }
    let mut by_key = [const { Vec::new() }; 3];
    for _ in 0..30 {
        let number = tokio::time::timeout(SECOND * 600, booked.recv()).await.unwrap().unwrap();
        by_key[usize::from(number % 3)].push(number);
    }
    assert_eq!(by_key, [0, 1, 2].map(|key| Vec::from_iter((key..30).step_by(3))));
}

#[tokio::test]
async fn a_plain_queue_does_not_pass_for_a_keyed_one() {
    let [broker, _] = replicas();
    broker.create_queue("orders").await.unwrap();
    assert_eq!(broker.create_keyed_queue("orders", 1).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn two_replicas_share_a_rate_limit_and_its_pause() {
    let [one, other] = replicas();
    let one = one.shared_limit("api", 10, SECOND).await.unwrap();
    let other = other.shared_limit("api", 10, SECOND).await.unwrap();
    let call_20_times = async |limit: &windlass::broker::SharedLimit| {
        for _ in 0..20 {
            limit.acquire().await.unwrap();
        }
    };
    let start = Instant::now();
    tokio::join!(call_20_times(&one), call_20_times(&other));
    assert!((3_800..5_000).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());

    one.pause(SECOND * 30).await.unwrap();
    assert_eq!(other.paused_for().await.unwrap(), Some(SECOND * 30));
    other.resume().await.unwrap();
    assert_eq!(one.paused_for().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn an_operator_lists_ready_delayed_and_unsettled_messages() {
    let [broker, operator] = replicas();
    broker.create_keyed_queue("orders", 1).await.unwrap();
    for (id, key) in [("failing", "a"), ("running", "b"), ("waiting", "a")] {
        broker.publish("orders", Message::new("").with_id(id).with_key(key)).await.unwrap();
    }
    let source = broker.source("orders").await.unwrap();
    let (failing, _running) = (source.receive().await.unwrap(), source.receive().await.unwrap());
    source.nack(failing.receipt, Nack::retry_after(SECOND * 60, "the bank is closed")).await.unwrap();

    let all = WaitingMessages::new(&operator, "orders");
    for (messages, expected) in [
        (all.clone().ready(), &["waiting"][..]),
        (all.clone().delayed(), &["failing"]),
        (all.clone().in_flight(), &["running"]),
        (all.clone().any_of(["a"], WaitingMessages::key), &["waiting", "failing"]),
    ] {
        let listed = messages.list().await.unwrap();
        assert_eq!(Vec::from_iter(listed.iter().map(|waiting| waiting.message.id())), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_operator_ends_a_delay_and_deletes_all_but_the_message_in_flight() {
    let [broker, operator] = replicas();
    broker.create_queue("orders").await.unwrap();
    for body in ["failing", "running"] {
        broker.publish("orders", body).await.unwrap();
    }
    let source = broker.source("orders").await.unwrap();
    let (failing, _running) = (source.receive().await.unwrap(), source.receive().await.unwrap());
    source.nack(failing.receipt, Nack::retry_after(SECOND * 60, "the bank is closed")).await.unwrap();
    source.release().await.unwrap();
    let counts = async || {
        let stats = operator.stats("orders").await.unwrap();
        (stats.ready, stats.delayed, stats.in_flight)
    };

    let all = WaitingMessages::new(&operator, "orders").all();
    all.plan_run_now().await.unwrap().run().await.unwrap();
    assert_eq!(counts().await, (1, Some(0), Some(1)));
    all.plan_delete().await.unwrap().run().await.unwrap();
    assert_eq!(counts().await, (0, Some(0), Some(1)));
}

#[tokio::test]
async fn requests_that_the_facts_rule_out_never_reach_the_backend() {
    let [broker, _] = replicas();
    broker.create_queue("orders").await.unwrap();
    let refused = [
        broker.publish_after("orders", "late", SECOND).await,
        broker.publish("orders", Message::new("").with_expiration(SECOND)).await,
        broker.source_with("orders", &SourceOptions::default().with_group("billing")).await.map(drop),
        broker.source_with("orders", &SourceOptions::default().with_dead_letter_queue("bin")).await.map(drop),
    ];
    assert_eq!(refused.map(|result| result.unwrap_err().kind()), [ErrorKind::Unsupported; 4]);
    assert_eq!(broker.stats("orders").await.unwrap().ready, 0);
    assert_eq!(broker.health().await, Health::Ready);
}
