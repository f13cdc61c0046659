//! Encryption and logins.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nkeys::KeyPair;
use serde_json::{Value, json};
use windlass::connection::{Credentials, Settings};
use windlass::{Connector, ErrorKind};

use crate::steps::{assert_error, assert_works};
use crate::support::nats::Nats;
use crate::support::{Authority, Logs, Proxy, bounded, log_to};

/// Checks that connecting fails although it may be repeated for ever.
async fn assert_refused(url: &str, kind: ErrorKind, part: &str) {
    let mut settings = Settings::new(url);
    settings.startup_timeout_ms = Some(0);
    let error = assert_error(bounded(url, Connector::new(settings).connect()).await, kind, part);
    assert!(!format!("{error:?}").contains("s3cr3t"), "{error:?}");
}

async fn assert_connects(url: &str) {
    assert_works(&windlass::open(url).await.unwrap(), "orders").await;
}

/// Starts a server whose certificate has the name `nats.test`.
async fn encrypted(settings: &str) -> Nats {
    let authority = Authority::new("test");
    let (server, client) = (authority.server(&["nats.test"]), authority.client("client"));
    let files = [
        ("ca", &*authority.certificate()),
        ("server", &server.certificate),
        ("server-key", &server.key),
        ("client", &client.certificate),
        ("client-key", &client.key),
    ];
    let tls = "cert_file: 'FOLDER/server', key_file: 'FOLDER/server-key', ca_file: 'FOLDER/ca', timeout: 60";
    Nats::with_config(&format!("tls {{ {tls}, {settings} }}"), &files).await
}

#[tokio::test]
async fn the_certificate_of_the_server_is_checked() {
    let nats = encrypted("verify: false").await;
    let (url, ca) = (nats.url(), nats.file("ca"));
    assert_refused(&url, ErrorKind::Disconnected, "`tls_ca_file`").await;
    assert_refused(&format!("{url}?tls_ca_file={ca}"), ErrorKind::Disconnected, "`tls_server_name`").await;
    assert_connects(&format!("{url}?tls_ca_file={ca}&tls_server_name=nats.test")).await;
    assert_connects(&format!("{url}?tls_ca_file={ca}&tls_verify=ca")).await;
    assert_connects(&format!("{url}?tls_verify=none")).await;
}

#[tokio::test]
async fn a_client_shows_its_certificate() {
    let nats = encrypted("verify: true").await;
    let url = format!("{}?tls_verify=none", nats.url());
    assert_refused(&url, ErrorKind::Disconnected, "`tls_certificate_file`").await;
    let (certificate, key) = (nats.file("client"), nats.file("client-key"));
    assert_connects(&format!("{url}&tls_certificate_file={certificate}&tls_key_file={key}")).await;
}

#[tokio::test]
async fn encryption_can_start_before_the_greeting() {
    let nats = encrypted("handshake_first: true").await;
    assert_connects(&format!("{}?tls_first=true&tls_verify=none", nats.url())).await;
}

#[tokio::test]
async fn a_server_without_encryption_gets_no_login() {
    let nats = Nats::start().await;
    let proxy = Proxy::start(nats.server.port());
    let address = format!("127.0.0.1:{}", proxy.port());
    let url = format!("nats://user:s3cr3t@{address}?tls=true");
    assert_refused(&url, ErrorKind::Disconnected, "does not offer TLS").await;
    let url = format!("tls://user:s3cr3t@{address}");
    assert_refused(&url, ErrorKind::Disconnected, "does not offer TLS").await;
    assert_refused(&format!("nats://{address},{url}"), ErrorKind::Disconnected, "does not offer TLS").await;
    assert_eq!(proxy.until(|counts| counts.open() == 0).await.to_broker, 0);
}

#[tokio::test]
async fn a_password_comes_from_the_url_a_file_or_a_function() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let config = "authorization { user: service, password: 's3cr3t\"@', timeout: 60 }";
    let nats = Nats::with_config(config, &[("password", "s3cr3t\"@\n")]).await;
    let address = nats.address();
    for login in ["", "service:s3cr3t@", "s3cr3t@"] {
        assert_refused(&format!("nats://{login}{address}"), ErrorKind::Unauthorized, "login refused").await;
    }
    assert_connects(&format!("nats://service:s3cr3t%22%40@{address}")).await;
    assert_connects(&format!("nats://service@{address}?password_file={}", nats.file("password"))).await;

    let calls = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&calls);
    let connector = Connector::new(Settings::new(nats.url())).credentials(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        async { Ok(Credentials::new("s3cr3t\"@").with_user("service")) }
    });
    assert_works(&connector.connect().await.unwrap(), "orders").await;
    assert_eq!(calls.load(Ordering::Relaxed), 2, "one call for the broker, and one for the source");
    assert!(logs.text().contains("connected") && !logs.text().contains("s3cr3t"), "{}", logs.text());
}

#[tokio::test]
async fn a_login_without_a_user_is_a_token() {
    let nats = Nats::with_config("authorization { token: s3cr3t, timeout: 60 }", &[]).await;
    assert_connects(&format!("nats://s3cr3t@{}", nats.address())).await;
    assert_connects(&format!("nats://:s3cr3t@{}", nats.address())).await;
    assert_refused(&format!("nats://s3cr3t2@{}", nats.address()), ErrorKind::Unauthorized, "login refused")
        .await;
}

fn jwt(issuer: &KeyPair, subject: &KeyPair, claims: &Value) -> String {
    let claims = json!({ "iss": issuer.public_key(), "sub": subject.public_key(), "iat": 1, "nats": claims });
    let parts = [json!({ "typ": "JWT", "alg": "ed25519-nkey" }), claims];
    let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(issuer.sign(signed.as_bytes()).unwrap()))
}

fn creds(jwt: &str, key: &KeyPair) -> String {
    format!(
        "-----BEGIN NATS USER JWT-----\n{jwt}\n------END NATS USER JWT------\n\n\
         -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n",
        key.seed().unwrap()
    )
}

#[tokio::test]
async fn a_credentials_file_logs_in() {
    let (operator, user) = (KeyPair::new_operator(), KeyPair::new_user());
    let (system, account) = (KeyPair::new_account(), KeyPair::new_account());
    let limits = json!({
        "subs": -1, "data": -1, "payload": -1, "conn": -1, "disk_storage": -1, "streams": -1, "consumer": -1,
    });
    let config = format!(
        "operator: {}\nsystem_account: {system_key}\nresolver: MEMORY\nresolver_preload {{\n{system_key}: {}\n{}: {}\n}}",
        jwt(&operator, &operator, &json!({ "type": "operator", "version": 2 })),
        jwt(&operator, &system, &json!({ "type": "account", "version": 2 })),
        account.public_key(),
        jwt(&operator, &account, &json!({ "type": "account", "version": 2, "limits": limits })),
        system_key = system.public_key(),
    );
    let token =
        jwt(&account, &user, &json!({ "type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1 }));
    let (right, wrong) = (creds(&token, &user), creds(&token, &KeyPair::new_user()));
    let nats = Nats::with_config(&config, &[("right", &right), ("wrong", &wrong), ("other", "s3cr3t")]).await;
    let url = |file| format!("{}?creds={}", nats.url(), nats.file(file));
    assert_connects(&url("right")).await;
    assert_refused(&url("wrong"), ErrorKind::Unauthorized, "login refused").await;
    assert_refused(&url("other"), ErrorKind::Invalid, "does not contain a user NKey seed").await;
    assert_refused(&url("s3cr3t"), ErrorKind::Invalid, "cannot read the `creds` file").await;
}

#[tokio::test]
async fn a_seed_alone_logs_in() {
    let user = KeyPair::new_user();
    let config = format!("authorization {{ users: [{{ nkey: {} }}] }}", user.public_key());
    let nats = Nats::with_config(&config, &[("seed", &user.seed().unwrap())]).await;
    assert_connects(&format!("{}?creds={}", nats.url(), nats.file("seed"))).await;
}
