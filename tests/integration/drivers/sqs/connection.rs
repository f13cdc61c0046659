//! Addresses, settings, encryption and proxies.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use windlass::clock::{SystemClock, within};
use windlass::connection::{ConnectionEvent, Credentials, Settings};
use windlass::dead_letters::DeadLetters;
use windlass::{Connector, ErrorKind};

use crate::gateway::{Gateway, Rule, error, html};
use crate::plain::Plain;
use crate::support::child::{Child, arguments, send};
use crate::support::{Authority, Direction, Proxy, until};
use crate::{broker, dead_letter_next, shared_server, url};

#[tokio::test]
async fn a_queue_is_the_same_by_name_url_and_arn() {
    let queue = Plain::with_policy("spelled", &Plain::new("spelled-dead").await, 5).await;
    let (broker, arn) = (broker(shared_server().await), queue.arn());
    broker.publish(&queue.url, "{}").await.unwrap();
    for (consumed, redriven) in [(&arn, &queue.name), (&queue.name, &queue.url), (&queue.url, &arn)] {
        dead_letter_next(broker.source(consumed).await).await;
        assert_eq!(DeadLetters::new(&broker, redriven).redrive().await.unwrap().done, 1, "{redriven}");
    }
}

#[tokio::test]
async fn requests_name_the_account_and_are_signed_for_the_region_of_the_queue() {
    let reply = r#"{"QueueUrl": "http://localhost/111111111111/orders", "MessageId": "a"}"#;
    let gateway = Gateway::start(move |_| Rule::Reply((200, reply.into()))).await;
    let queue_url = "http://sqs.ap-south-1.localhost/222222222222/orders";
    for queue in ["arn:aws:sqs:eu-west-1:111111111111:orders", queue_url] {
        gateway.broker().publish(queue, "{}").await.unwrap();
    }
    let (found, sent) = (gateway.calls("GetQueueUrl"), gateway.calls("SendMessage"));
    assert_eq!((found.len(), found[0].queue()), (1, "orders"));
    assert_eq!(found[0].input["QueueOwnerAWSAccountId"], "111111111111");
    assert!(sent[0].authorization.contains("/eu-west-1/") && sent[1].authorization.contains("/ap-south-1/"));
    assert_eq!(sent[1].input["QueueUrl"], queue_url);
}

#[tokio::test]
async fn settings_and_untidy_urls_reach_the_endpoint() {
    let (queue, port) = (Plain::new("settings").await, shared_server().await);
    for (url, host, port) in [
        (format!(" SQS://a:b@us-east-1/?endpoint=http%3A%2F%2F127.0.0.1%3A{port}\n"), None, None),
        (url(Proxy::start(port).port(), ""), None, Some(port)),
        ("sqs://a:b@us-east-1".into(), Some("127.0.0.1".into()), Some(port)),
    ] {
        let mut settings = Settings::new(url);
        (settings.host, settings.port, settings.lease_ms) = (host, port, Some(7_000));
        let source = Connector::new(settings).connect().await.unwrap().source(&queue.name).await.unwrap();
        assert_eq!(source.capabilities().lease, Some(Duration::from_secs(7)));
    }
}

#[tokio::test]
async fn settings_that_cannot_work_are_refused_with_the_fix() {
    let port = shared_server().await;
    for (url, fix) in [
        (url(port, "").replace("us-east-1", "localhost:4566"), "sqs://eu-central-1?endpoint="),
        (url(port, "").replace('?', "/orders?"), "sqs://eu-central-1?endpoint="),
        (url(port, "").replace("http://", ""), "`http://`"),
        (url(port, "").replace(":hidden", ""), "access key"),
        (url(port, "").replace("hidden", "1/hidden"), "%2F"),
        (url(port, "region=x"), "`region`"),
        (url(port, "tls=true"), "`https://`"),
        (url(port, "tls_server_name=a").replace("http:", "https:"), "`tls_server_name`"),
        (url(port, "native_attributes=1"), "`true`"),
    ] {
        let error = windlass::open(&url).await.unwrap_err();
        let text = format!("{error:?}");
        assert!(
            error.kind() == ErrorKind::Invalid && text.contains(fix) && !text.contains("hidden"),
            "{text}"
        );
    }
}

#[tokio::test]
async fn the_first_reply_a_loss_and_the_recovery_are_reported() {
    let (queue, proxy) = (Plain::new("events").await, Proxy::start(shared_server().await));
    let (report, events) = std::sync::mpsc::channel();
    let connector = Connector::new(Settings::new(url(proxy.port(), "")));
    let broker = connector.on_event(move |event| report.send(event).unwrap()).connect().await.unwrap();
    assert!(events.try_recv().is_err(), "the broker connects at its first use");
    broker.stats(&queue.name).await.unwrap();
    proxy.refuse(true).await;
    proxy.cut().await;
    assert_eq!(broker.stats(&queue.name).await.unwrap_err().kind(), ErrorKind::Disconnected);
    proxy.refuse(false).await;
    broker.stats(&queue.name).await.unwrap();
    let events: Vec<_> = events.try_iter().collect();
    assert!(
        matches!(events[..], [_, ConnectionEvent::Lost { .. }, ConnectionEvent::Connected { .. }]),
        "{events:?}"
    );
    assert_eq!(events[0].to_string(), format!("connected to 127.0.0.1:{}", proxy.port()));
}

#[tokio::test]
async fn a_startup_time_waits_for_the_endpoint_and_needs_no_permission() {
    let mut starting = std::iter::repeat_n(html(503), 4);
    let gateway =
        Gateway::start(move |_| Rule::Reply(starting.next().unwrap_or(error(403, "AccessDenied")))).await;
    windlass::open(&url(gateway.port, "startup_timeout_ms=180000")).await.unwrap();
    assert_eq!(gateway.calls("GetQueueUrl").len(), 5);
    let down = Gateway::start(|_| Rule::Reply(html(503))).await;
    assert!(windlass::open(&url(down.port, "startup_timeout_ms=200")).await.unwrap_err().is_transient());
}

#[tokio::test]
async fn publishing_has_a_time_limit() {
    let (queue, proxy) = (Plain::new("limited").await, Proxy::start(shared_server().await));
    let broker = windlass::open(&url(proxy.port(), "publish_timeout_ms=500")).await.unwrap();
    until("a message is confirmed", async || broker.publish(&queue.name, "{}").await.is_ok()).await;
    proxy.stall(Direction::ToClient, true);
    let published = within(&SystemClock, Duration::from_secs(8), broker.publish(&queue.name, "{}")).await;
    assert_eq!(published.unwrap().unwrap_err().kind(), ErrorKind::Unconfirmed);
}

#[tokio::test]
async fn a_refused_access_key_is_replaced_from_the_credentials_function() {
    let (queue, key) = (Plain::new("rotated").await, Arc::new(Mutex::new("")));
    let (valid, current) = (Arc::clone(&key), Arc::clone(&key));
    let gateway = Gateway::start(move |call| match call.authorization.contains(*valid.lock().unwrap()) {
        true => Rule::Pass,
        false => Rule::Reply(error(403, "InvalidClientTokenId")),
    });
    let login = move || std::future::ready(Ok(Credentials::new("b").with_user(*current.lock().unwrap())));
    let connector = Connector::new(Settings::new(url(gateway.await.port, ""))).credentials(login);
    let broker = connector.connect().await.unwrap();
    for next in ["FIRST", "SECOND"] {
        *key.lock().unwrap() = next;
        broker.publish(&queue.name, "{}").await.unwrap();
    }
    assert_eq!(queue.count().await, 2);
}

/// A folder that is removed when it is dropped.
struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Self {
        let path = std::env::temp_dir().join(format!("windlass-sqs-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    fn write(&self, name: &str, text: &str) -> String {
        std::fs::write(self.0.join(name), text).unwrap();
        self.0.join(name).to_str().unwrap().to_owned()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).unwrap();
    }
}

/// Calls `relay` with each connection to the returned port, and a new connection to `target`.
async fn listen<F>(target: u16, relay: impl Fn(TcpStream, TcpStream) -> F + Send + 'static) -> u16
where
    F: Future<Output = std::io::Result<(u64, u64)>> + Send + 'static,
{
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).await.unwrap();
            tokio::spawn(relay(client, server));
        }
    });
    port
}

/// Serves the simulator over TLS. If `clients` is set, each client needs a certificate of that authority.
async fn encrypted(authority: &Authority, clients: Option<&Authority>) -> u16 {
    let acceptor = authority.acceptor(clients);
    listen(shared_server().await, move |client, mut server| {
        let accepted = acceptor.accept(client);
        async move { copy_bidirectional(&mut accepted.await?, &mut server).await }
    })
    .await
}

fn https(port: u16, parameters: &str) -> String {
    url(port, parameters).replace("http:", "https:")
}

#[tokio::test]
async fn a_private_authority_and_a_client_certificate_work() {
    let (queue, authority, folder) = (Plain::new("tls").await, Authority::new("test"), Folder::new("tls"));
    let (port, client) = (encrypted(&authority, Some(&authority)).await, authority.client("orders"));
    let stats =
        async |parameters: &str| windlass::open(&https(port, parameters)).await?.stats(&queue.name).await;
    let error = stats("").await.unwrap_err();
    assert!(error.to_string().contains("`tls_ca_file`") && !error.is_transient(), "{error:?}");
    let trusting = format!("tls_ca_file={}", folder.write("ca", &authority.certificate()));
    assert_eq!(stats(&trusting).await.unwrap_err().kind(), ErrorKind::Disconnected);
    let (certificate, key) = (folder.write("client", &client.certificate), folder.write("key", &client.key));
    stats(&format!("{trusting}&tls_certificate_file={certificate}&tls_key_file={key}")).await.unwrap();
}

#[tokio::test]
#[ignore = "started by the next tests"]
async fn child_that_connects() {
    let created = async { windlass::open(&arguments()[0]).await?.create_queue("environment").await };
    send(created.await.map_or_else(|error| error.kind().name(), |()| "ok"));
}

/// Uses a broker in a process with only these variables. Returns `ok` or the kind of the error.
async fn connect_with(home: &Folder, url: &str, variables: &[(&str, &str)]) -> String {
    let mut child = Child::start_with("connection::child_that_connects", &[url], |command| {
        command.env_clear().env("HOME", &home.0).env("AWS_EC2_METADATA_DISABLED", "true");
        command.envs(variables.iter().copied());
    });
    child.receive().await.unwrap()
}

#[tokio::test]
async fn proxies_and_authorities_come_from_the_environment() {
    let (authority, home) = (Authority::new("test"), Folder::new("proxy"));
    let (tls, closed) = (encrypted(&authority, None).await, Proxy::start(shared_server().await));
    closed.refuse(true).await;
    let tunnel = listen(tls, async |client, mut server| {
        let (mut client, mut head) = (BufReader::new(client), String::new());
        while client.read_line(&mut head).await? > 2 {}
        assert!(head.starts_with("CONNECT 127.0.0.1:"), "{head}");
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
        copy_bidirectional(&mut client, &mut server).await
    });
    let ports = [Gateway::start(|_| Rule::Pass).await.port, tunnel.await];
    let [proxy, tunnel] = ports.map(|port| format!("http://127.0.0.1:{port}"));
    let bundle = home.write("ca", &authority.certificate());
    let config = home.write("config", &format!("[default]\nca_bundle = {bundle}"));
    let without_endpoint = "sqs://a:b@us-east-1?tls=true".to_owned();
    for (url, variables, expected) in [
        (url(closed.port(), ""), &[("HTTP_PROXY", &*proxy), ("AWS_CA_BUNDLE", &*bundle)][..], "ok"),
        (url(closed.port(), ""), &[("HTTP_PROXY", &*proxy), ("NO_PROXY", "127.0.0.1")], "disconnected"),
        (https(closed.port(), ""), &[("HTTPS_PROXY", &*tunnel), ("AWS_CA_BUNDLE", &*bundle)], "ok"),
        (https(tls, ""), &[("AWS_CONFIG_FILE", &*config)], "ok"),
        (without_endpoint, &[("AWS_ENDPOINT_URL_SQS", &*proxy)], "invalid"),
    ] {
        assert_eq!(connect_with(&home, &url, variables).await, expected, "{variables:?}");
    }
}

#[tokio::test]
async fn a_profile_of_aws_login_is_chosen_in_the_url_and_overrides_the_variables() {
    let (gateway, home) = (Gateway::start(|_| Rule::Pass).await, Folder::new("login"));
    let profile = "[profile work]\nregion = us-east-1\nlogin_session = arn:aws:iam::000000000000:user/test";
    let token = r#"{"accessToken": {"accessKeyId": "LOGIN", "secretAccessKey": "b", "sessionToken": "c",
        "accountId": "000000000000", "expiresAt": "2100-01-01T00:00:00Z"}, "tokenType": "aws_sigv4",
        "refreshToken": "d", "clientId": "e", "dpopKey": "f"}"#;
    // The SHA-256 of the session.
    home.write("bde41da3d88a3425c3455dafe97c06f992bb12d6a3b3e233739219874d42af15.json", token);
    let (config, endpoint) = (home.write("config", profile), format!("http://127.0.0.1:{}", gateway.port));
    let variables = [
        ("AWS_ENDPOINT_URL", &*endpoint),
        ("AWS_CONFIG_FILE", &*config),
        ("AWS_LOGIN_CACHE_DIRECTORY", home.0.to_str().unwrap()),
        ("AWS_ACCESS_KEY_ID", "a"),
        ("AWS_SECRET_ACCESS_KEY", "b"),
    ];
    assert_eq!(connect_with(&home, "sqs:?profile=work", &variables).await, "ok");
    assert!(gateway.calls("GetQueueUrl")[0].authorization.contains("LOGIN/"));
    assert_eq!(connect_with(&home, "sqs://us-east-1?profile=other", &variables).await, "invalid");
    assert_eq!(connect_with(&home, "sqs://us-east-1", &variables[..1]).await, "unauthorized");
}
