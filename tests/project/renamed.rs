//! The deprecated names from commit a2f3bb0. They are hidden from rustdoc, so only these tests notice if one is removed.

#![allow(deprecated)]

use std::time::Duration;

use bytes::Bytes;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::consumer::{Report, RetryPolicy};
use windlass::handler::Policies;
use windlass::memory::{FaultPoint, MemoryBroker};
use windlass::{
    Broker, Context, Error, ErrorKind, HandlerError, Message, NackReason, QueueConsumer, QueueFamily,
};

use crate::support::{bounded, receive};

const HOUR: Duration = Duration::from_secs(3_600);

async fn fail(_: Bytes, _: Context) -> Result<(), HandlerError> {
    Err(HandlerError::failed("no stock"))
}

#[tokio::test]
async fn broker_open_connects_by_url() {
    assert_eq!(Broker::open("memory:").await.unwrap().system(), "memory");
    assert_eq!(Broker::open("ftp:").await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn a_slot_of_a_family_is_a_numbered_queue_and_can_be_taken() {
    const NODES: QueueFamily<u32> = QueueFamily::new("nodes");
    const FILES: windlass::queue::QueueFamily<Bytes, Raw> = QueueFamily::with_codec("files", Raw);
    assert_eq!((NODES.pattern(), NODES.slot(1).name()), ("nodes", "nodes_1"));

    let (broker, slot) = (MemoryBroker::new().broker(), FILES.slot(2));
    let source = broker.claim("files_2").await.unwrap();
    broker.send(&slot, &Bytes::from("lamp")).await.unwrap();
    assert_eq!(receive(&source).await.message.body(), "lamp");
    let second = broker.claim(slot.name()).await.err().unwrap();
    assert!(matches!(second.kind(), ErrorKind::Taken), "{second}");
}

#[tokio::test]
async fn a_postponed_message_returns_after_its_delay_as_the_same_attempt() {
    let clock = ControlledClock::new();
    let orders = MemoryBroker::with_clock(clock.clone()).queue("orders");
    orders.publish("lamp");
    let source = orders.source();
    let reason: windlass::source::NackReason = NackReason::postpone(HOUR, "busy");
    source.nack(receive(&source).await.receipt, reason).await.unwrap();
    assert_eq!(orders.stats().delayed, Some(1));
    clock.advance(HOUR).await;
    assert_eq!(receive(&source).await.message.attempt(), 1);
}

#[tokio::test]
async fn a_schedule_sets_the_retries_and_the_report_counts_them() {
    let clock = ControlledClock::new();
    let orders = MemoryBroker::with_clock(clock.clone()).queue("orders");
    orders.publish("lamp");
    let consumer = QueueConsumer::with_codec(orders.source(), Raw, fail);
    let consumer = consumer.retry_policy(RetryPolicy::schedule([HOUR])).start().unwrap();
    orders.until(|orders| orders.stats().delayed == Some(1)).await.unwrap();
    clock.advance(HOUR / 2).await;
    assert!(orders.dead_letters().is_empty());
    clock.advance(HOUR).await;
    orders.until(|orders| orders.dead_letters().len() == 1).await.unwrap();
    let report: Report = bounded("stop the consumer", consumer.stop()).await;
    assert_eq!((report.stats.retried, report.stats.dead_lettered), (1, 1));
}

#[tokio::test]
async fn policies_around_a_handler_return_errors_with_a_class_name() {
    let handler =
        Policies::around(fail).validate_input(|body| if body.is_empty() { Err("empty") } else { Ok(()) });
    assert_eq!(handler.call(Bytes::new()).await.unwrap_err().class_name(), "invalid");
    assert_eq!(handler.call("lamp".into()).await.unwrap_err().class_name(), "failed");
}

#[tokio::test]
async fn settle_lets_tasks_run_until_they_wait() {
    let clock = ControlledClock::new();
    let sleeper = clock.clone();
    let task = tokio::spawn(async move { sleeper.sleep(HOUR).await });
    assert_eq!(clock.sleepers(), 0);
    clock.settle().await;
    assert_eq!(clock.sleepers(), 1);
    task.abort();
}

#[tokio::test]
async fn a_cut_makes_an_unsettled_message_pending_again() {
    let orders = MemoryBroker::new().queue("orders");
    orders.publish(Message::new("lamp").with_id("m-1"));
    assert_eq!(orders.pending()[0].id(), "m-1");
    let source = orders.source();
    let _delivery = receive(&source).await;
    assert!(orders.pending().is_empty());
    orders.cut();
    assert_eq!(orders.pending()[0].id(), "m-1");
}

#[tokio::test]
async fn a_fault_point_selects_the_operation_that_fails() {
    let memory = MemoryBroker::new();
    memory.queue("orders").fail_next(FaultPoint::Publish, Error::new(ErrorKind::Refused, "publish"));
    assert_eq!(memory.broker().publish("orders", "lamp").await.unwrap_err().kind(), ErrorKind::Refused);
}

#[test]
fn max_unpacked_bytes_limits_the_body() {
    use windlass::codec::{Codec, Lz4};

    const CODEC: Lz4<Raw> = Lz4::new(Raw).max_unpacked_bytes(4);
    assert!(CODEC.encode(&Bytes::from("lamp")).is_ok());
    assert!(CODEC.encode(&Bytes::from("lamps")).is_err());
}

#[cfg(feature = "rabbitmq")]
#[test]
fn rabbit_mq_config_reads_a_uri() {
    use windlass::rabbitmq::{Config, RabbitMqConfig};

    let config: Config = RabbitMqConfig::from_uri("amqp://orders:secret@rabbit-1/shop").unwrap();
    assert_eq!((config.user.as_str(), config.virtual_host.as_str()), ("orders", "shop"));
}

#[test]
fn the_old_features_turn_on_their_successors() {
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().unwrap();
    assert_eq!(manifest["features"]["bootstrap"], vec!["admin", "rabbitmq"].into());
    assert_eq!(manifest["features"]["topology"], vec!["admin"].into());
}

#[cfg(feature = "cli")]
#[test]
fn younger_than_selects_like_newer_than() {
    use clap::Parser;

    use crate::cli::program::args;

    for (flag, warns) in [("--younger-than", true), ("--newer-than", false)] {
        let mut cli = args::Cli::parse_from(["windlass", "dlq", "redrive", "orders.dlq", flag, "1h"]);
        assert_eq!(cli.replace_deprecated().is_some(), warns, "{flag}");
        let args::Command::Dlq(command) = cli.command else { panic!("{flag}: another command") };
        assert_eq!(command.selection().newer_than, Some(HOUR), "{flag}");
    }
}

#[cfg(feature = "cli")]
#[test]
fn younger_than_prints_a_warning_and_is_not_in_the_help() {
    let redrive = |flags: &str| {
        let mut program = std::process::Command::new(env!("CARGO_BIN_EXE_windlass"));
        program.env_clear().args(["dlq", "redrive", "orders.dlq", "--url", "memory:"]);
        let output = program.args(flags.split(' ')).output().unwrap();
        let [text, errors] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        (output.status.code(), text, errors)
    };
    let (code, text, errors) = redrive("--newer-than 1h");
    let errors = format!("windlass: `--younger-than` is deprecated; use `--newer-than`\n{errors}");
    assert_eq!(redrive("--younger-than 1h"), (code, text, errors));
    assert_eq!(redrive("--younger-than 1h --newer-than 2h").0, Some(2));
    let (_, help, _) = redrive("--help");
    assert!(help.contains("--newer-than") && !help.contains("--younger-than"), "{help}");
}
