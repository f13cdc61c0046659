//! Users with the access rules of the manual, and with fewer.

use std::time::Duration;

use windlass::bullmq::{Job, JobOptions};
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;
use windlass::{Broker, ErrorKind, Message};

use crate::support::{Server, receive, until};
use crate::{Shop, ack_next, counts, end_leases, plain, run, with_queue};

/// Returns the rules in these rows of the manual's table, and those for all tasks.
pub(crate) fn rules(tasks: &[&str]) -> String {
    let row = |task: &&str| {
        let mut lines = include_str!("../../../../../docs/reference/bullmq.md").lines();
        lines.find(|line| line.starts_with(&format!("| {task}"))).unwrap().rsplit('`').nth(1).unwrap()
    };
    ["all tasks"].iter().chain(tasks).map(row).collect::<Vec<_>>().join(" ").replace("emails", "orders")
}

const CONSUME: [&str; 3] = ["publish", "inspect", "consume"];

pub(crate) async fn user(server: &Server, name: &str, rules: &str) -> Broker {
    run::<()>(&plain(server).await, &format!("ACL SETUSER {name} reset on >secret {rules}")).await;
    windlass::open(&format!("bullmq://{name}:secret@127.0.0.1:{}", server.port())).await.unwrap()
}

#[tokio::test]
async fn the_documented_rules_are_enough() {
    let mut shop = Shop::open(6).await;
    let publisher = user(&shop.server, "publisher", &rules(&["publish"])).await;
    let viewer = user(&shop.server, "viewer", &rules(&["inspect"])).await;
    let consumer = user(&shop.server, "consumer", &format!("{} +hgetall +ltrim", rules(&CONSUME))).await;
    let owner = user(&shop.server, "owner", &rules(&["publish", "inspect", "consume", "create"])).await;
    owner.create_queue("orders").await.unwrap();
    publisher.publish("orders", "1").await.unwrap();
    publisher
        .publish("orders", Message::new("2").with_metadata(JobOptions::default().with_priority(1)))
        .await
        .unwrap();
    publisher.publish_after("orders", "3", Duration::from_millis(1)).await.unwrap();
    until("all are ready", async || viewer.browse("orders", 9).await.unwrap().len() == 3).await;

    let source = consumer.source("orders").await.unwrap();
    let late = receive(&source).await;
    source.extend(&late.receipt).await.unwrap();
    late.message.metadata::<Job>().unwrap().log("line").await.unwrap();
    source.release().await.unwrap();
    end_leases(&shop.server).await;
    for nack in [Nack::requeue_now("test"), Nack::retry_after(Duration::from_millis(1), "test")] {
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
    }
    for _ in 0..3 {
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    }
    assert_eq!(DeadLetters::new(&viewer, "orders").list().await.unwrap().len(), 3);
    assert_eq!(DeadLetters::new(&consumer, "orders").limit(1).redrive().await.unwrap().done, 1);
    assert_eq!(DeadLetters::new(&consumer, "orders").all().purge().await.unwrap().done, 2);
    ack_next(&source).await;

    let add = "await kept.queue.setGlobalRateLimit(1000, 10);
        for (const story of ['deduplication', 'failing_flows', 'removal', 'schedulers']) {
            await stories[story](kept.queue, new bullmq.FlowProducer({ connection }));
        }";
    shop.node.run(add).await;
    for _ in 0..25 {
        ack_next(&source).await;
    }
    source.close().await.unwrap();
    owner.delete_queue("orders").await.unwrap();
    // Only `INFO`, `CONFIG GET`, `EVALSHA` and the name of the client are optional.
    let denied =
        "return (await redis.call('ACL', 'LOG', 100)).map((entry) => entry[entry.indexOf('object') + 1])";
    let denied: Vec<String> = serde_json::from_value(shop.node.run(denied).await).unwrap();
    let optional = ["info", "config", "evalsha", "client"];
    assert!(denied.iter().all(|name| optional.iter().any(|start| name.starts_with(start))), "{denied:?}");
}

#[tokio::test]
async fn each_missing_rule_is_named_before_a_job_is_taken() {
    let (server, owner) = with_queue().await;
    owner.publish("orders", "{}").await.unwrap();
    let all = rules(&CONSUME);
    // Without `+xread`, a source polls.
    for rule in all.split(' ').filter(|rule| rule.starts_with('+') && *rule != "+xread") {
        let broker = user(&server, "worker", &format!("{all} -{}", &rule[1..])).await;
        let error = broker.source("orders").await.err().expect(rule);
        let text = error.to_string();
        assert!(error.kind() == ErrorKind::Refused && !error.is_transient(), "{rule}: {text}");
        assert!(text.contains(&rule[1..]) && text.contains("bull:orders:*"), "{rule}: {text}");
    }
    assert_eq!(counts(&owner).await, (1, 0, 0));
}

#[tokio::test]
async fn a_child_stays_if_the_queue_of_its_parent_is_forbidden() {
    let mut shop = Shop::open(6).await;
    let add = "await new bullmq.FlowProducer({ connection }).add({ name: 'parent', queueName: 'reports', children: [{ name: 'child', queueName: 'orders' }] })";
    shop.node.run(add).await;
    let source = user(&shop.server, "worker", &rules(&CONSUME)).await.source("orders").await.unwrap();
    let error = source.ack(receive(&source).await.receipt).await.unwrap_err();
    assert!(error.to_string().contains("`docs/reference/bullmq.md`"), "{error}");
    run::<()>(&plain(&shop.server).await, "ACL SETUSER worker ~bull:reports:*").await;
    ack_next(&source).await;
    assert_eq!(shop.broker.stats("reports").await.unwrap().ready, 1);
}

#[tokio::test]
async fn a_job_stays_if_its_user_loses_a_rule_during_the_work() {
    let (server, owner) = with_queue().await;
    owner.publish("orders", "{}").await.unwrap();
    let source = user(&server, "worker", &rules(&CONSUME)).await.source("orders").await.unwrap();
    let receipt = receive(&source).await.receipt;
    run::<()>(&plain(&server).await, "ACL SETUSER worker -rpush").await;
    let error = source.nack(receipt, Nack::requeue_now("test")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
    assert_eq!(counts(&owner).await, (0, 1, 0));
}

#[tokio::test]
async fn checking_the_rules_creates_no_key() {
    let (server, _) = with_queue().await;
    let broker = user(&server, "worker", "~* +@all -exists").await;
    assert_eq!(broker.source("missing").await.err().unwrap().kind(), ErrorKind::Refused);
    assert_eq!(run::<Vec<String>>(&plain(&server).await, "KEYS *").await, ["bull:orders:meta"]);
}
