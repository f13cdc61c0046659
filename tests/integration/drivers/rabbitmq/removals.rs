//! Messages that the broker itself removes from the queues of windlass, because of a policy or their TTL.

use std::time::Duration;

use futures::TryStreamExt;
use serde_json::json;
use windlass::dead_letters::DeadLetters;
use windlass::message::Route;
use windlass::source::DeadLetter;
use windlass::topology::{QueueSpec, Topology};
use windlass::{Broker, ErrorKind, Message};

use crate::foreign::Foreign;
use crate::support::rabbit::Node;
use crate::support::rabbit::limits::{exceed_delivery_limit, limit_all_queues};
use crate::support::{Logs, Proxy, log_to, receive, until};
use crate::{broker_with, until_ready};

/// Publishes 20 messages of one key, and starts and stops a replica 11 times, which handles none of them.
async fn deploy_behind_a_failing_message(broker: &Broker, queue: &str) {
    let messages = (0..20).map(|number| Message::new("{}").with_id(number.to_string()).with_key("account"));
    broker.publish_all(queue, messages).try_collect::<()>().await.unwrap();
    for _ in 0..11 {
        until_ready(broker, queue, 20).await;
        let source = broker.source(queue).await.unwrap();
        for _ in 0..20 {
            let _unsettled = receive(&source).await;
        }
        source.close().await.unwrap();
    }
}

/// Declares a keyed queue as 0.1.4 does.
async fn declare_old_keyed_queue(broker: &Broker, queue: &str) {
    let spec = QueueSpec::new(queue)
        .argument("x-queue-type", "quorum")
        .argument("x-delivery-limit", 1_000_000)
        .argument("x-single-active-consumer", true)
        .argument("x-consumer-timeout", 315_360_000_000_i64);
    broker.declare(&Topology::new().queue(spec)).await.unwrap();
}

#[tokio::test]
async fn messages_at_the_delivery_limit_of_a_policy_become_dead_letters_that_outlast_browsing() {
    let node = Node::shared().await;
    limit_all_queues(node, "policies", json!({"delivery-limit": 10})).await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    broker.create_keyed_queue("entries", 1).await.unwrap();
    deploy_behind_a_failing_message(&broker, "entries").await;
    until_ready(&broker, "entries.dlq", 20).await;

    // The dead-letter queue has the same limit.
    let letters = DeadLetters::new(&broker, "entries");
    for _ in 0..12 {
        let listed = letters.list().await.unwrap();
        assert_eq!(listed.len(), 20);
        let record = DeadLetter::of(&listed[0]).unwrap();
        assert_eq!((record.cause.code(), &*record.queue), ("delivery_limit", "entries"));
        assert!(record.cause.detail().unwrap().contains("a policy can lower"), "{record:?}");
    }
    assert_eq!(letters.redrive().await.unwrap().done, 20);
    until_ready(&broker, "entries", 20).await;
}

/// From RabbitMQ 4.3 on, these letters are above the limit of their new queue from the start.
#[tokio::test]
async fn a_redrive_that_stops_early_keeps_the_other_letters_at_the_delivery_limit() {
    let node = Node::shared().await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    exceed_delivery_limit(node, &broker, "jobs", 20).await;
    assert_eq!(DeadLetters::new(&broker, "jobs").limit(1).redrive().await.unwrap().done, 1);
    until_ready(&broker, "jobs.dlq", 19).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn the_policy_of_the_manual_protects_a_queue_without_a_dead_letter_exchange() {
    let node = Node::shared().await;
    limit_all_queues(node, "operator-policies", json!({"delivery-limit": 10})).await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    declare_old_keyed_queue(&broker, "orders").await;
    broker.create_keyed_queue("orders", 1).await.unwrap();
    let definition = r#"{"dead-letter-exchange": "", "dead-letter-routing-key": "orders.dlq",
        "dead-letter-strategy": "at-least-once", "overflow": "reject-publish"}"#;
    let vhost = format!("--vhost={}", node.vhost());
    node.ctl(&[
        "set_policy",
        &vhost,
        "--apply-to=queues",
        "--priority=100",
        "keep-orders",
        "^orders$",
        definition,
    ])
    .await;
    deploy_behind_a_failing_message(&broker, "orders").await;
    until_ready(&broker, "orders.dlq", 20).await;
}

/// Before RabbitMQ 4.3, the listing may succeed or be refused at its start, and loses nothing.
#[tokio::test]
async fn a_listing_by_a_read_only_user_loses_at_most_one_letter_at_the_delivery_limit() {
    let node = Node::shared().await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    exceed_delivery_limit(node, &broker, "jobs", 20).await;
    let reader = windlass::open(&node.uri_of("only-reads", ["", "", ".*"]).await).await.unwrap();
    match DeadLetters::new(&reader, "jobs").list().await {
        Ok(listed) => assert_eq!(listed.len(), 20),
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::Refused, "{error:?}");
            assert!(error.to_string().contains("`write` on `amq.default`"), "{error}");
        }
    }
    let are_kept = async || broker.stats("jobs.dlq").await.unwrap().ready >= 19;
    until("the other letters are in their queue", are_kept).await;
}

#[tokio::test]
async fn an_expired_message_becomes_a_dead_letter_with_its_route() {
    let (_, broker) = broker_with("quotes").await;
    broker.bind("quotes", "prices", "#").await.unwrap();
    broker
        .publish_to("prices", "gold", Message::new("").with_expiration(Duration::from_millis(1)))
        .await
        .unwrap();
    until_ready(&broker, "quotes.dlq", 1).await;
    let letter = &DeadLetters::new(&broker, "quotes").list().await.unwrap()[0];
    assert_eq!(DeadLetter::of(letter).unwrap().cause.code(), "expired");
    assert_eq!(letter.route(), Some(&Route::new("prices", "gold")));
}

#[tokio::test]
async fn queues_without_a_dead_letter_exchange_open_without_a_warning() {
    let node = Node::shared().await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    // The broker cuts its errors about the second name.
    for name in ["old".to_owned(), "o".repeat(200)] {
        let keyed = format!("{name}-keyed");
        Foreign::new(&name, json!({"x-queue-type": "quorum", "x-delivery-limit": 1_000_000})).await;
        declare_old_keyed_queue(&windlass::open(&node.uri()).await.unwrap(), &keyed).await;

        let broker = windlass::open(&node.uri()).await.unwrap();
        broker.create_queue(&name).await.unwrap();
        broker.create_keyed_queue(&keyed, 1).await.unwrap();
        for queue in [&name, &keyed] {
            broker.publish(queue, "{}").await.unwrap();
            let source = broker.source(queue).await.unwrap();
            source.ack(receive(&source).await.receipt).await.unwrap();
            source.close().await.unwrap();
        }
    }
    assert_eq!(logs.count("WARN"), 0, "{}", logs.text());
}

#[tokio::test]
async fn a_lost_queue_without_a_dead_letter_exchange_returns_with_its_own_arguments() {
    let arguments = json!({"x-queue-type": "quorum", "x-delivery-limit": 1_000_000});
    let queue = Foreign::new("old", arguments.clone()).await;
    let proxy = Proxy::start(queue.node.amqp_port());
    let broker = windlass::open(&queue.node.uri_at(proxy.port())).await.unwrap();
    broker.create_queue("old").await.unwrap();
    let _source = broker.source("old").await.unwrap();

    proxy.refuse(true).await;
    proxy.cut().await;
    queue.raw.channel().await.queue_delete("old".into(), Default::default()).await.unwrap();
    proxy.refuse(false).await;
    until("the queue is back", async || queue.raw.count("old").await.is_some()).await;
    Foreign::new("old", arguments).await;
}

#[tokio::test]
async fn a_user_who_may_only_configure_learns_which_permissions_a_new_queue_needs() {
    let node = Node::shared().await;
    let connect =
        async |user, permissions| windlass::open(&node.uri_of(user, permissions).await).await.unwrap();
    let both = r"^orders(\.dlq)?$";
    let error = connect("only-configures", [both, "", ""]).await.create_queue("orders").await.unwrap_err();
    assert!(error.kind() == ErrorKind::Refused && !error.is_transient(), "{error:?}");
    assert!(error.to_string().contains("`read` on it, and `write` on `amq.default`"), "{error}");

    connect("also-routes", [both, r"^amq\.default$", "^orders$"]).await.create_queue("orders").await.unwrap();
    connect("only-configures", [both, "", ""]).await.create_queue("orders").await.unwrap();
}

#[tokio::test]
async fn a_source_warns_if_the_broker_has_no_queue_for_its_own_dead_letters() {
    let (_, broker) = broker_with("orphan").await;
    broker.delete_queue("orphan.dlq").await.unwrap();
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let _source = broker.source("orphan").await.unwrap();
    assert_eq!(logs.count(r#""orphan.dlq" does not exist, so the broker will hold"#), 1, "{}", logs.text());
}
