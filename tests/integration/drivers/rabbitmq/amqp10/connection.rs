//! URLs, hosts and events.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use windlass::connection::{ConnectionEvent, Settings};
use windlass::{Broker, Connector, ErrorKind};

use crate::foreign::{Foreign, assert_fails};
use crate::support::rabbit::{Node, segment};
use crate::support::{Direction, Proxy, receive, until, until_at_most, until_some};

/// Returns a broker, and a function that counts its events that start with a text.
pub(crate) async fn observed(url: String) -> (Broker, impl Fn(&str) -> usize) {
    let events = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&events);
    let observe = move |event: ConnectionEvent| seen.lock().unwrap().push(event.to_string());
    let broker = Connector::new(Settings::new(url)).on_event(observe).connect().await.unwrap();
    (broker, move |start: &str| {
        events.lock().unwrap().iter().filter(|event| event.starts_with(start)).count()
    })
}

#[tokio::test]
async fn lasting_connections_move_to_the_next_host_and_report_it() {
    let node = Node::shared().await;
    let proxy = Proxy::start(node.amqp_port());
    let second = format!("127.0.0.1:{}", node.amqp_port());
    let (broker, count) = observed(format!("amqp10://127.0.0.1:{},{second}", proxy.port())).await;
    broker.create_queue("hosts").await.unwrap();
    broker.publish("hosts", "{}").await.unwrap();
    broker.stats("hosts").await.unwrap();
    broker.browse("hosts", 1).await.unwrap();
    let source = broker.source("hosts").await.unwrap();
    let _lost = receive(&source).await;
    assert_eq!((count("connected"), count("lost")), (3, 0));

    proxy.refuse(true).await;
    proxy.cut().await;
    let _again = until_some("the message arrives again", async || source.receive().await.ok()).await;
    until("both losses are reported", async || count("lost") == 2).await;
    broker.publish("hosts", "{}").await.unwrap();
    broker.close().await.unwrap();
    assert_eq!((count(&format!("connected to {second}")), count("lost")), (2, 2));
}

#[tokio::test]
async fn the_parameters_of_rabbitmq_apply() {
    let (foreign, _) = Foreign::connect().await;
    foreign.classic("parameters").await;
    let proxy = Proxy::start(foreign.node.amqp_port());
    let parameters =
        "heartbeat=3&channel_max=8&frame_max=8192&connection_timeout=9000&connection_name=billing";
    let (broker, count) =
        observed(format!("amqp10://guest@127.0.0.1:{}/{}?{parameters}", proxy.port(), foreign.node.vhost()))
            .await;
    broker.publish("parameters", "{}").await.unwrap();
    let named = until_some("the connection is listed", async || {
        let all = foreign.node.management().try_get("/api/connections").await?;
        all.as_array()?.iter().find(|found| found["container_id"] == "billing").cloned()
    });
    assert_eq!(named.await["client_properties"]["connection_name"], "billing");
    proxy.swallow(Direction::ToClient, true);
    let is_lost = async || (count("lost") == 1).then_some(());
    let noticed = until_at_most(Duration::from_secs(14), is_lost).await;
    assert!(noticed.is_some(), "the default of 20 s applies");
}

#[tokio::test]
async fn no_setting_is_ignored_and_no_password_is_shown() {
    let host = format!("127.0.0.1:{}", Node::shared().await.amqp_port());
    for (url, kind, part) in [
        (format!("amqp10://localhost:1?secret@{host}"), ErrorKind::Invalid, "percent-encode"),
        (format!("amqp10://{host}?cacertfile=/missing.pem"), ErrorKind::Invalid, "missing.pem"),
        (format!("amqp10://{host}?verify=verify_peer&startup_timeout_ms=3000"), ErrorKind::Disconnected, ""),
        (format!("amqp10://{host}?auth_mechanism=external"), ErrorKind::Unsupported, "`auth_mechanism`"),
    ] {
        let error = assert_fails(windlass::open(&url).await, kind, part);
        assert!(!format!("{error:?}").contains("secret"), "{error:?}");
    }
}

#[tokio::test]
async fn empty_parts_of_a_url_have_defaults() {
    let node = Node::shared().await;
    node.add_vhost("plain").await;
    node.add_vhost("/slash").await;
    let cases = [
        ("", "", "/"),
        ("guest@", "/", "/"),
        ("guest:@", "//", "/"),
        (":guest@", "//plain", "plain"),
        ("", "/%2Fslash", "/slash"),
    ];
    for (index, (login, path, vhost)) in cases.into_iter().enumerate() {
        let url = format!("amqp10://{login}127.0.0.1:{}{path}", node.amqp_port());
        let queue = format!("defaults-{index}");
        windlass::open(&url).await.expect(&url).create_queue(&queue).await.unwrap();
        let found = node.management().try_get(&format!("/api/queues/{}/{queue}", segment(vhost))).await;
        assert!(found.is_some(), "{url} does not lead to the virtual host {vhost}");
    }
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn publishing_connections_close_unless_they_are_busy_or_await_a_confirmation() {
    let (foreign, _) = Foreign::connect().await;
    let proxy = Proxy::start(foreign.node.amqp_port());
    let (broker, count) = observed(crate::url(&foreign.node.uri_at(proxy.port()))).await;
    foreign.quorum("silent", &[]).await;
    broker.publish("silent", "{}").await.unwrap();
    foreign.node.suspend("silent").await;
    assert_eq!(broker.publish("silent", "{}").await.unwrap_err().kind(), ErrorKind::Unconfirmed);
    for caller in 0..20 {
        let queue = format!("caller-{caller}");
        foreign.classic(&queue).await;
        broker.publish(&queue, "{}").await.unwrap();
    }
    let connects = count("connected");

    until("the idle connections close", async || {
        broker.publish("caller-0", "{}").await.unwrap();
        proxy.counts().open() <= 2
    })
    .await;
    foreign.node.resume("silent").await;
    broker.publish("silent", "{}").await.unwrap();
    assert_eq!((count("connected"), count("lost")), (connects, 0));
    broker.publish("caller-1", "{}").await.unwrap();
}

#[tokio::test]
async fn a_password_of_520_bytes_is_refused_at_once_with_the_scheme_that_accepts_it() {
    let node = Node::shared().await;
    let password = "p".repeat(520);
    let url = node.uri_of("long-password", [".*"; 3]).await.replace("secret", &password);
    node.management().put_user("long-password", &password).await;
    let error = windlass::open(&url.replace("amqp://", "amqp10://")).await.unwrap_err();
    let text = format!("{error:?}");
    assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Invalid, false), "{text}");
    assert!(text.contains("use `amqp://`") && !text.contains("pppp"), "{text}");
    windlass::open(&url).await.unwrap();
}
