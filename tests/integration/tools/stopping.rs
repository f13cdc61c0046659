//! Signals end a command, also while it waits for a person or a pipe.

use std::fs;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use crate::program::{finish, terminate};
use crate::sites::{Site, numbered};
use crate::support::processes::signal;
use crate::support::{bounded, until};

/// Reads until the text has appeared.
async fn wait_for(pipe: &mut (impl AsyncRead + Unpin), text: &str) {
    let mut read = Vec::new();
    while !read.ends_with(text.as_bytes()) {
        read.push(bounded(text, pipe.read_u8()).await.unwrap());
    }
}

#[tokio::test]
async fn a_signal_at_the_question_deletes_nothing() {
    let site = Site::redis().await;
    site.fail("orders", numbered(3), |_| "test".into()).await;
    let mut child = site.program.start("dlq purge orders --all");
    let _open = child.stdin.take();
    wait_for(child.stderr.as_mut().unwrap(), "[y/N]").await;
    terminate(&child);
    finish(child).await.expect(4, &["nothing deleted"]);
    site.expect_counts("orders", 0, 3).await;
}

#[tokio::test]
async fn a_second_signal_ends_an_export_whose_output_is_not_read() {
    let site = Site::redis().await;
    site.fill("orders.dlq", [vec![b'x'; 4 << 20].into()]).await;
    let mut child = site.program.start("dlq export orders");
    wait_for(child.stdout.as_mut().unwrap(), "xxx").await;
    terminate(&child);
    wait_for(child.stderr.as_mut().unwrap(), "a second Ctrl-C").await;
    until("the program ends", || {
        terminate(&child);
        std::future::ready(child.try_wait().unwrap().is_some())
    })
    .await;
    assert_eq!(child.wait().await.unwrap().code(), Some(4));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_publish_names_the_line_at_which_it_resumes() {
    let site = Site::sqlite().await;
    site.broker.create_queue("orders").await.unwrap();
    let path = crate::support::sqlite::File::of_thread().folder().join("orders.jsonl");
    // Each body is the number of its line. The first line is empty.
    let write =
        |end: u64| fs::write(&path, String::from_iter((2..end).map(|line| format!("\n{line}")))).unwrap();
    write(300_000);
    let publish = format!("publish orders --file {}", path.display());
    let child = site.program.start(&publish);
    until("a message is stored", async || site.broker.stats("orders").await.unwrap().ready > 0).await;
    signal(child.id().unwrap(), "INT");
    let stopped = finish(child).await;
    let stored = site.broker.stats("orders").await.unwrap().ready;
    let resume = format!("--start-line {}", stored + 2);
    stopped.expect(4, &[&format!("{stored} message"), &format!("`{resume}`")]);

    write(stored + 12);
    assert_eq!(site.program.json(&format!("{publish} {resume}")).await["published"], 10);
    let messages = site.broker.browse("orders", 300_000).await.unwrap();
    let lines =
        messages.iter().map(|message| str::from_utf8(message.body()).unwrap().parse::<u64>().unwrap());
    assert!(lines.eq(2..stored + 12));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signal_ends_a_publish_that_waits_for_the_rest_of_a_line() {
    let site = Site::sqlite().await;
    site.broker.create_queue("orders").await.unwrap();
    let mut child = site.program.start("publish orders --json");
    let mut pipe = child.stdin.take().unwrap();
    pipe.write_all(b"1\nbad\n3\n45").await.unwrap();
    until("both are stored", async || site.broker.stats("orders").await.unwrap().ready == 2).await;
    terminate(&child);
    finish(child).await.expect(4, &[r#""published": 2"#, r#""bad_lines": 1"#, r#""next_line": 4"#]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_conversion_says_that_it_must_be_repeated() {
    let site = Site::redis().await;
    site.broker.create_keyed_queue("orders", 1).await.unwrap();
    site.broker.publish("orders", "{}").await.unwrap();
    // The conversion waits for the message in flight.
    let source = site.broker.source("orders").await.unwrap();
    let _held = bounded("a message", source.receive()).await.unwrap();
    let child = site.program.start("convert orders --plain");
    let status = format!("/proc/{}/status", child.id().unwrap());
    until("the command handles SIGTERM", async || {
        let status = fs::read_to_string(&status).unwrap();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
        u64::from_str_radix(caught.trim(), 16).unwrap() & (1 << 14) != 0
    })
    .await;
    terminate(&child);
    finish(child).await.expect(4, &["the conversion was interrupted", "run this command again"]);
}
