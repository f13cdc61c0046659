//! The demands of hosted clusters: extensions of OAUTHBEARER, and quotas for logins.

use std::collections::BTreeSet;
use std::future::ready;
use std::time::Duration;

use windlass::ErrorKind::{Disconnected, Invalid, Unauthorized};
use windlass::clock::{Clock, SystemClock};
use windlass::connection::Settings;
use windlass::source::Nack;
use windlass::{Broker, Connector};

use crate::ack_next;
use crate::gate::{Login, Refusal, TOO_MANY};
use crate::secured::{ROOT, Secured, assert_fails, assert_no_login, exercise};
use crate::security::token;
use crate::support::{Logs, bounded, log_to, receive, until};

/// Connects with tokens that last for `seconds`. The listener and the group have one name.
async fn open_with_tokens(name: &str, parameters: &str, seconds: f64) -> Broker {
    let parameters = format!("sasl.mechanism=OAUTHBEARER&group={name}&{parameters}");
    let settings = Settings::new(Secured::shared().await.url(name, "", &parameters));
    Connector::new(settings).credentials(move || ready(Ok(token(seconds)))).connect().await.unwrap()
}

fn count_tokens(logins: &[Login], is_wanted: impl Fn(&Login) -> bool) -> usize {
    let wanted = logins.iter().filter(|login| is_wanted(login));
    BTreeSet::from_iter(wanted.map(|login| login.text.split_once("Bearer ").unwrap().1)).len()
}

#[tokio::test]
async fn each_login_and_each_renewal_has_the_extensions() {
    let secured = Secured::shared().await;
    let (gate, logs) = (secured.gate("extensions"), Logs::default());
    let _guard = log_to(logs.clone());
    secured.kafka.queue("extensions", 1).await;
    let parameter = "sasl.oauthbearer.extensions=logicalCluster=lkc-1,%20identityPoolId=pool-1%5C,pool-2";
    let broker = open_with_tokens("extensions", parameter, 10.0).await;
    exercise(&broker, "extensions").await;
    let _source = broker.source("extensions").await.unwrap();
    until("two tokens are renewed", async || count_tokens(&gate.logins(), |login| login.is_renewal) >= 2)
        .await;
    for Login { text, .. } in gate.logins() {
        assert!(
            text.ends_with("\x01logicalCluster=lkc-1\x01identityPoolId=pool-1,pool-2\x01\x01"),
            "{text:?}"
        );
    }
    assert!(!logs.text().contains("OAUTHBEARER token"), "{}", logs.text());
}

#[tokio::test]
async fn invalid_extensions_end_the_start() {
    let secured = Secured::shared().await;
    for (mechanism, extensions, fix) in [
        ("OAUTHBEARER", "logical_cluster=s3cr3t", "only letters"),
        ("OAUTHBEARER", "=s3cr3t", "only letters"),
        ("OAUTHBEARER", "auth=s3cr3t", "remove `auth`"),
        ("OAUTHBEARER", "a=b,s3cr3t", "`key=value,key=value`"),
        ("OAUTHBEARER", "a=", "`key=value,key=value`"),
        ("OAUTHBEARER", "a=s3cr3t%01", "printable ASCII"),
        ("OAUTHBEARER", "a=b,a=s3cr3t", "without duplicate keys"),
        ("PLAIN", "a=s3cr3t", "set `sasl.mechanism=OAUTHBEARER`"),
    ] {
        let parameters = format!("sasl.mechanism={mechanism}&sasl.oauthbearer.extensions={extensions}");
        assert_fails(windlass::open(&secured.url("login", ROOT, &parameters)).await, Invalid, fix);
    }
}

#[tokio::test]
async fn a_change_of_topics_that_outlasts_its_token_gets_a_new_one() {
    let secured = Secured::shared().await;
    let (gate, broker) = (secured.gate("outlast"), open_with_tokens("outlast", "", 4.0).await);
    secured.kafka.create_topic("outlast", 1, &[]).await;
    broker.publish("outlast", "lamp").await.unwrap();
    gate.limit(0, TOO_MANY);
    let admit = async {
        let has_expired = async || count_tokens(&gate.logins(), |login| login.is_refused) >= 3;
        until("the first token has expired", has_expired).await;
        gate.limit(4, TOO_MANY);
        Ok(())
    };
    tokio::try_join!(broker.create_queue("outlast"), admit).unwrap();
    assert_eq!(broker.stats("outlast.dlq").await.unwrap().ready, 0);
}

#[tokio::test]
async fn a_login_whose_token_expires_on_the_way_is_repeated_with_a_new_one() {
    let secured = Secured::shared().await;
    secured.kafka.queue("expired", 1).await;
    let (gate, broker) = (secured.gate("expired"), open_with_tokens("expired", "", 4.0).await);
    broker.publish("expired", "lamp").await.unwrap();
    // Two logins in a row are late, so a try of the request ends after the first refusal.
    gate.delay_logins(Duration::from_secs(4), SystemClock.now() + Duration::from_secs(7));
    assert_eq!(broker.stats("expired").await.unwrap().ready, 1);
}

/// A broker refuses two renewals of a login within 1 s, which a token near its end causes.
#[tokio::test]
async fn a_refused_handshake_is_repeated_on_a_port_that_has_accepted_the_login() {
    let secured = Secured::shared().await;
    secured.kafka.queue("soon", 1).await;
    let (gate, broker) = (secured.gate("soon"), open_with_tokens("soon", "", 600.0).await);
    broker.publish("soon", "lamp").await.unwrap();
    // This outlasts the first try of a request.
    let end = SystemClock.now() + Duration::from_secs(3);
    gate.refuse_handshakes_until(end);
    assert_eq!(broker.stats("soon").await.unwrap().ready, 1);
    assert!(end <= SystemClock.now(), "`stats` has needed no new login");
}

/// Begins each step with an exhausted quota, and returns the log. The listener, queue and group have one name.
async fn work_with_quota(name: &str, refusal: Refusal) -> String {
    let (secured, logs) = (Secured::shared().await, Logs::default());
    let (gate, _guard) = (secured.gate(name), log_to(logs.clone()));
    let exhaust = || gate.limit(4, refusal);
    exhaust();
    let broker = windlass::open(&secured.url(name, ROOT, &format!("group={name}"))).await.unwrap();
    exhaust();
    broker.create_queue(name).await.unwrap();
    exhaust();
    broker.publish(name, "lamp").await.unwrap();
    exhaust();
    assert_eq!(broker.stats(name).await.unwrap().ready, 1);
    exhaust();
    let source = broker.source(name).await.unwrap();
    let receipt = receive(&source).await.receipt;
    exhaust();
    source.nack(receipt, Nack::retry_after(Duration::ZERO, "test")).await.unwrap();
    assert_eq!(ack_next(&source).await.attempt(), 2);
    source.close().await.unwrap();

    assert!(gate.logins().iter().any(|login| login.is_refused));
    assert_no_login(&logs.text());
    for false_cause in ["password", "deleted records"] {
        assert!(!logs.text().contains(false_cause), "{}", logs.text());
    }
    logs.text()
}

#[tokio::test]
async fn a_login_that_a_quota_refuses_is_repeated() {
    let logs = work_with_quota("quota", TOO_MANY).await;
    assert!(logs.lines().any(|line| line.contains("WARN") && line.contains("quota for new")), "{logs}");
}

#[tokio::test]
async fn a_login_whose_connection_a_quota_closes_is_repeated() {
    work_with_quota("quotacloses", Refusal::Close).await;
}

#[tokio::test]
async fn only_a_refusal_by_a_quota_is_blamed_on_it() {
    let secured = Secured::shared().await;
    let (gate, url) = (secured.gate("blame"), |login, rest| secured.url("blame", login, rest));
    gate.limit(0, TOO_MANY);
    let opened = windlass::open(&url(ROOT, "startup_timeout_ms=5000")).await;
    assert!(assert_fails(opened, Disconnected, "quota for new connections").is_transient());

    gate.limit(4, TOO_MANY);
    let opened = bounded("connect", windlass::open(&url("r00t:s3cr3t-2", "startup_timeout_ms=0"))).await;
    assert_fails(opened, Unauthorized, "check the credentials");

    let broker = windlass::open(&url(ROOT, "group=blame")).await.unwrap();
    gate.limit(0, Refusal::Text("Authentication failed for r00t-quota-throttler"));
    assert_fails(broker.stats("blame").await, Unauthorized, "check the credentials");
}
