//! The habits of a command line, and input and output without surprises.

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use windlass::Message;
use windlass::source::Cause;

use crate::program::{Program, finish, terminate};
use crate::sites::{Site, numbered};
use crate::support::bounded;

/// Writes a file, and returns its path in a form that [`Program::start`] keeps.
fn file(text: &str) -> String {
    let path = format!("/tmp/windlass-{}.json", uuid::Uuid::new_v4());
    std::fs::write(&path, text).unwrap();
    path
}

#[tokio::test]
async fn completions_need_no_broker() {
    for shell in ["bash", "zsh", "fish"] {
        Program::new("").run(&format!("completions {shell}")).await.expect(0, &["run-now", "newest-first"]);
    }
}

#[tokio::test]
async fn read_only_refuses_each_change_and_allows_its_dry_run() {
    let site = Site::sqlite().await;
    site.fail("orders", numbered(1), |_| Cause::new("terminal")).await;
    site.fill("orders", numbered(1)).await;
    site.broker.create_queue("other").await.unwrap();
    let by_variable = site.program.clone().with("WINDLASS_READ_ONLY", "1");
    for change in [
        "publish orders {}",
        "move orders other",
        "dlq redrive orders",
        "dlq purge orders --all --yes",
        "dlq edit orders --set-body {} --yes",
        "messages run-now orders --yes",
        "messages delete orders --ready --yes",
        "empty orders --yes",
        "delete orders --yes",
    ] {
        site.program.run(&format!("{change} --read-only")).await.expect(2, &["forbids all changes"]);
        by_variable.run(change).await.expect(2, &["WINDLASS_READ_ONLY"]);
        let dry = by_variable.run(&format!("{change} --dry-run")).await;
        assert!(
            dry.code == 0 && dry.output.contains("would be") && !dry.notes.contains("unknown"),
            "{dry:?}"
        );
    }
    by_variable.run("create new").await.expect(2, &["forbids"]);
    site.program.run("messages delete orders --yes").await.expect(2, &["required"]);
    site.expect_counts("orders", 1, 1).await;
}

#[tokio::test]
async fn purge_needs_a_confirmation() {
    let site = Site::sqlite().await;
    site.fail("orders", numbered(2), |_| Cause::new("terminal")).await;
    site.program.feed("dlq purge orders --all", "n\n").await.expect(4, &["--yes"]);
    site.program.feed("dlq purge orders --id 0", "y\n").await.expect(0, &["1 of 2 dead letters deleted"]);
    site.program.run("dlq purge orders --all --yes").await.expect(0, &["1 of 1 dead letters deleted"]);
}

#[tokio::test]
async fn a_watch_shows_a_growing_backlog_and_outlasts_an_outage() {
    let site = Site::redis().await;
    site.fill("orders", numbered(1)).await;
    let mut child = site.program.start("status --watch --interval 200ms --json");
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next = async || {
        serde_json::from_str::<Value>(&bounded("a count", lines.next_line()).await.unwrap().unwrap()).unwrap()
    };
    while next().await[0]["growth_per_second"].as_f64() <= Some(0.0) {
        site.fill("orders", numbered(10)).await;
    }
    let server = site.server.as_ref().unwrap();
    server.kill();
    while !next().await.is_null() {}
    server.restart().await;
    while next().await.is_null() {}
    terminate(&child);
    assert_eq!(finish(child).await.code, 0);
}

#[tokio::test]
async fn json_over_several_lines_is_refused_before_anything_is_published() {
    let site = Site::sqlite().await;
    site.broker.create_queue("orders").await.unwrap();
    let object = "{\n  \"tags\": [\n    \"rush\"\n  ]\n}\n";
    let others = [
        "[\n{\"a\": 1},\n{\"a\": 2}\n]",
        "[{\"a\": 1},\n {\"a\": 2}]",
        "{\"a\":\r\n\r\n7\r\n}",
        "[\n  // a comment\n  7\n]",
    ];
    for text in others.into_iter().chain([object, &format!("1\n2\n{object}")]) {
        let path = file(text);
        site.program.run(&format!("publish orders --file {path}")).await.expect(2, &["jq -c"]);
        std::fs::remove_file(path).unwrap();
    }
    site.program.feed("publish orders", object).await.expect(2, &["jq -c"]);
    site.expect_counts("orders", 0, 0).await;
    site.program
        .feed("publish orders", "{\"cut\": \n[1, 2]\n\"rush\"\n")
        .await
        .expect(2, &["2 messages", "1 bad line"]);
    assert_eq!(site.broker.browse("orders", 1).await.unwrap()[0].body(), "[1, 2]");
    site.program.feed("publish orders --delay 1h", "1\n2\n").await.expect(0, &["2 messages"]);
    assert_eq!(site.broker.stats("orders").await.unwrap().delayed, Some(2));
}

#[tokio::test]
async fn a_body_that_looks_like_a_file_gets_a_hint() {
    let site = Site::sqlite().await;
    site.broker.create_queue("orders").await.unwrap();
    for body in ["orders.jsonl", "-", "Cargo.toml"] {
        let ran = site.program.run(&format!("publish orders {body}")).await;
        assert!(
            ran.output.contains("1 message published") && ran.notes.contains(&format!("`--file {body}`")),
            "{ran:?}"
        );
    }
    assert_eq!(site.program.run(r#"publish orders "a.json""#).await.notes, "");
    assert!(site.program.run(r#"publish orders {"a":1"#).await.notes.contains("looks like JSON"));
}

#[tokio::test]
async fn a_large_message_is_shortened_with_a_note() {
    let (site, large) = (Site::sqlite().await, "x".repeat(5_000_000));
    let message =
        Message::new(large.clone()).with_id(&large[..100_000]).with_header("trace", &large[..100_000]);
    site.fail("orders", vec![message.clone()], |_| Cause::new("terminal")).await;
    site.fill("orders", [message]).await;
    for command in ["dlq", "messages"] {
        let short = site.program.run(&format!("{command} peek orders")).await;
        short.expect(0, &["only the first 16384 of 5000000 bytes; `--full`", "headers are truncated"]);
        let listed = site.program.run(&format!("{command} list orders")).await;
        listed.expect(0, &["xxx"]);
        assert!(short.output.len() < 30_000 && listed.output.len() < 2_000);
        assert_eq!(site.program.json(&format!("{command} peek orders")).await[0]["body"], large);
    }
    assert!(site.program.run("dlq peek orders --full").await.output.contains(&large));
}

#[tokio::test]
async fn the_newest_dead_letter_is_edited_in_an_editor_whose_text_is_never_lost() {
    let site = Site::sqlite().await;
    site.fail("orders", numbered(3), |_| Cause::new("terminal")).await;
    assert_eq!(site.program.json("dlq list orders --newest-first").await[0]["id"], "2");
    let edit = async |editor| {
        let program =
            site.program.clone().with("EDITOR", editor).with("PATH", &std::env::var("PATH").unwrap());
        program.run("dlq edit orders --newest-first --limit 1 --yes").await
    };
    edit("false").await.expect(2, &["nothing was redriven"]);
    let mistyped = edit("sed -i 's/}//'").await;
    mistyped.expect(2, &["the new body must be valid JSON"]);
    let path = mistyped.notes.split("saved in ").nth(1).unwrap().split(';').next().unwrap();
    assert_eq!(std::fs::read_to_string(path).unwrap(), r#"{"number": 2"#);
    std::fs::remove_file(path).unwrap();
    edit("sed -i 's/number/count/'").await.expect(0, &["2 edited and redriven"]);
    assert_eq!(site.broker.browse("orders", 9).await.unwrap()[0].body(), r#"{"count": 2}"#);
}
