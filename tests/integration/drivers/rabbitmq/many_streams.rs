//! Programs that end with many streams. Each has its own runtime, as with `#[tokio::main]`.

use std::time::Duration;

use futures::future::join_all;
use futures::stream::select_all;
use futures::{StreamExt, TryStreamExt};
use tokio::runtime::Builder;
use tokio::sync::Barrier;
use tokio::task::spawn_blocking;
use windlass::clock::{Clock, SystemClock};
use windlass::consumer::RetryPolicy;
use windlass::deliveries::StreamDelivery;
use windlass::topology::{QueueSpec, Topology};
use windlass::{Broker, HandlerError};

use crate::support::rabbit::Node;
use crate::support::{Direction, Logs, Proxy, log_to};

/// Returns the names of classic queues with one message each.
async fn fill(broker: &Broker, count: usize) -> Vec<String> {
    let queues = Vec::from_iter((0..count).map(|number| format!("streams-{number}")));
    let topology = queues.iter().map(QueueSpec::new).fold(Topology::new(), Topology::queue);
    broker.declare(&topology).await.unwrap();
    for queue in &queues {
        broker.publish(queue, "{}").await.unwrap();
    }
    queues
}

/// Runs `main`, and returns the log of all its threads.
async fn run_main(main: impl Future<Output = ()> + Send + 'static) -> Logs {
    let logs = Logs::default();
    let of_threads = logs.clone();
    let program = spawn_blocking(move || {
        let _guard = log_to(of_threads.clone());
        let mut builder = Builder::new_multi_thread();
        builder
            .worker_threads(2)
            .enable_all()
            .on_thread_start(move || std::mem::forget(log_to(of_threads.clone())));
        builder.build().unwrap().block_on(main);
    });
    program.await.unwrap();
    logs
}

async fn settle(delivery: StreamDelivery) {
    delivery.settle(Ok::<_, HandlerError>(()), &RetryPolicy::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_streams_of_one_loop_wait_together_for_a_frozen_broker() {
    let node = Node::shared().await;
    let queues = fill(&windlass::open(&node.uri()).await.unwrap(), 20).await;
    let link = Proxy::start(node.amqp_port());
    let url = node.uri_at(link.port());
    let logs = run_main(async move {
        let broker = windlass::open(&url).await.unwrap();
        let sources = join_all(queues.iter().map(|queue| broker.source(queue))).await;
        let mut all = select_all(sources.into_iter().map(|source| source.unwrap().deliveries()));
        let deliveries: Vec<_> = all.by_ref().take(20).try_collect().await.unwrap();
        link.stall(Direction::ToBroker, true);
        join_all(deliveries.into_iter().map(settle)).await;
        let began = SystemClock.now();
        drop(all);
        let took = SystemClock.now() - began;
        assert!(took < Duration::from_secs(12), "{took:?}");
    })
    .await;
    assert_ne!(logs.count("may be redelivered late"), 0, "{}", logs.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healthy_streams_that_end_at_once_repeat_nothing_and_log_no_warning() {
    let node = Node::shared().await;
    let operator = windlass::open(&node.uri()).await.unwrap();
    let queues = fill(&operator, 150).await;
    let link = Proxy::at_distance(node.amqp_port(), Duration::from_millis(20));
    let (url, names) = (node.uri_at(link.port()), queues.clone());
    let logs = run_main(async move {
        let (broker, all_received) =
            (windlass::open(&url).await.unwrap(), std::sync::Arc::new(Barrier::new(150)));
        let loops = names.into_iter().map(|queue| {
            let (broker, all_received) = (broker.clone(), std::sync::Arc::clone(&all_received));
            tokio::spawn(async move {
                let mut deliveries = broker.source(&queue).await.unwrap().deliveries();
                let delivery = deliveries.try_next().await.unwrap().unwrap();
                all_received.wait().await;
                settle(delivery).await;
            })
        });
        join_all(loops).await.into_iter().for_each(Result::unwrap);
    })
    .await;
    assert_eq!(logs.count("WARN"), 0, "{}", logs.text());
    link.until(|counts| counts.open() == 0).await;
    for queue in &queues {
        assert_eq!(operator.stats(queue).await.unwrap().ready, 0, "{queue}");
    }
}
