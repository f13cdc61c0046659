//! The commits through which the next owner of a partition continues the retries that wait in a consumer.

use crate::support::kafka::Kafka;
use crate::support::restart_cases::{
    check_attempts_continue, check_processes_continue, consume_as_child, publish_two_keys, run_release,
};

#[tokio::test(flavor = "multi_thread")]
async fn an_ordered_consumer_continues_its_attempts() {
    let kafka = Kafka::shared().await;
    let broker = kafka.queue("resumed", 1).await;
    publish_two_keys(&broker, "resumed").await;
    check_attempts_continue(&broker, "resumed").await;
    assert_eq!(kafka.committed("resumed", "resumed", 0).await, Some((3, String::new())));
}

#[tokio::test(flavor = "multi_thread")]
async fn attempts_are_read_as_in_format_8() {
    let (kafka, queue) = (Kafka::shared().await, "stored-attempts");
    let broker = kafka.queue(queue, 1).await;
    publish_two_keys(&broker, queue).await;
    kafka.commit(queue, queue, 0, "windlass1:0:2aB0a0a7a1700000000000a");
    assert_eq!(run_release(&broker, queue, 2).await[..2], [("a".into(), 7), ("a".into(), 1)]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_bad_message_ends_although_a_process_ends_every_four_seconds() {
    let kafka = Kafka::shared().await;
    let broker = kafka.queue("deployed", 1).await;
    broker.create_keyed_queue("deployed", 1).await.unwrap();
    let url = kafka.url("deployed") + "&group.instance.id=only";
    check_processes_continue(&broker, &url, "deployed", "restarts::child_that_fails").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "another test runs it in a child process"]
async fn child_that_fails() {
    consume_as_child().await;
}
