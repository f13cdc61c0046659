//! Requests and their replies. `tests/broker/requests.rs` has the cases that need no server.

use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use windlass::consumer::RetryPolicy;
use windlass::topology::{BindingSpec, ExchangeSpec, QueueSpec, Topology};
use windlass::{Broker, ConsumerHandle, Context, Error, ErrorKind, Message, QueueConsumer, Result};

use crate::recovery::Site;
use crate::support::rabbit::{Raw, pika};
use crate::support::{LIMIT, Proxy, receive, until_some};
use crate::{broker_with, until_ready};

async fn square(number: u64, context: Context) -> Result<()> {
    context.reply(Message::json(&number.pow(2))?).await
}

async fn serve(broker: &Broker) -> ConsumerHandle {
    QueueConsumer::new(broker.source("squares").await.unwrap(), square).max_concurrent(64).start().unwrap()
}

async fn ask(broker: &Broker, number: u64) -> Result<u64> {
    broker.request("squares", Message::json(&number)?, LIMIT).await?.payload()
}

#[tokio::test]
async fn thousands_of_calls_wait_at_once_and_need_only_the_permission_to_publish() {
    let (node, worker) = broker_with("squares").await;
    let caller = windlass::open(&node.uri_of("caller", ["", "^amq.default$", ""]).await).await.unwrap();
    let calls = join_all((0..3_000).map(|number| ask(&caller, number)));
    let late_worker = async {
        until_ready(&worker, "squares", 3_000).await;
        serve(&worker).await
    };
    let (replies, _worker) = tokio::join!(calls, late_worker);
    assert!(replies.into_iter().map(Result::unwrap).eq((0..3_000).map(|number| number * number)));
}

#[tokio::test]
async fn pika_answers_a_request_and_its_stray_replies_are_dropped() {
    const SERVE: &str = "
        for _ in range(2):
            delivery, request, body = next(channel.consume('squares'))
            for id, reply in [('stray', 0), (None, 0), (request.correlation_id, int(body) ** 2), (request.correlation_id, 0)]:
                channel.basic_publish('', request.reply_to, str(reply), pika.BasicProperties(correlation_id=id))
            channel.basic_ack(delivery.delivery_tag)";
    let (node, broker) = broker_with("squares").await;
    let (uri, calls) =
        (node.uri(), async { [ask(&broker, 3).await.unwrap(), ask(&broker, 4).await.unwrap()] });
    assert_eq!(tokio::join!(calls, pika(&uri, SERVE)).0, [9, 16]);
}

#[tokio::test]
async fn a_handler_answers_the_direct_request_of_pika() {
    const CALL: &str = "
        replies = []
        channel.basic_consume('amq.rabbitmq.reply-to', lambda *reply: replies.append(reply), auto_ack=True)
        publish('squares', '7', reply_to='amq.rabbitmq.reply-to', correlation_id='mine', headers={'x-correlation-id': 'trace'})
        while not replies:
            connection.process_data_events(None)
        print(replies[0][2].correlation_id, replies[0][3].decode())";
    let (node, broker) = broker_with("squares").await;
    let _worker = serve(&broker).await;
    assert_eq!(pika(&node.uri(), CALL).await, "mine 49\n");
}

#[tokio::test]
async fn a_lost_connection_fails_the_waiting_calls_and_later_ones_succeed() {
    let site = Site::new().await;
    let worker = windlass::open(&site.node.uri()).await.unwrap();
    worker.create_queue("squares").await.unwrap();
    let mut calls = FuturesUnordered::from_iter((0..100).map(|number| ask(&site.service, number)));
    tokio::select! {
        ended = calls.next() => panic!("{ended:?}"),
        () = until_ready(&worker, "squares", 100) => site.disconnect().await,
    }
    while let Some(ended) = calls.next().await {
        assert_eq!(ended.unwrap_err().kind(), ErrorKind::Unconfirmed);
    }

    site.reconnect().await;
    let handle = serve(&worker).await;
    assert_eq!(ask(&site.service, 200).await.unwrap(), 40_000);
    until_ready(&worker, "squares", 0).await;
    let stats = handle.stop().await.stats;
    assert_eq!((stats.acked, stats.retried), (101, 0), "the replies to a lost caller are no failures");
}

#[tokio::test]
async fn closing_the_broker_ends_its_calls() {
    let (_, broker) = broker_with("squares").await;
    let close = async {
        until_ready(&broker, "squares", 1).await;
        broker.close().await.unwrap();
    };
    assert_eq!(tokio::join!(ask(&broker, 1), close).0.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test]
async fn only_the_unroutable_requests_to_an_exchange_fail() {
    let (_, broker) = broker_with("squares").await;
    broker.bind("squares", "maths", "square").await.unwrap();
    let _worker = serve(&broker).await;
    let keys = ["square", "cube"].repeat(50);
    let replies = join_all(keys.iter().map(|key| broker.request_to("maths", key, "3", LIMIT))).await;
    for (key, reply) in keys.into_iter().zip(replies) {
        let expected = if key == "square" { Ok(9) } else { Err(ErrorKind::Unroutable) };
        assert_eq!(reply.and_then(|reply| reply.payload()).map_err(|error| error.kind()), expected);
    }
    assert_eq!(broker.request("cubes", "3", LIMIT).await.unwrap_err().kind(), ErrorKind::Unroutable);
    let missing = broker.request_to("physics", "square", "3", LIMIT).await.unwrap_err();
    assert!(missing.kind() == ErrorKind::NotFound && missing.to_string().contains("physics"), "{missing}");
}

#[tokio::test]
async fn a_large_request_is_answered_after_its_retry() {
    let (_, broker) = broker_with("squares").await;
    let flaky = async |number: u64, context: Context| match context.redelivered() {
        false => Err(Error::new(ErrorKind::Other, "square")),
        true => square(number, context).await,
    };
    let consumer = QueueConsumer::new(broker.source("squares").await.unwrap(), flaky);
    let policy = RetryPolicy::delays([Duration::from_millis(1)]);
    let _worker = consumer.retry_policy(policy).start().unwrap();
    let padded = format!("5{}", " ".repeat(1_500_000));
    assert_eq!(broker.request("squares", padded, LIMIT).await.unwrap().body(), "25");
}

#[tokio::test]
async fn a_request_is_acked_only_if_its_reply_is_confirmed_or_its_caller_has_gone() {
    let (_, broker) = broker_with("squares").await;
    let full =
        QueueSpec::classic("full").argument("x-max-length", 0).argument("x-overflow", "reject-publish");
    broker.declare(&Topology::new().queue(full)).await.unwrap();
    for queue in ["gone", "full"] {
        let request = Message::new("2").with_id(queue).with_reply_to(queue);
        broker.publish("squares", request).await.unwrap();
    }
    let consumer = QueueConsumer::new(broker.source("squares").await.unwrap(), square);
    let worker = consumer.retry_policy(RetryPolicy::delays([])).start().unwrap();
    assert_eq!(receive(&broker.source("squares.dlq").await.unwrap()).await.message.id(), "full");
    assert_eq!(worker.stop().await.stats.acked, 1);
}

/// Returns a direct reply-to address that has no caller, and a slash in its Base64. Older brokers close the connection if it
/// does not name one of their nodes.
async fn address_of_gone_caller(broker: &Broker) -> String {
    broker.create_queue("callers").await.unwrap();
    let source = broker.source("callers").await.unwrap();
    let request = tokio::select! {
        reply = broker.request("callers", "", LIMIT) => panic!("{reply:?}"),
        delivery = receive(&source) => delivery.message,
    };
    let (channel, _key) = request.reply_to().unwrap().rsplit_once('.').unwrap();
    format!("{channel}.AA+xy/zAAAAAAAAAAAAAAA==")
}

/// Binds `shop` to the exchange `replies`, also for the key that is in the name of the queue `replies/own`.
async fn declare_replies(broker: &Broker) {
    let mut topology = Topology::new().exchange(ExchangeSpec::direct("replies"));
    for queue in ["shop", "replies/own"] {
        topology = topology.queue(QueueSpec::classic(queue));
    }
    for key in ["shop", "own", ""] {
        topology = topology.binding(BindingSpec::queue("shop", "replies", key));
    }
    broker.declare(&topology).await.unwrap();
}

#[tokio::test]
async fn a_handler_replies_to_each_address_of_spring() {
    let (node, broker) = broker_with("squares").await;
    declare_replies(&broker).await;
    let (raw, _worker) = (Raw::connect(&node.uri()).await, serve(&broker).await);
    for (address, queue) in [
        ("replies/shop", "shop"),
        ("replies/", "shop"),
        ("/shop", "shop"),
        ("direct://replies/shop", "shop"),
        ("replies/own", "replies/own"),
    ] {
        broker.publish("squares", Message::new("7").with_id(address).with_reply_to(address)).await.unwrap();
        let reply = until_some(address, async || raw.get(queue).await).await;
        assert_eq!(reply.properties.correlation_id().as_ref().map(|id| id.as_str()), Some(address));
    }
    for gone in ["replies/gone", "gone/shop", &address_of_gone_caller(&broker).await] {
        broker.reply(&Message::new("").with_reply_to(gone), "").await.unwrap();
    }
    assert_eq!(raw.count("shop").await, Some((0, 0)));
}

#[tokio::test]
async fn a_reply_needs_only_the_permission_for_its_exchange_and_fails_without_it() {
    let (node, broker) = broker_with("squares").await;
    declare_replies(&broker).await;
    let connect = async |user, write| {
        let uri = node.uri_of(user, ["", write, ""]).await;
        windlass::open(&format!("{uri}?publish_timeout_ms=60000")).await.unwrap()
    };
    let gone = address_of_gone_caller(&broker).await;
    let reply =
        async |worker: &Broker, address| worker.reply(&Message::new("").with_reply_to(address), "").await;

    let worker = connect("to-exchange", "^replies$").await;
    for replied in join_all((0..50).map(|_| reply(&worker, "replies/shop"))).await {
        replied.unwrap();
    }
    until_ready(&broker, "shop", 50).await;
    // A queue may have this name.
    assert_eq!(reply(&worker, "replies/other").await.unwrap_err().kind(), ErrorKind::Refused);

    let worker = connect("to-queues", "^amq.default$").await;
    assert_eq!(reply(&worker, "replies/shop").await.unwrap_err().kind(), ErrorKind::Refused);
    reply(&worker, "replies/own").await.unwrap();
    reply(&worker, &gone).await.unwrap();
}

#[tokio::test]
async fn calls_to_many_exchanges_fit_into_the_channels_of_one_connection() {
    let (node, broker) = broker_with("squares").await;
    let proxy = Proxy::start(node.amqp_port());
    let url = format!("{}?channel_max=8&publish_timeout_ms=60000", node.uri_at(proxy.port()));
    let caller = windlass::open(&url).await.unwrap();
    let mut topology = Topology::new();
    for number in 0..40 {
        let exchange = format!("maths-{number}");
        topology = topology.exchange(ExchangeSpec::fanout(&exchange));
        topology = topology.binding(BindingSpec::queue("squares", exchange, ""));
    }
    broker.declare(&topology).await.unwrap();
    let _worker = serve(&broker).await;
    for number in 0..40 {
        let exchange = format!("maths-{number}");
        assert_eq!(caller.request_to(&exchange, "", "3", LIMIT).await.unwrap().body(), "9");
    }
    assert_eq!(proxy.counts().accepted, 2, "one connection consumes, and one publishes");
}
