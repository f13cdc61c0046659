//! A URL has several hosts, so an idle source probes its quorum queue.

use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use tokio::sync::mpsc;
use windlass::codec::Raw;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::foreign::{ALL, Foreign, NO_CONFIGURE};
use crate::support::{Direction, Logs, Proxy, bounded, log_to, until};

/// Publishes a burst while the first probe is on its way, so that the probe finds a message.
async fn check_order_across_a_probe(queue: Foreign<'_>, permissions: [&str; 3]) {
    const COUNT: usize = 200;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let port = queue.node.amqp_port();
    let proxy = Proxy::start(port);
    let url = queue.node.uri_of(&format!("user-of-{}", queue.name), permissions).await;
    let url = url.replace(&format!(":{port}/"), &format!(":{},127.0.0.1:{port}/", proxy.port()));
    let broker = windlass::open(&url).await.unwrap();
    let (sender, mut ids) = mpsc::unbounded_channel();
    let handle = move |_: Bytes, context: Context| {
        sender.send(context.message().id().parse::<usize>().unwrap()).unwrap();
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    let consumer = QueueConsumer::with_codec(broker.source(&queue.name).await.unwrap(), Raw, handle);
    let consumer = consumer.max_concurrent(1).max_prefetch(4).ordered_by(|_| Some("key".to_owned()));
    let consumer = consumer.start().unwrap();
    queue.until_counts(0, 1).await;
    proxy.delay(Direction::ToClient, Duration::from_millis(40));
    let before = proxy.counts().accepted;
    // On a busy machine, the probe may have connected already.
    let has_begun = async || proxy.counts().accepted > before || logs.count("purpose=\"probe\"") > 0;
    until("a probe begins", has_begun).await;
    queue.fill(0..COUNT, 10).await;
    let mut handled = Vec::new();
    while handled.len() < COUNT {
        handled.push(bounded("a message is handled", ids.recv()).await.unwrap());
    }
    assert_eq!(handled, Vec::from_iter(0..COUNT));
    consumer.stop().await;
}

#[tokio::test]
async fn a_probe_keeps_the_order() {
    check_order_across_a_probe(Foreign::new("probed", json!({"x-queue-type": "quorum"})).await, ALL).await;
}

#[tokio::test]
async fn a_user_who_may_not_configure_the_queue_probes_it() {
    let queue = Foreign::new("probed-unseen", json!({"x-queue-type": "quorum"})).await;
    check_order_across_a_probe(queue, NO_CONFIGURE).await;
}

#[tokio::test]
async fn a_queue_that_expires_is_probed() {
    let queue =
        Foreign::new("probed-expiring", json!({"x-queue-type": "quorum", "x-expires": 600_000})).await;
    check_order_across_a_probe(queue, ALL).await;
}
