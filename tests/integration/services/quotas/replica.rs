//! A process that consumes the queue `calls` under shared limits, and reports each call.

use std::time::{Duration, UNIX_EPOCH};

use windlass::broker::SharedLimit;
use windlass::clock::{Clock, SystemClock};
use windlass::consumer::Progress;
use windlass::handler::WithState;
use windlass::{Broker, ConsumerHandle, Context, HandlerError, QueueConsumer};

use crate::support::child::{Child, arguments, send, stop_signal};
use crate::support::until_some;

pub(super) const QUEUE: &str = "calls";

/// The reply of the API to the message `429`, at its first delivery.
pub(super) const RETRY_AFTER: Duration = Duration::from_secs(30);

/// Returns the time on the clock that all processes share.
pub(super) fn wall() -> Duration {
    SystemClock.wall().duration_since(UNIX_EPOCH).unwrap()
}

/// Starts a replica. A limit is `name,calls,seconds,burst`.
pub(super) async fn start(url: &str, limits: &[&str]) -> Child {
    let mut child = Child::start("quotas::replica::child_that_consumes", &[&[url], limits].concat());
    assert_eq!(child.receive().await.unwrap(), "started");
    child
}

pub(super) async fn open_limit(broker: &Broker, limit: &str) -> SharedLimit {
    let [name, calls, seconds, burst] = Vec::from_iter(limit.split(','))[..] else { panic!("{limit}") };
    let period = Duration::from_secs(seconds.parse().unwrap());
    broker
        .shared_limit(name, calls.parse().unwrap(), period)
        .await
        .unwrap()
        .with_burst(burst.parse().unwrap())
}

async fn call_api(limit: SharedLimit, status: u16, context: Context) -> Result<(), HandlerError> {
    let start = wall();
    assert_eq!(context.message().attempt(), 1);
    send(&format!("call {}", start.as_micros()));
    if status == 429 {
        limit.pause(RETRY_AFTER).await?;
        send(&format!("pause {}", start.as_micros()));
        send(&format!("paused {}", wall().as_micros()));
    }
    Ok(())
}

async fn report_stall(consumer: &ConsumerHandle) {
    let stall = until_some("the consumer stalls", async || match consumer.progress() {
        Progress::Stalled(stall) if stall.reason.name() == "shared_limit" => Some(stall),
        _ => None,
    });
    send(&stall.await.detail);
    std::future::pending().await
}

#[tokio::test]
#[ignore = "another test starts it"]
async fn child_that_consumes() {
    let arguments = arguments();
    let broker = windlass::open(&arguments[0]).await.unwrap();
    let handler = WithState::new(open_limit(&broker, &arguments[1]).await, call_api);
    let mut consumer = QueueConsumer::new(broker.source(QUEUE).await.unwrap(), handler).max_concurrent(16);
    for limit in &arguments[1..] {
        consumer = consumer.shared_limit(open_limit(&broker, limit).await);
    }
    let consumer = consumer.start().unwrap();
    send("started");
    tokio::select! {
        () = stop_signal() => {}
        () = report_stall(&consumer) => {}
    }
    assert!(consumer.stop().await.error.is_none());
}
