//! A program with a logger of the `log` crate. It needs its own process, in which no test has set a subscriber.

use std::io::Write;
use std::time::Duration;

use windlass::{Context, HandlerError, QueueConsumer};

use crate::support::child::Child;

#[tokio::test]
async fn env_logger_shows_a_dead_letter_and_no_line_for_a_healthy_message() {
    let mut child = Child::start_with("logger::child_that_uses_env_logger", &[], |command| {
        command.env("RUST_LOG", "info");
    });
    for expected in [
        "INFO the consumer has started",
        "ERROR a message was dead-lettered",
        "INFO the consumer is stopping because it is idle",
        r#"INFO the consumer has stopped queue="orders" total_acked=1 total_dead_lettered=1"#,
    ] {
        let line = child.receive().await.unwrap();
        assert!(line.starts_with(expected), "{line}");
    }
    assert_eq!(child.receive().await, None);
}

#[tokio::test]
async fn the_default_filter_of_env_logger_shows_a_dead_letter_with_its_queue() {
    let mut child = Child::start_with("logger::child_that_uses_env_logger", &[], |command| {
        command.env_remove("RUST_LOG");
    });
    let line = child.receive().await.unwrap();
    let expected = r#"ERROR a message was dead-lettered queue="orders" dead_letter_queue="orders.dlq" id="#;
    assert!(line.starts_with(expected) && line.contains("cause="), "{line}");
    assert_eq!(child.receive().await, None);
}

#[tokio::test(start_paused = true)]
#[ignore = "another test starts it"]
async fn child_that_uses_env_logger() {
    env_logger::Builder::from_default_env()
        .target(env_logger::Target::Stdout)
        .format(|output, record| writeln!(output, "\n#{} {}", record.level(), record.args()))
        .init();
    let broker = windlass::open("memory:").await.unwrap();
    broker.create_queue("orders").await.unwrap();
    for body in ["7", "seven"] {
        broker.publish("orders", body).await.unwrap();
    }
    let ship = async |_: u32, _: Context| Ok::<_, HandlerError>(());
    let consumer = QueueConsumer::new(broker.source("orders").await.unwrap(), ship);
    assert_eq!(consumer.stop_when_idle(Duration::from_secs(1)).start().unwrap().wait().await.stats.acked, 1);
}
