//! A program with a logger of the `log` crate. It needs its own process, in which no test has set a subscriber.

use std::io::Write;

use windlass::{Context, HandlerError, QueueConsumer};

use crate::bench::secs;
use crate::support::child::Child;

#[tokio::test]
async fn env_logger_shows_a_dead_letter_and_no_line_for_a_healthy_message() {
    let mut child = Child::start("logger::child_with_env_logger", &[]);
    for expected in [
        "INFO the consumer has started",
        "WARN a message was dead-lettered",
        "INFO the consumer is stopping because it is idle",
        r#"INFO the consumer has stopped queue="orders" total_acked=1 total_dead_lettered=1"#,
    ] {
        let line = child.receive().await.unwrap();
        assert!(line.starts_with(expected), "{line}");
    }
    assert_eq!(child.receive().await, None);
}

#[tokio::test(start_paused = true)]
#[ignore = "another test starts it"]
async fn child_with_env_logger() {
    env_logger::Builder::new()
        .parse_filters("info")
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
    assert_eq!(consumer.stop_when_idle(secs(1)).start().unwrap().wait().await.stats.acked, 1);
}
