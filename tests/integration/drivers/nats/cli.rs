//! The program `windlass`.

use serde_json::{Value, json};
use tokio::process::Command;
use windlass::source::Nack;

use crate::steps::{bodies, group, nack_next, with_queue, with_stream};
use crate::support::bounded;

/// Runs a command, checks its exit code, and returns its output without the warnings.
async fn run(url: &str, command: &str, code: i32) -> String {
    let mut program = Command::new(crate::support::built::cli());
    program.args(command.split(' ')).args(["--url", url]).kill_on_drop(true);
    let output = bounded(command, program.output()).await.unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let text = String::from_iter(text.split_inclusive('\n').filter(|line| !line.contains("WARN")));
    assert_eq!(output.status.code(), Some(code), "{command}: {text}");
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_shows_redrives_and_purges_dead_letters() {
    let (nats, broker) = with_queue().await;
    let (plain, source) = (nats.plain().await, broker.source("orders").await.unwrap());
    for (number, cause) in ["a", "a", "b", "b", "c"].into_iter().enumerate() {
        plain.publish("windlass.orders", number.to_string()).await;
        nack_next(&source, Nack::dead_letter(cause)).await;
    }
    source.close().await.unwrap();
    for (command, pointer, expected) in [
        ("dlq list orders --cause c", "/0/id", json!("orders-5")),
        ("dlq list orders --older-than 1h", "", json!([])),
        ("dlq peek orders --id orders-2", "/0/headers/windlass-cause", json!("a")),
        ("dlq redrive orders --cause b --newer-than 1h --rate 100", "/redriven", json!(2)),
        ("dlq purge orders --limit 1 --yes", "/deleted", json!(1)),
        ("status orders", "/0/ready", json!(2)),
        ("status orders", "/0/dead_letters", json!(2)),
        ("dlq purge orders.dlq --all --yes", "/deleted", json!(2)),
        ("dlq list orders", "", json!([])),
    ] {
        let text = run(&nats.url(), &format!("{command} --json"), 0).await;
        let found: Value = serde_json::from_str(&text).expect(&text);
        assert_eq!(found.pointer(pointer), Some(&expected), "{command}: {text}");
    }
    assert_eq!(bodies(&broker.browse("orders", 10).await.unwrap()), ["2", "3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_takes_the_consumer_of_an_existing_stream_as_the_group() {
    let (nats, plain, broker) = with_stream().await;
    plain.publish("orders.paid", "lamp").await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    nack_next(&source, Nack::dead_letter("test")).await;
    source.close().await.unwrap();
    for (command, code, expected) in [
        ("dlq list ORDERS --group billing", 0, "ORDERS-1"),
        ("dlq redrive ORDERS --group billing", 0, "1 of 1 dead letters redriven"),
        ("status ORDERS --group billing --json", 0, r#""ready": 1"#),
        ("status ORDERS", 3, "`--group`"),
        ("status missing", 3, "\"missing\" does not exist"),
    ] {
        let text = run(&nats.url(), command, code).await;
        assert!(text.contains(expected), "{command}: {text}");
    }
}

#[tokio::test]
async fn a_token_is_refused_on_the_command_line() {
    let nats = crate::support::nats::Nats::start().await;
    let text = run(&format!("nats://s3cr3t@{}", nats.address()), "status orders", 2).await;
    assert!(text.contains("WINDLASS_URL") && !text.contains("s3cr3t"), "{text}");
}
