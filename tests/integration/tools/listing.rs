//! `status` on brokers that have the keys, streams and queues of other programs, and for users with few permissions.

use std::time::Duration;

use serde_json::{Value, json};
use windlass::source::{Nack, SourceOptions};

use crate::program::Program;
use crate::sites::{Site, numbered};
use crate::support::nats::Nats;
use crate::support::redis::{cluster, plain, run};
use crate::support::{receive, until};

/// Returns the name, the group, the ready messages and the dead letters of each queue.
async fn rows(program: &Program, command: &str) -> Value {
    let row =
        |status: &Value| json!([status["queue"], status["group"], status["ready"], status["dead_letters"]]);
    program.json(command).await.as_array().unwrap().iter().map(row).collect()
}

#[tokio::test]
async fn a_stream_of_redis_has_a_row_for_each_group_and_none_for_its_other_keys() {
    let site = Site::redis().await;
    let redis = plain(site.server.as_ref().unwrap()).await;
    site.fill("own", numbered(2)).await;
    site.broker.publish_after("own", "later", Duration::from_secs(1)).await.unwrap();
    for command in [
        "XADD events * body 1",
        "XADD events * body 2",
        "XGROUP CREATE events audit 0",
        "XADD bull:x:events * a b",
        "SET a 1",
    ] {
        run::<()>(&redis, command).await;
    }
    let source =
        site.broker.source_with("events", &SourceOptions::default().with_group("billing")).await.unwrap();
    for nack in [Nack::dead_letter("test"), Nack::requeue_now("test")] {
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
    }
    source.close().await.unwrap();
    until("the delay is over", async || site.broker.stats("own").await.unwrap().ready == 3).await;

    let (billing, own) = (json!(["events", "billing", 1, 1]), json!(["own", null, 3, 0]));
    assert_eq!(rows(&site.program, "status").await, json!([["events", "audit", 2, 0], billing, own]));
    assert_eq!(rows(&site.program, "status --group billing").await, json!([billing]));

    let inspect = "+eval +time +exists +get +xinfo +xlen +xpending +xrange +zcard +zcount +zrangebyscore";
    run::<()>(&redis, &format!("ACL SETUSER support on >secret ~own ~{{own}}.* {inspect}")).await;
    let support = Program::new(&site.url.replace("//", "//support:secret@"));
    support.run("status").await.expect(1, &["'scan'", "permissions"]);
    assert_eq!(rows(&support, "status own").await, json!([own]));
    run::<()>(&redis, "ACL SETUSER support +scan").await;
    assert_eq!(rows(&support, "status").await, json!([own]));
}

#[tokio::test]
async fn the_queues_on_all_servers_of_a_cluster_are_listed() {
    let (_ports, servers) = cluster().await;
    for (scheme, names) in
        [("redis", ["a", "b", "c", "{d}", "{e}x"]), ("bullmq", ["{a}", "{b}", "{c}", "{d}", "{e}x"])]
    {
        let program = Program::new(&format!("{scheme}://127.0.0.1:{}", servers[0].port()));
        program.json(&format!("create {}", names.join(" "))).await;
        assert_eq!(
            rows(&program, "status").await,
            Value::from_iter(names.map(|name| json!([name, null, 0, 0])))
        );
    }
}

#[tokio::test]
async fn a_stream_of_nats_has_a_row_for_each_durable_consumer() {
    let nats = Nats::start().await;
    let (plain, broker) = (nats.plain().await, nats.broker().await);
    broker.create_queue("eu.mails 100%").await.unwrap();
    plain.add_stream("UNREAD", json!({ "subjects": ["unread"] })).await;
    plain.add_stream("ORDERS", json!({ "subjects": ["orders.>"] })).await;
    for group in ["audit", "billing"] {
        plain.add_consumer("ORDERS", group, json!({})).await;
    }
    plain.publish("orders.paid", "{}").await;
    let source = broker.source_with("ORDERS", &SourceOptions::default().with_group("billing")).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    let expected =
        json!([["ORDERS", "audit", 1, 0], ["ORDERS", "billing", 0, 1], ["eu.mails 100%", null, 0, 0]]);
    assert_eq!(rows(&Program::new(&nats.url()), "status").await, expected);
}

#[tokio::test]
async fn a_database_without_the_schema_has_no_queues() {
    let site = Site::postgres().await;
    site.program.run("status").await.expect(0, &["no queues"]);
    site.program.run("status orders").await.expect(3, &["\"orders\" does not exist"]);
}
