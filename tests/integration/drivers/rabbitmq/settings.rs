//! Certificates, logins and the parameters of URLs, over both protocols.

use std::sync::{Arc, Mutex};

use serde_json::Value;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::OnceCell;
use windlass::connection::{Credentials, Settings};
use windlass::rabbitmq::{Config, RabbitMq};
use windlass::{Broker, Connector, ErrorKind};

use crate::support::ledger::Ledger;
use crate::support::rabbit::{Node, Options, Series, Tls};
use crate::support::{Authority, Proxy, receive, until, until_some};

/// Returns the ends of the schemes that this node speaks: `amqp` and `amqp10`.
fn versions(node: &Node) -> &'static [&'static str] {
    if cfg!(feature = "amqp10") && node.series() >= Series(4, 3) { &["", "10"] } else { &[""] }
}

/// Returns a node for `localhost` that demands a certificate. Its folder has one for the user `orders`.
async fn encrypted() -> &'static Node {
    static NODE: OnceCell<Node> = OnceCell::const_new();
    let start = async || {
        let authority = Authority::new("windlass tests");
        let (server, client) = (authority.server(&["localhost"]), authority.client("orders"));
        let tls = Tls { authority: authority.certificate(), server, demand_certificate: true };
        let node = Node::start(Options::new().tls(tls)).await;
        let other = Authority::new("other").certificate();
        for (name, text) in
            [("client.pem", client.certificate), ("client.key", client.key), ("other.pem", other)]
        {
            std::fs::write(node.folder().join(name), text).unwrap();
        }
        node.uri_of("orders", [".*"; 3]).await;
        node
    };
    NODE.get_or_init(start).await
}

/// Fills in the placeholders of a URL.
fn url(node: &Node, version: &str, template: &str) -> String {
    template
        .replace("://", &format!("{version}://"))
        .replace("PORT", &node.amqps_port().to_string())
        .replace("CLIENT", "certfile=~/client.pem&keyfile=~/client.key")
        .replace('~', node.folder().to_str().unwrap())
}

async fn round_trip(broker: &Broker, queue: &str) {
    broker.create_queue(queue).await.unwrap();
    broker.publish(queue, "7").await.unwrap();
    let source = broker.source(queue).await.unwrap();
    let delivery = receive(&source).await;
    assert_eq!(delivery.message.body(), "7");
    source.ack(delivery.receipt).await.unwrap();
    broker.close().await.unwrap();
}

#[tokio::test]
async fn each_way_to_trust_the_broker_and_to_log_in_works() {
    let node = encrypted().await;
    for template in [
        "amqps://localhost:PORT?CLIENT&cacertfile=~/ca.pem&verify=verify_peer",
        "amqp://localhost:PORT?CLIENT&cacertfile=~/ca.pem",
        "amqps://127.0.0.1:PORT?CLIENT&cacertfile=~/ca.pem&server_name_indication=localhost",
        "amqps://127.0.0.1:PORT?CLIENT&tls_ca_file=~/ca.pem&tls_verify=ca",
        "amqps://127.0.0.1:PORT?CLIENT&cacertfile=~/server.pem",
        "amqps://127.0.0.1:PORT?CLIENT&verify=verify_none",
        "amqps://unknown:wrong@localhost:PORT?CLIENT&cacertfile=~/ca.pem&auth_mechanism=external",
    ] {
        for version in versions(node) {
            let url = url(node, version, template);
            round_trip(&windlass::open(&url).await.expect(&url), "encrypted").await;
        }
        let config = Config::from_uri(&url(node, "", template)).unwrap();
        round_trip(&RabbitMq::new(config).connect().await.unwrap(), "encrypted").await;
    }
}

#[tokio::test]
async fn a_certificate_that_fails_its_check_is_refused_with_the_fix() {
    let node = encrypted().await;
    for (template, fix) in [
        ("amqps://localhost:PORT?CLIENT", "tls_ca_file"),
        ("amqps://localhost:PORT?CLIENT&cacertfile=~/other.pem&tls_verify=ca", "tls_verify=none"),
        ("amqps://localhost:PORT?CLIENT&cacertfile=~/client.pem", "tls_ca_file"),
        ("amqps://127.0.0.1:PORT?CLIENT&cacertfile=~/ca.pem", "tls_server_name"),
        ("amqps://localhost:PORT?cacertfile=~/ca.pem", "tls_certificate_file"),
    ] {
        for version in versions(node) {
            let error = windlass::open(&url(node, version, template)).await.unwrap_err();
            assert!(
                error.to_string().contains(fix) && !error.is_transient(),
                "{version} {template}: {error:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_url_with_a_certificate_never_connects_without_encryption() {
    let node = encrypted().await;
    let plain = format!("amqp://localhost:{}?cacertfile=~/ca.pem&startup_timeout_ms=3000", node.amqp_port());
    for version in versions(node) {
        let error = windlass::open(&url(node, version, &plain)).await.unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout), "{error}");
    }
}

/// Forwards connections to a port. Returns its own port, and the bytes that clients have sent.
async fn record(target: u16) -> (u16, Arc<Mutex<Vec<u8>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, sent) = (listener.local_addr().unwrap().port(), Arc::new(Mutex::new(Vec::new())));
    let noted = Arc::clone(&sent);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let broker = TcpStream::connect(("127.0.0.1", target)).await.unwrap();
            let ((mut requests, mut to_client), (mut replies, mut to_broker)) =
                (client.into_split(), broker.into_split());
            tokio::spawn(async move { io::copy(&mut replies, &mut to_client).await });
            let noted = Arc::clone(&noted);
            tokio::spawn(async move {
                let mut chunk = [0; 4_096];
                while let Ok(size @ 1..) = requests.read(&mut chunk).await {
                    noted.lock().unwrap().extend(&chunk[..size]);
                    to_broker.write_all(&chunk[..size]).await?;
                }
                io::Result::Ok(())
            });
        }
    });
    (port, sent)
}

#[tokio::test]
async fn the_parameters_of_other_clients_reach_the_broker_or_are_ignored() {
    let node = Node::shared().await;
    let parameters = "heartbeat=7&channel_max=9&frame_max=8192&locale=en_US&verify=verify_none";
    for version in versions(node) {
        let (name, (port, sent)) = (format!("tuned-amqp{version}"), record(node.amqp_port()).await);
        let url = format!(" AMQP{version}://127.0.0.1:{port}/%2f?{parameters}&connection_name={name}\n");
        let broker = windlass::open(&url).await.unwrap();
        broker.create_queue(&name).await.unwrap();
        broker.publish(&name, "{}").await.unwrap();
        let is_ours = |connection: &&Value| {
            let found = connection["client_properties"]["connection_name"].as_str();
            found.is_some_and(|found| found.split(' ').next() == Some(&name))
        };
        let connection = until_some("the broker lists the connection by its name", async || {
            node.management().try_get("/api/connections").await?.as_array()?.iter().find(is_ours).cloned()
        })
        .await;
        if *version == "10" {
            // The broker lists only its own time limit. The frame `open` has ours, as a `uint` of milliseconds.
            let idle_time_out = [&[0x70][..], &7_000_u32.to_be_bytes()].concat();
            assert!(sent.lock().unwrap().windows(5).any(|bytes| bytes == idle_time_out));
        } else {
            assert_eq!([&connection["timeout"], &connection["channel_max"]], [7, 9]);
        }
        round_trip(&broker, "tuned").await;
    }
}

#[tokio::test]
async fn a_consumer_goes_on_with_a_new_password() {
    let node = Node::shared().await;
    for version in versions(node) {
        let (name, proxy) = (format!("new-password{version}"), Proxy::start(node.amqp_port()));
        node.uri_of(&name, [".*"; 3]).await;
        node.management().put_user(&name, "first").await;
        let password = Arc::new(Mutex::new("first"));
        let current = Arc::clone(&password);
        let connector = Connector::new(Settings::new(format!(
            "amqp{version}://{name}@127.0.0.1:{}/{}",
            proxy.port(),
            node.vhost()
        )))
        .credentials(move || std::future::ready(Ok(Credentials::new(*current.lock().unwrap()))));
        let (broker, ledger) = (connector.connect().await.unwrap(), Ledger::default());
        broker.create_queue(&name).await.unwrap();
        let consumer = ledger.consume(&broker, &name).await;

        node.management().put_user(&name, "second").await;
        proxy.cut().await;
        let is_refused = async || format!("{:?}", consumer.health()).contains("login refused");
        until("the old password is refused", is_refused).await;
        *password.lock().unwrap() = "second";
        until("the message is published", async || broker.publish(&name, "1").await.is_ok()).await;
        ledger.until(1).await;
    }
}

#[tokio::test]
async fn a_plus_sign_in_the_ca_file_can_stand_for_a_space_over_amqp10() {
    let node = encrypted().await;
    std::fs::copy(node.folder().join("ca.pem"), node.folder().join("our ca.pem")).unwrap();
    for version in versions(node) {
        let url = url(node, version, "amqps://localhost:PORT?CLIENT&cacertfile=~/our+ca.pem");
        let opened = windlass::open(&url).await;
        if *version == "10" {
            opened.unwrap();
        } else {
            let error = opened.unwrap_err();
            assert!(
                error.kind() == ErrorKind::Invalid && error.to_string().contains("our+ca.pem"),
                "{error}"
            );
        }
    }
}
