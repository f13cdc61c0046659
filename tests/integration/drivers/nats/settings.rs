//! The URL and its parameters.

use std::time::Duration;

use windlass::ErrorKind;

use crate::steps::{assert_error, assert_works, dead_letter_next};
use crate::support::nats::Nats;
use crate::support::{Ports, until, until_some};

#[tokio::test]
async fn a_wrong_url_is_refused_with_the_fix() {
    for (rest, part) in [
        ("", "the URL has no host"),
        ("127.0.0.1:1/0", "cannot have a path"),
        ("127.0.0.1:1?cred=a", "`cred` is unknown"),
        ("127.0.0.1:1?lease_ms=999", "at least 1 s"),
        ("127.0.0.1:1?replicas=0", "replicas"),
        ("127.0.0.1:1?domain=a%20b", "domain"),
        ("127.0.0.1:1?domain=a&api_prefix=b", "not both"),
        ("a:b@127.0.0.1:1,nats://c:d@127.0.0.1:1", "different credentials"),
        ("127.0.0.1:1?inbox_prefix=a.>", "inbox_prefix"),
    ] {
        assert_error(windlass::open(&format!("nats://{rest}")).await, ErrorKind::Invalid, part);
    }
}

#[tokio::test]
async fn the_first_host_that_answers_is_used() {
    let (nats, closed) = (Nats::start().await, Ports::claim().unwrap());
    let url = format!("nats://127.0.0.1:{}", closed.plain);
    let error = windlass::open(&format!("{url}?startup_timeout_ms=100")).await.unwrap_err();
    assert!(error.to_string().contains("check that the broker is running"), "{error}");
    for second in [nats.address(), nats.url()] {
        assert_works(&windlass::open(&format!("{url},{second}")).await.unwrap(), "orders").await;
    }
}

#[tokio::test]
async fn a_connection_has_the_name_from_the_url() {
    let nats = Nats::start().await;
    let _broker = windlass::open(&format!("{}?connection_name=billing%207", nats.url())).await.unwrap();
    let connections =
        until_some("the server answers", async || nats.monitor("connz").await.get("connections").cloned())
            .await;
    assert!(
        connections.as_array().unwrap().iter().any(|found| found["name"] == "billing 7"),
        "{connections}"
    );
}

#[tokio::test]
async fn an_api_prefix_reaches_the_queues_of_another_account() {
    let config = "accounts {
        OWNER {
            jetstream: enabled, users: [{ user: owner, password: x }]
            exports: [{ service: '$JS.API.>', response_type: stream }, { service: '$JS.ACK.>' }, { service: 'windlass.>' }]
        }
        GUEST {
            users: [{ user: guest, password: x }]
            imports: [
                { service: { account: OWNER, subject: '$JS.API.>' }, to: 'JS.owner.API.>' }
                { service: { account: OWNER, subject: '$JS.ACK.>' } }
                { service: { account: OWNER, subject: 'windlass.>' } }
            ]
        }
    }";
    let nats = Nats::with_config(config, &[]).await;
    let guest =
        windlass::open(&format!("nats://guest:x@{}?api_prefix=JS.owner.API", nats.address())).await.unwrap();
    assert_works(&guest, "orders").await;
    let owner = nats.plain_as("owner", "x").await;
    until("the message is deleted", async || owner.count("orders").await == 0).await;
}

#[tokio::test]
async fn the_lease_is_that_of_the_creator_of_the_queue() {
    let nats = Nats::start().await;
    windlass::open(&format!("{}?lease_ms=7000", nats.url()))
        .await
        .unwrap()
        .create_queue("orders")
        .await
        .unwrap();
    let broker = nats.broker().await;
    broker.create_queue("orders").await.unwrap();
    assert_eq!(broker.source("orders").await.unwrap().capabilities().lease, Some(Duration::from_secs(7)));
}

#[tokio::test]
async fn a_domain_chooses_the_jetstream() {
    let nats = Nats::with_config("jetstream { domain: hub }", &[]).await;
    let open = async |domain| windlass::open(&format!("{}?domain={domain}", nats.url())).await.unwrap();
    assert_works(&open("hub").await, "orders").await;
    assert_error(
        open("edge&startup_timeout_ms=3000").await.stats("orders").await,
        ErrorKind::Refused,
        "check `domain`",
    );
}

#[tokio::test]
async fn an_account_that_demands_a_limit_gets_one() {
    let config =
        "accounts { A { jetstream { max_bytes_required: true }, users: [{ user: a, password: x }] } }";
    let nats = Nats::with_config(config, &[]).await;
    let url = format!("nats://a:x@{}", nats.address());
    let refused = windlass::open(&url).await.unwrap().create_queue("orders").await;
    assert_error(refused, ErrorKind::Refused, "set `max_bytes` in the URL");
    assert_works(&windlass::open(&format!("{url}?max_bytes=1000000")).await.unwrap(), "orders").await;
}

#[tokio::test]
async fn the_largest_message_is_that_of_the_account() {
    let account = "jetstream: enabled, limits { max_payload: 10000 }, users: [{ user: a, password: x }]";
    let nats = Nats::with_config(&format!("accounts {{ A {{ {account} }} }}\nno_auth_user: a"), &[]).await;
    let broker = nats.broker().await;
    broker.create_queue("orders").await.unwrap();
    assert_error(broker.publish("orders", vec![0; 10_000]).await, ErrorKind::Refused, "the limit of 10000");
    nats.plain().await.publish("windlass.orders", vec![0; 10_000]).await;
    dead_letter_next(&broker.source("orders").await.unwrap()).await;
    assert_eq!(broker.browse("orders.dlq", 5).await.unwrap()[0].body().len(), 10_000);
}
