//! A process that exits while threads of librdkafka still run.

// Only the C library can run code after the exit handlers of other libraries.
#![allow(unsafe_code)]

use std::ffi::c_int;

use crate::ack_numbers;
use crate::support::child::{self, Child};
use crate::support::kafka::Kafka;

const QUEUE: &str = "exit";

unsafe extern "C" {
    safe fn atexit(handler: extern "C" fn()) -> c_int;
}

/// The threads of a dropped broker meet the exit only by chance. Here, the exit waits for them.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_runs_during_the_exit_does_not_crash_the_process() {
    let kafka = Kafka::shared().await;
    let broker = kafka.queue(QUEUE, 1).await;
    let status = Child::start("exit::child_that_publishes_while_it_exits", &[&kafka.url(QUEUE)]).stop().await;
    assert!(status.success(), "{status}");
    ack_numbers(&broker.source(QUEUE).await.unwrap(), [0, 1]).await;
}

#[test]
#[ignore = "another test starts it"]
fn child_that_publishes_while_it_exits() {
    // The first handler runs last.
    assert_eq!(atexit(publish_at_exit), 0);
    publish("0");
}

extern "C" fn publish_at_exit() {
    // The exiting thread has lost its thread-local values, which tokio needs.
    std::thread::spawn(|| publish("1")).join().unwrap();
}

#[tokio::main(flavor = "current_thread")]
async fn publish(body: &'static str) {
    let broker = windlass::open(&child::arguments()[0]).await.unwrap();
    broker.publish(QUEUE, body).await.unwrap();
}
