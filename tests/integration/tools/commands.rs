//! Each command on each broker.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::{Value, json};
use windlass::Message;
use windlass::source::Cause;

use crate::sites::{Site, numbered, tool_on_each_broker};
use crate::support::{ledger, until_some};
use crate::web::Web;

tool_on_each_broker!(
    list_summary_and_purge_agree_behind_many_dead_letters,
    dead_letters_are_found_exported_and_redriven,
    messages_are_published_counted_and_moved,
);

fn ids(letters: &Value) -> Vec<&str> {
    let mut ids: Vec<_> =
        letters.as_array().unwrap().iter().map(|letter| letter["id"].as_str().unwrap()).collect();
    ids.sort_unstable();
    ids
}

async fn list_summary_and_purge_agree_behind_many_dead_letters(site: Site) {
    // No command may stop after 10,000. `tests/run long` has that many on each broker.
    let similar = ledger::size(if site.url.starts_with("sqlite:") { 10_000 } else { 600 });
    let (hay, all) = (500 + similar, 530 + similar);
    let cause = |message: &Message| match message.id().parse::<u64>().unwrap() {
        0..500 => Cause::new("retry_exhausted:4").with_detail("panic: boom"),
        number if number < hay => {
            Cause::new("retry_exhausted:4").with_detail(format!("handler_error: no item {number}"))
        }
        _ => Cause::new("terminal").with_detail("declined"),
    };
    site.fail("haystack", numbered(all), cause).await;
    site.expect_counts("haystack", 0, all).await;

    let summary = site.program.json("dlq summary haystack").await;
    let groups =
        summary["groups"].as_array().unwrap().iter().map(|group| json!([group["count"], group["error"]]));
    assert_eq!(
        Value::from_iter(groups),
        json!([[similar, "handler_error: no item #"], [500, "panic: boom"], [30, "declined"]])
    );

    let listed = site.program.json("dlq list haystack --cause terminal --limit 100").await;
    assert_eq!(ids(&listed), Vec::from_iter((hay..all).map(|number| number.to_string())));
    let purged = site.program.feed("dlq purge haystack --cause terminal", "y\n").await;
    let question = format!("has {all} dead letters. Delete the 30 that match?");
    purged.expect(0, &[&question, &format!("30 of {all} dead letters deleted")]);
    site.expect_counts("haystack", 0, hay).await;
}

/// Parses an exported line. Leaves out RabbitMQ's count of looks, and the width of the attempts, which BullMQ changes.
fn content(line: &str) -> Value {
    let mut line: Value = serde_json::from_str(&line.replace(r#"{"$u32":1}"#, "1")).unwrap();
    line["headers"].as_object_mut().unwrap().retain(|name, _| !name.starts_with("x-"));
    line
}

/// Returns the exported lines by their ids.
async fn export(site: &Site, queue: &str) -> (String, BTreeMap<String, Value>) {
    let exported = site.program.run(&format!("dlq export {queue}")).await;
    exported.expect(0, &["4 of 4 dead letters exported"]);
    let lines = exported.output.lines().map(content);
    let lines = lines.map(|line| (line["id"].as_str().unwrap().to_owned(), line)).collect();
    (exported.output, lines)
}

async fn dead_letters_are_found_exported_and_redriven(site: Site) {
    let (program, binary) = (&site.program, Bytes::from_static(b"\xff\x00\r\n"));
    let messages = vec![
        Message::new(r#"{"item": "lamp"}"#)
            .with_id("a")
            .with_header("tenant", "acme")
            .with_content_type("application/json"),
        Message::new(binary.clone()).with_id("b").with_header("key", binary).with_correlation_id("request-7"),
        Message::new("desk\n\u{9b}2J").with_id("c").with_header("shard", 3_i32).with_header("share", 0.1),
        Message::new("").with_id("d"),
    ];
    let cause = |message: &Message| match message.id() {
        "a" | "b" => Cause::new("retry_exhausted:4").with_detail("panic: index out of bounds"),
        _ => Cause::new("terminal"),
    };
    site.fail("shop", messages, cause).await;
    site.expect_counts("shop", 0, 4).await;

    assert_eq!(
        ids(&program.json("dlq list shop --cause panic --error out_of --header tenant=acme").await),
        ["a"]
    );
    program.run("dlq peek shop --header shard=3 --body-contains desk").await.expect(0, &["desk\n\\u{9b}2J"]);
    program.run("dlq list shop -n 3").await.expect(0, &["showing only the first 3"]);
    program
        .run("dlq redrive shop --cause panic --dry-run")
        .await
        .expect(0, &["2 of 4 dead letters would be redriven"]);
    program.run("dlq purge shop --all").await.expect(4, &["Delete the 4 that match?", "nothing deleted"]);
    program.run("dlq list shpo").await.expect(3, &["did you mean \"shop\"?"]);

    // BullMQ has no queue for dead letters to publish to.
    let (text, lines) = export(&site, "shop").await;
    let target = if site.broker.system() == "bullmq" { "backup" } else { "backup.dlq" };
    site.broker.create_queue("backup").await.unwrap();
    program.feed(&format!("publish {target}"), text).await.expect(0, &["4 messages published"]);
    let copies = until_some("the copies are there", async || {
        Some(site.broker.browse(target, 5).await.unwrap()).filter(|copies| copies.len() == 4)
    });
    for copy in copies.await {
        assert_eq!(content(&windlass::json_lines::write(&copy)), lines[copy.id()]);
    }

    program.run("dlq redrive shop --cause panic").await.expect(0, &["2 of 4 dead letters redriven"]);
    let web = Web::of_program(program, "dashboard shop").await;
    web.until("queue?name=shop", "2 dead letters").await;
    let job = web.plan("plan-purge?name=shop&id=c").await;
    assert!(web.confirm(&job).await.contains("1 dead letter deleted"));
    site.expect_counts("shop", 2, 1).await;
}

async fn messages_are_published_counted_and_moved(site: Site) {
    let program = &site.program;
    program.run("create inbox outbox").await.expect(0, &["inbox is ready"]);
    program
        .run("publish inbox hello --id first --header tenant=acme")
        .await
        .expect(0, &["1 message published"]);
    program.run("publish inbx hello --dry-run").await.expect(3, &["did you mean \"inbox\"?"]);
    program.run("publish inbx hello").await.expect(3, &["did you mean \"inbox\"?"]);

    // Only some brokers refuse a message of this size.
    let large = format!("\"{}\"", "x".repeat(17 << 20));
    let limit = if ["redis", "bullmq", "postgresql", "sqlite"].contains(&site.broker.system()) {
        1 << 20
    } else {
        32 << 20
    };
    let lines = format!("\u{feff}{{\"n\": 1}}\r\n\r\n{{\"n\": \r\n[2]\n{large}\n  \n3");
    let published = program.feed(&format!("publish inbox --max-line-bytes {limit}"), lines).await;
    published.expect(2, &["3 messages published", "2 bad lines", "line 3)", "line 5)"]);

    site.expect_counts("inbox", 4, 0).await;
    let listed = until_some("the queue is listed", async || {
        let all = program.json("status").await;
        let names: Vec<_> =
            all.as_array()?.iter().map(|status| status["queue"].as_str().unwrap().to_owned()).collect();
        assert!(!names.iter().any(|name| name.contains("dlq") || name.contains("retry")), "{names:?}");
        all.as_array()?.iter().find(|status| status["queue"] == "inbox").cloned()
    });
    let (listed, knows_age) = (listed.await, !["rabbitmq", "aws_sqs"].contains(&site.broker.system()));
    assert_eq!((&listed["ready"], &listed["dead_letters"]), (&json!(4), &json!(0)));
    assert_eq!(listed["oldest_seconds"].as_u64().is_some_and(|age| age < 900), knows_age, "{listed}");

    program.run("move inbox outbox --dry-run").await.expect(0, &["4 messages would be moved"]);
    program.run("move inbox outbx").await.expect(3, &["did you mean \"outbox\"?"]);
    program.run("move inbox outbox").await.expect(0, &["4 messages moved"]);
    site.expect_counts("inbox", 0, 0).await;
    let moved = site.broker.browse("outbox", 10).await.unwrap();
    let mut bodies: Vec<_> = moved.iter().map(Message::body).collect();
    bodies.sort();
    assert_eq!(bodies, ["3", "[2]", "hello", r#"{"n": 1}"#]);
    let first = moved.iter().find(|message| message.id() == "first").unwrap();
    assert_eq!(first.headers().get("tenant"), Some(&"acme".into()));
}
