//! Certificates, passwords and tokens.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rdkafka::admin::{AdminOptions, ResourceSpecifier};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};
use windlass::ErrorKind::{Disconnected, Invalid, NotFound, Other, Unauthorized};
use windlass::clock::{Clock, SystemClock};
use windlass::connection::{Credentials, Settings};
use windlass::source::Nack;
use windlass::{Broker, Connector, Error, Result};

use crate::secured::{ROOT, Secured, ack_after_outage, assert_fails, assert_no_login, exercise};
use crate::support::{Direction, Logs, bounded, log_to, until, until_some};

/// Connects without a time limit, so an error shows that windlass has stopped trying.
async fn open(url: &str) -> Result<Broker> {
    bounded("connect", windlass::open(&format!("{url}&startup_timeout_ms=0"))).await
}

fn with_certificate(secured: &Secured, listener: &str, name: &str) -> String {
    let (ca, file) = (secured.file("ca"), secured.file(name));
    secured.url(
        listener,
        "",
        &format!("tls_ca_file={ca}&tls_certificate_file={file}&tls_key_file={file}-key"),
    )
}

#[tokio::test]
async fn the_certificate_of_the_broker_is_verified_as_chosen() {
    let secured = Secured::shared().await;
    let (ca, other) = (secured.file("ca"), secured.file("other-ca"));
    // The certificate is for 127.0.0.1.
    for (host, parameters, is_trusted) in [
        ("127.0.0.1", format!("tls_ca_file={ca}"), true),
        ("127.0.0.1", format!("security.protocol=SASL_SSL&ssl.ca.location={ca}"), true),
        ("127.0.0.1", "tls=true".into(), false),
        ("127.0.0.1", format!("tls_ca_file={other}"), false),
        ("127.0.0.1", format!("tls_ca_file={other}&tls_verify=ca"), false),
        ("localhost", format!("tls_ca_file={ca}"), false),
        ("localhost", format!("tls_ca_file={ca}&tls_verify=ca"), true),
        ("localhost", "tls_verify=none".into(), true),
    ] {
        let url =
            secured.url("tls", ROOT, &parameters).replace("127.0.0.1", host) + "&broker.address.family=v4";
        match open(&url).await {
            opened if is_trusted => drop(opened.unwrap()),
            opened => drop(assert_fails(opened, Disconnected, "set `tls_ca_file`")),
        }
    }
}

#[tokio::test]
async fn a_client_certificate_must_be_one_that_the_broker_accepts() {
    let secured = Secured::shared().await;
    for url in
        [secured.url("mutual", "", "tls_verify=none"), with_certificate(secured, "mutual", "other-client")]
    {
        assert_fails(open(&url).await, Disconnected, "set `tls_certificate_file`");
    }
    let broker = open(&(with_certificate(secured, "mutual", "client") + "&group=mutual")).await.unwrap();
    broker.create_queue("mutual").await.unwrap();
    exercise(&broker, "mutual").await;
}

/// A broker that restarts also closes connections, so windlass keeps trying.
#[tokio::test]
async fn a_port_that_expects_another_protocol_gets_a_hint() {
    let secured = Secured::shared().await;
    for (url, hint) in [
        (secured.url("login", ROOT, "tls=true"), "check that this port uses TLS"),
        (secured.url("tls", ROOT, ""), "set `tls=true`"),
        (secured.url("login", "", ""), "kafka://user:password@host"),
    ] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());

        tokio::select! {
            opened = open(&url) => panic!("{opened:?}"),
            () = until("windlass warns", async || logs.text().contains("cannot connect")) => {}
        }
        assert!(logs.text().contains(hint), "{}", logs.text());
    }
}

#[tokio::test]
async fn each_mechanism_accepts_only_the_right_password_and_logs_no_login() {
    let (secured, logs) = (Secured::shared().await, Logs::default());
    let _guard = log_to(logs.clone());
    secured.run("password r00t SCRAM-SHA-256 s3cr3t");
    secured.run("password r00t SCRAM-SHA-512 s3cr3t");
    for mechanism in ["PLAIN", "SCRAM-SHA-256", "scram-sha-512"] {
        let parameters = format!("tls_verify=none&debug=all&sasl.mechanism={mechanism}");
        let broker = open(&secured.url("tls", ROOT, &parameters)).await.unwrap();
        broker.create_queue("mechanisms").await.unwrap();
        broker.publish("mechanisms", "lamp").await.unwrap();
        broker.close().await.unwrap();
        assert_fails(
            open(&secured.url("tls", "r00t:s3cr3t-2", &parameters)).await,
            Unauthorized,
            "check the credentials",
        );
    }
    open(&secured.url("login", "", "sasl.username=r00t&sasl.password=s3cr3t")).await.unwrap();
    assert!(logs.text().contains("SCRAM"));
    assert_no_login(&logs.text());
}

#[tokio::test]
async fn a_wrong_password_is_reported_behind_many_lines_for_a_slow_log() {
    let url = Secured::shared().await.url("login", "r00t:s3cr3t-2", "debug=all");
    let _guard = log_to(SlowLog);
    assert_fails(open(&url).await, Unauthorized, "check the credentials");
}

/// Takes as long for a line as a logger on a busy machine.
struct SlowLog;

impl<S: Subscriber> Layer<S> for SlowLog {
    fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
        let end = SystemClock.now() + Duration::from_micros(100);
        while SystemClock.now() < end {}
    }
}

#[tokio::test]
async fn a_failed_handshake_ends_the_start_only_if_the_broker_has_refused_it() {
    let secured = Secured::shared().await;
    // These cuts end the connection at different steps of the login.
    for bytes in (40..=120).step_by(20) {
        secured.proxy("handshake").cut_after(bytes, Direction::ToBroker);
        open(&secured.url("handshake", ROOT, "")).await.unwrap().close().await.unwrap();
    }
    let url = secured.url("handshake", ROOT, "sasl.mechanism=SCRAM-SHA-512");
    assert_fails(open(&url).await, Unauthorized, "set `sasl.mechanism`");
    let url = format!("kafka://{ROOT}@{}?", secured.kafka.address());
    assert_fails(open(&url).await, Unauthorized, "remove the credentials");
}

/// Lets the broker refuse a running source, and then repairs its files. The listener, queue and group have one name.
async fn check_rotation(name: &str, url: &str, command: &str, fix: &str, repair: impl FnOnce()) {
    let secured = Secured::shared().await;
    secured.kafka.queue(name, 1).await;
    let broker = open(&format!("{url}&group={name}&session.timeout.ms=6000")).await.unwrap();
    let source = broker.source(name).await.unwrap();
    secured.run(command);
    secured.proxy(name).cut().await;
    until("the source names the fix", async || source.receive().await.unwrap_err().to_string().contains(fix))
        .await;
    repair();
    until("publishing works", async || broker.publish(name, "lamp").await.is_ok()).await;
    until_some("a retry is stored", async || {
        let receipt = source.receive().await.ok()?.receipt;
        source.nack(receipt, Nack::retry_after(Duration::ZERO, "test")).await.ok()
    })
    .await;
    assert_eq!(ack_after_outage(&source).await, "lamp");
}

#[tokio::test]
async fn a_new_password_is_read_from_its_file() {
    let secured = Secured::shared().await;
    for command in ["password mover SCRAM-SHA-256 old", "allow mover All topic *", "allow mover All group *"]
    {
        secured.run(command);
    }
    let file = secured.file("password");
    let write = |password| std::fs::write(&file, password).unwrap();
    write("old");
    let url =
        secured.url("newpassword", "mover", &format!("sasl.mechanism=SCRAM-SHA-256&password_file={file}"));
    check_rotation("newpassword", &url, "password mover SCRAM-SHA-256 new", "login refused", || write("new"))
        .await;
}

#[tokio::test]
async fn a_new_client_certificate_is_read_from_its_files() {
    let secured = Secured::shared().await;
    let install = |name| {
        for end in ["", "-key"] {
            std::fs::copy(secured.file(name) + end, secured.file("current") + end).unwrap();
        }
    };
    install("client");
    let (node, ca) = (secured.kafka.server.port(), secured.file("other-ca"));
    let command = format!("set {node} listener.name.newcertificate.ssl.truststore.location {ca}");
    let url = with_certificate(secured, "newcertificate", "current");
    check_rotation("newcertificate", &url, &command, "tls_certificate_file", || install("other-client"))
        .await;
}

/// Returns a JWT without a signature, which the broker of the tests accepts.
pub(crate) fn token(seconds: f64) -> Credentials {
    let end = SystemClock.wall().duration_since(UNIX_EPOCH).unwrap().as_secs_f64() + seconds;
    let parts = [r#"{"alg":"none"}"#, &format!(r#"{{"sub":"r00t","exp":{end:.3}}}"#)];
    Credentials::new(parts.map(|part| URL_SAFE_NO_PAD.encode(part) + ".").concat())
}

fn sealed() -> Error {
    Error::new(Other, "get token").with_message("the vault is sealed").with_transient(false)
}

async fn open_with_tokens(
    group: &str,
    get: impl Fn() -> Result<Credentials> + Send + Sync + 'static,
) -> Result<Broker> {
    let parameters = format!("sasl.mechanism=OAUTHBEARER&startup_timeout_ms=0&group={group}");
    let settings = Settings::new(Secured::shared().await.url("login", "", &parameters));
    bounded("connect", Connector::new(settings).credentials(move || ready(get())).connect()).await
}

#[tokio::test]
async fn one_token_serves_everything() {
    Secured::shared().await.kafka.create_topic("token", 1, &[("max.message.bytes", "16000000")]).await;
    let calls = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&calls);
    let get = move || {
        counted.fetch_add(1, Ordering::Relaxed);
        Ok(token(3_600.0))
    };
    let broker = open_with_tokens("token", get).await.unwrap();
    broker.create_queue("token").await.unwrap();
    exercise(&broker, "token").await;
    // The limit of the topic for retries shows that the settings were read.
    let admin = Secured::shared().await.kafka.admin();
    let retries = [ResourceSpecifier::Topic("token.token.retry")];
    let settings = admin.describe_configs(&retries, &AdminOptions::new()).await.unwrap().remove(0).unwrap();
    assert_eq!(settings.get("max.message.bytes").unwrap().value.as_deref(), Some("20000000"));
    broker.delete_queue("token").await.unwrap();
    assert_fails(broker.stats("token").await, NotFound, "token");
    assert_eq!(calls.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_bad_token_ends_the_start() {
    assert_fails(open_with_tokens("bad", || Err(sealed())).await, Other, "the vault is sealed");
    assert_fails(open_with_tokens("bad", || Ok(token(-1.0))).await, Unauthorized, "expired");
    assert_fails(open_with_tokens("bad", || Ok(Credentials::new("s3cr3t"))).await, Unauthorized, "refused");
    let odd = || Ok(Credentials::new("s3cr3t-é"));
    assert_fails(open_with_tokens("bad", odd).await, Unauthorized, "printable ASCII");
    let url = Secured::shared().await.url("login", "", "sasl.mechanism=OAUTHBEARER");
    assert_fails(open(&url).await, Invalid, "Connector::credentials");
}

#[tokio::test]
async fn tokens_are_renewed_also_after_their_function_has_failed() {
    Secured::shared().await.kafka.queue("renewal", 1).await;
    let is_sealed = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&is_sealed);
    let get = move || if seen.load(Ordering::Relaxed) { Err(sealed()) } else { Ok(token(6.0)) };
    let broker = open_with_tokens("renewal", get).await.unwrap();
    let source = broker.source("renewal").await.unwrap();
    let first_expiry = SystemClock.now() + Duration::from_secs(6);
    while SystemClock.now() < first_expiry {
        broker.publish("renewal", "lamp").await.unwrap();
        assert_eq!(ack_after_outage(&source).await, "lamp");
    }
    is_sealed.store(true, Ordering::Relaxed);
    let has_cause =
        async || source.receive().await.is_err_and(|error| error.to_string().contains("the vault is sealed"));
    until("the source names the cause", has_cause).await;
    is_sealed.store(false, Ordering::Relaxed);
    until("publishing works", async || broker.publish("renewal", "lamp").await.is_ok()).await;
    assert_eq!(ack_after_outage(&source).await, "lamp");
}
