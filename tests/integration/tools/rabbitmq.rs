//! The commands on queues of RabbitMQ that another client has created.

use std::ops::ControlFlow;
use std::time::Duration;

use lapin::BasicProperties;
use lapin::types::FieldTable;
use serde_json::{Value, json};
use windlass::dead_letters::DeadLetters;

use crate::program::Program;
use crate::sites::{Site, numbered};
use crate::support::rabbit::{Node, QueueType, Raw, Series};
use crate::support::{Direction, Logs, Proxy, log_to, receive, until};

async fn raw(site: &Site) -> Raw {
    Raw::connect(&site.url.replace("amqp10:", "amqp:")).await
}

#[tokio::test]
async fn without_the_management_api_the_error_says_what_to_pass() {
    let site = Site::rabbitmq().await;
    for command in ["status", "dashboard"] {
        Program::new(&site.url)
            .run(command)
            .await
            .expect(2, &["name the queues", "--admin-url", "WINDLASS_ADMIN_USER"]);
    }
    site.broker.create_queue("orders").await.unwrap();
    Program::new(&site.url).run("status orders").await.expect(0, &["pass `--admin-url"]);
    let program = site.program.with("WINDLASS_ADMIN_PASSWORD", "s3cr3t");
    let warned = program.run("status orders").await;
    warned.expect(0, &["orders", "in-flight messages are unknown"]);
    assert!(!warned.notes.contains('\x1b'), "a pipe has colour codes: {warned:?}");
    let refused = program.run("status").await;
    refused.expect(1, &["login refused", "check WINDLASS_ADMIN_USER"]);
    assert!(!refused.notes.contains("s3cr3t"), "{refused:?}");
}

#[tokio::test]
async fn the_management_api_adds_delayed_messages_those_in_flight_and_other_queues() {
    let site = Site::rabbitmq().await;
    site.fill("orders", numbered(1)).await;
    site.broker.publish_after("orders", "later", Duration::from_secs(3_600)).await.unwrap();
    let source = site.broker.source("orders").await.unwrap();
    let _held = receive(&source).await;
    let raw = raw(&site).await;
    raw.declare("plain", QueueType::Classic, FieldTable::default()).await;
    raw.publish_with("plain", b"", BasicProperties::default().with_timestamp(1_000)).await;

    // The user of the management API needs no permission for any queue.
    let (management, vhost) = (Node::shared().await.management(), site.url.rsplit('/').next().unwrap());
    management
        .request("PUT", "/api/users/viewer", Some(&json!({ "password": "secret", "tags": "management" })))
        .await;
    management.put_permissions(vhost, "viewer", [""; 3]).await;
    let program =
        site.program.with("WINDLASS_ADMIN_USER", "viewer").with("WINDLASS_ADMIN_PASSWORD", "secret");
    let row = |status: &Value| {
        let has_age = status["oldest_seconds"].is_u64();
        json!([
            status["queue"],
            status["ready"],
            status["delayed"],
            status["in_flight"],
            status["dead_letters"],
            has_age
        ])
    };
    let expected = json!([["orders", 0, 1, 1, 0, false], ["plain", 1, 0, 0, 0, true]]);
    until("the numbers are there", async || {
        Value::from_iter(program.json("status").await.as_array().unwrap().iter().map(row)) == expected
    })
    .await;
}

#[tokio::test]
async fn a_dead_letter_without_an_id_is_selected_by_the_listed_one() {
    let mut sites = vec![Site::rabbitmq().await];
    if Node::shared().await.series() >= Series(4, 3) {
        sites.push(Site::amqp10().await);
    }
    for site in sites {
        site.broker.create_queue("orders").await.unwrap();
        let raw = raw(&site).await;
        let mut record = FieldTable::default();
        for (name, value) in [("windlass-cause", "test"), ("windlass-origin-queue", "orders")] {
            record.insert(name.into(), lapin::types::AMQPValue::LongString(value.into()));
        }
        for body in [b"same", b"same", b"else"] {
            raw.publish_with("orders.dlq", body, BasicProperties::default().with_headers(record.clone()))
                .await;
        }
        let listed = site.program.json("dlq list orders --body-contains same").await;
        let redriven =
            site.program.run(&format!("dlq redrive orders --id {}", listed[0]["id"].as_str().unwrap())).await;
        redriven.expect(0, &["2 of 3 dead letters redriven"]);
        let messages = site.broker.browse("orders", 5).await.unwrap();
        assert_ne!(messages[0].id(), messages[1].id(), "a handler would take one for a duplicate");
    }
}

#[tokio::test]
async fn an_export_keeps_the_properties_of_amqp() {
    let site = Site::rabbitmq().await;
    site.broker.create_queue("orders").await.unwrap();
    let raw = raw(&site).await;
    let properties =
        BasicProperties::default().with_message_id("a".into()).with_delivery_mode(2).with_priority(7);
    let properties = properties
        .with_reply_to("replies".into())
        .with_type("order".into())
        .with_app_id("shop".into())
        .with_timestamp(9);
    raw.publish_with("orders.dlq", b"{}", properties.clone()).await;
    raw.declare("copies", QueueType::Classic, FieldTable::default()).await;
    let exported = site.program.run("dlq export orders").await.output;
    site.program.feed("publish copies", exported).await.expect(0, &["1 message published"]);
    assert_eq!(raw.get("copies").await.unwrap().properties, properties);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_distant_queue_of_each_type_is_scanned_and_stays_whole() {
    let (site, node) = (Site::rabbitmq().await, Node::shared().await);
    let proxy = Proxy::start(node.amqp_port());
    proxy.delay(Direction::ToClient, Duration::from_millis(20));
    let far = site.url.replace(&format!(":{}", node.amqp_port()), &format!(":{}", proxy.port()));
    let (far, raw) = (windlass::open(&far).await.unwrap(), raw(&site).await);
    for (queue, kind) in [("classic", QueueType::Classic), ("quorum", QueueType::Quorum)] {
        raw.declare(&format!("{queue}.dlq"), kind, FieldTable::default()).await;
        site.fill(&format!("{queue}.dlq"), numbered(3_000)).await;
        for is_first in [true, false] {
            let before = proxy.counts().requests;
            let summary = DeadLetters::new(&far, queue).breakdown().await.unwrap().summary;
            assert_eq!((summary.total, summary.done, summary.ended_early), (3_000, 3_000, false), "{queue}");
            let requests = proxy.counts().requests - before;
            // A classic queue gets a request for each message, without waiting for the last reply. So does a quorum
            // queue before 4.3, if copies must replace the messages that were requeued before.
            let has_pages = queue == "quorum" && (is_first || node.series() >= Series(4, 3));
            assert!(!has_pages || requests < 1_000, "{requests} requests for {queue}");
        }
        let letters = DeadLetters::new(&site.broker, queue);
        let purged = letters.clone().id("2999").purge().await.unwrap();
        assert_eq!(purged.done, 1, "{queue}: {purged:?}");
        assert_eq!(letters.count().await.unwrap(), 2_999, "{queue}");
    }
}

#[tokio::test]
async fn a_scan_warns_if_its_messages_have_not_returned() {
    let (site, node, logs) = (Site::rabbitmq().await, Node::shared().await, Logs::default());
    let (proxy, _logging) = (Proxy::start(node.amqp_port()), log_to(logs.clone()));
    let url = site.url.replace(&format!(":{}", node.amqp_port()), &format!(":{}", proxy.port()));
    raw(&site).await.declare("orders.dlq", QueueType::Classic, FieldTable::default()).await;
    site.fill("orders.dlq", numbered(3)).await;
    let letters = DeadLetters::new(&windlass::open(&url).await.unwrap(), "orders");
    assert_eq!(letters.list().await.unwrap().len(), 3);
    assert_eq!(logs.count("could miss them"), 0, "{}", logs.text());

    let stall = |_| {
        proxy.stall(Direction::ToBroker, true);
        ControlFlow::Continue(())
    };
    // Without a limit, the scan would first ask the broker for further messages.
    assert_eq!(letters.clone().limit(3).scan(stall).await.unwrap().done, 3);
    assert_eq!(logs.count("could miss them"), 1, "{}", logs.text());
    proxy.stall(Direction::ToBroker, false);
    until("the messages return", async || letters.count().await.unwrap() == 3).await;
}

#[tokio::test]
async fn a_scan_waits_for_a_slow_queue_while_its_messages_return() {
    let node = Node::shared().await;
    let raw = Raw::connect(&node.uri()).await;
    raw.declare("orders.dlq", QueueType::Classic, FieldTable::default()).await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    for message in numbered(40) {
        broker.publish("orders.dlq", message).await.unwrap();
    }
    // A debug hook lets each requeue take 250 ms, so all of them outlast the time limit for a silent queue.
    let slow_down = format!(
        r#"{{ok, Queue}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"{}">>, queue, <<"orders.dlq">>)),
        sys:install(amqqueue:get_pid(Queue), {{fun
            (State, {{in, {{_, Cast}}}}, _) when element(1, Cast) == requeue -> timer:sleep(250), State;
            (State, _, _) -> State
        end, none}})."#,
        node.vhost()
    );
    node.ctl(&["eval", &slow_down]).await;

    let letters = DeadLetters::new(&broker, "orders");
    assert_eq!(letters.list().await.unwrap().len(), 40);
    assert_eq!(letters.count().await.unwrap(), 40);
}

#[tokio::test]
async fn a_stream_a_delay_queue_and_an_error_queue_are_not_stuck() {
    let site = Site::rabbitmq().await;
    let management = Node::shared().await.management();
    let vhost = site.url.rsplit('/').next().unwrap();
    let raw = raw(&site).await;
    let timer = json!({ "x-message-ttl": 3_600_000, "x-dead-letter-exchange": "amq.topic" });
    for (queue, arguments) in
        [("delays", timer), ("errors", json!({})), ("log", json!({ "x-queue-type": "stream" }))]
    {
        let body = json!({ "durable": true, "arguments": arguments });
        management.request("PUT", &format!("/api/queues/{vhost}/{queue}"), Some(&body)).await;
        raw.publish(queue, "a", b"{}").await;
        site.status_until(queue, "it is reported", |status| status["ready"] == 1 && status["in_flight"] == 0)
            .await;
    }
    site.fill("orders", numbered(1)).await;
    let verdicts =
        |all: Value| Value::from_iter(all.as_array().unwrap().iter().map(|status| status["verdict"].clone()));
    assert_eq!(
        verdicts(site.program.json("status").await),
        json!(["storage", "storage", "storage", "no_consumer"])
    );
    for program in [&site.program, &Program::new(&site.url)] {
        assert_eq!(
            verdicts(program.json("status delays errors log").await),
            json!(["unknown", "no_consumer", "storage"])
        );
    }
}
