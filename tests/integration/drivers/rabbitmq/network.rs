//! Faults between the client and the broker: cuts at any byte, silence, and killed nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, MutexGuard, OnceCell, watch};
use windlass::clock::{Clock, SystemClock, within};
use windlass::connection::{ConnectionEvent, Credentials, Settings};
use windlass::rabbitmq::{Config, RabbitMq};
use windlass::source::{Health, Nack};
use windlass::{Broker, Connector, Error, ErrorKind, Message};

use crate::support::ledger::Ledger;
use crate::support::rabbit::{Node, Options};
use crate::support::{Direction, Proxy, bounded, receive, until, until_some};
use crate::{broker_with, until_ready};

/// The size of `basic.ack` in bytes, in both directions.
const ACK: u64 = 21;

const BOTH: [Direction; 2] = [Direction::ToClient, Direction::ToBroker];

/// A broker behind a proxy.
pub(crate) struct Proxied {
    pub(crate) proxy: Proxy,
    pub(crate) broker: Broker,
    /// A connection that the proxy does not affect.
    pub(crate) direct: Broker,
    /// The number of lost connections.
    pub(crate) lost: watch::Receiver<u32>,
}

impl Proxied {
    pub(crate) async fn new(queue: &str, parameters: &str) -> Self {
        let (node, direct) = broker_with(queue).await;
        Self::on(node, direct, parameters).await
    }

    async fn on(node: &Node, direct: Broker, parameters: &str) -> Self {
        let proxy = Proxy::start(node.amqp_port());
        let settings = Settings::new(format!("{}{parameters}", node.uri_at(proxy.port())));
        let (count, lost) = watch::channel(0);
        let connector = Connector::new(settings).on_event(move |event| {
            count.send_modify(|lost| *lost += u32::from(matches!(event, ConnectionEvent::Lost { .. })));
        });
        Self { broker: connector.connect().await.unwrap(), proxy, direct, lost }
    }

    async fn until_lost(&mut self) {
        bounded("the connection is lost", self.lost.changed()).await.unwrap();
    }
}

/// A node that tests may restart, one at a time. It expects an ack within 5 s, and has no limit for frames.
async fn breakable() -> MutexGuard<'static, Node> {
    static NODE: OnceCell<Mutex<Node>> = OnceCell::const_new();
    let options = || Options::new().config("consumer_timeout = 5000").config("frame_max = 0");
    let start = async || Mutex::new(Node::start(options()).await);
    NODE.get_or_init(start).await.lock().await
}

#[tokio::test]
async fn a_delivery_that_is_cut_at_any_byte_is_handled() {
    let Proxied { proxy, broker, direct, .. } = Proxied::new("cut-delivery", "").await;
    let ledger = Ledger::default();
    let _consumer = ledger.consume(&broker, "cut-delivery").await;
    for number in 0..20 {
        proxy.cut_after(number * 5, Direction::ToClient);
        direct.publish("cut-delivery", number.to_string()).await.unwrap();
        ledger.until(number + 1).await;
    }
    assert!(proxy.counts().accepted > 20, "{:?}", proxy.counts());
}

#[tokio::test]
async fn a_message_comes_again_if_its_ack_is_cut_at_any_byte() {
    let Proxied { proxy, broker, direct, .. } = Proxied::new("cut-ack", "").await;
    let source = broker.source("cut-ack").await.unwrap();
    for bytes in (0..ACK).step_by(2) {
        direct.publish("cut-ack", Message::new("{}").with_id(bytes.to_string())).await.unwrap();
        let delivery = receive(&source).await;
        proxy.cut_after(bytes, Direction::ToBroker);
        // The ack can succeed or fail, because the broker confirms no acks.
        let _ = source.ack(delivery.receipt).await;
        let delivery = until_some("the message comes again", async || source.receive().await.ok()).await;
        assert_eq!((delivery.message.id(), delivery.message.attempt()), (&*bytes.to_string(), 1));
        source.ack(delivery.receipt).await.unwrap();
        // The reply of the broker comes after the ack.
        source.release().await.unwrap();
    }
    source.close().await.unwrap();
    assert_eq!(direct.stats("cut-ack").await.unwrap().ready, 0);
}

#[tokio::test]
async fn a_publish_that_is_cut_at_any_byte_is_unconfirmed() {
    let Proxied { proxy, broker, direct, .. } = Proxied::new("cut-publish", "").await;
    let publish = async || broker.publish("cut-publish", "{}").await;
    publish().await.unwrap();
    let before = proxy.counts().to_broker;
    publish().await.unwrap();
    let size = proxy.counts().to_broker - before;
    let (mut confirmed, mut cut_confirms) = (2, 0);
    for (direction, size) in [(Direction::ToBroker, size), (Direction::ToClient, ACK)] {
        for bytes in (0..size).step_by(7) {
            until("publishing works again", async || publish().await.is_ok()).await;
            confirmed += 1;
            proxy.cut_after(bytes, direction);
            let error = publish().await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unconfirmed, "{direction:?}, byte {bytes}: {error}");
            cut_confirms += u64::from(direction == Direction::ToClient);
        }
    }
    // The broker got the messages whose confirmation was cut, and no part of the others.
    until_ready(&direct, "cut-publish", confirmed + cut_confirms).await;
}

#[tokio::test]
async fn a_connect_that_is_cut_at_any_byte_is_repeated() {
    let Proxied { proxy, broker, direct, .. } = Proxied::new("cut-connect", "").await;
    let ledger = Ledger::default();
    let _consumer = ledger.consume(&broker, "cut-connect").await;
    let places =
        BOTH.into_iter().flat_map(|direction| (0..700).step_by(50).map(move |byte| (direction, byte)));
    for (number, (direction, bytes)) in (0..).zip(places) {
        proxy.refuse(true).await;
        proxy.cut().await;
        proxy.cut_after(bytes, direction);
        proxy.refuse(false).await;
        direct.publish("cut-connect", number.to_string()).await.unwrap();
        ledger.until(number + 1).await;
    }
    assert!(proxy.counts().accepted > 40, "few connections were cut: {:?}", proxy.counts());
    // One connection consumes. A second one publishes the dead letters: messages whose ack was cut too often.
    proxy.until(|counts| (1..=2).contains(&counts.open())).await;
}

#[tokio::test]
async fn a_silent_network_is_noticed_by_the_heartbeat() {
    let silence = async |direction: Direction| {
        let queue = format!("silent-{direction:?}");
        let mut proxied = Proxied::new(&queue, "?heartbeat=1").await;
        let ledger = Ledger::default();
        let _consumer = ledger.consume(&proxied.broker, &queue).await;
        proxied.direct.publish(&queue, "1").await.unwrap();
        ledger.until(1).await;
        proxied.proxy.swallow(direction, true);
        proxied.until_lost().await;
        proxied.proxy.swallow(direction, false);
        proxied.direct.publish(&queue, "2").await.unwrap();
        ledger.until(2).await;
    };
    futures::future::join_all(BOTH.map(silence)).await;
}

/// The engine gives up on a call after 10 s, and starts the next one while the first one still runs.
#[tokio::test]
async fn no_message_is_stuck_after_a_network_pause_of_10_seconds() {
    let Proxied { proxy, broker, direct, .. } = Proxied::new("pause", "?heartbeat=60").await;
    let source = broker.source("pause").await.unwrap();
    direct.publish("pause", "{}").await.unwrap();
    let first = receive(&source).await;
    source.ack(first.receipt).await.unwrap();
    proxy.stall(Direction::ToBroker, true);
    for _ in 0..20 {
        direct.publish("pause", "{}").await.unwrap();
    }
    let receive = async || until_some("a message comes", async || source.receive().await.ok()).await;
    let resume = async {
        // The first call has failed.
        until("a call takes too long", async || matches!(source.health(), Health::NotReady { .. })).await;
        // Sends each reply of the broker separately.
        proxy.delay(Direction::ToClient, Duration::from_millis(20));
        proxy.stall(Direction::ToBroker, false);
    };
    futures::join!(futures::future::join_all((0..20).map(|_| receive())), resume);
}

#[tokio::test]
async fn a_claim_on_a_silent_broker_fails() {
    let Proxied { proxy, broker, .. } = Proxied::new("unused", "?heartbeat=60").await;
    proxy.stall(Direction::ToClient, true);
    let error = bounded("the claim fails", broker.claim("unanswered")).await.err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
}

#[tokio::test]
async fn a_silent_host_is_skipped() {
    let (node, _) = broker_with("unused").await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = Config::from_uri(&node.uri()).unwrap();
    config.hosts.insert(0, silent.local_addr().unwrap().to_string());
    // The second host must answer in this time, even on a busy machine. The first one costs it for each connection.
    (config.connect_timeout_ms, config.publish_timeout_ms) = (3_000, 60_000);
    let broker = bounded("connect", RabbitMq::new(config).connect()).await.unwrap();
    broker.publish("unused", "{}").await.unwrap();
    // Unlike a broker, this host never closes a connection.
    let mut next = Some(bounded("the silent host is tried", silent.accept()).await);
    while let Some(accepted) = next {
        bounded("the client closes its connection", accepted.unwrap().0.read_to_end(&mut Vec::new()))
            .await
            .unwrap();
        next = silent.accept().now_or_never();
    }
}

#[tokio::test]
async fn closing_does_not_wait_for_a_silent_broker() {
    let Proxied { proxy, broker, direct, .. } = Proxied::new("silent", "").await;
    let source = broker.source("silent").await.unwrap();
    direct.publish("silent", "{}").await.unwrap();
    let _held = receive(&source).await;
    broker.publish("silent", "{}").await.unwrap();
    proxy.stall(Direction::ToClient, true);
    // The caller gives up on this publish, and nothing confirms it.
    let published = within(&SystemClock, Duration::from_millis(100), broker.publish("silent", "{}")).await;
    assert!(published.is_none());
    let closed = within(&SystemClock, Duration::from_secs(15), broker.close()).await;
    assert!(closed.is_some(), "closing takes more than 15 s");
}

#[tokio::test]
async fn closing_during_a_connect_leaves_no_connection_open() {
    let Proxied { proxy, broker, .. } = Proxied::new("connecting", "").await;
    let source = broker.source("connecting").await.unwrap();
    let received = tokio::spawn(async move { while source.receive().await.unwrap_err().is_transient() {} });
    proxy.stall(Direction::ToClient, true);
    proxy.cut().await;
    let accepted = proxy.counts().accepted;
    proxy.until(|counts| counts.accepted > accepted || counts.open() > 0).await;
    let closed = within(&SystemClock, Duration::from_secs(15), broker.close()).await;
    assert!(closed.is_some(), "closing takes more than 15 s");
    received.await.unwrap();
    proxy.stall(Direction::ToClient, false);
    proxy.until(|counts| counts.open() == 0).await;
    assert_eq!(broker.publish("connecting", "{}").await.unwrap_err().kind(), ErrorKind::Closed);
}

/// The engine gives up on closing after some seconds, and the call that starts the consumer goes on.
#[tokio::test]
async fn a_source_that_is_closed_while_it_starts_keeps_no_message() {
    let Proxied { proxy, broker, direct, .. } = Proxied::new("starting", "?heartbeat=60").await;
    let source = broker.source("starting").await.unwrap();
    direct.publish("starting", "{}").await.unwrap();
    proxy.stall(Direction::ToClient, true);
    assert!(source.receive().now_or_never().is_none());
    let _ = source.close().await;
    proxy.stall(Direction::ToClient, false);
    for _ in 0..50 {
        // Each reply comes after those to the source.
        broker.stats("starting").await.unwrap();
    }
    let other = direct.source("starting").await.unwrap();
    let received = bounded("another source receives the message", other.receive()).await;
    assert!(received.is_ok());
}

#[tokio::test]
async fn a_consumer_reconnects_after_an_operator_closed_its_connection() {
    let (node, direct) = broker_with("operator").await;
    let mut proxied = Proxied::on(node, direct, "?connection_name=operated").await;
    let ledger = Ledger::default();
    let _consumer = ledger.consume(&proxied.broker, "operator").await;
    let management = node.management();
    let connection = management.connection_named("operated (consume)").await;
    management.close_connection(&connection).await;
    proxied.until_lost().await;
    proxied.direct.publish("operator", "1").await.unwrap();
    ledger.until(1).await;
}

/// For example, a file with a password that is being replaced.
#[tokio::test]
async fn a_consumer_outlives_credentials_that_cannot_be_read() {
    let (node, direct) = broker_with("unreadable-settings").await;
    let proxy = Proxy::start(node.amqp_port());
    let (valid, uri) = (Arc::new(AtomicBool::new(true)), node.uri_at(proxy.port()));
    let is_valid = Arc::clone(&valid);
    let login = move || {
        std::future::ready(match is_valid.load(Ordering::Relaxed) {
            true => Ok(Credentials::new("guest")),
            false => Err(Error::new(ErrorKind::Invalid, "read the password")),
        })
    };
    let broker = Connector::new(Settings::new(uri)).credentials(login).connect().await.unwrap();
    let ledger = Ledger::default();
    let consumer = ledger.consume(&broker, "unreadable-settings").await;
    valid.store(false, Ordering::Relaxed);
    proxy.cut().await;
    until("the consumer has tried to connect", async || consumer.stats().receive_errors >= 2).await;
    valid.store(true, Ordering::Relaxed);
    direct.publish("unreadable-settings", "1").await.unwrap();
    ledger.until(1).await;
}

#[tokio::test]
async fn a_message_that_waits_for_its_retry_survives_a_killed_node() {
    let node = breakable().await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    broker.create_queue("killed").await.unwrap();
    broker.publish("killed", Message::new("{}").with_id("a")).await.unwrap();
    let source = broker.source("killed").await.unwrap();
    let delivery = receive(&source).await;
    source.nack(delivery.receipt, Nack::retry_after(Duration::from_secs(3), "test")).await.unwrap();
    node.flush().await;
    node.kill().await;
    node.restart().await;
    let delivery = until_some("the message comes again", async || source.receive().await.ok()).await;
    assert_eq!((delivery.message.id(), delivery.message.attempt()), ("a", 2));
}

#[tokio::test]
async fn unsettled_deliveries_are_counted_without_a_frame_limit() {
    let node = breakable().await;
    let direct = windlass::open(&node.uri()).await.unwrap();
    direct.create_queue("unlimited").await.unwrap();
    direct.publish("unlimited", "{}").await.unwrap();
    let Proxied { proxy, broker, .. } = Proxied::on(&node, direct, "").await;
    let source = broker.source("unlimited").await.unwrap();
    let _held = receive(&source).await;
    proxy.cut().await;
    let again = until_some("the message comes again", async || source.receive().await.ok()).await;
    assert_eq!(again.message.unsettled_deliveries(), 1);
}

/// Up to RabbitMQ 4.2 the broker closes the channel. 4.3 cancels the consumer.
#[tokio::test]
async fn an_ack_after_the_time_limit_of_the_broker_is_stale() {
    let node = breakable().await;
    node.check_timeouts_often().await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    broker.create_queue("late").await.unwrap();
    broker.publish("late", Message::new("{}").with_id("a")).await.unwrap();
    let source = broker.source("late").await.unwrap();
    let late = receive(&source).await;
    let again = until_some("the message comes again", async || source.receive().await.ok()).await;
    assert_eq!((again.message.id(), again.message.attempt()), ("a", 1));
    assert_eq!(source.ack(late.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
    source.nack(again.receipt, Nack::retry_after(Duration::from_millis(10), "test")).await.unwrap();
    let last = receive(&source).await;
    assert_eq!(last.message.attempt(), 2);
    source.ack(last.receipt).await.unwrap();
    source.close().await.unwrap();
    assert_eq!(broker.stats("late").await.unwrap().ready, 0);
}

/// By default, a publish gives up as early as an attempt to connect.
#[tokio::test]
async fn a_silent_host_does_not_stop_publishing() {
    let (node, _) = broker_with("second-host-only").await;
    let silent = Proxy::start(node.amqp_port());
    silent.swallow(Direction::ToClient, true);
    let mut config = Config::from_uri(&node.uri()).unwrap();
    config.hosts.insert(0, format!("127.0.0.1:{}", silent.port()));
    let broker = bounded("connect", RabbitMq::new(config).connect()).await.unwrap();
    until("a message is published", async || broker.publish("second-host-only", "{}").await.is_ok()).await;
    silent.until(|counts| counts.accepted > 0).await;
}

/// From RabbitMQ 4.3 on, the channel stays open. Here, no `receive` is waiting that would notice the end.
#[tokio::test]
async fn a_retry_after_the_time_limit_of_the_broker_is_stale() {
    let node = breakable().await;
    node.check_timeouts_often().await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    broker.create_queue("late-retry").await.unwrap();
    broker.publish("late-retry", "{}").await.unwrap();
    let source = broker.source("late-retry").await.unwrap();
    let late = receive(&source).await;
    until_ready(&broker, "late-retry", 1).await;
    let retried = source.nack(late.receipt, Nack::retry_after(Duration::from_millis(10), "test")).await;
    assert_eq!(retried.unwrap_err().kind(), ErrorKind::Stale);
}

/// A quorum queue answers late while it has no leader. lapin starts the consumer even if its caller has given up.
#[tokio::test]
async fn a_consumer_that_starts_too_late_keeps_no_message() {
    let (node, broker) = broker_with("late-start").await;
    broker.publish("late-start", "{}").await.unwrap();
    let source = broker.source("late-start").await.unwrap();
    node.suspend("late-start").await;
    let error = bounded("the call fails", source.receive()).await.unwrap_err();
    node.resume("late-start").await;
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
    let _ = until_some("the message comes", async || source.receive().await.ok()).await;
}

/// The end of the consumer arrives after a message that the source has not fetched.
#[tokio::test]
async fn a_late_retry_is_stale_while_other_messages_are_pushed() {
    let node = Node::start(Options::new().config("consumer_timeout = 5000")).await;
    node.check_timeouts_often().await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    broker.create_queue("late-pushed").await.unwrap();
    for _ in 0..3 {
        broker.publish("late-pushed", "{}").await.unwrap();
    }
    let source = broker.source("late-pushed").await.unwrap();
    let first = receive(&source).await;
    SystemClock.sleep(Duration::from_millis(500)).await; // a slow consumer buffers nothing
    // Raises the limit from 1 to 3. The broker pushes two messages, and one is fetched.
    let late = receive(&source).await;
    source.ack(first.receipt).await.unwrap();
    until_ready(&broker, "late-pushed", 2).await;
    let retried = source.nack(late.receipt, Nack::retry_after(Duration::from_millis(10), "test")).await;
    assert_eq!(retried.unwrap_err().kind(), ErrorKind::Stale);
}
