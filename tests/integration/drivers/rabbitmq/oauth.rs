//! OAuth 2 tokens that expire, on a node that checks them.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use windlass::clock::{Clock, SystemClock};
use windlass::connection::{ConnectionEvent, Credentials, Settings};
use windlass::{Connector, Context, Error, ErrorKind, HandlerError, QueueConsumer};

use crate::support::rabbit::{Node, Options};
use crate::support::{Logs, bounded, is_empty, log_to, until};

const KEY: &str = "the-key-with-which-the-issuer-signs";
const LIFETIME: u64 = 12;

/// Leaves the second attempt as much time as the first one has with [`LIFETIME`].
const LONG_LIFETIME: u64 = 2 * LIFETIME;

type Issuer = fn() -> windlass::Result<String>;

async fn node_with_oauth() -> Node {
    let key = format!(
        r#"{{rabbitmq_auth_backend_oauth2, [{{resource_server_id, <<"rabbitmq">>}}, {{key_config, [{{signing_keys,
            #{{<<"default">> => {{map, #{{<<"alg">> => <<"HS256">>, <<"kty">> => <<"MAC">>, <<"value">> => <<"{KEY}">>}}}}}}
        }}]}}]}}"#
    );
    let options = Options::new()
        .plugin("rabbitmq_auth_backend_oauth2")
        .config("auth_backends.1 = rabbit_auth_backend_oauth2")
        .config("auth_backends.2 = internal")
        .application(key);
    Node::start(options).await
}

fn now() -> u64 {
    SystemClock.wall().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

fn token(key: &str, expires_at: u64) -> String {
    let header = json!({"alg": "HS256", "typ": "JWT", "kid": "default"});
    let scope = ["configure", "read", "write"].map(|permission| format!("rabbitmq.{permission}:*/*"));
    let claims = json!({"sub": "billing", "aud": "rabbitmq", "exp": expires_at, "scope": scope});
    let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), signed.as_bytes());
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

fn fresh_token() -> String {
    token(KEY, now() + LIFETIME)
}

fn settings(node: &Node) -> Settings {
    Settings::new(format!("amqp://127.0.0.1:{}", node.amqp_port()))
}

/// Runs one job until three tokens have expired, and publishes all the while. No connection may be lost.
async fn check_long_job(connector: Connector, queue: &str) {
    let losses = Arc::new(Mutex::new(Vec::new()));
    let lost = Arc::clone(&losses);
    let connector = connector.on_event(move |event| {
        if let ConnectionEvent::Lost { error, .. } = event {
            lost.lock().unwrap().push(error);
        }
    });
    let broker = connector.connect().await.unwrap();
    let end = now() + 3 * LIFETIME + 1;
    broker.create_queue(queue).await.unwrap();
    broker.publish(queue, "1").await.unwrap();

    let (started, mut calls) = mpsc::unbounded_channel();
    let is_done = watch::Sender::new(false);
    let done = is_done.subscribe();
    let handler = move |number: u32, _: Context| {
        started.send(number).unwrap();
        let mut done = done.clone();
        async move { done.wait_for(|is_done| *is_done).await.map(drop).map_err(HandlerError::failed) }
    };
    let source = broker.source(queue).await.unwrap();
    let consumer = QueueConsumer::new(source, handler).timeout(Duration::from_secs(600)).start().unwrap();
    bounded("the job starts", calls.recv()).await.unwrap();
    let mut published_at = 0;
    while published_at < end {
        until("the next second begins", async || now() > published_at).await;
        published_at = now();
        broker.publish(&format!("{queue}.dlq"), "2").await.unwrap();
    }
    is_done.send_replace(true);
    assert!(consumer.stop().await.error.is_none());

    assert_eq!(calls.len(), 0, "{queue}");
    assert!(losses.lock().unwrap().is_empty(), "{queue}: {losses:?}");
    assert!(is_empty(&broker, queue).await, "{queue}");
}

/// Replaces the token in a file, as a sidecar does.
async fn keep_fresh(file: PathBuf) {
    let draft = file.with_extension("new");
    loop {
        std::fs::write(&draft, fresh_token()).unwrap();
        std::fs::rename(&draft, &file).unwrap();
        SystemClock.sleep(Duration::from_secs(1)).await;
    }
}

async fn with_password_file(node: &Node) {
    let file = node.folder().join("token");
    let mut settings = settings(node);
    settings.password_file = Some(file.clone());
    tokio::select! {
        biased;
        () = keep_fresh(file) => {}
        () = check_long_job(Connector::new(settings), "from-file") => {}
    }
}

async fn with_credentials_function(node: &Node) {
    let connector = Connector::new(settings(node)).credentials(async || Ok(Credentials::new(fresh_token())));
    check_long_job(connector, "from-function").await;
}

#[tokio::test]
async fn a_job_that_outlasts_three_tokens_is_called_once_and_acked() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = node_with_oauth().await;
    tokio::join!(with_password_file(&node), with_credentials_function(&node));
    assert_eq!(logs.count("WARN"), 0, "{}", logs.text());
}

/// The first renewal gets the same token again, which is no failure.
async fn outlast_a_cached_token(node: &Node) {
    let expires_at = now() + LONG_LIFETIME;
    let calls = AtomicUsize::new(0);
    let connector = Connector::new(settings(node)).credentials(move || {
        let expiry = if calls.fetch_add(1, Relaxed) < 2 { expires_at } else { now() + LONG_LIFETIME };
        std::future::ready(Ok(Credentials::new(token(KEY, expiry))))
    });
    let broker = connector.connect().await.unwrap();
    until("the cached token has expired", async || now() > expires_at).await;
    broker.delete_queue("none").await.unwrap();
}

#[tokio::test]
async fn a_failed_renewal_is_repeated_and_leaves_the_connection_open() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = node_with_oauth().await;
    let failures: [(Issuer, &str); 3] = [
        (|| Err(Error::new(ErrorKind::Other, "ask the issuer")), "ask the issuer"),
        (|| Ok(String::new()), "not a JWT"),
        (|| Ok(token("a-key-that-the-broker-does-not-know", now() + LONG_LIFETIME)), "login refused"),
    ];
    let cases = failures.map(async |(failure, cause)| {
        // Only the consuming connection opens, so the second call is its first renewal.
        let calls = AtomicUsize::new(0);
        let connector = Connector::new(settings(&node)).credentials(move || {
            let issued = if calls.fetch_add(1, Relaxed) == 1 {
                failure()
            } else {
                Ok(token(KEY, now() + LONG_LIFETIME))
            };
            std::future::ready(issued.map(Credentials::new))
        });
        let broker = connector.connect().await.unwrap();
        let expired_at = now() + LONG_LIFETIME;
        until("the first token has expired", async || now() > expired_at).await;
        broker.delete_queue("none").await.unwrap();
        assert_eq!(logs.count(cause), 1, "{}", logs.text());
    });
    tokio::join!(futures::future::join_all(cases), outlast_a_cached_token(&node));
    let text = logs.text();
    assert_eq!([logs.count("WARN"), logs.count("failed to renew the OAuth 2 token")], [3, 3], "{text}");
    assert_eq!(logs.count("renewed the OAuth 2 token"), 3, "{text}");
    assert!(!text.contains("eyJ"), "a token is in the log: {text}");
}

#[tokio::test]
async fn a_token_that_is_not_replaced_is_reported_when_it_expires() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = Node::shared().await;
    // To this node, it is an ordinary password.
    let password = token(KEY, now() + 2);
    let url = node.uri_of("with-token", [".*"; 3]).await;
    node.management().put_user("with-token", &password).await;
    let _broker = windlass::open(&url.replace("secret", &password)).await.unwrap();
    until("the log names the fix", async || {
        logs.count("no newer one is available; keep a current token") > 0
    })
    .await;
}

#[tokio::test]
async fn a_token_that_exceeds_the_first_frame_is_named() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let mut settings = settings(Node::shared().await);
    settings.url += "?connection_timeout=60000&startup_timeout_ms=0";
    settings.password = Some("x".repeat(8_600));
    tokio::select! {
        connected = Connector::new(settings).connect() => panic!("{connected:?}"),
        () = until("the log names the size", async || logs.count("8600 bytes") > 0) => {}
    }
    assert!(logs.count("`initial_frame_max`") > 0 && logs.count("xxx") == 0, "{}", logs.text());
}
