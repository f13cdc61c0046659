//! Cases for both drivers, in which the broker counts a quorum queue too low.

use std::time::Duration;

use windlass::dead_letters::DeadLetters;
use windlass::{Broker, ErrorKind};

use super::{Node, Options};
use crate::broker_cases::commands_for_dead_letters_can_follow_each_other_at_once;
use crate::{Direction, Proxy};

/// Lets the process that writes the logs of quorum queues run only every 50 ms.
const SLOW_DISK: &str = "Log = whereis(ra_log_wal), true = is_pid(Log), spawn(fun Stall() ->
    erlang:suspend_process(Log), timer:sleep(50), erlang:resume_process(Log), timer:sleep(1), Stall() end).";

/// A requeued message is counted only when the requeue is on the disk. `url` returns the URL of a node.
pub async fn dead_letters_that_return_to_a_slow_disk_are_counted(url: impl Fn(&Node) -> String) {
    let node = Node::start(Options::new()).await;
    node.ctl(&["eval", SLOW_DISK]).await;
    commands_for_dead_letters_can_follow_each_other_at_once(&windlass::open(&url(&node)).await.unwrap())
        .await;
}

/// The broker reports a queue as empty if it does not answer within 250 ms.
pub async fn a_slow_queue_is_not_taken_for_an_empty_one(node: &Node, broker: &Broker) {
    broker.create_queue("sluggish").await.unwrap();
    broker.publish("sluggish.dlq", "{}").await.unwrap();
    let letters = DeadLetters::new(broker, "sluggish");
    // A file ends the pause, because `rabbitmqctl` can need longer to start than a count waits.
    let signal = node.folder().join(format!("resume-{}", uuid::Uuid::new_v4()));
    let queue = node.process_of("sluggish.dlq");
    let pause = format!(
        "Queue = {queue}, sys:suspend(Queue), spawn(fun Wait() -> case filelib:is_file({signal:?}) of
            true -> timer:sleep(1000), sys:resume(Queue);
            false -> timer:sleep(10), Wait()
        end end)."
    );
    node.ctl(&["eval", &pause]).await;

    let error = letters.count().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Timeout && error.to_string().contains("sluggish.dlq"), "{error}");

    std::fs::write(signal, "").unwrap();
    assert_eq!(letters.all().purge().await.unwrap().done, 1);
}

/// `url` returns the URL for a port.
pub async fn an_empty_queue_of_a_distant_broker_is_counted(node: &Node, url: impl Fn(u16) -> String) {
    windlass::open(&url(node.amqp_port())).await.unwrap().create_queue("far-and-empty").await.unwrap();
    let proxy = Proxy::start(node.amqp_port());
    proxy.delay(Direction::ToClient, Duration::from_millis(300));
    let broker = windlass::open(&url(proxy.port())).await.unwrap();
    assert_eq!(broker.stats("far-and-empty").await.unwrap().ready, 0);
}
