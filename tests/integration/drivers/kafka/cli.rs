//! The program `windlass`.

use serde_json::{Value, json};
use tokio::process::Command;
use windlass::source::SourceOptions;

use crate::steps::{bodies, fail};
use crate::support::bounded;
use crate::support::kafka::Kafka;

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
    let kafka = Kafka::shared().await;
    let (broker, url) = (kafka.queue("on-call", 1).await, kafka.url("on-call"));
    kafka.fill("on-call", 0..6, 2).await;
    fail(&broker, "on-call", &SourceOptions::default(), &[("a", 2), ("b", 2), ("c", 1)]).await;
    for (command, pointer, expected) in [
        ("dlq list on-call --cause c", "/0/id", json!("on-call-0-4")),
        ("dlq list on-call --older-than 1h", "", json!([])),
        ("dlq peek on-call --id on-call-0-3", "/0/headers/windlass-key", json!("1")),
        ("dlq redrive on-call --cause b --newer-than 1h --rate 100", "/redriven", json!(2)),
        ("dlq purge on-call --limit 1 --yes", "/deleted", json!(1)),
        ("status on-call", "/0/ready", json!(3)),
        ("status on-call", "/0/dead_letters", json!(2)),
        ("dlq purge on-call.dlq --all --yes", "/deleted", json!(2)),
        ("dlq list on-call", "", json!([])),
    ] {
        let text = run(&url, &format!("{command} --json"), 0).await;
        let found: Value = serde_json::from_str(&text).expect(&text);
        assert_eq!(found.pointer(pointer), Some(&expected), "{command}: {text}");
    }
    assert_eq!(bodies(&broker.browse("on-call", 10).await.unwrap()), ["2", "3", "5"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_takes_the_group_and_the_topic_as_options_and_names_missing_ones() {
    let kafka = Kafka::shared().await;
    let (broker, url) = (kafka.queue("pager", 1).await, format!("kafka://{}", kafka.address()));
    kafka.create_topic("pager-failed", 1, &[]).await;
    kafka.fill("pager", 0..3, 1).await;
    fail(&broker, "pager", &SourceOptions::default(), &[("a", 1)]).await;
    fail(&broker, "pager", &SourceOptions::default().with_dead_letter_queue("pager-failed"), &[("b", 2)])
        .await;
    for (command, code, expected) in [
        ("dlq list pager --group pager", 0, "pager-0-0"),
        ("dlq purge pager --group pager --all --yes", 0, "1 of 1 dead letters deleted"),
        (
            "dlq redrive pager --group pager --dead-letter-queue pager-failed",
            0,
            "2 of 2 dead letters redriven",
        ),
        ("status pager --group unknown --json", 0, r#""ready": 3"#),
        ("status pager", 2, "?group="),
        ("status no-pager --group pager", 3, "\"no-pager\" does not exist"),
        ("dlq list pager --group unknown", 3, "pager.unknown.dlq"),
        ("--help", 0, "kafka://"),
    ] {
        let text = run(&url, command, code).await;
        assert!(text.contains(expected), "{command}: {text}");
    }
}
