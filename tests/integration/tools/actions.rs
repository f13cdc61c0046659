//! The CLI changes only what its question has counted, and reports what has happened.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use windlass::Message;
use windlass::source::Cause;

use crate::program::{Program, Ran, finish};
use crate::sites::{Site, numbered, tool_on_each_broker};
use crate::support::rabbit::Node;
use crate::support::{Direction, Proxy, bounded, receive, until};

tool_on_each_broker!(messages_that_arrive_during_a_question_stay_or_are_reported);

/// Starts a command, and confirms its question after `meanwhile`.
async fn confirm_after(
    program: &Program,
    line: &str,
    question: &str,
    meanwhile: impl Future<Output = ()>,
) -> Ran {
    let (mut child, mut asked) = (program.start(line), Vec::new());
    while !asked.ends_with(b"[y/N] ") {
        let byte = bounded("the question", child.stderr.as_mut().unwrap().read_u8()).await;
        asked.push(byte.unwrap_or_else(|_| panic!("no question: {}", asked.escape_ascii())));
    }
    let asked = String::from_utf8(asked).unwrap();
    assert!(asked.contains(question), "{question}: {asked}");
    meanwhile.await;
    child.stdin.take().unwrap().write_all(b"y\n").await.unwrap();
    finish(child).await
}

async fn messages_that_arrive_during_a_question_stay_or_are_reported(site: Site) {
    let (program, ready) = (&site.program, async |queue| site.broker.stats(queue).await.unwrap().ready);
    site.broker.create_queue("doomed").await.unwrap();
    let arrivals = site.fill("doomed", numbered(1_000));
    let deletion = confirm_after(program, "delete doomed", "Delete the queue doomed with", arrivals).await;
    deletion.expect(1, &["the queue was not deleted", "from 0 to 1000"]);
    assert_eq!(ready("doomed").await, 1_000);
    program.run("delete doomed --yes").await.expect(0, &["1000 messages"]);
    if site.name() == "kafka" {
        return;
    }

    site.fill("busy", numbered(5)).await;
    let emptying = confirm_after(program, "empty busy", "messages?", async {
        let source = site.broker.source("busy").await.unwrap();
        for _ in 0..5 {
            source.ack(receive(&source).await.receipt).await.unwrap();
        }
        source.close().await.unwrap();
        site.fill("busy", numbered(105).split_off(5)).await;
    })
    .await;
    let (code, text, left) = match site.broker.system() {
        "rabbitmq" => (0, "100 messages deleted", 0),
        "aws_sqs" => (0, "about 100 messages deleted", 0),
        _ => (4, "0 messages deleted\n5 not processed", 100),
    };
    assert!(emptying.code == code && emptying.output.starts_with(text), "{emptying:?}");
    assert_eq!(ready("busy").await, left);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_question_shows_its_filter_and_its_messages() {
    let site = Site::sqlite().await;
    site.fail("orders", numbered(12), |_| Cause::new("terminal")).await;
    for hours in [1, 24] {
        let twin = Message::new("{}").with_id("twin").with_key("acme");
        site.broker.publish_after("orders", twin, Duration::from_secs(hours * 3_600)).await.unwrap();
    }
    site.program.run("messages delete orders --delayed --id twin --id other").await.expect(
        4,
        &[
            r#"filter: delayed, and id "other" or "twin""#,
            r#"id "twin", key "acme", due in 59m"#,
            r#"id "twin", key "acme", due in 23h 59m"#,
            "Delete 2 messages",
        ],
    );
    site.program.run("dlq purge orders --cause terminal --newer-than 1h").await.expect(
        4,
        &[r#"filter: cause "terminal", and newer than 1h"#, r#"id "0", dead-lettered "#, "and 2 more"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_that_loses_its_connection_to_rabbitmq_says_what_is_unknown() {
    let (site, port) = (Site::rabbitmq().await, Node::shared().await.amqp_port());
    site.fail("orders", numbered(1_000), |_| Cause::new("terminal")).await;
    let proxy = Proxy::start(port);
    let url = site.url.replace(&format!(":{port}"), &format!(":{}", proxy.port()));
    let child = Program::new(&url).start("dlq redrive orders --rate 200");
    let ready = async |queue| site.broker.stats(queue).await.unwrap().ready;
    until("198 are copied", async || ready("orders").await >= 198).await;
    // Without a confirmation, the redrive cannot know that the next copy has arrived.
    proxy.swallow(Direction::ToClient, true);
    // The acks of earlier copies may come first, but they are smaller than this.
    let sent = proxy.counts().to_broker;
    proxy.until(|counts| counts.to_broker > sent + 100).await;
    proxy.cut().await;
    proxy.swallow(Direction::ToClient, false);
    finish(child).await.expect(1, &["it is unknown how many dead letters were redriven", "in both queues"]);
    until("none is lost", async || ready("orders").await + ready("orders.dlq").await >= 1_000).await;
}
